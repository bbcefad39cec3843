"""Reuses an expensive result if the next node asks for it with equal input, as all nodes do after an all-reduce."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

import torch
from torch import Tensor


@dataclass
class _Memory:
    """Inputs with their results, and the number of further entries of inputs that may be kept."""

    room: int
    results: dict[Hashable, tuple[Tensor, Tensor]] = field(default_factory=dict)


_memory: ContextVar[_Memory | None] = ContextVar("equal work", default=None)


@contextmanager
def share_equal_work(entries: int) -> Iterator[None]:
    """A context in which :func:`compute_or_reuse` keeps results, for inputs with this many entries in all."""
    token = _memory.set(_Memory(entries))
    try:
        yield
    finally:
        _memory.reset(token)


def compute_or_reuse(key: Hashable, X: Tensor, compute: Callable[[Tensor], Tensor]) -> Tensor:
    """`compute(X)`, or an earlier result for the same key and the same bits of X. It must not be modified.

    Args:
        key: All else that the result depends on, and something cheap that tells most inputs apart.
    """
    memory = _memory.get()
    if memory is None or X.requires_grad:
        return compute(X)
    key = key, X.shape, X.stride(), X.dtype  # the order in memory can change the last bits of a product
    if key in memory.results:
        earlier, result = memory.results[key]
        return result if _have_same_bits(X, earlier) else compute(X)
    result = compute(X)
    if X.numel() <= memory.room:
        memory.room -= X.numel()
        memory.results[key] = X.clone(), result
    return result


def _have_same_bits(a: Tensor, b: Tensor) -> bool:
    """Unlike `torch.equal`, it tells 0 from -0. numpy also compares several times as fast."""
    integers = getattr(torch, f"int{8 * a.itemsize}")
    return bool((a.view(integers).numpy() == b.view(integers).numpy()).all())
