"""Limits the checks before a run to the free memory."""

from __future__ import annotations

from contextlib import AbstractContextManager

from gossipsim.world.memory import limit_allocations

MAX_MEMORY_PERCENT = 75
"""Percentage of the free memory that a check may use."""


def limit_memory() -> AbstractContextManager[None]:
    """In this context, allocating too much memory raises a MemoryError. Otherwise, Linux would kill the process."""
    return limit_allocations(MAX_MEMORY_PERCENT)
