"""Progress of runs: speed, remaining time, and the progress bars of `run` and `watch`.

This package does not need torch. :mod:`gossipsim.execution.progress.snapshot` reads the progress from an experiment's
files.
"""

from gossipsim.execution.progress.snapshot import Estimate, Pace, RunState, Snapshot, UnderWay, Work, read_snapshot
from gossipsim.execution.progress.table import (
    STATUS_STYLES,
    Line,
    NotebookBar,
    Overall,
    clock,
    draw,
    find_varying,
    format_shared,
    headline,
    per_second,
    short_title,
    split_labels,
    values_of,
)

__all__ = [
    "STATUS_STYLES",
    "Estimate",
    "Line",
    "NotebookBar",
    "Overall",
    "Pace",
    "RunState",
    "Snapshot",
    "UnderWay",
    "Work",
    "clock",
    "draw",
    "find_varying",
    "format_shared",
    "headline",
    "per_second",
    "read_snapshot",
    "short_title",
    "split_labels",
    "values_of",
]
