"""How the nodes stand after a step: their mean, their distances to it, and their losses."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch

from gossipsim.engines.finiteness import LAST_OPERATION, Cause, decode_mark, encode_mark, find_non_finite_rows
from gossipsim.network import Mask
from gossipsim.nodes import Nodes
from gossipsim.nodes.personal import Personal
from gossipsim.trainers.reported_model import ReportedModel, compute_mean
from gossipsim.world.columns import allocate_like

MAX_DIFFERENCES = 1 << 20
"""Maximum size of the differences from the mean that are in memory at a time, in numbers."""


class NonFiniteNode(NamedTuple):
    """A non-finite node, the step since which it is, and its first such value."""

    node: int
    step: int
    cause: Cause = Cause.LOSS


class ConsensusState:
    """The mean of the rows, the distances to it and the batch loss after a step. Their first access is collective.

    Args:
        has_equal_rows: Whether the hosted rows are known to be equal. Only the first is read then, with the same bits.
    """

    def __init__(self, reported: ReportedModel, *, has_equal_rows: bool = False) -> None:
        self._reported = reported
        self._nodes = reported.nodes
        self._distinct_rows = reported.nodes.X[:1] if has_equal_rows else reported.nodes.X

    @cached_property
    def mean(self) -> torch.Tensor:
        """The mean of the reported nodes' rows, (d,)."""
        nodes = self._nodes
        if nodes.world.nodes == nodes.world.size == 1:
            return nodes.X[0]
        return self._reported.mean(self._distinct_rows.expand_as(nodes.X))

    @cached_property
    def model(self) -> torch.Tensor:
        """The row (d,) that `train_loss`, `test_accuracy`, ... describe: the mean, or the server's model."""
        return self._reported.select_model(self.mean)

    @cached_property
    def consensus(self) -> float:
        """The mean of ||x_i - mean||^2 over the reported nodes."""
        return average_squares(self.distances, self._reported.mask)

    def measure_spread(self, personal: Personal) -> float:
        """:attr:`consensus` in the personal parameters."""
        spans = personal.find_columns(self._nodes.layout, shared=False)
        distances = self._reported.gather_per_node(measure_distances(self._nodes.X, self.mean, spans))
        return average_squares(distances, self._reported.mask)

    @cached_property
    def distances(self) -> torch.Tensor:
        """||x_i - mean|| of all N nodes, (N,) float64; zero for a single node."""
        mean = self.mean
        if self._nodes.world.nodes == 1:
            return torch.zeros(1, dtype=torch.float64)
        distances = measure_distances(self._distinct_rows, mean, self._reported.shared_columns)
        return self._reported.gather_per_node(distances.expand(len(self._nodes)).contiguous())

    @cached_property
    def batch_loss(self) -> tuple[float, bool]:
        """The mean loss of the nodes' last batches, over nodes that have had one, and whether a node is non-finite."""
        losses = self._nodes.losses()
        world = self._nodes.world
        if world.size > 1:
            losses = world.all_gather(losses, world.nodes)
        return average_losses(self._reported.select_honest(losses))

    def find_first_non_finite(self) -> NonFiniteNode | None:
        """The node whose loss, gradient or row was the first to become non-finite; None if all are finite."""
        return select_first_non_finite(self._reported.gather_per_node(read_marks(self._nodes)))


def measure_distances(X: torch.Tensor, mean: torch.Tensor, spans: Sequence[slice] | None) -> torch.Tensor:
    """||x_i - mean|| of rows (n, d), in some spans of columns or in all: (n,)."""
    if spans is not None:
        norms = [math.hypot(*(float((row[span] - mean[span]).norm()) for span in spans)) for row in X]
        return torch.tensor(norms, dtype=torch.float64)
    if X.numel() <= MAX_DIFFERENCES:
        distances: torch.Tensor = torch.linalg.vector_norm(X - mean, dim=1)
        return distances
    max_rows = max(1, MAX_DIFFERENCES // len(mean))
    scratch = allocate_like(mean, max_rows, len(mean))  # malloc would not reuse a new one for each part
    differences = (torch.sub(rows, mean, out=scratch[: len(rows)]) for rows in torch.split(X, max_rows))
    return torch.cat([torch.linalg.vector_norm(rows, dim=1) for rows in differences])


def average_squares(distances: torch.Tensor, mask: Mask | None) -> float:
    """The mean square of the distances (N,), over the nodes in a mask or over all."""
    values = distances.numpy()
    return compute_mean(np.square(values if mask is None else values[mask]))


def average_losses(losses: torch.Tensor) -> tuple[float, bool]:
    """:attr:`ConsensusState.batch_loss`, from the rows of `Nodes.losses`."""
    total, count, non_finite = np.add.reduce(losses.numpy()).tolist()
    return total / count if count else 0.0, non_finite > 0


def read_marks(nodes: Nodes) -> torch.Tensor:
    """The first mark of each hosted node that is known not to be finite, or 0: (n,). See `engines/finiteness.py`."""
    finiteness = nodes.finiteness
    is_non_finite = find_non_finite_rows(nodes.X).cpu().numpy() & (nodes.step > 0)
    marks = torch.zeros(len(nodes.X), dtype=torch.float64)
    for k in np.flatnonzero(is_non_finite | (finiteness.since > 0)).tolist():
        candidates = [int(finiteness.origins.marks[k])]
        if since := int(finiteness.since[k]):
            candidates.append(encode_mark(since, LAST_OPERATION - 1, Cause.LOSS))
        if is_non_finite[k]:  # possibly only since the exchange, from another node
            candidates.append(encode_mark(nodes.step, LAST_OPERATION, Cause.WEIGHTS))
        marks[k] = min(filter(None, candidates))
    return marks


def select_first_non_finite(marks: torch.Tensor) -> NonFiniteNode | None:
    """The earliest of the :func:`read_marks` of all nodes. Among simultaneous ones, it is that of the first node."""
    decoded = {node: decode_mark(int(marks[node])) for node in np.flatnonzero(marks.numpy()).tolist()}
    if not decoded:
        return None
    first = min(decoded, key=lambda node: decoded[node][:2])
    step, _, cause = decoded[first]
    return NonFiniteNode(first, step, cause)
