"""The weight decay of SGD as a term of the gradient, for strategies that keep the momentum themselves.

SGD adds weight_decay x to the gradient before its momentum. Added after a momentum beta, the same term would have only
1 - beta times the effect. So the engine adds it to the strategy's gradient, and SGD then steps without it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import SGD, Optimizer

Group = dict[str, Any]

SUSPENDED = 0.0
"""The decay within :func:`suspend_decay`. Its identity tells it from a zero that the user's code has assigned."""


def list_sgd_groups(optimizers: Iterable[Optimizer], option: str = "weight_decay") -> list[Group]:
    """The parameter groups of SGD, ProjectedSGD and their subclasses in which an option is not zero."""
    groups: list[Group] = []
    for optimizer in optimizers:
        if isinstance(optimizer, SGD) or getattr(optimizer, "_steps_as_sgd", False):
            groups += [group for group in optimizer.param_groups if group.get(option)]
    return groups


def read_decays(groups: Iterable[Group]) -> dict[int, float]:
    """The factor of each parameter's term in the gradient, by the id of the parameter."""
    decays: dict[int, float] = {}
    for group in groups:
        decay = float(group["weight_decay"])
        if group.get("maximize"):  # SGD will negate the whole direction
            decay = -decay
        decays |= dict.fromkeys(map(id, group["params"]), decay)
    return decays


def add_decay(
    G: Tensor,
    X: Tensor,
    slices: Sequence[slice],
    groups: Iterable[Group],
    parameters: Sequence[Tensor],
    unused: Collection[int],
) -> None:
    """Adds the decay at X to G, (..., d) each. `slices` are the columns of the parameters, and `unused` has indices."""
    decays = read_decays(groups)
    for index, (p, columns) in enumerate(zip(parameters, slices, strict=True)):
        if id(p) in decays and index not in unused:
            G[..., columns].add_(decays[id(p)] * X[..., columns])


@contextmanager
def suspend_decay(groups: Sequence[Group]) -> Iterator[None]:
    """A context in which these groups have no weight decay. A group may occur more than once."""
    decays = [group["weight_decay"] for group in groups]
    for group in groups:
        group["weight_decay"] = SUSPENDED
    try:
        yield
    finally:
        for group, decay in zip(groups, decays, strict=True):
            if not group["weight_decay"]:  # a hook of the step may have set the next value
                group["weight_decay"] = decay
