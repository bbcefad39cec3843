"""Data order: an endless stream of index batches over each node's shard.

A shard is reshuffled after every pass over it. Batches wrap around, so every batch is full, except in local epochs. The
order of pass p is a function of (seed, node, p), so the only state is each node's position.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.utils.streams import draw_permutations, stream_key


class Batches:
    """The data order of some nodes.

    Args:
        shards: indices of each node's samples in the training set. Orders are computed on the CPU.
        batch_size: batch size, at most that of the shard; None: the whole shard, unshuffled.
        seed: seed of the run.
        keys: identifiers of the nodes' random streams, usually their ids.

    Attributes:
        sizes: the nodes' batch sizes, (n,).
        passes: number of passes that each node has begun, (n,).
        positions: number of samples used in the current pass, (n,).
        min_last_batch: If not None, :meth:`next` ends each pass with a smaller batch. A rest of fewer samples than this
            joins the batch before it.

    >>> batches = Batches([torch.tensor([4, 5, 6])], 2, seed=0, keys=[0])
    >>> sorted(torch.cat([batches.next(0) for _ in range(3)]).tolist())
    [4, 4, 5, 5, 6, 6]
    """

    def __init__(self, shards: Sequence[torch.Tensor], batch_size: int | None, seed: int, keys: Sequence[int]) -> None:
        self._seed, self._keys = seed, keys
        self._samples: NDArray[np.int64] = torch.cat(list(shards)).cpu().numpy() if shards else np.empty(0, np.int64)
        self._whole = batch_size is None
        self._lengths = np.array([len(shard) for shard in shards], dtype=np.int64)
        self._ends = np.cumsum(self._lengths)
        self._starts = self._ends - self._lengths
        self.sizes = self._lengths if batch_size is None else np.minimum(self._lengths, batch_size)
        self.passes = np.zeros(len(shards), dtype=np.int64)
        self.positions = self._lengths.copy()
        self.min_last_batch: int | None = None
        self._order: NDArray[np.int64] | None = None
        self._stream_keys: NDArray[np.uint64] | None = None

    @cached_property
    def _extents(self) -> list[tuple[int, int, int]]:
        """(start, length, batch size) of each node's shard."""
        columns = (self._starts.tolist(), self._lengths.tolist(), self.sizes.tolist())
        return list(zip(*columns, strict=True))

    def go_to(self, passes: Sequence[int], positions: Sequence[int]) -> None:
        """Restores :attr:`passes` and :attr:`positions`."""
        self.passes[:], self.positions[:] = passes, positions
        self._order = None

    def shard(self, k: int) -> torch.Tensor:
        """Indices of all samples of the k-th node, unshuffled."""
        return torch.from_numpy(self._samples[self._starts[k] : self._ends[k]])

    def smallest(self, k: int) -> int:
        """Size of the smallest batch of the k-th node."""
        return int(self.sizes[k])

    def begin_passes(self, k: int, count: int) -> int:
        """Skips the rest of the k-th node's pass, and returns the number of batches in its next `count` passes."""
        self.positions[k] = self._lengths[k]
        return count * self._count_batches(k)

    def measure_passes(self, k: int, count: int) -> tuple[int, int]:
        """After :meth:`begin_passes`: the samples of these passes, and how many their batches hold if all are full."""
        _, length, size = self._extents[k]
        return count * length, self.begin_passes(k, count) * size

    def measure_fixed_pass(self, k: int) -> tuple[int, int, int] | None:
        """:meth:`begin_passes` and :meth:`measure_passes` for one pass, without beginning it; None if passes differ."""
        count = self._count_batches(k)
        _, length, size = self._extents[k]
        return count, length, count * size

    def _count_batches(self, k: int) -> int:
        assert self.min_last_batch is not None
        _, length, size = self._extents[k]
        return max(0, length - self.min_last_batch) // size + 1

    def peek(self, k: int, count: int) -> list[torch.Tensor]:
        """The next `count` results of :meth:`next`."""
        alone = Batches([self.shard(k)], None if self._whole else int(self.sizes[k]), self._seed, [self._keys[k]])
        alone.min_last_batch = self.min_last_batch
        alone.go_to([int(self.passes[k])], [int(self.positions[k])])
        return [alone.next(0) for _ in range(count)]

    def _next_within_pass(self, k: int, min_last_batch: int) -> torch.Tensor:
        begin, length, size = self._extents[k]
        order = self._get_orders()
        if self.positions[k] == length:
            self._shuffle(np.array([k]))
            self.positions[k] = 0
        start = int(self.positions[k])
        stop = length if length - start - size < min_last_batch else start + size
        self.positions[k] = stop
        return torch.from_numpy(order[begin + start : begin + stop].copy())

    def next(self, k: int) -> torch.Tensor:
        """Indices of the next batch of the k-th node, (sizes[k],)."""
        if self.min_last_batch is not None and not self._whole:
            return self._next_within_pass(k, self.min_last_batch)
        begin, length, size = self._extents[k]
        if self._whole:
            return self.shard(k).clone()
        position = int(self.positions[k])
        order = self._get_orders()
        batch = order[begin + position : begin + min(position + size, length)].copy()
        self.positions[k] = position + size
        if len(batch) < size:  # the next pass completes it
            self._shuffle(np.array([k]))
            self.positions[k] = missing = size - len(batch)
            batch = np.concatenate([batch, order[begin : begin + missing]])
        return torch.from_numpy(batch)

    def next_each(self, nodes: range) -> tuple[NDArray[np.int64], torch.Tensor]:
        """The next batches of consecutive nodes with equal :attr:`sizes`: their actual sizes, and all their indices."""
        return self.sizes[nodes.start : nodes.stop], self.next_of(nodes).reshape(-1)

    def next_of(self, nodes: range) -> torch.Tensor:
        """Indices of the next batches of consecutive nodes with equal batch sizes, (len(nodes), size)."""
        rows, size = slice(nodes.start, nodes.stop), int(self.sizes[nodes.start])
        starts, lengths, positions = self._starts[rows], self._lengths[rows], self.positions[rows]
        if self._whole:
            return torch.from_numpy(self._samples[_build_index_ranges(starts, size)])
        order = self._get_orders()
        remaining = lengths - positions
        batch = order.take(_build_index_ranges(starts + positions, size), mode="clip")
        (used_up,) = (remaining < size).nonzero()
        if len(used_up):
            self._shuffle(used_up + nodes.start)
            first = _build_index_ranges(starts[used_up] - remaining[used_up], size)
            in_next_pass = np.arange(size) >= remaining[used_up, None]
            batch[used_up] = np.where(in_next_pass, order.take(first, mode="clip"), batch[used_up])
            positions[used_up] = -remaining[used_up]
        positions += size
        return torch.from_numpy(batch)

    def _get_orders(self) -> NDArray[np.int64]:
        """The current orders of all nodes, concatenated."""
        if self._order is None:
            self._order = np.empty_like(self._samples)
            begun = np.flatnonzero(self.passes)
            self.passes[begun] -= 1
            self._shuffle(begun)
        return self._order

    def _shuffle(self, nodes: NDArray[np.int64]) -> None:
        """Starts a new pass over the shards of some nodes."""
        assert self._order is not None
        if self._stream_keys is None:
            self._stream_keys = np.array([stream_key(self._seed, key, "data") for key in self._keys], dtype=np.uint64)
        keys = self._stream_keys.reshape(-1, 2)
        for m in set(self._lengths[nodes].tolist()):
            same_length = nodes[self._lengths[nodes] == m]
            starts = self._starts[same_length]
            permutations = draw_permutations(keys[same_length], self.passes[same_length], m)
            self._order[_build_index_ranges(starts, m)] = self._samples[permutations + starts[:, None]]
        self.passes[nodes] += 1


def _build_index_ranges(starts: NDArray[np.int64], count: int) -> NDArray[np.int64]:
    """`count` consecutive indices from each start, (len(starts), count)."""
    return starts[:, None] + np.arange(count)
