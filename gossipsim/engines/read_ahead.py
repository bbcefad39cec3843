"""Worker processes that read the nodes' next batches, for DataLoaders with `num_workers`.

A batch is a function of its indices and of the state of the node's random stream. Workers get both, and return the
state after their draws. The results are thus those without workers, and checkpoints need nothing from them.

A node's later batches need the state after its earlier ones. Most transforms draw equally many numbers for every
sample, so that state is predicted. If a prediction fails, each node has only one batch in progress from then on.

With many nodes, only those that are expected to read next have a batch in progress.

The functions from `_prepare_worker` on run in a worker.
"""

from __future__ import annotations

import copy
import math
import multiprocessing
import os
import signal
import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, BrokenExecutor, Future, ProcessPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossipsim.data.sources import LoaderBatches
from gossipsim.data.untouched import close_datasets
from gossipsim.engines.worker_start import Handover, choose_start_method
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.introspection.identity import have_same_identity, identify_object
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.text import format_error_line
from gossipsim.world.forks import prepare_child
from gossipsim.world.processes import die_with_parent, use_threads
from gossipsim.world.stopping import block_scheduler_signals, ignore_scheduler_signals

Read = Callable[[Tensor, torch.Generator], Any]
"""(indices, random stream) -> what a worker sends back. It must not use a GPU. Spawned workers get it by pickle."""

Skip = Callable[[Tensor, torch.Generator], object]
"""Advances a stream as :data:`Read` would, apart from the draws of the samples themselves."""

BATCHES_PER_WORKER = 2
"""Batches in progress per worker, as in a DataLoader."""

NODES_PER_WORKER = 4
"""Nodes with batches in progress, per worker. Each tensor that a worker has sent keeps a file open."""

MAX_PREDICTED_DRAWS = 1 << 20
"""Random numbers per batch up to which they are counted. Skipping more would occupy the training process."""

