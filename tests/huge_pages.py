"""Keeps the heap of the test process in huge pages, which halves the kernel's time for a fork.

A fork copies and write-protects an entry for every page, and the parent then has a fault for each page that it writes.
Tests fork thousands of times: for ranks, for commands, and for the fingerprints of a user's code.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import re
from pathlib import Path

import pytest

HUGE_PAGE = 2 << 20

MADV_COLLAPSE = 25
"""Since Linux 6.1. It has no effect on later allocations, so tests still measure memory in small pages."""

MIN_RESIDENT = 0.95
"""The share of a huge page that must be in use. Filled holes would hide later allocations from tests of memory."""

FORKS_PER_COLLAPSE = 40
"""Writes during the life of a child split huge pages. Joining them again takes as long as a few forks."""

MAPPINGS = Path("/proc/self/maps")
ANONYMOUS = re.compile(r"^(\w+)-(\w+) rw-p \S+ \S+ 0 +(?:\[heap\])?$", re.MULTILINE)

_forks: list[None] = []
os.register_at_fork(after_in_parent=lambda: _forks.append(None))


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown() -> None:
    if len(_forks) >= FORKS_PER_COLLAPSE and MAPPINGS.exists():
        _forks.clear()
        collapse_heap()


def collapse_heap() -> None:
    """Does nothing if the kernel is too old, or has no free huge pages."""
    libc = ctypes.CDLL(None)
    size = ctypes.c_size_t(HUGE_PAGE)
    residency = ctypes.create_string_buffer(HUGE_PAGE // mmap.PAGESIZE)  # 1 for each page in memory
    for first, end in ANONYMOUS.findall(MAPPINGS.read_text()):
        start = int(first, 16)
        for address in map(ctypes.c_void_p, range(start + -start % HUGE_PAGE, int(end, 16) - HUGE_PAGE + 1, HUGE_PAGE)):
            is_mapped = libc.mincore(address, size, residency) == 0
            if is_mapped and residency.raw.count(1) >= MIN_RESIDENT * len(residency):
                libc.madvise(address, size, MADV_COLLAPSE)
