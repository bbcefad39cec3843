"""The losses of many nodes' shards at one row, from a few calls of a compiled network."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossipsim.data.splits import Split
from gossipsim.engines.fast.network import CompiledModel
from gossipsim.engines.layout import aligned
from gossipsim.engines.stacked.engine import split_into_blocks
from gossipsim.tasks.closed_form import Criterion

KEPT_SHARD_BYTES = 1 << 22
"""Size of the hosted shards up to which a copy in the order of the nodes is kept for evaluations."""


class _ShardPart(NamedTuple):
    """Some nodes, a share of their shards, and these samples, (nodes, samples, ...) each."""

    rows: slice
    share: float
    inputs: Tensor
    targets: Tensor


class ShardObjectives:
    """Implements :meth:`Engine.compute_objectives` without gradients. The shards must be the same in every call."""

    def __init__(self, network: CompiledModel, train: Split) -> None:
        self._network = network
        self._train = train
        self._parts: list[_ShardPart] | None = None

    def compute(self, row: Tensor, shards: Sequence[Tensor], max_samples: int) -> Tensor | None:
        """The objective of each shard, (n,); None unless the loss is a compiled mean."""
        form = self._network.form
        if form is None or (isinstance(form, Criterion) and form.sums):  # a sum depends on the parts
            return None
        if self._parts is None and sum(map(len, shards)) * self._train.inputs[:1].nbytes <= KEPT_SHARD_BYTES:
            self._parts = list(self._gather_parts(shards, max_samples))
        totals = np.zeros(len(shards))
        for rows, share, inputs, targets in self._parts or self._gather_parts(shards, max_samples):
            totals[rows] += self._network.losses(row, inputs, targets).numpy().astype(np.float64) * share
        objectives = torch.from_numpy(totals)
        if self._network.l2:
            objectives += self._network.l2 / 2 * row.double().square().sum()
        return objectives

    def _gather_parts(self, shards: Sequence[Tensor], max_samples: int) -> Iterator[_ShardPart]:
        lengths = np.array([len(shard) for shard in shards])
        for rows in split_into_blocks(lengths, max_samples // int(lengths.max())):
            for index in torch.split(torch.stack([shards[k] for k in rows]), max_samples, dim=1):
                samples = self._train.take(index.reshape(-1))
                inputs, targets = (aligned(torch.unflatten(values, 0, index.shape)) for values in samples)
                yield _ShardPart(slice(rows.start, rows.stop), index.shape[1] / lengths[rows.start], inputs, targets)
