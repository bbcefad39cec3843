"""Divides the drawings of a report between this process and further ones.

Workers are new interpreters. A fork would inherit the connections of a torchrun job, or a GPU. A worker gets the
function that lists the drawings, and then one index at a time. Whatever it does not deliver is drawn here.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from queue import Empty, SimpleQueue
from threading import Thread
from typing import IO

from gossipsim.report.figures.settings import Plot
from gossipsim.utils.garbage import reduce_garbage_collection

Drawing = Callable[[], Iterable[Plot]]
"""Saves some figures. Their bytes do not depend on other drawings."""

Drawings = Callable[[], AbstractContextManager[Sequence[Drawing]]]
"""A context with the settings of matplotlib, which has the same drawings in every process."""

OnProgress = Callable[[int, int], None]
"""Takes the number of finished drawings, and that of all."""

MIN_DRAWINGS_PER_PROCESS = 4
"""A worker takes about as long to start as two drawings."""

MAX_WAIT_SECONDS = 120
"""For a worker's drawing, once this process has none left."""

_Delivery = tuple[int, list[Plot] | None]


def draw_all(open_drawings: Drawings, processes: int, on_progress: OnProgress | None = None) -> list[Plot]:
    """The figures of all drawings, in their order. The first drawing stays here, so its warnings are shown."""
    with open_drawings() as drawings, ExitStack() as workers:
        waiting = deque(range(len(drawings)))
        deliveries: SimpleQueue[_Delivery] = SimpleQueue()
        plots: dict[int, list[Plot]] = {}
        count = min(processes, len(drawings) // MIN_DRAWINGS_PER_PROCESS) - 1
        if count > 0:
            with suppress(Exception):  # such as a limit on processes
                request = pickle.dumps(open_drawings)
                for _ in range(count):
                    workers.enter_context(_run_worker(request, waiting, deliveries))

        while len(plots) < len(drawings):
            if on_progress is not None:
                on_progress(len(plots), len(drawings))
            try:
                index, delivered = _take_next(waiting, deliveries)
            except Empty:
                workers.close()  # their drawings come back undelivered
                continue
            plots[index] = list(drawings[index]()) if delivered is None else delivered
    return [plot for index in sorted(plots) for plot in plots[index]]


def _take_next(waiting: deque[int], deliveries: SimpleQueue[_Delivery]) -> _Delivery:
    """A worker's delivery, or an index to draw here."""
    if deliveries.empty():
        with suppress(IndexError):
            return waiting.popleft(), None
    return deliveries.get(timeout=MAX_WAIT_SECONDS)


@contextmanager
def _run_worker(request: bytes, waiting: deque[int], deliveries: SimpleQueue[_Delivery]) -> Iterator[None]:
    """A worker is killed at the end of the context. If this process dies, it ends with its input."""
    command = [sys.executable, "-P", "-c", f"from {__name__} import serve; serve()"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "OMP_NUM_THREADS": "1"}
    pipe = subprocess.PIPE
    worker = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, env=environment)
    thread = Thread(target=_feed_worker, args=(worker.stdin, worker.stdout, request, waiting, deliveries), daemon=True)
    try:
        thread.start()
        yield
    finally:
        worker.kill()
        worker.wait()
        thread.join()


def _feed_worker(
    orders: IO[bytes], answers: IO[bytes], request: bytes, waiting: deque[int], deliveries: SimpleQueue[_Delivery]
) -> None:
    """Hands out drawings from the end, until none is left or the worker fails."""
    with suppress(Exception), orders, answers:
        orders.write(request)
        orders.flush()
        pickle.load(answers)  # a worker that is still starting must not hold a drawing
        while True:
            index = waiting.pop()
            plots = None
            try:
                _send(index, orders)
                plots = pickle.load(answers)
            finally:
                deliveries.put((index, plots))


@reduce_garbage_collection()
def serve() -> None:
    """The program of a worker."""
    orders = sys.stdin.buffer
    answers = sys.stdout.buffer
    sys.stdout = sys.stderr
    with pickle.load(orders)() as drawings:
        _send("ready", answers)
        while True:
            _send(list(drawings[pickle.load(orders)]()), answers)


def _send(value: object, stream: IO[bytes]) -> None:
    pickle.dump(value, stream)
    stream.flush()
