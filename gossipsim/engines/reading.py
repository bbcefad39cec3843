"""Reads the training batches of the hosted nodes, in this process or in the workers of their DataLoader."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossipsim.data.batches import Batches
from gossipsim.data.columns import Entries, OnDemand, Values
from gossipsim.data.in_memory import move_to_device
from gossipsim.data.samples import Samples
from gossipsim.data.sources import LoaderBatches
from gossipsim.data.splits import Batch, IndexedSplit, RandomSplit, Split, draw_seeds
from gossipsim.engines.node import Streams
from gossipsim.engines.read_ahead import ReadAhead
from gossipsim.utils.streams import redirect_all_rngs


class BatchReader:
    """Reads the batches that the nodes draw from their data order.

    Args:
        parts: Micro-batches per batch.

    Attributes:
        loaded: For a task that loads its batches: the micro-batches of the last batch by their seed, if a worker has
            loaded them. Each serves one gradient, because a `training_step` may change it.
    """

    def __init__(
        self, task: Any, train: Split, batches: Batches, streams: Streams, parts: int, fork_problem: str | None
    ) -> None:
        self._task, self._train, self._batches, self._parts = task, train, batches, parts
        self._get_stream = partial(streams.of, "samples")
        self._fork_problem = fork_problem
        self._workers: ReadAhead | None = None
        self.loaded: dict[int, Any] = {}

    def read_next(self, k: int) -> Batch:
        """The next batch of the k-th node, as from :meth:`Split.read_batch`."""
        if isinstance(self._train, RandomSplit):
            return self._train.convert(self._draw_next(self._train, k))
        index = self._batches.next(k)
        answer = None if self._workers is None else self._workers.take(index, k)
        if answer is None:
            return self._train.read_batch(index, partial(self._get_stream, k))
        if isinstance(self._train, IndexedSplit):
            seeds, self.loaded = answer
            return index, torch.tensor(seeds)
        return self._train.convert(answer, index)

    def read_each(self, nodes: range) -> tuple[list[int], Batch]:
        """The sizes of the next batches of some nodes, and all their samples, concatenated."""
        train = self._train
        if isinstance(train, RandomSplit):
            inputs, targets = zip(*(self._draw_next(train, k) for k in nodes), strict=True)
            return list(map(len, inputs)), train.convert([torch.cat(inputs), torch.cat(targets)])
        if self._workers is not None:
            inputs, targets = zip(*map(self.read_next, nodes), strict=True)
            return list(map(len, inputs)), (torch.cat(inputs), torch.cat(targets))
        sizes, index = self._batches.next_each(nodes)
        return sizes.tolist(), train.take(index.to(train.device, non_blocking=True))

    def _draw_next(self, train: RandomSplit, k: int) -> Any:
        """The next batch of the k-th node, on the CPU."""
        index = self._batches.next(k)
        answer = None if self._workers is None else self._workers.take(index, k)
        return train.draw(index, self._get_stream(k)) if answer is None else self._task.train.convert(answer)

    @contextmanager
    def use_workers(self) -> Iterator[None]:
        """A context in which the workers of a DataLoader read ahead, unless its samples are fixed and in memory."""
        self._workers = self._plan_workers()
        try:
            yield
        finally:
            workers, self._workers = self._workers, None
            if workers is not None:
                workers.close()

    def _plan_workers(self) -> ReadAhead | None:
        task, train, batches = self._task, self._train, self._batches
        if not isinstance(batches, LoaderBatches) or batches.loader is None:
            return None
        if isinstance(train, IndexedSplit):
            if all(source.held is not None for source in task.sources["train"] if not source.is_remote):
                return None
            load = partial(_load_micro_batches, task.for_workers(), self._parts)
            return ReadAhead(load, draw_seeds, batches, self._get_stream, self._fork_problem)
        if isinstance(train, RandomSplit):
            return ReadAhead(
                partial(_draw_samples, task.train.samples), _skip_seed, batches, self._get_stream, self._fork_problem
            )
        if isinstance(task.train.tensors[0], OnDemand):
            columns = [
                values.to("cpu") if isinstance(values, OnDemand) else None for values in (train.inputs, train.labels)
            ]
            unused = torch.Generator()
            return ReadAhead(
                partial(_read_columns, columns), _skip_nothing, batches, lambda _: unused, self._fork_problem
            )
        return None


def cast_tensor(tensor: Values, device: torch.device, dtype: torch.dtype) -> Values:
    """Moves a tensor to a device, and converts floating-point numbers to `dtype`."""
    if isinstance(tensor, Entries):
        return tensor.map_entries(lambda entry: cast_tensor(entry, device, dtype))
    return move_to_device(tensor, device, dtype if tensor.is_floating_point() else tensor.dtype)


def _load_micro_batches(
    task: Any, parts: int, index: Tensor, stream: torch.Generator
) -> tuple[list[int], dict[int, Any]]:
    seeds = draw_seeds(index, stream)
    firsts = [int(part[0]) for part in seeds.chunk(parts)]
    return seeds.tolist(), dict(zip(firsts, map(task.draw, index.chunk(parts), firsts), strict=True))


def _draw_samples(samples: Samples, index: Tensor, stream: torch.Generator) -> object:
    with redirect_all_rngs(stream):
        return samples.read(index.tolist())


def _skip_seed(_: Tensor, stream: torch.Generator) -> None:
    with redirect_all_rngs(stream):
        pass


def _skip_nothing(*_: object) -> None:
    pass


def _read_columns(columns: list[OnDemand | None], index: Tensor, _: torch.Generator) -> list[Tensor | None]:
    return [None if values is None else values[index] for values in columns]
