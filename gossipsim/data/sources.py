"""Data sets and DataLoaders as sources of batches: ``collate([dataset[i] for i in indices])``.

A DataLoader is never iterated. Its data set, sampler, batch size and `collate_fn` are used directly, with the node's
random streams. The state of a node is thus its position, and checkpoints need nothing else.
"""

from __future__ import annotations

import copy
import itertools
import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils import data as torch_data
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    default_collate,
)

from gossipsim.data.batches import Batches
from gossipsim.data.held_samples import is_in_memory, read_fixed_samples
from gossipsim.data.samples import Randomness, fetch_samples, find_randomness, use_torch_format
from gossipsim.data.untouched import reading
from gossipsim.utils.streams import generator, global_stream, seeded

Collate = Callable[[list[Any]], Any]

Indices = NDArray[np.int64]

MAX_EMPTY_PASSES = 1000
"""Consecutive passes of a sampler without a sample of a node, after which the run fails."""


class Source:
    """One data set or DataLoader.

    Args:
        collate: Replaces the default collation.
        shared: Whether several nodes divide the samples. A DistributedSampler then covers all of them.

    Attributes:
        batch_size: That of the loader; None without a loader, or if its sampler defines the batches.
        has_own_batches: Whether the sampler defines the batches, and not only the order.
        is_plain: Whether batches are stacked samples.
        is_remote: Whether only another rank has the samples.
        held: All samples, after a successful :meth:`hold`.
        convert: A function that is applied to each sample.
    """

    is_remote = False
    convert: Callable[[Any], Any] | None = None

    def __init__(self, data: Any, collate: Collate | None = None, *, shared: bool = True) -> None:
        self.loader: DataLoader[Any] | None = data if isinstance(data, DataLoader) else None
        self.dataset: Any = data if self.loader is None else data.dataset
        self._collate: Callable[[Any], Any] = collate or default_collate
        self.batch_size: int | None = None
        self.drop_last = self.has_own_batches = self._unbatched = False
        self._sampler: Any = None
        self.held: list[Any] | None = None
        if self.loader is not None:
            self._read_loader(self.loader, collate, shared)
        self.is_plain = self._collate is default_collate and not (self._unbatched or self.has_own_batches)

    def _read_loader(self, loader: DataLoader[Any], collate: Collate | None, shared: bool) -> None:
        if collate is not None and loader.collate_fn not in (default_collate, collate):
            raise ValueError("collate has no effect on a DataLoader with its own collate_fn; remove one of them")
        self._collate, batches = collate or loader.collate_fn, loader.batch_sampler
        self._unbatched = batches is None
        if type(batches) is BatchSampler:
            self._sampler, self.batch_size, self.drop_last = batches.sampler, batches.batch_size, batches.drop_last
        elif batches is None and not isinstance(loader.sampler, BatchSampler):  # each sample is a batch
            self._sampler, self.batch_size = loader.sampler, 1
        else:
            self._sampler, self.has_own_batches = loader.sampler if batches is None else batches, True
        if shared and isinstance(sampler := self._sampler, DistributedSampler):
            self._sampler = DistributedSampler(self.dataset, 1, 0, sampler.shuffle, sampler.seed)

    def __len__(self) -> int:
        return len(self.dataset)

    @property
    def has_fixed_samples(self) -> bool:
        """Whether all passes are known to have the same samples, in any order."""
        sampler = self._sampler
        if type(sampler) is RandomSampler:
            return not sampler.replacement and len(sampler) == len(sampler.data_source)
        if type(sampler) is DistributedSampler:
            return sampler.num_replicas == 1
        return self.loader is None or type(sampler) in (SequentialSampler, torch_data.SubsetRandomSampler)

    @property
    def has_fixed_batch_size(self) -> bool:
        """Whether the loader cannot work with another batch size."""
        return self._unbatched or self.has_own_batches

    @cached_property
    def _readable(self) -> Any:
        """The data set; with tensors instead of lists if it is one of Hugging Face, and samples are stacked."""
        return use_torch_format(self.dataset) if self.is_plain else self.dataset

    def samples(self, indices: Sequence[int]) -> Any:
        """The samples at these indices."""
        samples = fetch_samples(self._readable if self.held is None else self.held, indices)
        return samples if self.convert is None else list(map(self.convert, samples))

    @cached_property
    def randomness(self) -> Randomness | None:
        """Why samples differ between accesses; None if they are fixed."""
        return find_randomness(self.samples, len(self))

    def hold(self) -> None:
        """Reads fixed samples once and for all, unless a custom collation could change them."""
        if self.is_plain and self.held is None and self.randomness is None:
            self.held = read_fixed_samples(self._readable)

    def load(self, indices: list[int], collate: Collate | None = None) -> Any:
        """The batch of the samples at these indices. `collate` replaces that of the source."""
        if self._unbatched:
            collate = self._collate
            with reading(self.dataset):
                samples = self.dataset[indices if self.has_own_batches else indices[0]]
        else:
            collate = collate or self._collate
            samples = self.samples(indices)
        with reading(collate):
            return collate(samples)

    @property
    def runs_user_code(self) -> bool:
        """Whether :meth:`load` calls a data set or a collator of the user."""
        has_samples = self.held is not None or is_in_memory(self.dataset)
        return not self.is_remote and not (has_samples and self._collate in (default_collate, list))

    def passes(self, seed: int, node: int | None) -> Iterator[list[Indices]]:
        """The passes of a copy of the sampler: its own batches, or one array with all indices of the pass."""
        original: Any = self._sampler if self.loader is not None else RandomSampler(self.dataset)
        state = original, getattr(self.loader, "generator", None)
        sampler, stream = copy.deepcopy(state, {id(self.dataset): self.dataset})
        # Seeding numpy and Python as well would take longer than a pass over a small set.
        uses_only_torch = type(sampler) in (RandomSampler, SequentialSampler)
        for epoch in itertools.count():
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)
            key = seed, node, f"sampler, pass {epoch}"
            with global_stream(generator(*key)) if uses_only_torch else seeded(*key):
                torch.empty((), dtype=torch.int64).random_(generator=stream)  # a DataLoader draws a seed first
                sampled = sampler if self.has_own_batches else [sampler]
                batches = [np.fromiter(batch, np.int64) for batch in sampled]
            yield batches

    @cached_property
    def first_pass(self) -> list[list[int]]:
        """One fixed pass of :meth:`passes`, as lists."""
        if self.loader is None:
            return [list(range(len(self)))]
        return [batch.tolist() for batch in next(self.passes(0, None))]

    @cached_property
    def selected(self) -> Tensor:
        """The indices that the sampler can draw, ascending. All, if it is unknown and they vary between passes."""
        if type(self._sampler) is torch_data.WeightedRandomSampler:
            return self._sampler.weights.nonzero().flatten()
        if type(self._sampler) is RandomSampler:
            return torch.arange(len(self._sampler.data_source))
        if self.loader is not None:
            passes = itertools.islice(self.passes(0, None), 3)
            index_sets = {frozenset(index for batch in batches for index in batch.tolist()) for batches in passes}
            if len(index_sets) == 1:
                return torch.tensor(sorted(index_sets.pop()), dtype=torch.int64)
        return torch.arange(len(self))

    @cached_property
    def evaluated(self) -> Tensor:
        """The indices that one pass over a held-out set covers."""
        indices = list(itertools.chain(*self.first_pass))
        dropped = len(indices) % self.batch_size if self.drop_last and self.batch_size else 0
        return torch.tensor(indices[: len(indices) - dropped], dtype=torch.int64)

    def batches_per_pass(self, batch_size: int | None, nodes: int) -> int:
        """Steps in which some nodes make one pass together."""
        if self.has_own_batches or batch_size is None:
            return len(self.first_pass)
        steps = len(self.first_pass[0]) / (nodes * batch_size)
        return max(1, math.floor(steps)) if self.drop_last else math.ceil(steps)


