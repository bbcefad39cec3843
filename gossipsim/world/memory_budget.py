"""This process's share of the memory of its job, and a guard that turns an excess into a MemoryError."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from gossipsim.utils.limits import OWN_STATUS, read_entry, read_limits

_is_data_limit_temporary = ContextVar("is_data_limit_temporary", default=False)

MAX_MEMORY_PERCENT = 75
"""Percentage of the free memory that a check may use."""


def measure_memory_budget() -> int:
    """Bytes for this process: its share of the job's memory on this host, within `ulimit -d` and `ulimit -v`.

    Ranks of torchrun each load the data, while forked ranks share that of their parent. The budget does not depend on
    the load of the machine, and so neither on :func:`limit_memory`.
    """
    share = read_limits().memory // int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    limits = {"VmSize": resource.getrlimit(resource.RLIMIT_AS)[0]}
    if not _is_data_limit_temporary.get():
        limits["VmData"] = resource.getrlimit(resource.RLIMIT_DATA)[0]
    rooms = [limit - _read_usage(usage) for usage, limit in limits.items() if limit != resource.RLIM_INFINITY]
    return min([share, *rooms])


@contextmanager
def limit_memory() -> Iterator[None]:
    """In this context, allocating too much memory raises a MemoryError. Otherwise, Linux would kill the process.

    An existing limit stays.
    """
    free = read_limits().free_memory
    used = _read_usage("VmData")
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    if not (free and used and soft_limit == resource.RLIM_INFINITY):
        yield
        return
    resource.setrlimit(resource.RLIMIT_DATA, (used + MAX_MEMORY_PERCENT * free // 100, hard_limit))
    token = _is_data_limit_temporary.set(True)
    try:
        yield
    finally:
        _is_data_limit_temporary.reset(token)
        resource.setrlimit(resource.RLIMIT_DATA, (soft_limit, hard_limit))


def _read_usage(name: str) -> int:
    """Bytes of this process, such as "VmData". 0 on systems without /proc."""
    return 1024 * read_entry(OWN_STATUS, f"{name}:")
