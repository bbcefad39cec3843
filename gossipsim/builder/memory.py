"""Limits the checks before a run to the free memory."""

from __future__ import annotations

import re
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from gossipsim.world.processes import container_limit

SHARE_OF_MEMORY = 75
"""Percentage of the free memory that a check may use."""


@contextmanager
def within_memory() -> Iterator[None]:
    """In this context, allocating too much memory raises a MemoryError. Otherwise, Linux would kill the process."""
    free, used = _kilobytes("/proc/meminfo", "MemAvailable"), _kilobytes("/proc/self/status", "VmData")
    limit, most = resource.getrlimit(resource.RLIMIT_DATA)
    if free and used and limit == resource.RLIM_INFINITY:
        free = min([free, *(size // 1024 for size in container_limit("memory.max"))])
        resource.setrlimit(resource.RLIMIT_DATA, (1024 * used + SHARE_OF_MEMORY * free // 100 * 1024, most))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, most))


def _kilobytes(file: str, key: str) -> int | None:
    """Reads a value from /proc. None on systems without it."""
    with suppress(OSError):
        found = re.search(rf"^{key}:\s*(\d+) kB$", Path(file).read_text(), re.MULTILINE)
        return int(found[1]) if found else None
    return None
