"""Forks for trials: to keep this process able to fork its ranks, and to test whether a fork can read the data."""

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
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from typing import NoReturn

from gossipsim.utils.processes import (
    read_process_state,
)
from gossipsim.utils.torch_private import has_compiled
from gossipsim.utils.trials import trial_mode
from gossipsim.world.forks import create_process, fork
from gossipsim.world.gpus import can_fork, count_gpus
from gossipsim.world.processes import CHECK_SECONDS

MAX_STALLED_SECONDS = 60
"""Time for which the fork of a trial may sleep. It leaves time to wait for a compiler."""

MAX_IDLE_SECONDS = 5.0
"""Time for which a fork may sleep in one read of :func:`try_fork`. It is well above the latency of a remote server."""

_BUSY_STATES = ("R", "D")
"""The states of a process that computes, or waits for a disk."""


class ForkFailed(Exception):
    """A trial has raised an error in its fork, has crashed, or has not ended."""


def call_in_fork[T](function: Callable[[], T]) -> T:
    """The result of a trial, which is a JSON value. A process that cannot fork calls it itself.

    The fork discards changes to variables and printed text. It protects no file or connection.

    Raises:
        ForkFailed: There is no result.
    """
    if not can_fork():
        with trial_mode():
            return function()
    receiver, sender = Pipe(duplex=False)
    with receiver:
        with sender:
            child = fork(partial(_run_child, [function], sender))
        try:
            if not _wait_unless_idle([receiver], child, MAX_STALLED_SECONDS):
                raise ForkFailed
            result: T = json.loads(receiver.recv_bytes())
        except EOFError:
            raise ForkFailed from None
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
    return result


def call_with_backward[T](function: Callable[[], T]) -> T:
    """The result of a trial with a backward pass, which is a JSON value.

    It gets a fork only if that pass would leave this process unable to fork ranks; see :mod:`gossipsim.world.gpus`.
    """
    if count_gpus() > 0 or has_compiled():
        with suppress(ForkFailed):  # the call below raises the error for the user
            return call_in_fork(function)
    with trial_mode():
        return function()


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
                ready = _wait_unless_idle([alarm, receiver, child.sentinel], child.pid or 0, MAX_IDLE_SECONDS)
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


def _wait_unless_idle(sources: Sequence[Connection | int], pid: int, max_seconds: float) -> Sequence[object]:
    """The sources that are ready; none if the process has slept for too long."""
    idle_seconds = 0.0
    while idle_seconds < max_seconds:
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
    with suppress(Exception), trial_mode():
        for function in functions:
            function()
        return False
    return True


def _run_child[T](functions: Sequence[Callable[[], T]], sender: Connection) -> NoReturn:
    """Sends the result of each function. The user sees none of their output, and their breakpoints do not stop."""
    try:
        with open(os.devnull, "r+") as devnull, trial_mode():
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
