"""This process and others on this machine: their threads, whether they run, and their crash traces."""

from __future__ import annotations

import ctypes
import faulthandler
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from pathlib import Path
from typing import NoReturn
from unittest import mock

import torch
from threadpoolctl import ThreadpoolController

from gossipsim.utils.freed_memory import release_freed_memory, warm_up_allocator
from gossipsim.utils.memory_files import create_memory_file
from gossipsim.utils.processes import read_process_state

CHECK_SECONDS = 0.5
"""Seconds between checks of a process."""

MAX_STOPPED_CHECKS = 8
"""Consecutive checks at which a process must be stopped to count as lost: 4 s. Ctrl-Z also stops the checking process,
so it never counts."""

VMSTAT = Path("/proc/vmstat")


def has_ended(process: int) -> bool:
    """Whether a process has ended, even as a zombie. False if the system does not report it."""
    return bool(read_process_state(os.getpid())) and read_process_state(process) in ("", "Z", "X")


def is_stopped(process: int) -> bool:
    """Whether a signal such as SIGSTOP has stopped a process. False if the system does not report it."""
    return read_process_state(process) == "T"


def has_handled(process: int, signum: signal.Signals) -> bool:
    """Whether a process has finished handling a signal: it is neither pending nor blocked by its handler.

    True if the system does not report it.
    """
    try:
        lines = Path(f"/proc/{process}/status").read_text().splitlines()
    except OSError:
        return True
    masks = [int(line.split()[1], 16) for line in lines if line.startswith(("SigPnd:", "ShdPnd:", "SigBlk:"))]
    return not any(mask >> (signum - 1) & 1 for mask in masks)


class StoppedProcesses:
    """Detects processes that have been stopped for too long."""

    def __init__(self) -> None:
        self._checks: dict[int, tuple[int, float]] = {}

    def includes(self, process: int) -> bool:
        """Checks a process if that is due. Returns whether it has been stopped for too long."""
        stopped, next_check = self._checks.get(process, (0, 0.0))
        if (now := time.monotonic()) >= next_check:
            stopped = stopped + 1 if is_stopped(process) else 0
            self._checks[process] = stopped, now + CHECK_SECONDS
        return stopped >= MAX_STOPPED_CHECKS


_PR_SET_PDEATHSIG, _PR_GET_PDEATHSIG = 1, 2


