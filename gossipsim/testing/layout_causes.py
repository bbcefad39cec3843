"""Experiments that show why the results of a strategy depend on the number of processes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from types import GeneratorType
from typing import Any, cast

import numpy as np
from torch import Tensor

from gossipsim.experiments.builder.parts import Parts
from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies import Strategy
from gossipsim.testing.rounds import states, trajectory
from gossipsim.trainers.algorithm.global_draws import describe_global_draws, is_built_in

ROUNDS = 12
"""Rounds of each experiment."""

RELABELLING_TOLERANCE = 1e-4
"""Relative difference that another order of sums may cause in these rounds, in float32."""


def explain_layout(parts: Parts, warnings: list[str]) -> str | None:
    """The likely cause of a broken law `layout`, with its remedy; None if the strategy shows none.

    Args:
        warnings: Those of the runs that differ.
    """
    name = type(parts.strategy).__name__
    if is_built_in(parts.strategy):
        return None
    if (drawn := describe_global_draws(name)) in warnings:
        return drawn
    with suppress(Exception):  # an experiment that fails must not hide the broken law
        if not np.array_equal(trajectory(parts, ROUNDS), trajectory(parts, ROUNDS), equal_nan=True):
            return f"{name} gives other rows each time, as with an unseeded random generator; use nodes.rand"
        if _combines_hosted_rows(parts):
            return (
                f"{name} combines rows without mix, as in X.mean(0), which covers only the nodes of one process; use "
                "mix.average(X)"
            )
        if _depends_on_order(parts):
            return f"{name} tells nodes apart by their positions, which start at 0 in every process; use nodes.ids"
    return None


def _combines_hosted_rows(parts: Parts) -> bool:
    """Whether a change at node 0 reaches other nodes, although they receive the messages of a run without it."""
    messages: deque[Tensor] = deque()

    def record(received: Tensor) -> Tensor:
        messages.append(received.clone())
        return received

    def run(receive: Callable[[Tensor], Tensor], change: int | None) -> list[Tensor]:
        rounds = states(parts, ROUNDS, change=change, strategy=cast(Strategy, _Tapped(parts.strategy, receive)))
        return [nodes.X[1:].nan_to_num() for nodes, _ in rounds]

    reference = run(record, None)
    changed = run(lambda _: messages.popleft(), 0)
    return not all(map(Tensor.equal, reference, changed))


def _depends_on_order(parts: Parts) -> bool:
    """Whether the nodes get other rows if they are hosted in another order, with their data and neighbors."""
    order = np.roll(np.arange(parts.count), 1)
    expected = trajectory(parts, ROUNDS)[-1][order]
    actual = trajectory(parts, ROUNDS, permutation=order)[-1]
    return bool(np.abs(actual - expected).max() > RELABELLING_TOLERANCE * np.abs(expected).max())


class _Tapped:
    """A strategy for which every tensor from `mix` passes through a function."""

    def __init__(self, strategy: Strategy, receive: Callable[[Tensor], Tensor]) -> None:
        self._strategy = strategy
        self._receive = receive

    def init(self, nodes: Nodes, mix: Mix) -> None:
        self._strategy.init(nodes, cast(Mix, _Tap(mix, self._receive)))

    def round(self, nodes: Nodes, mix: Mix) -> None:
        self._strategy.round(nodes, cast(Mix, _Tap(mix, self._receive)))


class _Tap:
    """Stands for `mix`, one of its methods, or one of its results, such as an inbox."""

    def __init__(self, target: Any, receive: Callable[[Tensor], Tensor]) -> None:
        self._target = target
        self._receive = receive

    def __getattr__(self, name: str) -> Any:
        return self._intercept(getattr(self._target, name))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        result = self._target(*(arg._target if isinstance(arg, _Tap) else arg for arg in args), **kwargs)
        outs = kwargs.get("out")
        if not isinstance(outs, list | tuple):
            outs = [outs]
        for out in outs:
            if out is not None:
                out.copy_(self._receive(out))
        if isinstance(result, list | GeneratorType):  # of several exchanges
            return [self._intercept(value) for value in result]
        return self._intercept(result)

    def _intercept(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            return self._receive(value)
        is_of_exchange = type(value).__module__.startswith("gossipsim.mixing") and not isinstance(value, tuple)
        return _Tap(value, self._receive) if is_of_exchange or callable(value) else value
