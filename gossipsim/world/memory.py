"""The memory that this process may use: that of the machine, within the limits of its cgroups and its own."""

from __future__ import annotations

import os
import re
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from gossipsim.world.processes import CGROUP

OWN_CGROUPS = Path("/proc/self/cgroup")

_is_data_limit_temporary = ContextVar("is_data_limit_temporary", default=False)

MAX_MEMORY_PERCENT = 75
"""Percentage of the free memory that a check may use."""


def get_machine_memory() -> int:
    """Size of the machine's memory in bytes."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def measure_memory_budget() -> int:
    """Bytes for this process: its share of the job's memory on this host, within `ulimit -d` and `ulimit -v`.

    Ranks of torchrun each load the data, while forked ranks share that of their parent. The budget does not depend on
    the load of the machine, and so neither on :func:`limit_memory`.
    """
    share = _measure_job_memory() // int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    limits = {"VmSize": resource.getrlimit(resource.RLIMIT_AS)[0]}
    if not _is_data_limit_temporary.get():
        limits["VmData"] = resource.getrlimit(resource.RLIMIT_DATA)[0]
    rooms = [
        limit - _read_bytes("/proc/self/status", usage)
        for usage, limit in limits.items()
        if limit != resource.RLIM_INFINITY
    ]
    return min([share, *rooms])


@contextmanager
def limit_memory() -> Iterator[None]:
    """In this context, allocating too much memory raises a MemoryError. Otherwise, Linux would kill the process.

    An existing limit stays.
    """
    free = min(_read_bytes("/proc/meminfo", "MemAvailable"), _measure_job_memory())
    used = _read_bytes("/proc/self/status", "VmData")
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


def _measure_job_memory() -> int:
    """Bytes for all processes of the job on this host. Slurm and containers limit its cgroup or one above it."""
    limits = [get_machine_memory()]
    groups = []
    with suppress(OSError):
        groups = [line.split(":", 2) for line in OWN_CGROUPS.read_text().splitlines()]
    for _, controllers, path in groups:
        if controllers and "memory" not in controllers.split(","):
            continue
        root, name = (CGROUP / "memory", "memory.limit_in_bytes") if controllers else (CGROUP, "memory.max")  # v1, v2
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):
            with suppress(OSError, ValueError):  # not visible in this container, or "max"
                limits.append(int((root / folder / name).read_text()))
    return min(limits)


def _read_bytes(file: str, key: str) -> int:
    """Reads a size from /proc. 0 on systems without it."""
    with suppress(OSError):
        if match := re.search(rf"^{key}:\s*(\d+) kB$", Path(file).read_text(), re.MULTILINE):
            return 1024 * int(match[1])
    return 0
