"""Divergence. Engines note it, and the trainer reads it with the losses."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.engines.origins import Cause, Origins


class Finiteness:
    """The first step at which each hosted node's loss or gradient was not finite.

    Attributes:
        since: The first non-finite step of each node, (n,); 0 if there was none. It ends the run.
        origins: More precise marks, which only serve the message.
    """

    def __init__(self, count: int) -> None:
        self.since: NDArray[np.int64] = np.zeros(count, dtype=np.int64)
        self.origins = Origins(count)

    @property
    def step(self) -> int:
        """The number of the current step."""
        return self.origins.step

    @step.setter
    def step(self, step: int) -> None:
        self.origins.begin_step(step)

    def mark_non_finite(self, rows: Iterable[int], cause: Cause = Cause.LOSS) -> None:
        """Marks these nodes as non-finite since the current step, unless they already were."""
        for k in rows:
            if self.since[k] == 0:
                self.since[k] = self.step
                self.origins.mark(k, cause)


def needs_finite_gradients(optimizer: torch.optim.Optimizer) -> bool:
    """Whether its step may raise for non-finite gradients: oracles and projections factorize matrices."""
    return hasattr(optimizer, "lmo_based")


def is_finite(values: Iterable[torch.Tensor]) -> bool:
    """Whether all entries are finite. A finite sum proves it at half the cost; a non-finite one may be an overflow."""
    return all(math.isfinite(tensor.sum().item()) or bool(tensor.isfinite().all()) for tensor in values)


def find_non_finite(values: Sequence[torch.Tensor]) -> torch.Tensor:
    """The mask (n,) of the nodes with a non-finite entry in any of the values (n, ...)."""
    is_finite_by_tensor = [tensor.isfinite().reshape(len(tensor), -1).all(1) for tensor in values]
    return ~torch.stack(is_finite_by_tensor).all(0)


@contextmanager
def mask_non_finite(gradients: Sequence[torch.Tensor], X: torch.Tensor) -> Iterator[None]:
    """A context for a step, in which non-finite gradients (n, ...) are zero. Their rows of X (n, d) then become NaN.

    Unlike a branch on :func:`is_finite`, it does not wait for a GPU.
    """
    is_non_finite = find_non_finite(gradients)
    for gradient in gradients:
        shape = [-1] + [1] * (gradient.dim() - 1)  # broadcasts over each node's entries
        gradient.masked_fill_(is_non_finite.view(shape), 0)
    yield
    X.masked_fill_(is_non_finite.unsqueeze(1), math.nan)
