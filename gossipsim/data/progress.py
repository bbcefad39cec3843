"""Shows on stderr how much of a data set has been read, if that takes long."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from time import monotonic

from gossipsim.utils.progress import note_progress

SILENT_SECONDS = 3.0
"""Seconds of reading before the first line."""

MAX_PAUSE_SECONDS = 60.0
"""The pauses between lines double up to this length, so that a log stays short."""


def iter_with_progress(length: int, batch_size: int, subject: str) -> Iterator[range]:
    """The indices of all samples, in batches. `subject` names what is read, such as "samples of Photos"."""
    began = monotonic()
    next_line = SILENT_SECONDS
    for start in range(0, length, batch_size):
        seconds = monotonic() - began
        if start and seconds >= next_line and os.environ.get("RANK", "0") == "0":
            left = seconds * (length - start) / start
            sys.stderr.write(f"reading {subject}: {start:,} of {length:,}, about {left:.0f} s left\n")
            next_line = seconds + min(seconds, MAX_PAUSE_SECONDS)
        note_progress()
        yield range(start, min(start + batch_size, length))