class RemoteSource(Source):
    """The sizes of a source on another rank, from its :meth:`summarize`."""

    is_remote = True

    def __init__(self, summary: dict[str, Any]) -> None:
        dataset: Any = range(summary["samples"])
        super().__init__(DataLoader(dataset) if summary["has_loader"] else dataset)
        vars(self).update(summary["settings"])
        self.selected = torch.arange(summary["selected"])
        self.first_pass = [[0] * length for length in summary["first_pass"]]

    @staticmethod
    def summarize(source: Source) -> dict[str, Any]:
        """What other ranks need to know about a source, as JSON."""
        settings = ("batch_size", "drop_last", "has_own_batches", "_unbatched", "is_plain")
        return {
            "samples": len(source),
            "has_loader": source.loader is not None,
            "settings": {name: getattr(source, name) for name in settings},
            "selected": len(source.selected),
            "first_pass": list(map(len, source.first_pass)),
        }


class Sources:
    """Several sources, whose samples are numbered consecutively."""

    def __init__(self, sources: Sequence[Source]) -> None:
        self.sources = list(sources)
        self.starts = [0, *itertools.accumulate(map(len, sources))]

    def for_workers(self, count: int) -> Sources:
        """The first `count` sources, with only what :meth:`load` needs."""
        sources = list(map(copy.copy, self.sources[:count]))
        for source in sources:
            vars(source).update(loader=None, _sampler=None, held=None)
        return Sources(sources)

    def locate(self, index: int) -> tuple[Source, int]:
        """The source of a sample, and the number of its first sample."""
        position = bisect_right(self.starts, index) - 1
        return self.sources[position], self.starts[position]

    def load(self, index: Tensor, collate: Collate | None = None) -> Any:
        """The batch of some samples of one source."""
        source, start = self.locate(int(index[0]))
        return source.load((index - start).tolist(), collate)

    def split(self, index: Tensor, requested: int | None, default: int | None) -> list[Tensor]:
        """Splits samples into batches for an evaluation.

        Args:
            requested: The batch size, if the user has chosen one.
            default: The batch size of sources without a loader. None: all samples.
        """
        batches: list[Tensor] = []
        for source, start in zip(self.sources, self.starts, strict=False):
            in_source = index[(index >= start) & (index < start + len(source))]
            if len(in_source) and source.has_own_batches:
                members = set((in_source - start).tolist())
                groups = ([i + start for i in batch if i in members] for batch in source.first_pass)
                batches += [torch.tensor(group) for group in groups if group]
            elif len(in_source):
                size = 1 if source.has_fixed_batch_size else requested or source.batch_size or default
                batches += torch.split(in_source, size or len(in_source))
        return batches


