"""When freed memory is reused or returned: glibc's allocator, and the garbage collector."""

import ctypes
import gc
import mmap
import sys
from collections.abc import Iterator
from contextlib import contextmanager

MAX_REUSED_BYTES = 32 << 20
"""By default, glibc takes larger blocks from the system every time."""


def warm_up_allocator() -> None:
    """Allocates and frees a block without touching its pages.

    glibc reuses blocks up to the largest size that a program has freed, at most 32 MiB. This gives small models the
    benefit of :func:`keep_freed_memory` without overriding any setting of the allocator.
    """
    if sys.platform == "linux":
        libc = ctypes.CDLL(None)
        libc.malloc.restype = ctypes.c_void_p
        libc.free(ctypes.c_void_p(libc.malloc(ctypes.c_size_t(31 << 20))))


def keep_freed_memory() -> None:
    """Makes glibc keep freed memory for reuse. This cannot be undone, so it is only for commands and forked ranks.

    A step allocates and frees several tensors of a model's size. Page faults on new memory cost 10 to 15 % of a step of
    an MLP with 100,000 parameters, and beyond 32 MiB five times as much as copying a tensor. Does nothing for other C
    libraries.
    """
    m_trim_threshold, m_mmap_threshold, max_kept_bytes = -1, -3, (1 << 31) - 1
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None) if sys.platform == "linux" else None
    if mallopt is not None:
        if not mallopt(m_mmap_threshold, 1 << 30):
            mallopt(m_mmap_threshold, MAX_REUSED_BYTES)  # the most that old versions accept
        mallopt(m_trim_threshold, max_kept_bytes)


def release_freed_memory() -> None:
    """Returns freed memory to the system, in 0.5 ms.

    That is 1 to 3 MB per rank after creating and evaluating a model with 100,000 parameters.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # glibc only
    if trim is not None:
        trim(0)


def request_huge_pages(address: int, nbytes: int) -> None:
    """Asks Linux for huge pages in a new block that is too large to be reused, as numpy does for its arrays.

    Otherwise, the page faults of the first write take several times as long as the write itself.
    """
    if nbytes >= MAX_REUSED_BYTES and hasattr(mmap, "MADV_HUGEPAGE"):  # only Linux, and not older builds by conda
        skipped = -address % mmap.PAGESIZE
        start = ctypes.c_void_p(address + skipped)
        ctypes.CDLL(None).madvise(start, ctypes.c_size_t(nbytes - skipped), mmap.MADV_HUGEPAGE)


@contextmanager
def reduce_garbage_collection() -> Iterator[None]:
    """Makes garbage collections rare while torch or matplotlib is imported: each full one visits all their objects."""
    before = gc.get_threshold()
    gc.set_threshold(before[0] and max(before[0], 50_000), *before[1:])
    try:
        yield
    finally:
        gc.set_threshold(*before)
