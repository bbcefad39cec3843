"""How the nodes stand after a step: their mean, their distances to it, and their losses."""

from __future__ import annotations

import math
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch

from gossipsim.nodes.personal import Personal
from gossipsim.trainers.reported_model import ReportedModel, compute_mean
from gossipsim.world.columns import allocate_like

MAX_DIFFERENCES = 1 << 20
"""Maximum size of the differences from the mean that are in memory at a time, in numbers."""


class NonFiniteNode(NamedTuple):
    """A non-finite node, and the step since which it is."""

    node: int
    step: int


class ConsensusState:
    """The mean of the rows, the distances to it and the batch loss after a step. Their first access is collective."""

    def __init__(self, reported: ReportedModel) -> None:
        self._reported = reported
        self._nodes = reported.nodes

    @cached_property
    def mean(self) -> torch.Tensor:
        """The mean of the reported nodes' rows, (d,)."""
        nodes = self._nodes
        return nodes.X[0] if nodes.world.nodes == nodes.world.size == 1 else self._reported.mean(nodes.X)

    @cached_property
    def model(self) -> torch.Tensor:
        """The row (d,) that `train_loss`, `test_accuracy`, ... describe: the mean, or the server's model."""
        return self._reported.select_model(self.mean)

    @cached_property
    def consensus(self) -> float:
        """The mean of ||x_i - mean||^2 over the reported nodes."""
        return self._average_squares(self.distances)

    def measure_spread(self, personal: Personal) -> float:
        """:attr:`consensus` in the personal parameters."""
        return self._average_squares(self._measure_part(personal, shared=False))

    def _average_squares(self, distances: torch.Tensor) -> float:
        return compute_mean(np.square(self._reported.select_reported(distances).numpy()))

    @cached_property
    def distances(self) -> torch.Tensor:
        """||x_i - mean|| of all N nodes, (N,) float64; zero for a single node."""
        mean = self.mean
        if self._nodes.world.nodes == 1:
            return torch.zeros(1, dtype=torch.float64)
        if personal := self._reported.plan.personal:
            return self._measure_part(personal, shared=True)
        X = self._nodes.X
        if X.numel() <= MAX_DIFFERENCES:
            return self._reported.gather_per_node(torch.linalg.vector_norm(X - mean, dim=1))
        max_rows = max(1, MAX_DIFFERENCES // len(mean))
        scratch = allocate_like(mean, max_rows, len(mean))  # malloc would not reuse a new one for each part
        differences = (torch.sub(rows, mean, out=scratch[: len(rows)]) for rows in torch.split(X, max_rows))
        norms = torch.cat([torch.linalg.vector_norm(rows, dim=1) for rows in differences])
        return self._reported.gather_per_node(norms)

    def _measure_part(self, personal: Personal, *, shared: bool) -> torch.Tensor:
        """:attr:`distances` in the shared or in the personal parameters."""
        mean = self.mean
        spans = personal.find_columns(self._nodes.layout, shared=shared)
        norms = [math.hypot(*(float((row[span] - mean[span]).norm()) for span in spans)) for row in self._nodes.X]
        return self._reported.gather_per_node(torch.tensor(norms, dtype=torch.float64))

    @cached_property
    def batch_loss(self) -> tuple[float, bool]:
        """The mean loss of the nodes' last batches, over nodes that have had one, and whether a node is non-finite."""
        losses = self._nodes.losses()
        world = self._nodes.world
        if world.size > 1:
            losses = world.all_gather(losses, world.nodes)
        total, count, non_finite = np.add.reduce(self._reported.select_honest(losses).numpy()).tolist()
        return total / count if count else 0.0, non_finite > 0

    def find_first_non_finite(self) -> NonFiniteNode | None:
        """The node whose loss or row was the first to become non-finite; None if all are finite."""
        earlier = torch.from_numpy(self._nodes.finiteness.since)
        now = torch.where(self._nodes.X.isfinite().all(1).cpu(), 0, self._nodes.step)
        since = self._reported.gather_per_node(torch.where(earlier > 0, earlier, now)).numpy()
        first = int(np.where(since > 0, since, np.inf).argmin())
        return NonFiniteNode(first, int(since[first])) if since[first] > 0 else None
