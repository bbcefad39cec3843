"""Settings of feasible sets that have one number for all entries or nested lists of numbers, such as bounds.

A set stores them as tuples, and uses them as tensors.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from gossipsim.spec.plain import refuse_choices

Entries = float | Sequence[Any]
"""One number for all entries, or nested lists in the shape of the parameter."""


def freeze_entries(constraint: object, field: str, *, unbounded: float | None = None) -> Tensor:
    """Converts a field of a new set to nested tuples; returns it as a float64 tensor.

    Args:
        unbounded: An infinity that is allowed.

    Raises:
        ValueError: If the field is neither a finite number nor nested lists of finite numbers.
    """
    argument = getattr(constraint, field)
    refuse_choices(type(constraint).__name__, {field: argument})
    try:
        if isinstance(argument, str):
            raise TypeError
        entries = torch.as_tensor(argument, dtype=torch.float64)
    except TypeError, ValueError, RuntimeError:
        entries = torch.tensor(math.nan)
    if not (entries.isfinite() | (entries == unbounded)).all() or not entries.numel():
        raise ValueError(f"{field} must be a finite number or nested lists of finite numbers, got {argument!r}")
    object.__setattr__(constraint, field, _lists_to_tuples(entries.tolist()))
    return entries


def _lists_to_tuples(entries: object) -> object:
    return tuple(_lists_to_tuples(entry) for entry in entries) if isinstance(entries, list) else entries


def entries_like(constraint: object, field: str, x: Tensor) -> Tensor:
    """The field as a tensor with the dtype and device of `x`, a scalar or in the shape of `x`.

    Raises:
        ValueError: If the field has another shape.
    """
    tensors: dict[tuple[str, torch.dtype, torch.device], Tensor] = vars(constraint).setdefault("_tensors", {})
    key = field, x.dtype, x.device
    if key not in tensors:
        tensors[key] = torch.tensor(getattr(constraint, field), dtype=x.dtype, device=x.device)
    check_entries(field, tensors[key], x.shape)
    return tensors[key]


def check_entries(field: str, entries: Tensor, shape: Sequence[int]) -> None:
    """Raises ValueError unless `entries` is a scalar or has this shape."""
    if entries.ndim and entries.shape != torch.Size(shape):
        raise ValueError(
            f"{field} has shape {tuple(entries.shape)}, but the parameter has {tuple(shape)}; "
            "use one number, or nested lists in the shape of the parameter"
        )