class LoaderOrder:
    """The data order of training data with DataLoaders.

    Args:
        shared: Whether the nodes divide one source, instead of having one each.
    """

    def __init__(self, sources: Sequence[Source], *, shared: bool) -> None:
        self.sources, self.shared = Sources(sources), shared

    def batch_size(self, source: Source, trainer_size: int | None) -> int | None:
        """The batch size of a source. The trainer's applies unless a node has its own loader."""
        uses_loader_size = source.has_fixed_batch_size or (source.loader is not None and not self.shared)
        return source.batch_size if uses_loader_size else trainer_size

    def find_largest_batch(self, trainer_size: int | None) -> int | None:
        """The largest batch size of all sources; None if one of them has no limit."""
        sizes = [self.batch_size(source, trainer_size) for source in self.sources.sources]
        return None if None in sizes else max(filter(None, sizes))

    def epoch_length(self, batch_size: int | None, nodes: int) -> int:
        """Steps per epoch: the mean number of batches in a pass of a node."""
        sources, sharing = self.sources.sources, nodes if self.shared else 1
        lengths = [source.batches_per_pass(self.batch_size(source, batch_size), sharing) for source in sources]
        return math.ceil(sum(lengths) / len(lengths))

    def __call__(self, shards: Sequence[Tensor], batch_size: int | None, seed: int, keys: Sequence[int]) -> Batches:
        """The order of some nodes, with the arguments of :class:`Batches`."""
        return LoaderBatches(self, shards, batch_size, seed, keys)


