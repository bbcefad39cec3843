"""Worker processes that read the nodes' next batches, for DataLoaders with `num_workers`.

A batch is a function of its indices and of the state of the node's random stream. Workers get both, and return the
state after their draws. The results are thus those without workers, and checkpoints need nothing from them.

A node's later batches need the state after its earlier ones. Most transforms draw equally many numbers for every
sample, so that state is predicted. If a prediction fails, each node has only one batch in progress from then on.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import signal
from collections import defaultdict, deque
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossipsim.data.sources import LoaderBatches
from gossipsim.introspection.identity import identify_object
from gossipsim.world.processes import die_with_parent, reopen_files

Read = Callable[[Tensor, torch.Generator], Any]
"""(indices, random stream) -> what a worker sends back. It must not use a GPU."""

Skip = Callable[[Tensor, torch.Generator], object]
"""Advances a stream as :data:`Read` would, apart from the draws of the samples themselves."""

BATCHES_PER_WORKER = 2
"""Batches in progress per worker, as in a DataLoader."""

MAX_PREDICTED_DRAWS = 1 << 20
"""Random numbers per batch up to which they are counted. Skipping more would occupy the training process."""


class _Request(NamedTuple):
    indices: list[int]
    state: bytes


class _Order(NamedTuple):
    request: _Request
    answer: Future[tuple[Any, bytes]]


class ReadAhead:
    """The workers of one process. They start with the first batch, and end with :meth:`close`.

    Args:
        get_stream: The random stream of a node's samples.
    """

    def __init__(
        self, read: Read, skip: Skip, batches: LoaderBatches, get_stream: Callable[[int], torch.Generator]
    ) -> None:
        self._read, self._skip, self._batches, self._get_stream = read, skip, batches, get_stream
        self._depth = math.ceil(BATCHES_PER_WORKER * batches.workers / len(batches.sizes))
        self._draws_per_sample: int | None = None  # None: unknown, or not constant
        self._orders: dict[int, deque[_Order]] = defaultdict(deque)
        self._pool: ProcessPoolExecutor | None = None
        self._workers: set[Any] = set()
        self._is_repeatable = True

    def take(self, index: Tensor, k: int) -> Any | None:
        """What the k-th node reads for the batch that it has just drawn. None if it must read that itself."""
        stream, orders = self._get_stream(k), self._orders[k]
        request = _Request(index.tolist(), _save_state(stream))
        if self._pool is None:
            self._start(request, k)
        if not self._is_repeatable:
            return None
        if not orders or orders[0].request != request:  # the strategy has read something else in between
            orders.clear()
            orders.append(self._submit(request))
        result, state = orders.popleft().answer.result()
        if self._draws_per_sample is not None and _save_state(self._predict(index, stream)) != state:
            self._draws_per_sample = None
        _restore_state(stream, state)
        self._order_next_batches(k)
        return result

    def close(self) -> None:
        """Ends the workers, after the batches that they have begun."""
        if not all(worker.is_alive() for worker in self._workers):  # it may have died with the lock of their queue
            for worker in self._workers:
                worker.kill()
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    def _start(self, first: _Request, k: int) -> None:
        """Forks the workers. They serve only if reading changes no state, such as a generator of a collator."""
        this, others = multiprocessing.current_process(), set(multiprocessing.active_children())
        self._pool = ProcessPoolExecutor(
            self._batches.workers, multiprocessing.get_context("fork"), _prepare_worker, (self._read, os.getpid())
        )
        is_daemon, this.daemon = this.daemon, False  # a rank is a daemon, which multiprocessing forbids to fork
        try:
            check = self._pool.submit(_inspect_reading, first, self._skip)
        finally:
            this.daemon = is_daemon
        self._workers = set(multiprocessing.active_children()) - others
        self._is_repeatable, self._draws_per_sample = check.result()
        for other in range(len(self._batches.sizes)):
            if self._is_repeatable and other != k:
                self._order_next_batches(other)

    def _order_next_batches(self, k: int) -> None:
        orders = self._orders[k]
        stream = _restore_state(torch.Generator(), _save_state(self._get_stream(k)))
        depth = 1 if self._draws_per_sample is None else self._depth
        if orders and orders[0].request.state != _save_state(stream):
            orders.clear()
        for position, index in enumerate(self._batches.peek(k, depth)):
            if position >= len(orders):
                orders.append(self._submit(_Request(index.tolist(), _save_state(stream))))
            if position + 1 < depth:
                self._predict(index, stream)

    def _predict(self, index: Tensor, stream: torch.Generator) -> torch.Generator:
        """Advances a stream as reading a batch is expected to."""
        assert self._draws_per_sample is not None
        self._skip(index, stream)
        _draw_words(self._draws_per_sample * len(index), stream)
        return stream

    def _submit(self, request: _Request) -> _Order:
        assert self._pool is not None
        return _Order(request, self._pool.submit(_answer, request))


def _draw_words(count: int, stream: torch.Generator) -> Tensor:
    """Numbers that take one output of the generator each."""
    return torch.empty(count, dtype=torch.int32).random_(generator=stream)


def _save_state(stream: torch.Generator) -> bytes:
    return stream.get_state().numpy().tobytes()


def _restore_state(stream: torch.Generator, state: bytes) -> torch.Generator:
    return stream.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))


# In a worker

_read_in_worker: Read


def _prepare_worker(read: Read, parent: int) -> None:
    global _read_in_worker  # noqa: PLW0603  inherited by the fork, so that data sets need not be picklable
    _read_in_worker = read
    die_with_parent(parent)
    reopen_files()
    torch.set_num_threads(1)
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():  # after a request to stop, the run still needs the batches of its round
        if number == signal.SIGINT or callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_IGN)


def _answer(request: _Request) -> tuple[Any, bytes]:
    stream = _restore_state(torch.Generator(), request.state)
    return _read_in_worker(torch.tensor(request.indices), stream), _save_state(stream)


def _inspect_reading(request: _Request, skip: Skip) -> tuple[bool, int | None]:
    """Whether a request has the same answer twice, and how many numbers it draws per sample; None if that varies."""
    first = _answer(request)
    is_repeatable = identify_object(first).digest == identify_object(_answer(request)).digest
    stream = _restore_state(torch.Generator(), request.state)
    skip(torch.tensor(request.indices), stream)
    words = _draw_words(MAX_PREDICTED_DRAWS, stream)
    following = _draw_words(2, _restore_state(torch.Generator(), first[1]))
    counts = ((words[:-1] == following[0]) & (words[1:] == following[1])).nonzero().flatten().tolist()
    is_even = bool(counts) and counts[0] % len(request.indices) == 0
    return is_repeatable, counts[0] // len(request.indices) if is_even else None
