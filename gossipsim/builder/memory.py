"""Limits the checks before a run to the free memory."""

from __future__ import annotations

import re
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from gossipsim.world.processes import read_container_limit

MAX_MEMORY_PERCENT = 75
"""Percentage of the free memory that a check may use."""


@contextmanager
def limit_memory() -> Iterator[None]:
    """In this context, allocating too much memory raises a MemoryError. Otherwise, Linux would kill the process."""
    free, used = _read_kilobytes("/proc/meminfo", "MemAvailable"), _read_kilobytes("/proc/self/status", "VmData")
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    if free and used and soft_limit == resource.RLIM_INFINITY:
        free = min([free, *(size // 1024 for size in read_container_limit("memory.max"))])
        resource.setrlimit(resource.RLIMIT_DATA, (1024 * used + MAX_MEMORY_PERCENT * free // 100 * 1024, hard_limit))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, (soft_limit, hard_limit))


def _read_kilobytes(file: str, key: str) -> int | None:
    """Reads a value from /proc. None on systems without it."""
    with suppress(OSError):
        match = re.search(rf"^{key}:\s*(\d+) kB$", Path(file).read_text(), re.MULTILINE)
        return int(match[1]) if match else None
    return None
