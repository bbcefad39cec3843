"""A test fails if it leaves a process of `multiprocessing` running. Otherwise, an unrelated later test could fail."""

from __future__ import annotations

import gc
import multiprocessing
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

SECONDS_TO_EXIT = 10
"""For a process that is already ending, on a busy machine."""


@pytest.fixture(autouse=True)
def _no_leftover_processes() -> Iterator[None]:
    with forbid_leftover_processes():
        yield


@contextmanager
def forbid_leftover_processes() -> Iterator[None]:
    """A context that kills the children that it has left running, and then fails."""
    earlier = set(multiprocessing.active_children())
    yield
    if set(multiprocessing.active_children()) <= earlier:
        return
    gc.collect()  # the workers of an unfinished DataLoader end with its iterator, which can be in a cycle
    leftovers = []
    for child in set(multiprocessing.active_children()) - earlier:
        child.join(SECONDS_TO_EXIT)
        if child.is_alive():
            leftovers.append(child.name)
            child.kill()
            child.join()
    assert not leftovers, f"processes are still running: {leftovers}"
