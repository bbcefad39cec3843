"""Samples that are entries of a matrix, as :class:`gossipsim.models.ObservedEntries` takes them.

The inputs are positions, which must stay exact. The targets are quantities, even if they are whole stars. The model
decides this and not the data, so a task is built in the context :func:`read_as_ratings`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor

from gossipsim.data.columns import Pair, Values
from gossipsim.utils.sparse_pattern import to_positions

_reads_ratings = ContextVar("reads_ratings", default=False)


@contextmanager
def read_as_ratings(is_enabled: bool) -> Iterator[None]:
    """A context in which tables and data sets are read as entries of a matrix."""
    token = _reads_ratings.set(is_enabled)
    try:
        yield
    finally:
        _reads_ratings.reset(token)


def reads_ratings() -> bool:
    """Whether the current task is built in :func:`read_as_ratings`."""
    return _reads_ratings.get()


def convert_ratings(inputs: Values, targets: Values) -> Pair:
    """Integer positions and floating-point targets. A run would round floating-point positions to the model's type.

    Raises:
        ValueError: The inputs are not exact positions.
    """
    if type(inputs) is Tensor:
        inputs = to_positions(inputs)
    if not targets.is_floating_point():
        targets = targets.to(torch.float64)
    return inputs, targets


def check_ratings(task: Any) -> None:
    """Raises ValueError if a table was read before its model was known, and has numbered its ratings as classes."""
    if reads_ratings() and getattr(task, "objective", None) == "softmax":
        raise ValueError(
            'ObservedEntries predicts quantities, but the targets are read as classes; set objective="least_squares"'
        )
