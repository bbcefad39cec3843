"""Optimizer state of a stacked parameter (rows, *shape), and of its rows; see :mod:`gossipsim.optim.stacking`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

SHARED_COUNTERS = ("step", "mu_product", "eta", "mu")
"""State entries of torch's optimizers that depend only on the number of steps, and are shared by all rows."""

SUMMED_COUNTERS = ("lmo_calls", "projections")
"""State entries that are sums over all rows."""


def unstack_entry(name: str, value: Any, p: Tensor, row: int) -> Any:
    """The state entry of one row of a stacked parameter p (rows, *shape)."""
    if name in SUMMED_COUNTERS:
        return value // len(p)
    return value[row] if _has_parameter_shape(name, value, p.shape) else value


def unstack_entries(name: str, value: Any, p: Tensor) -> list[Any]:
    """The state entries of all rows of a stacked parameter p, as copies."""
    if _has_parameter_shape(name, value, p.shape):
        return [row.clone() for row in value]
    entry = unstack_entry(name, value, p, 0)
    return [entry.clone() if isinstance(entry, Tensor) else entry for _ in range(len(p))]


def stack_entries(name: str, values: Sequence[Any], p: Tensor) -> Any:
    """The state entry of a stacked parameter p, from those of its rows."""
    if name in SUMMED_COUNTERS:
        return sum(values)
    return torch.stack(list(values)) if _has_parameter_shape(name, values[0], p.shape[1:]) else values[0]


def repeat_entry(name: str, value: Any, p: Tensor, rows: int) -> Any:
    """Repeats a state entry of p for every row, except shared step counters."""
    return value.expand(rows, *value.shape).clone() if _has_parameter_shape(name, value, p.shape) else value


def _has_parameter_shape(name: str, value: object, shape: torch.Size) -> bool:
    """Whether a state entry has the shape of its parameter."""
    return isinstance(value, Tensor) and value.shape == shape and name not in SHARED_COUNTERS
