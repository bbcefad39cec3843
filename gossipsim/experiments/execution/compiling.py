"""Shortens the first run on a machine: while it compiles one kernel, a fork compiles the slowest of the others.

The fork only fills the cache of machine code. A run that needs one of its kernels waits for that file's lock.
"""

from __future__ import annotations

import io
import os
import signal
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

import torch

from gossipsim.utils.limits import count_cores
from gossipsim.utils.native import Native, listen_for_compilation
from gossipsim.world.forks import fork
from gossipsim.world.gpus import system_allows_forks, uses_cuda
from gossipsim.world.processes import die_with_parent


@contextmanager
def compile_on_second_core() -> Iterator[None]:
    """A context whose first compilation starts the fork. Its end stops the fork."""
    owner = os.getpid()
    children: list[int] = []

    def start_fork(current: Native, dtype: torch.dtype) -> None:
        is_owner = os.getpid() == owner and threading.current_thread() is threading.main_thread()
        if is_owner and not children and count_cores() > 1 and system_allows_forks() and not uses_cuda():
            with suppress(OSError):  # too many processes
                children.append(fork(partial(_compile_slowest, current, dtype, owner)))

    try:
        with listen_for_compilation(start_fork):
            yield
    finally:
        for child in children:
            with suppress(OSError):  # the script may reap all children itself
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)


def _compile_slowest(current: Native, dtype: torch.dtype, parent: int) -> None:
    """These take a second or two each, and most others a tenth. A run reaches them in the opposite order."""
    from gossipsim.engines.fast.kernels import loss_and_slopes, product
    from gossipsim.utils.native.row_sums import sums

    die_with_parent(parent)
    sys.stderr = io.StringIO()  # the run announces compilation, and warns if a kernel that it needs fails
    warnings.simplefilter("ignore")
    for kernel in (sums, loss_and_slopes, product):
        if kernel is not current:
            kernel.of(dtype)
