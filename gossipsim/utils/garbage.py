"""Control of the garbage collector."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def reduce_garbage_collection() -> Iterator[None]:
    """Makes garbage collections rare while torch or matplotlib is imported: each full one visits all their objects."""
    before = gc.get_threshold()
    gc.set_threshold(before[0] and max(before[0], 50_000), *before[1:])
    try:
        yield
    finally:
        gc.set_threshold(*before)
