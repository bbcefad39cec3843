"""Seeds the global random generators of torch, numpy and random for a user's strategy, and notices its draws.

All processes get the same numbers in a round. That is right for a decision of all nodes, but numbers for the hosted
rows depend on the layout. The two cannot be told apart, so any draw causes a warning.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from numpy.random.mtrand import get_bit_generator

from gossipsim.nodes import Nodes
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import NonTorchRngs, global_stream, list_global_generators, stream_key

FIRST_ROUNDS = 16
"""Rounds that are watched at the start of a run, and after it resumes. Each costs about 0.5 ms."""

PERIOD = 251
"""Rounds between later ones that are watched. A prime, so that they meet a draw in every k-th round."""

_OPERATIONS = (
    *("grad", "grad_of_acting", "grad_on_shards", "descend", "apply", "apply_to_acting"),
    *("loss", "hvp", "forward", "lmo", "prox", "compress"),
)
"""The methods of nodes that run other code: models, data sets, optimizers, callbacks, or the user's own loop."""


def is_built_in(strategy: object) -> bool:
    """Whether a strategy has no code of the user."""
    return type(strategy).__module__.startswith("gossipsim.strategies.")


class GlobalDraws:
    """Watches some rounds of a strategy.

    Attributes:
        is_enabled: False for built-in strategies.
        has_drawn: Whether the strategy's own code has changed a global generator of this process.
    """

    def __init__(self, strategy: object) -> None:
        self.is_enabled = not is_built_in(strategy)
        self.has_drawn = False
        self._rounds = 0
        self._non_torch_rngs = NonTorchRngs()
        self._stream = torch.Generator()
        self._states: object = None  # None while other code than the strategy's runs

    @contextmanager
    def seed(self, nodes: Nodes, round_: int) -> Iterator[None]:
        """A context in which the global generators on the CPU depend only on the run's seed and the round."""
        seed = (stream_key(nodes.config.seed, None, "strategy")[0] + round_) % 2**64
        with self._non_torch_rngs, global_stream(self._stream.manual_seed(seed)):
            self._non_torch_rngs.seed(seed)
            yield

    def is_due(self) -> bool:
        """Counts a round, and returns whether to watch it."""
        self._rounds += 1
        is_sampled = self._rounds <= FIRST_ROUNDS or self._rounds % PERIOD == 0
        return is_sampled and self.is_enabled and not self.has_drawn

    @contextmanager
    def watch(self, nodes: Nodes) -> Iterator[None]:
        """A context for one round. Draws within the operations of the nodes do not count."""
        device = nodes.X.device
        names = [name for name in _OPERATIONS if name not in vars(nodes)]
        wrappers = {name: partial(self._call_unwatched, getattr(nodes, name), device) for name in names}
        vars(nodes).update(wrappers)
        self._states = _read_states(device)
        try:
            yield
        finally:
            self._pause(device)
            for name, wrapper in wrappers.items():
                if vars(nodes).get(name) is wrapper:  # the strategy may have replaced or removed it
                    delattr(nodes, name)

    def _call_unwatched(self, operation: Callable[..., Any], device: torch.device, /, *args: Any, **kwargs: Any) -> Any:
        if self._states is None:
            return operation(*args, **kwargs)
        self._pause(device)
        result = operation(*args, **kwargs)
        self._states = _read_states(device)
        return result

    def _pause(self, device: torch.device) -> None:
        if self._states is not None:
            self.has_drawn |= self._states != _read_states(device)
        self._states = None


def _read_states(device: torch.device) -> object:
    """The states of the global generators, in a form that can be compared."""
    generators = list_global_generators(device)
    of_numpy = {name: _to_comparable(value) for name, value in get_bit_generator().state["state"].items()}
    return [generator.get_state().numpy().tobytes() for generator in generators], of_numpy, random.getstate()


def _to_comparable(value: Any) -> object:
    return value.tobytes() if hasattr(value, "tobytes") else value


def describe_global_draws(name: str) -> str:
    """The warning about a strategy that draws from a global generator."""
    return WarningText(
        "not-reproducible",
        f"{name} draws from a global random generator (torch, numpy.random or random) in its round. These numbers "
        "repeat in every process, so the result can depend on the number of processes; use nodes.rand or nodes.randn",
    )
