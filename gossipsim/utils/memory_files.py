"""Files in memory that have no name, and so disappear with their last process."""

from __future__ import annotations

import ctypes
import sys

_CLOSE_ON_EXEC = 1
"""MFD_CLOEXEC."""


def create_memory_file(label: str) -> int | None:
    """The descriptor of a new, empty file, or None if the system has no such files. `/proc` shows its `label`."""
    if sys.platform != "linux":
        return None
    # conda's Python has no `os.memfd_create`.
    file: int = ctypes.CDLL(None).memfd_create(label.encode(), _CLOSE_ON_EXEC)
    return file if file >= 0 else None
