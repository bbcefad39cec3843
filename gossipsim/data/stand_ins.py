"""Stand-ins for the training samples that other ranks have loaded.

Samples have the same indices on every rank. The inputs of other ranks are zeros that take no memory, and their targets
have the right class counts in an arbitrary order. No node trains on them.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from scipy.sparse import csr_array, vstack
from torch import Tensor
from torch.nn import functional

from gossipsim.data.columns import Column, Entries, OnDemand, Values
from gossipsim.data.in_memory import Held
from gossipsim.data.partition import flatten_targets
from gossipsim.data.samples import fetch_samples
from gossipsim.data.sparse import SparseRows, build_dataset
from gossipsim.utils.named_warnings import WarningText
from gossipsim.world.hosting import Hosting

TRIAL_ROWS = 64
"""The first rows of a training set, on which engines are tried. As stand-ins, they are copies of local samples."""


def pad_rows(values: Any, start: int, total: int) -> Any:
    """A tensor (total, ...) with the values from row `start` on.

    >>> pad_rows(torch.tensor([5, 6]), 1, 4)
    tensor([5, 5, 6, 0])
    """
    count = len(values)
    if isinstance(values, Entries):
        return values.map_entries(lambda entry: pad_rows(entry, start, total))
    if isinstance(values, OnDemand):
        read, shape = values.read, (total, *values.shape[1:])
        return OnDemand(lambda rows: read([(i - start) % count for i in rows]), shape, values.dtype, values.device)
    trial = np.arange(min(TRIAL_ROWS, start)) % count
    if isinstance(values, SparseRows):
        matrix, gaps = values.matrix, (start - len(trial), total - start - count)
        before, after = (csr_array((rows, matrix.shape[1]), dtype=matrix.dtype) for rows in gaps)
        return SparseRows(csr_array(vstack([matrix[trial], before, matrix, after])))
    nbytes = total * math.prod(values.shape[1:]) * values.itemsize
    untouched = np.zeros(nbytes, np.uint8)  # torch.zeros writes its pages
    padded = torch.from_numpy(untouched).view(values.dtype) if len(untouched) else values.new_empty(0)
    padded = padded.view(total, *values.shape[1:])
    padded[: len(trial)], padded[start : start + count] = values[torch.from_numpy(trial)], values
    return padded


def pad_targets(targets: Tensor, shards: Sequence[Tensor], sizes: Sequence[int], hosting: Hosting) -> Tensor:
    """The targets of all nodes, with stand-ins for those of other ranks. Collective.

    Args:
        targets: Those of the hosted nodes.
        shards: The rows of `targets` that each hosted node trains on.
        sizes: Number of samples of every node.
    """
    starts = np.cumsum([0, *sizes]).tolist()
    padded: Tensor = pad_rows(targets, starts[hosting.hosted.start], starts[-1])
    summaries = hosting.gather_nodes("classes", [_summarize_targets(targets, shard) for shard in shards])
    for node, summary in enumerate(summaries):
        if node in hosting.hosted or summary is None:
            continue
        rows = padded[starts[node] : starts[node + 1]]
        if "counts" not in summary:
            rows.view(-1)[:2] = torch.tensor(summary["range"])
            continue
        labels = torch.full((len(rows),), summary["largest"])
        selected = torch.tensor(summary["classes"]).repeat_interleave(torch.tensor(summary["counts"]))
        labels[: len(selected)] = selected
        rows[:] = labels.view_as(rows) if rows[0].numel() == 1 else functional.one_hot(labels, rows.shape[1])
    return padded


def _summarize_targets(targets: Values, shard: Tensor) -> dict[str, Any] | None:
    """The class counts of a shard, or the range of the classes if samples have several; None without classes."""
    if isinstance(targets, Column) or not targets.numel() or not len(shard):
        return None
    labels = flatten_targets(targets)
    if labels is not None and not labels.is_floating_point():
        classes, counts = np.unique(labels[shard].long().cpu().numpy(), return_counts=True)
        return {"classes": classes.tolist(), "counts": counts.tolist(), "largest": int(labels.max())}
    return None if targets.is_floating_point() else {"range": [int(targets.min()), int(targets.max())]}


def pad_dataset(data: Any, shards: Sequence[Tensor], sizes: Sequence[int], hosting: Hosting) -> Any:
    """The training set of all nodes, from that of the hosted ones. For the arguments see :func:`pad_targets`."""
    if hosting.size == 1:
        return data
    inputs, targets = data.tensors
    start, total = sum(sizes[: hosting.hosted.start]), sum(sizes)
    hosting.rows = slice(start, start + len(inputs))
    tensors = pad_rows(inputs, start, total), pad_targets(targets, shards, sizes, hosting)
    if not isinstance(data, Held):
        return build_dataset(*tensors)
    samples = copy.copy(data.samples)
    causes = hosting.gather_ranks("randomness", samples.randomness)
    samples.randomness = next((cause for cause in ("own", "global") if cause in causes), None)
    samples.data = _Shifted(samples.data, start, total)
    if samples.randomness:
        note = WarningText(
            "evaluation-data",
            "train_loss is measured on one draw of the random transforms, which depends on the number of ranks",
        )
        hosting.notes[note] = None
    return Held(tensors, samples, data.classes, data.conversions)


def join_node_datasets(data: Any, sizes: Sequence[int], hosting: Hosting) -> tuple[Any, list[Tensor]]:
    """The training set and the shards of all nodes, from the samples and sizes of the hosted nodes. Collective."""
    all_sizes = hosting.gather_nodes("sizes", sizes)
    padded = pad_dataset(data, number_shards(sizes), all_sizes, hosting)
    return padded, number_shards(all_sizes)


def number_shards(sizes: Sequence[int]) -> list[Tensor]:
    """Shards of consecutive samples."""
    return list(torch.split(torch.arange(sum(sizes)), list(sizes)))


class _Shifted:
    """A data set that begins at index `start` of a longer one, and repeats before and after."""

    def __init__(self, data: Any, start: int, total: int) -> None:
        self._data, self._start, self._total = data, start, total

    def __len__(self) -> int:
        return self._total

    def __getitems__(self, indices: Sequence[int]) -> Any:
        return fetch_samples(self._data, [(index - self._start) % len(self._data) for index in indices])
