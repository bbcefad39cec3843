"""Progress of runs: speed, remaining time, and the progress bars of `run` and `watch`.

This package does not need torch. :mod:`gossipsim.experiments.execution.progress.snapshot` reads the progress from an
experiment's files.
"""

from gossipsim.experiments.execution.progress.notebook import NotebookBar
from gossipsim.experiments.execution.progress.remaining_time import Estimate, Pace, UnderWay, Work
from gossipsim.experiments.execution.progress.snapshot import RunState, Snapshot, read_snapshot
from gossipsim.experiments.execution.progress.table import (
    STATUS_STYLES,
    Line,
    Overall,
    ProgressView,
    format_duration,
    format_main_metric,
    format_speed,
)
from gossipsim.experiments.execution.progress.titles import find_varying, format_shared, format_title, split_labels

__all__ = [
    "STATUS_STYLES",
    "Estimate",
    "Line",
    "NotebookBar",
    "Overall",
    "Pace",
    "ProgressView",
    "RunState",
    "Snapshot",
    "UnderWay",
    "Work",
    "find_varying",
    "format_duration",
    "format_main_metric",
    "format_shared",
    "format_speed",
    "format_title",
    "read_snapshot",
    "split_labels",
]
