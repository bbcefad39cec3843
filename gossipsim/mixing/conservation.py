"""A check in every simulation: if the columns of W sum to one, an exchange preserves the mean of all rows.

The check sums r^T x_i over the nodes before and after an exchange, for a fixed vector r of random signs, which
detects errors as well as checking all columns. If the sums differ by more than rounding, messages were corrupted or
rows were changed during the exchange, and plausible results would be wrong.

A sum of k terms has a rounding error of about sqrt(k) times the precision and the size of the terms. Nodes with equal
neighbors, as in a complete graph, make equal errors, so the errors of all nodes are added.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import lru_cache

import numpy as np
import torch

from gossipsim.network import Matrix
from gossipsim.world import World

CHECK_EVERY = 50
"""Rounds between checks, each of which reads the rows a few times."""

MAX_ERROR_MULTIPLE = 32
"""Allowed multiple of the expected rounding error. The largest observed was 4.5, for 1,000 equal nodes."""

_CHUNK_ELEMENTS = {"cpu": 1 << 16, "cuda": 1 << 24}
"""Numbers that are converted to double precision at a time."""


class MeanMoved(RuntimeError):
    """An exchange has not preserved the mean of all rows."""


class Conservation:
    """Samples one exchange every `CHECK_EVERY` rounds; the next :meth:`check` reports violations.

    Attributes:
        is_enabled: Whether it samples. One node has no exchanges.
    """

    def __init__(self, world: World) -> None:
        self._world, self.is_enabled = world, world.nodes > 1
        self._round = -1
        self._matrix: Matrix | None = None
        self._weights: torch.Tensor | None = None
        self._sample: torch.Tensor | None = None

    def is_due(self, round_: int, W: Matrix) -> bool:
        """Whether to sample the next exchange: the first of its round, with a W whose columns sum to one."""
        if round_ % CHECK_EVERY or round_ == self._round or not self.is_enabled:
            return False
        self._round = round_
        if W is not self._matrix:
            self._matrix, self._weights = W, self._compute_error_weights(W)
        return self._weights is not None

    def _compute_error_weights(self, W: Matrix) -> torch.Tensor | None:
        """The weight of each hosted row's rounding error, (n,); None if W does not preserve the mean."""
        if np.abs(np.asarray(W.sum(axis=0)) - 1.0).max() > 1e-9:
            return None
        terms = np.sqrt(np.diff(W.indptr))
        weights = (abs(W).T @ terms)[self._world.hosted.start : self._world.hosted.stop]
        return torch.from_numpy(weights).to(self._world.device, non_blocking=True)

    def watch(self, X: torch.Tensor, sent: torch.Tensor) -> Callable[[torch.Tensor], None]:
        """Samples the hosted rows X (n, d) before an exchange. Call the returned function with the mixed rows.

        Args:
            sent: The rows that are sent, which differ from X if they are compressed.
        """
        return self._expect(_project_on_signs(X), X, sent)

    def watch_disagreement(self, X: torch.Tensor) -> Callable[[torch.Tensor], None]:
        """Like :meth:`watch` for X - W X, whose mean is zero."""
        return self._expect(0.0, X, X)

    def _expect(
        self, before: torch.Tensor | float, X: torch.Tensor, sent: torch.Tensor
    ) -> Callable[[torch.Tensor], None]:
        assert self._weights is not None, "the exchange is not due"
        rounding = torch.finfo(X.dtype).eps
        norms = torch.linalg.vector_norm(X, dim=1)
        sizes = self._weights * (norms if sent is X else norms + torch.linalg.vector_norm(sent, dim=1))

        def compare(mixed: torch.Tensor) -> None:
            self._sample = torch.stack([_project_on_signs(mixed) - before, sizes * rounding], dim=1)

        return compare

    def check(self) -> None:
        """Checks the last sampled exchange. Collective.

        Raises:
            MeanMoved: The mean was not preserved.
        """
        if self._sample is not None:
            round_, sample = self.take_sample()
            require_preserved_mean(round_, self._world.all_gather(sample, self._world.nodes))

    def take_sample(self) -> tuple[int, torch.Tensor]:
        """The round of the unchecked exchange, and each hosted node's error and expected error; zeros without one."""
        sample = self._sample
        self._sample = None
        if sample is None:
            sample = torch.zeros(len(self._world.hosted), 2, dtype=torch.float64, device="cpu")
        return self._round, sample.cpu()


def require_preserved_mean(round_: int, sample: torch.Tensor) -> None:
    """Raises MeanMoved if the sample of all nodes, (N, 2), has more than rounding errors."""
    moved, expected = np.add.reduce(sample.numpy()).tolist()
    if math.isfinite(moved) and abs(moved) > MAX_ERROR_MULTIPLE * expected:
        raise MeanMoved(
            f"round {round_}: gossip did not preserve the mean (error {abs(moved) / expected:.2g} times "
            "rounding error); messages were corrupted, or the strategy changed X during the exchange"
        )


def _project_on_signs(X: torch.Tensor) -> torch.Tensor:
    """r^T x_i for the rows of X (n, d): (n,) float64."""
    signs, chunk_size = _draw_signs(X.shape[1]).to(X.device, non_blocking=True), _CHUNK_ELEMENTS[X.device.type]
    if X.numel() <= chunk_size:
        return X.double().mv(signs.double())
    projections = torch.zeros(len(X), dtype=torch.float64, device=X.device)
    for columns, r in zip(torch.split(X, chunk_size, dim=1), torch.split(signs, chunk_size), strict=True):
        height = max(1, chunk_size // max(len(r), 1))
        for block, sums in zip(torch.split(columns, height), torch.split(projections, height), strict=True):
            sums.add_(block.double() @ r.double())
    return projections


@lru_cache(maxsize=4)
def _draw_signs(d: int) -> torch.Tensor:
    stream = torch.Generator().manual_seed(0)
    return torch.randint(0, 2, (d,), generator=stream, dtype=torch.int8, device="cpu").mul_(2).sub_(1)