_read_in_worker: Read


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
        fork_problem: Why forked workers cannot read the data; None if they can.
    """

    def __init__(
        self,
        read: Read,
        skip: Skip,
        batches: LoaderBatches,
        get_stream: Callable[[int], torch.Generator],
        fork_problem: str | None,
    ) -> None:
        self._fork_problem = fork_problem
        self._read, self._skip, self._batches, self._get_stream = read, skip, batches, get_stream
        self._handover = Handover(read)
        assert batches.loader is not None
        self._loader = batches.loader
        self._timeout = self._loader.timeout or None
        self._nodes = len(batches.sizes)
        self._window = NODES_PER_WORKER * self._loader.num_workers
        self._depth = math.ceil(BATCHES_PER_WORKER * self._loader.num_workers / self._nodes)
        self._draws_per_sample: int | None = None  # None: unknown, or not constant
        self._orders: dict[int, deque[_Order]] = defaultdict(deque)
        self._successors: dict[int, int] = {}  # the node that has last read after each node
        self._last_node = -1
        self._pool: ProcessPoolExecutor | None = None
        self._workers: set[Any] = set()
        self._pending: set[Future[Any]] = set()
        self._has_timed_out = False
        self._is_serving: bool | None = None  # None before the first batch

    def take(self, index: Tensor, k: int) -> Any | None:
        """What the k-th node reads for the batch that it has just drawn. None if it must read that itself.

        Raises:
            TimeoutError: No worker has finished a batch within the loader's `timeout`.
        """
        stream, orders = self._get_stream(k), self._orders[k]
        request = _Request(index.tolist(), _save_state(stream))
        if self._is_serving is None:
            self._is_serving = self._start(request)
        if not self._is_serving:
            return None
        was_expected = bool(orders) and orders[0].request == request
        if not was_expected:  # the strategy has read something else in between
            orders.clear()
            orders.append(self._order(request))
        upcoming = self._list_upcoming_nodes(k, was_expected=was_expected)
        for node in upcoming:
            if not self._orders[node]:
                self._order_next_batches(node)
        result, state = self._wait_for(orders.popleft().answer)
        if self._draws_per_sample is not None and _save_state(self._predict(index, stream)) != state:
            self._draws_per_sample = None
        _restore_state(stream, state)
        if k in upcoming:
            self._order_next_batches(k)
        for node in self._orders.keys() - upcoming:
            del self._orders[node]
        # All nodes may keep their batch until the step ends. Copies have no open files.
        return result if self._nodes <= self._window else copy.deepcopy(result)

    def close(self) -> None:
        """Ends the workers, after the batches that they have begun."""
        if self._pool is None:
            return
        is_broken = not all(worker.is_alive() for worker in self._workers)  # it may have the lock of their queue
        if is_broken or self._has_timed_out or (self._timeout and wait(self._pending, self._timeout).not_done):
            for worker in self._workers:
                worker.kill()
        self._pool.shutdown(cancel_futures=True)

    def _start(self, first: _Request) -> bool:
        """Starts the workers. They serve only if reading changes no state, such as a generator of a collator."""
        method = choose_start_method(self._loader)
        if method == "fork" and self._fork_problem:
            return self._decline(self._fork_problem)
        context = multiprocessing.get_context(method)
        arguments = self._handover, os.getpid()
        self._pool = ProcessPoolExecutor(self._loader.num_workers, context, _prepare_worker, arguments)
        try:
            check = self._submit(_inspect_reading, first, self._skip)
        except ConnectionError, EOFError:  # a fork server has ended while it imported the script
            return self._decline(_explain_early_end(method))
        except OSError:
            raise
        except Exception as error:  # objects refuse to be pickled in many ways
            return self._decline(f'"{method}" needs to pickle the data: {format_error_line(error)}')
        try:
            answer, self._draws_per_sample = self._wait_for(check, reads=2)
        except Exception as error:
            if method == "fork" or self._has_timed_out:
                raise
            if isinstance(error, BrokenExecutor):
                return self._decline(_explain_early_end(method))
            # If the data set itself is at fault, this process raises the error again.
            return self._decline(_explain_other_state(method, f"cannot read the data ({format_error_line(error)})"))
        if answer is None:
            return False
        with use_threads(1):  # as in a worker
            is_same = method == "fork" or have_same_identity(answer, _read_request(self._read, first))
        if not is_same:
            return self._decline(_explain_other_state(method, "reads another first batch than this process"))
        return True

    def _decline(self, reason: str) -> bool:
        """Warns that the workers do not serve, and returns False."""
        warn_caller([WarningText("unused-parallelism", f"num_workers has no effect: {reason}")])
        return False

    def _list_upcoming_nodes(self, k: int, *, was_expected: bool) -> list[int]:
        """The nodes to read ahead for, if the k-th is reading. They are expected in the order of the last time."""
        if self._nodes <= self._window:
            return [(k + offset) % self._nodes for offset in range(1, self._nodes + 1)]
        self._successors[self._last_node] = k
        self._last_node = k
        upcoming = []
        for _ in range(self._window if was_expected else 1):  # after a new choice of clients, more would be wasted
            k = self._successors.get(k, (k + 1) % self._nodes)
            upcoming.append(k)
        return upcoming

    def _wait_for(self, answer: Future[Any], reads: int = 1) -> Any:
        """The result of a worker. The time limit begins again with each batch that was ordered before it."""
        while self._timeout and not answer.done():
            self._pending = {other for other in self._pending if other is answer or not other.done()}
            if not wait(self._pending, reads * self._timeout, FIRST_COMPLETED).done:
                self._has_timed_out = True
                raise TimeoutError(
                    f"the workers of the DataLoader timed out after {self._timeout} seconds, its timeout"
                )
        return answer.result()

    def _order_next_batches(self, k: int) -> None:
        orders = self._orders[k]
        stream = _restore_state(torch.Generator(), _save_state(self._get_stream(k)))
        depth = 1 if self._draws_per_sample is None else self._depth
        if orders and orders[0].request.state != _save_state(stream):
            orders.clear()
        for position, index in enumerate(self._batches.peek(k, depth)):
            if position >= len(orders):
                orders.append(self._order(_Request(index.tolist(), _save_state(stream))))
            if position + 1 < depth:
                self._predict(index, stream)

    def _predict(self, index: Tensor, stream: torch.Generator) -> torch.Generator:
        """Advances a stream as reading a batch is expected to."""
        assert self._draws_per_sample is not None
        self._skip(index, stream)
        _draw_words(self._draws_per_sample * len(index), stream)
        return stream

    def _order(self, request: _Request) -> _Order:
        return _Order(request, self._submit(_answer, request))

    def _submit(self, function: Callable[..., Any], *arguments: Any) -> Future[Any]:
        assert self._pool is not None
        if len(self._workers) == self._loader.num_workers:
            answer = self._pool.submit(function, *arguments)
        else:  # the pool forks all workers with its first job, but spawns them one by one
            close_datasets()
            others = set(multiprocessing.active_children())
            with allow_children(), block_scheduler_signals(), self._handover.start_workers():
                answer = self._pool.submit(function, *arguments)
            self._workers |= set(multiprocessing.active_children()) - others
            for worker in self._workers:
                # If one dies, the pool terminates the others, and waits for them. But they ignore SIGTERM.
                worker.terminate = partial(_kill_worker, weakref.ref(worker))
        self._pending = {answer, *(other for other in self._pending if not other.done())}
        return answer


def _kill_worker(reference: weakref.ref[Any]) -> None:
    """The reference is weak, since a cycle would keep the worker's pipes open."""
    if (worker := reference()) is not None:
        worker.kill()


