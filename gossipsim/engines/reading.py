"""Reads the training batches of the hosted nodes, in this process or in the workers of their DataLoader."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossipsim.data.batches import Batches
from gossipsim.data.in_memory import Held, OnDemand, Pair, copy_batch_to
from gossipsim.data.rows import Entries
from gossipsim.data.sources import LoaderBatches
from gossipsim.engines.node import Streams
from gossipsim.engines.read_ahead import ReadAhead
from gossipsim.tasks.dataset import loads_batches
from gossipsim.utils.streams import redirect_all_rngs


def read_batch(task: Any, train: Pair, index: Tensor, stream: Callable[[], torch.Generator]) -> Pair:
    """(inputs, targets) of some training samples. For a task that loads its batches: (indices, random seeds).

    Args:
        train: The training tensors, on the device.
        stream: Returns the node's stream for random transforms.
    """
    if loads_batches(task):
        return index.cpu(), _draw_seeds(index, stream())
    if _is_drawn_again(task):
        return _cast_like(_draw_samples(task.train, index, stream()), index, train)
    index = index.to(train[0].device, non_blocking=True)
    return train[0].index_select(0, index), train[1].index_select(0, index)


class BatchReader:
    """Reads the batches that the nodes draw from their data order.

    Args:
        parts: Micro-batches per batch.

    Attributes:
        loaded: For a task that loads its batches: the micro-batches of the last batch by their seed, if a worker has
            loaded them. Each serves one gradient, because a `training_step` may change it.
    """

    def __init__(self, task: Any, train: Pair, batches: Batches, streams: Streams, parts: int) -> None:
        self._task, self._train, self._batches, self._parts = task, train, batches, parts
        self._get_stream = partial(streams.of, "samples")
        self._workers: ReadAhead | None = None
        self.loaded: dict[int, Any] = {}

    def read_next(self, k: int) -> Pair:
        """The next batch of the k-th node, as from :func:`read_batch`."""
        index = self._batches.next(k)
        answer = None if self._workers is None else self._workers.take(index, k)
        if answer is None:
            return read_batch(self._task, self._train, index, partial(self._get_stream, k))
        if loads_batches(self._task):
            seeds, self.loaded = answer
            return index, torch.tensor(seeds)
        return _cast_like(answer, index, self._train)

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
        task, batches = self._task, self._batches
        if not isinstance(batches, LoaderBatches) or not batches.workers:
            return None
        if loads_batches(task):
            if all(source.held is not None for source in task.sources["train"] if not source.is_remote):
                return None
            return ReadAhead(partial(_load_micro_batches, task, self._parts), _draw_seeds, batches, self._get_stream)
        if _is_drawn_again(task):
            return ReadAhead(partial(_draw_samples, task.train), _skip_seed, batches, self._get_stream)
        if isinstance(task.train.tensors[0], OnDemand):
            columns = [values.to("cpu") if isinstance(values, OnDemand) else None for values in self._train]
            unused = torch.Generator()
            return ReadAhead(partial(_read_columns, columns), _skip_nothing, batches, lambda _: unused)
        return None


def _is_drawn_again(task: Any) -> bool:
    """Whether the held samples are only one draw of random transforms."""
    return isinstance(data := getattr(task, "train", None), Held) and data.samples.randomness is not None


def _draw_seeds(index: Tensor, stream: torch.Generator) -> Tensor:
    return torch.randint(2**62, index.shape, generator=stream)


def _load_micro_batches(
    task: Any, parts: int, index: Tensor, stream: torch.Generator
) -> tuple[list[int], dict[int, Any]]:
    seeds = _draw_seeds(index, stream)
    firsts = [int(part[0]) for part in seeds.chunk(parts)]
    return seeds.tolist(), dict(zip(firsts, map(task.draw, index.chunk(parts), firsts), strict=True))


def _draw_samples(data: Held, index: Tensor, stream: torch.Generator) -> list[Any]:
    with redirect_all_rngs(stream):
        return [dict(values.entries) if isinstance(values, Entries) else values for values in data.draw(index)]


def _skip_seed(_: Tensor, stream: torch.Generator) -> None:
    with redirect_all_rngs(stream):
        pass


def _skip_nothing(*_: object) -> None:
    pass


def _read_columns(columns: list[Tensor | None], index: Tensor, _: torch.Generator) -> list[Tensor | None]:
    return [None if values is None else values.index_select(0, index) for values in columns]


def _cast_like(samples: list[Any], index: Tensor, train: Pair) -> Pair:
    """Samples with the dtype and the device of the held ones. A dict stands for entries, None for the held rows."""

    def cast(values: Any, held: Any) -> Tensor:
        if isinstance(values, dict):
            return Entries({name: cast(entry, held.entries[name]) for name, entry in values.items()})
        if values is not None:
            return copy_batch_to(values, held.device, held.dtype)
        rows: Tensor = held[index.to(held.device)]
        return rows

    return cast(samples[0], train[0]), cast(samples[1], train[1])
