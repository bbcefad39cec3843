"""Runs trials in a sealed fork, so that their side effects, their output and their crashes stay there."""

from __future__ import annotations

import faulthandler
import json
import os
import pdb
import signal
import stat
import sys
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any, NoReturn, TypeVar

from gossipsim.utils.processes import (
    count_child_faults,
    read_cpu_ticks,
    read_process_state,
    read_wait_channels,
    waits_for_other_process,
)
from gossipsim.utils.trials import trial_mode
from gossipsim.world.forks import create_process, fork
from gossipsim.world.gpus import can_fork, guard_fork
from gossipsim.world.processes import CHECK_SECONDS
from gossipsim.world.sealing import Seal

T = TypeVar("T")

MAX_SECONDS = 900
"""Time limit per function."""

MAX_STALLED_SECONDS = 60
"""Time after which a function that uses no CPU counts as hanging. It leaves time to wait for a compiler."""

NOTICE_SECONDS = 20
"""Time after which the wait for a function is announced, even in a log file."""

MAX_IDLE_SECONDS = 5.0
"""Time for which a fork may sleep in one read of :func:`try_fork`. It is well above the latency of a remote server."""

FIRST_LOCKED_SECONDS = 1.0
LATER_LOCKED_SECONDS = 0.2
"""Time after which a fork whose threads all wait for locks counts as deadlocked, the first time, and later."""

MAX_DEADLOCK_SECONDS = 2.5
"""Time that a call loses to deadlocks before it gives up the remaining runs, which mostly have the same code."""

POLL_SECONDS = 0.05

_BUSY_STATES = ("R", "D")
"""The states of a process that computes, or waits for a disk."""


class _End(Enum):
    """How the wait for a function has ended. It has failed if it has died, or needs something that the seal hides."""

    ANSWERED = auto()
    FAILED = auto()
    HUNG = auto()


@dataclass
class _State:
    """Whether this process is a trial's fork, and the seconds that the current call has waited for hanging forks."""

    is_fork: bool = False
    deadlock_seconds: float = 0.0
    stalled_seconds: float = 0.0


_state = _State()


def call_isolated(
    functions: Sequence[Callable[[], T]],
    *,
    may_fork: bool = True,
    may_repeat: bool = False,
    is_failure: Callable[[Any], bool] = lambda _: False,
) -> list[T | None]:
    """The results of trials, which are JSON values; None for one that fails in its fork or does not end.

    A process that cannot fork, see :mod:`gossipsim.world.gpus`, calls them itself. So does the fork of another trial.

    Args:
        may_fork: False if they read data that only this process can read; see :func:`try_fork`.
        may_repeat: Whether one that fails is repeated in a fork without the seal, where it reaches other programs.
            That is for trials that decide a result.
        is_failure: Whether a result reports an error.
    """
    if not functions:
        return []
    if _state.is_fork or not (may_fork and can_fork()):
        with trial_mode():
            own: list[T | None] = [function() for function in functions]
        if _state.is_fork and may_repeat and any(map(is_failure, own)):
            os._exit(0)  # only the parent can repeat it
        return own
    results: list[T | None] = []
    while len(results) < len(functions):
        answered, end = _call_until_failure(functions[len(results) :], is_sealed=True)
        is_failed = [is_failure(result) for result in answered] + [end is _End.FAILED]
        outcomes: list[T | None] = [*answered] if end is _End.ANSWERED else [*answered, None]
        for outcome, has_failed in zip(outcomes, is_failed, strict=False):
            results.append(_repeat_unsealed(functions[len(results)]) if has_failed and may_repeat else outcome)
        if end is _End.HUNG and _state.deadlock_seconds >= MAX_DEADLOCK_SECONDS:
            results += [None] * (len(functions) - len(results))
    return results


def _repeat_unsealed(function: Callable[[], T]) -> T | None:
    answered, _ = _call_until_failure([function], is_sealed=False)
    return answered[0] if answered else None


def call_in_one_fork(function: Callable[[], T]) -> T | None:
    """Like :func:`call_isolated`, for a function that makes several trials. They share its fork."""
    return call_isolated([function])[0]


def call_if_forks(function: Callable[[], T]) -> T | None:
    """Like :func:`call_in_one_fork`, but None if this process cannot fork. The caller then does the work itself."""
    guarded = guard_fork(function)
    if guarded is None:
        return None
    # If the system does not show deadlocks, doing the work is cheaper than waiting to rule one out.
    max_stalled = MAX_IDLE_SECONDS if read_wait_channels(os.getpid()) is None else None
    try:
        answered, _ = _call_until_failure([guarded], is_sealed=True, max_stalled=max_stalled)
    except OSError:  # too many processes
        return None
    return answered[0] if answered else None


