"""The one place where gossipsim forks. Every child is made safe before it runs any other code.

A fork has none of its parent's threads. If the parent has used OpenMP, as torch does for any large tensor, the child's
first parallel operation would wait for these threads forever. So the parent ends them first, and OpenMP starts new
ones when either process needs them. A fork also shares the offsets of open files.
"""

from __future__ import annotations

import ctypes
import fcntl
import gc
import multiprocessing
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch
from threadpoolctl import threadpool_limits

from gossipsim.utils.thread_binding import undo_binding

_OMP_PAUSE_SOFT = 1
_PF_FORKNOEXEC = 0x40  # Linux's flag for a process that was forked, and has not executed a new program

_threaded_processes: set[int] = set()
"""The IDs of the processes that expect threads. A flag would be inherited by the user's own forks."""


def fork(function: Callable[[], object]) -> int:
    """Calls a function in a child, which then exits without any cleanup. Returns the child's process ID."""
    _end_openmp_threads()
    child = os.fork()
    if child == 0:
        try:
            _run_safely(function)
        finally:
            os._exit(0)
    return child


def create_process(function: Callable[[], object], *, name: str | None = None, daemon: bool = False) -> BaseProcess:
    """A process of `multiprocessing`, which is forked when it is started. Start it before any parallel operation.

    Unlike after :func:`fork`, queues and managers connect again in the child. A daemon cannot start such a process.
    """
    _end_openmp_threads()
    return multiprocessing.get_context("fork").Process(target=_run_safely, args=(function,), name=name, daemon=daemon)


def expect_threads(count: int) -> None:
    """Announces that this process or its forks will train with this number of threads."""
    if count > 1:
        _threaded_processes.add(os.getpid())


def can_fork_with_threads() -> bool:
    """Whether forks can use several threads. That needs OpenMP 5, whose symbols torch loads globally."""
    return hasattr(ctypes.CDLL(None), "omp_pause_resource_all")


def _end_openmp_threads() -> None:
    # A worker that the user has forked may have lost its threads, and ending them would then wait forever, too.
    # Such a worker can still train with one thread.
    if can_fork_with_threads() and (os.getpid() in _threaded_processes or not _may_be_fork()):
        ctypes.CDLL(None).omp_pause_resource_all(_OMP_PAUSE_SOFT)


def _may_be_fork() -> bool:
    try:
        flags = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[6])
    except OSError:
        return True
    return flags == 0 or bool(flags & _PF_FORKNOEXEC)  # some sandboxes report no flags


def prepare_child() -> None:
    """Frees this process from its parent's threads, binding and files. For workers that a library has forked."""
    # A collection would copy every page that it touches, and destroy garbage whose threads only the parent has.
    gc.freeze()
    torch.set_num_threads(1)
    threadpool_limits(1, user_api="openmp")  # libraries such as scikit-learn bring their own copy of OpenMP
    undo_binding()
    reopen_files()


def _run_safely(function: Callable[[], object]) -> None:
    prepare_child()
    function()


def reopen_files() -> None:
    """Gives a forked process its own offsets in the regular files that are open for reading.

    Otherwise, a data set that seeks in an open file would move the offset for all ranks and their parent. Outputs stay
    shared: files open only for writing or for appending, and those of stdout and stderr. Does nothing without /proc.
    """
    links = {int(link.name): link for link in Path("/proc/self/fd").glob("*")}
    outputs = [os.fstat(descriptor) for descriptor in (1, 2) if os.path.exists(f"/proc/self/fd/{descriptor}")]
    # Older builds of Python by conda lack O_TMPFILE, and so cannot have opened such a file.
    creation_flags = os.O_NOFOLLOW | getattr(os, "O_TMPFILE", 0)
    for descriptor, link in links.items():
        with suppress(OSError):  # closed by now, or no longer accessible
            status, flags = os.fstat(descriptor), fcntl.fcntl(descriptor, fcntl.F_GETFL)
            is_output = flags & (os.O_WRONLY | os.O_APPEND) or any(os.path.samestat(status, out) for out in outputs)
            if is_output or not stat.S_ISREG(status.st_mode) or os.readlink(link).startswith("/memfd:gossipsim"):
                continue
            reopened = os.open(link, flags & ~creation_flags)
            try:
                os.lseek(reopened, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
                os.dup2(reopened, descriptor, inheritable=os.get_inheritable(descriptor))
            finally:
                os.close(reopened)