def die_with_parent(parent: int) -> None:
    """Makes Linux kill this process when its parent dies for any reason."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


_is_supervised = ContextVar("is_supervised", default=False)


@contextmanager
def supervised_by_parent() -> Iterator[None]:
    """In this context, the process dies with its parent, and writes stack traces on a crash and on TRACE_SIGNAL."""
    with ExitStack() as restore:
        if sys.platform == "linux":
            prctl, death_signal = ctypes.CDLL(None).prctl, ctypes.c_int()
            prctl(_PR_GET_PDEATHSIG, ctypes.byref(death_signal))
            restore.callback(prctl, _PR_SET_PDEATHSIG, death_signal.value)
        die_with_parent(os.getppid())
        stderr = 2  # a script may have replaced sys.stderr by an object without a file
        if not faulthandler.is_enabled():
            faulthandler.enable(stderr)
            restore.callback(faulthandler.disable)
        if not _is_supervised.get():  # an inner context must not remove the handler of the outer one
            restore.callback(_is_supervised.reset, _is_supervised.set(True))
            faulthandler.register(TRACE_SIGNAL, stderr)
            restore.callback(faulthandler.unregister, TRACE_SIGNAL)
        yield


@contextmanager
def raise_on_exit() -> Iterator[None]:
    """A context in which `os._exit` raises SystemExit in this process, but not in forked ones.

    Otherwise an exit in the middle of a run would go unnoticed, and code 0 would even signal success.
    """
    real_exit, pid = os._exit, os.getpid()

    def raise_exit(status: int) -> NoReturn:
        if os.getpid() == pid:
            raise SystemExit(status)
        real_exit(status)

    with mock.patch.object(os, "_exit", raise_exit):
        yield


def count_oom_kills() -> int | None:
    """The number of processes that the system has killed for lack of memory; None if it does not report it."""
    with suppress(OSError):
        for line in VMSTAT.read_text().splitlines():
            if line.startswith("oom_kill "):
                return int(line.split()[1])
    return None


def describe_exit(code: int, oom_kills_before: int | None) -> str:
    """How a process ended, from its exit code as `multiprocessing` gives it.

    >>> describe_exit(3, 0)
    'exited with code 3'
    """
    if code >= 0:
        return f"exited with code {code}"
    name = signal.Signals(-code).name
    if -code != signal.SIGKILL:
        return f"was killed by {name}"
    oom_kills = count_oom_kills()
    if oom_kills is None or oom_kills_before is None:
        return f"was killed by {name}, as the system does when memory runs out,"
    return f"was killed by {name}" + " as the system ran out of memory" * (oom_kills > oom_kills_before)


@contextmanager
def single_thread_mode() -> Iterator[None]:
    """A context in which torch and numpy's linear algebra use one thread in this process.

    The number of threads changes bits. On a busy machine, several threads also wait for each other a hundred times as
    long as they compute. Freed memory is returned to the system at the end.
    """
    warm_up_allocator()
    try:
        with limit_threads():
            yield
    finally:
        release_freed_memory()


@contextmanager
def limit_threads() -> Iterator[None]:
    """The thread limit of :func:`single_thread_mode`, for frequent use."""
    with use_threads(1), _find_thread_pools(tuple(sys.modules)).limit(limits=1, user_api="blas"):
        yield


@lru_cache(maxsize=1)
def _find_thread_pools(module_names: tuple[str, ...]) -> ThreadpoolController:
    """The search reads the memory map of the process, so it is repeated only after imports, which load libraries."""
    return ThreadpoolController()


@contextmanager
def use_threads(count: int | None) -> Iterator[None]:
    """A context in which torch has this number of threads. None changes nothing."""
    if count is None:
        yield
        return
    previous = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(previous)


TRACE_SIGNAL = signal.SIGVTALRM
"""The signal that makes a rank write its stack trace. Schedulers use SIGUSR1 and SIGUSR2."""

MIN_TRACE_SECONDS = 0.3

MAX_TRACE_SECONDS = 5.0
"""Maximum seconds to wait for a stack trace, for processes that a busy machine does not schedule."""

MAX_TRACE_BYTES = 1 << 16
"""Maximum size of the traces that are read."""


def request_trace(process: int) -> None:
    """Requests the stack trace of a process on this machine, and waits until it is written."""
    with suppress(OSError):
        os.kill(process, TRACE_SIGNAL)
    deadline = time.monotonic() + MAX_TRACE_SECONDS
    time.sleep(MIN_TRACE_SECONDS)
    while not (has_handled(process, TRACE_SIGNAL) or is_stopped(process) or time.monotonic() > deadline):
        time.sleep(MIN_TRACE_SECONDS / 10)


def kill_stuck_process(process: int) -> None:
    """Kills a process on this machine, after requesting its stack trace."""
    if not has_ended(process):
        request_trace(process)
        with suppress(OSError):
            os.kill(process, signal.SIGKILL)


class CrashTraces:
    """An anonymous file to which all ranks of a group write their stack traces.

    Create it before forking them. It stays empty on systems without such files.
    """

    def __init__(self) -> None:
        self._file = create_memory_file("gossipsim-stacks")

    def enable(self) -> None:
        """Makes this process write its stack trace to the file, on a crash and on TRACE_SIGNAL."""
        if self._file is not None:
            faulthandler.enable(self._file)
            faulthandler.register(TRACE_SIGNAL, self._file)

    def read(self) -> str | None:
        """The traces written so far, or None."""
        if self._file is None:
            return None
        text = os.pread(self._file, MAX_TRACE_BYTES, 0).decode(errors="replace")
        return text.partition("\nExtension modules: ")[0] or None

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None