def is_in_trial_fork() -> bool:
    """Whether this process has been forked for a trial."""
    return _state.is_fork


def forget_hung_forks() -> None:
    """Gives the next call its full time to wait."""
    _state.deadlock_seconds = 0.0
    _state.stalled_seconds = 0.0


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
    with suppress(Exception), trial_mode():
        for function in functions:
            function()
        return False
    return True


def _call_until_failure(
    functions: Sequence[Callable[[], T]], *, is_sealed: bool, max_stalled: float | None = None
) -> tuple[list[T], _End]:
    """The results of one fork, up to the first function that fails or hangs, and how the last wait has ended."""
    receiver, sender = Pipe(duplex=False)
    seal = Seal()

    def run_child() -> None:
        receiver.close()
        if is_sealed:
            seal.apply(keep=sender.fileno())
        _run_child(functions, sender)

    results: list[T] = []
    end = _End.ANSWERED
    with receiver, closing(seal):
        with sender:
            child = fork(run_child)
        try:
            for _ in functions:
                end = _wait_for_result(receiver, child, seal, max_stalled or _choose_stall_limit(), is_sealed)
                if end is not _End.ANSWERED:
                    break
                results.append(json.loads(receiver.recv_bytes()))
        except EOFError:
            end = _End.FAILED
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            seal.remove_leftovers(was_cut_short=len(results) < len(functions))
    return results, end


def _choose_stall_limit() -> float:
    """The forks of a call share the time for stalls, since code that stalls in one trial does so in the next."""
    return max(MAX_STALLED_SECONDS - _state.stalled_seconds, min(MAX_IDLE_SECONDS, MAX_STALLED_SECONDS))


def _wait_for_result(receiver: Connection, child: int, seal: Seal, max_stalled: float, is_sealed: bool) -> _End:
    """Waits until a child has answered, died, or gone without progress for too long."""
    max_locked = LATER_LOCKED_SECONDS if _state.deadlock_seconds else FIRST_LOCKED_SECONDS
    waited = stalled = locked = asleep = 0.0
    last_ticks = None
    last_faults = 0
    while True:
        started = time.monotonic()
        ready = wait([receiver, *seal.sinks], POLL_SECONDS)
        if seal.has_read_connection():
            return _End.FAILED
        if receiver in ready:
            return _End.ANSWERED
        if read_process_state(child) == "Z" and not receiver.poll():  # its workers may keep the pipe open
            return _End.FAILED
        for sink in [sink for sink in seal.sinks if sink in ready]:
            seal.drain(sink)

        seconds = min(time.monotonic() - started, CHECK_SECONDS)  # the time of a suspended job is left out
        if waited < NOTICE_SECONDS <= waited + seconds:
            notice = f"still waiting for a trial of the run in process {child}, for at most {MAX_SECONDS} s"
            print(notice, file=sys.stderr, flush=True)
        waited += seconds
        ticks = read_cpu_ticks(child)
        stalled = stalled + seconds if ticks is not None and ticks == last_ticks else 0.0
        last_ticks = ticks
        locked = locked + seconds if stalled and _waits_for_locks(child) else 0.0
        if read_process_state(child) == "S":
            asleep += seconds
        if (faults := count_child_faults(child)) != last_faults:  # a slow simulator has answered
            last_faults = faults
            asleep = 0.0

        if locked >= max_locked:
            _state.deadlock_seconds += waited
            # The seal has made the semaphores of `multiprocessing` private, so the other process got no request.
            return _End.FAILED if is_sealed and waits_for_other_process(child) else _End.HUNG
        # A running program never sees a request in a stand-in. The trial then waits or polls for its reply.
        if is_sealed and asleep >= max_stalled and (seal.has_written_file() or stalled < asleep / 2):
            _state.stalled_seconds += asleep
            return _End.FAILED
        if stalled >= max_stalled or waited >= MAX_SECONDS:
            _state.stalled_seconds += stalled
            return _End.HUNG


def _waits_for_locks(pid: int) -> bool:
    """Whether all threads of a fork wait for locks. The threads that would release them have stayed in the parent."""
    channels = read_wait_channels(pid)
    return channels is not None and all("futex" in channel for channel in channels)


def _run_child(functions: Sequence[Callable[[], T]], sender: Connection) -> NoReturn:
    """Sends the result of each function. The user sees none of their output, and their breakpoints do not stop."""
    _state.is_fork = True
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