class LoaderBatches(Batches):
    """Each node follows the sampler, and skips the samples of other nodes. The last batch of a pass can be smaller.

    `positions` counts batches.

    Attributes:
        loader: Of the nodes' loaders, the one with the most workers; None if none has any.
    """

    def __init__(
        self, order: LoaderOrder, shards: Sequence[Tensor], batch_size: int | None, seed: int, keys: Sequence[int]
    ) -> None:
        super().__init__(shards, batch_size, seed, keys)
        self._loaders, self._batch_size = order, batch_size
        loaders = (order.sources.locate(int(shard[0]))[0].loader for shard in shards)
        with_workers = [loader for loader in loaders if loader is not None and loader.num_workers]
        self.loader = max(with_workers, key=lambda loader: loader.num_workers, default=None)
        self.go_to([0] * len(shards), [0] * len(shards))

    def go_to(self, passes: Sequence[int], positions: Sequence[int]) -> None:
        """Repeats the passes so far, since a sampler can have a state."""
        super().go_to(passes, positions)
        self._coming = [self._iter_passes(k) for k in range(len(passes))]
        self._peeked: list[deque[list[Indices]]] = [deque() for _ in passes]
        self._current = [
            next(itertools.islice(upcoming, begun - 1, None)) if begun else []
            for upcoming, begun in zip(self._coming, passes, strict=True)
        ]

    def next(self, k: int) -> Tensor:
        return torch.tensor(self._advance(k))

    def begin_passes(self, k: int, count: int) -> int:
        self.positions[k] = len(self._current[k])
        peeked = self._peeked[k]
        while len(peeked) < count:
            peeked.append(next(self._coming[k]))
        return sum(map(len, itertools.islice(peeked, count)))

    def measure_passes(self, k: int, count: int) -> tuple[int, int]:
        sizes = [len(batch) for batches in itertools.islice(self._peeked[k], count) for batch in batches]
        return sum(sizes), len(sizes) * max(sizes, default=0)

    def measure_fixed_pass(self, k: int) -> tuple[int, int, int] | None:
        source, _ = self._loaders.sources.locate(int(self.shard(k)[0]))
        if source.has_own_batches or not source.has_fixed_samples:
            return None
        sizes = self.list_sizes(k)
        return int(np.count_nonzero(sizes)), sum(sizes), len(sizes) * max(sizes)

    def next_each(self, nodes: range) -> tuple[Indices, Tensor]:
        batches = [self._advance(k) for k in nodes]
        return np.array([len(batch) for batch in batches]), torch.from_numpy(np.concatenate(batches))

    def _advance(self, k: int) -> Indices:
        for _ in range(MAX_EMPTY_PASSES):
            if (position := int(self.positions[k])) < len(self._current[k]):
                self.positions[k] += 1
                return self._current[k][position]
            self._current[k] = self._peeked[k].popleft() if self._peeked[k] else next(self._coming[k])
            self.positions[k] = 0
            self.passes[k] += 1
        raise ValueError(f"the sampler drew none of this node's samples in {MAX_EMPTY_PASSES} passes; use fewer nodes")

    def peek(self, k: int, count: int) -> list[Tensor]:
        """The next results of :meth:`next`: `count` of them, or fewer if passes are empty."""
        position, peeked = int(self.positions[k]), self._peeked[k]
        batches = self._current[k][position : position + count]
        for number in range(count):
            if len(batches) < count:
                if number == len(peeked):
                    peeked.append(next(self._coming[k]))
                batches += peeked[number][: count - len(batches)]
        return list(map(torch.from_numpy, batches))

    def smallest(self, k: int) -> int:
        return min(self.list_sizes(k))

    def list_sizes(self, k: int) -> list[int]:
        """The batch sizes in the first pass of the k-th node; [0] if that is empty."""
        return list(map(len, next(self._iter_passes(k)))) or [0]

    def _iter_passes(self, k: int) -> Iterator[list[Indices]]:
        shard = self.shard(k)
        source, start = self._loaders.sources.locate(int(shard[0]))
        size = self._loaders.batch_size(source, self._batch_size)
        skipped = np.zeros(len(source), dtype=bool)
        skipped[source.selected.numpy()], skipped[shard.numpy() - start] = True, False
        for sampled in source.passes(self._seed, self._keys[k]):
            batches = [owned + start for batch in sampled if len(owned := batch[~skipped[batch]])]
            if batches and size is not None:
                batches = [batches[0][first : first + size] for first in range(0, len(batches[0]), size)]
                if source.drop_last and len(batches[-1]) < size and len(batches) > 1:
                    batches.pop()
            yield batches
