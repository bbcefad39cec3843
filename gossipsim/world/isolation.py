"""Calls functions in a forked process, so that their side effects, their output and their crashes stay there."""

from __future__ import annotations

import faulthandler
import json
import os
import pdb
import signal
import stat
import sys
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from typing import NoReturn, TypeVar

from gossipsim.utils.processes import read_cpu_ticks, read_process_state
from gossipsim.world.forks import create_process, fork
from gossipsim.world.gpus import can_fork
from gossipsim.world.processes import CHECK_SECONDS

T = TypeVar("T")

MAX_SECONDS = 900
"""Time limit per function."""

MAX_STALLED_SECONDS = 60
"""Time after which a function that uses no CPU counts as hanging. It leaves time to wait for a compiler."""

NOTICE_SECONDS = 20
"""Time after which the wait for a function is announced, even in a log file."""

MAX_IDLE_SECONDS = 5.0
"""Time for which a fork may sleep in one read of :func:`try_fork`. It is well above the latency of a remote server."""

_BUSY_STATES = ("R", "D")
"""The states of a process that computes, or waits for a disk."""

_shares_fork = ContextVar("shares_fork", default=False)


def call_isolated(functions: Sequence[Callable[[], T]], *, may_fork: bool = True) -> list[T | None]:
    """The results of the functions, which are JSON values; None for one that kills its process or does not end.

    A process that cannot fork, see :mod:`gossipsim.world.gpus`, calls them itself.

    Args:
        may_fork: False if they read data that only this process can read; see :func:`try_fork`.
    """
    if _shares_fork.get():
        return [_call_sharing(function, shares=False) for function in functions]
    if functions and not (may_fork and can_fork()):
        return [function() for function in functions]
    results: list[T | None] = []
    while len(results) < len(functions):
        results += _call_until_failure(functions[len(results) :])
    return results


def call_in_one_fork(function: Callable[[], T]) -> T | None:
    """Like :func:`call_isolated`, for a function that calls it several times. These calls share the one fork."""
    return call_isolated([partial(_call_sharing, function, shares=True)])[0]


def _call_sharing(function: Callable[[], T], *, shares: bool) -> T:
    token = _shares_fork.set(shares)
    try:
        return function()
    finally:
        _shares_fork.reset(token)


def try_fork(reads: Sequence[Callable[[], object]]) -> str | None:
    """What goes wrong if a forked process calls these functions; None if nothing does.

    A fork has none of its parent's threads, and shares its connections. In the trial, every inherited socket and pipe
    leads to an alarm instead, so that no request reaches a server on a connection of the parent.
    """
    connections = list(filter(_is_connection, map(int, os.listdir("/dev/fd"))))
    alarm, tripwire = Pipe()
    receiver, sender = Pipe(duplex=False)

    def read_alone(read: Callable[[], object]) -> None:
        while connections:
            os.dup2(tripwire.fileno(), connections.pop())
        read()

    functions = [partial(read_alone, read) for read in reads]
    child = create_process(partial(_run_child, functions, sender))
    with alarm, tripwire, receiver, sender:
        child.start()
        try:
            for _ in reads:
                ready = _wait_unless_idle([alarm, receiver, child.sentinel], child.pid or 0)
                if not ready:
                    return "waits for threads that a forked process does not have"
                if alarm in ready:
                    return "uses a connection that forked processes would share"
                if not receiver.poll():
                    return None if _fails_here(reads) else "fails in a forked process"
                receiver.recv_bytes()
        finally:
            child.kill()
            child.join()
    return None


def _wait_unless_idle(sources: Sequence[Connection | int], pid: int) -> Sequence[object]:
    """The sources that are ready; none if the process has slept for too long."""
    idle_seconds = 0.0
    while idle_seconds < MAX_IDLE_SECONDS:
        if ready := wait(sources, CHECK_SECONDS):
            return ready
        if read_process_state(pid) not in _BUSY_STATES:
            idle_seconds += CHECK_SECONDS
    return []


def _is_connection(descriptor: int) -> bool:
    with suppress(OSError):  # it was that of the listing
        return descriptor > 2 and stat.S_IFMT(os.fstat(descriptor).st_mode) in (stat.S_IFSOCK, stat.S_IFIFO)
    return False


def _fails_here(functions: Sequence[Callable[[], object]]) -> bool:
    """Whether they also fail without a fork. The run then shows the user that error."""
    with suppress(Exception):
        for function in functions:
            function()
        return False
    return True


def _call_until_failure(functions: Sequence[Callable[[], T]]) -> list[T | None]:
    """The results of one fork. They end with None at the first function that kills it or hangs."""
    receiver, sender = Pipe(duplex=False)

    def run_child() -> None:
        receiver.close()
        _run_child(functions, sender)

    child = fork(run_child)
    sender.close()
    results: list[T | None] = []
    try:
        with receiver, suppress(EOFError):
            while len(results) < len(functions) and _wait_for_result(receiver, child):
                results.append(json.loads(receiver.recv_bytes()))
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    return results if len(results) == len(functions) else [*results, None]


def _wait_for_result(receiver: Connection, child: int) -> bool:
    """Waits until a child has answered or died. Returns False if it hangs or exceeds its time limit."""
    waited = 0.0  # counted in checks, so that the time of a suspended job is left out
    last_progress = 0.0
    last_ticks = None
    while not receiver.poll(CHECK_SECONDS):
        if waited < NOTICE_SECONDS <= waited + CHECK_SECONDS:
            notice = f"still waiting for a trial of the run in process {child}, for at most {MAX_SECONDS} s"
            print(notice, file=sys.stderr, flush=True)
        waited += CHECK_SECONDS
        ticks = read_cpu_ticks(child)
        if ticks is None or ticks != last_ticks:
            last_ticks = ticks
            last_progress = waited
        if waited >= MAX_SECONDS or waited - last_progress >= MAX_STALLED_SECONDS:
            return False
    return True


def _run_child(functions: Sequence[Callable[[], T]], sender: Connection) -> NoReturn:
    """Sends the result of each function. The user sees none of their output, and their breakpoints do not stop."""
    try:
        with open(os.devnull, "r+") as devnull:
            for descriptor in (0, 1, 2):
                os.dup2(devnull.fileno(), descriptor)
            sys.stdout = sys.stderr = devnull
            sys.breakpointhook = pdb.set_trace = lambda *args, **kwargs: None
            faulthandler.disable()
            warnings.simplefilter("ignore")
            for function in functions:
                sender.send_bytes(json.dumps(function()).encode())
    finally:
        os._exit(0)