@contextmanager
def allow_children() -> Iterator[None]:
    """A context in which a daemon, such as a rank, may start processes with `multiprocessing`."""
    this = multiprocessing.current_process()
    is_daemon = this.daemon
    this.daemon = False
    try:
        yield
    finally:
        this.daemon = is_daemon


def _explain_early_end(method: str) -> str:
    return (
        f'a worker has ended before its first batch. "{method}" imports the script again, so call gossipsim below '
        '`if __name__ == "__main__":`, and define the classes of the data above it or in a module'
    )


def _explain_other_state(method: str, symptom: str) -> str:
    return (
        f'a worker {symptom}. "{method}" imports the script again, without the values that are set below '
        '`if __name__ == "__main__":`; keep them in attributes of the data set'
    )


def _read_request(read: Read, request: _Request) -> tuple[Any, bytes]:
    """A batch, and the state after its draws. The node's own stream does not advance."""
    stream = _restore_state(torch.Generator(), request.state)
    return read(torch.tensor(request.indices), stream), _save_state(stream)


def _draw_words(count: int, stream: torch.Generator) -> Tensor:
    """Numbers that take one output of the generator each."""
    return torch.empty(count, dtype=torch.int32).random_(generator=stream)


def _save_state(stream: torch.Generator) -> bytes:
    return stream.get_state().numpy().tobytes()


def _restore_state(stream: torch.Generator, state: bytes) -> torch.Generator:
    return stream.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))


def _prepare_worker(read: Handover, parent: int) -> None:
    global _read_in_worker  # noqa: PLW0603  inherited by the fork, so that data sets need not be picklable
    _read_in_worker = read.value
    if os.getppid() == parent:
        die_with_parent(parent)
    else:  # the child of a fork server
        threading.Thread(target=_exit_with_parent, daemon=True).start()
    prepare_child()
    signal.set_wakeup_fd(-1)
    ignore_scheduler_signals()
    for number in signal.valid_signals():  # after a request to stop, the run still needs the batches of its round
        if number == signal.SIGINT or callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_IGN)


def _exit_with_parent() -> None:
    if (parent := multiprocessing.parent_process()) is not None:
        parent.join()
    os._exit(1)


def _answer(request: _Request) -> tuple[Any, bytes]:
    return _read_request(_read_in_worker, request)


def _inspect_reading(request: _Request, skip: Skip) -> tuple[tuple[Any, bytes] | None, int | None]:
    """The answer to a request, and how many numbers it draws per sample. Each is None if it varies."""
    first = _answer(request)
    if identify_object(first).digest != identify_object(_answer(request)).digest:
        return None, None
    stream = _restore_state(torch.Generator(), request.state)
    skip(torch.tensor(request.indices), stream)
    words = _draw_words(MAX_PREDICTED_DRAWS, stream)
    following = _draw_words(2, _restore_state(torch.Generator(), first[1]))
    counts = ((words[:-1] == following[0]) & (words[1:] == following[1])).nonzero().flatten().tolist()
    is_even = bool(counts) and counts[0] % len(request.indices) == 0
    return first, counts[0] // len(request.indices) if is_even else None
