"""Divides the drawings of a report between this process and further ones.

Workers are new interpreters. A fork would inherit the connections of a torchrun job, or a GPU. A worker lists the
same drawings, reads one index per line, and answers with a line of JSON. Whatever it does not deliver is drawn here.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Thread
from typing import IO, Any

from gossipsim.results.report.figures.saving import Plot
from gossipsim.utils.thread_binding import find_unbound_cores

Drawing = Callable[[], Iterable[Plot]]
"""Saves some figures. Their bytes do not depend on other drawings."""

OnProgress = Callable[[int, int], None]
"""Takes the number of finished drawings, and that of all."""

MIN_DRAWINGS_PER_PROCESS = 4
"""A worker takes about as long to start as two drawings."""

MAX_WAIT_SECONDS = 120
"""For a worker's drawing, once this process has none left."""

_Delivery = tuple[int, list[Plot] | None]


def draw_all(
    drawings: Sequence[Drawing], program: Sequence[str], processes: int, on_progress: OnProgress | None = None
) -> list[Plot]:
    """The figures of all drawings, in their order. The first drawing stays here, so its warnings are shown.

    Args:
        program: The module that calls :func:`serve` in a worker, and its arguments.
    """
    with ExitStack() as workers:
        waiting = deque(range(len(drawings)))
        deliveries: SimpleQueue[_Delivery] = SimpleQueue()
        plots: dict[int, list[Plot]] = {}
        with suppress(OSError, RuntimeError):  # such as a limit on processes or threads
            for _ in range(1, min(processes, len(drawings) // MIN_DRAWINGS_PER_PROCESS)):
                workers.enter_context(_run_worker(program, waiting, deliveries))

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
def _run_worker(program: Sequence[str], waiting: deque[int], deliveries: SimpleQueue[_Delivery]) -> Iterator[None]:
    """A worker is terminated at the end of the context. If this process dies, it ends with its input."""
    command = [sys.executable, "-P", "-m", *program]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "OMP_NUM_THREADS": "1"}
    environment["OMP_PROC_BIND"] = "false"
    pipe = subprocess.PIPE
    worker = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, env=environment, text=True)
    thread = Thread(target=_feed_worker, args=(worker.stdin, worker.stdout, waiting, deliveries), daemon=True)
    try:
        thread.start()
        if cores := find_unbound_cores():
            with suppress(OSError):  # the worker may have ended
                os.sched_setaffinity(worker.pid, cores)
        yield
    finally:
        worker.terminate()
        worker.wait()
        thread.join()


def _feed_worker(orders: IO[str], answers: IO[str], waiting: deque[int], deliveries: SimpleQueue[_Delivery]) -> None:
    """Hands out drawings from the end, until none is left or the worker fails."""
    with suppress(Exception), orders, answers:
        is_ready = answers.readline() == "ready\n"  # a worker that is still starting must not hold a drawing
        while is_ready:
            index = waiting.pop()
            plots = None
            try:
                print(index, file=orders, flush=True)
                plots = list(map(_decode_plot, json.loads(answers.readline())))
            finally:
                deliveries.put((index, plots))


def _decode_plot(fields: dict[str, Any]) -> Plot:
    plot = Plot(**fields)
    return replace(plot, png=Path(plot.png), subject=fields["subject"] and tuple(fields["subject"]))


def serve(drawings: Sequence[Drawing]) -> None:
    """The loop of a worker."""
    print("ready", flush=True)
    for line in sys.stdin:
        plots = drawings[int(line)]()
        print(json.dumps(list(map(asdict, plots)), default=str), flush=True)
