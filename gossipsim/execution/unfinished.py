"""Finds the unfinished experiments whose results a changed command takes over."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from gossipsim.compat.keys import list_digest_forms
from gossipsim.config import RunSpec
from gossipsim.results import RESULT_STATES
from gossipsim.results.existing import read_run_directories
from gossipsim.results.lock import LOCK_FILE
from gossipsim.results.run_record import RunRecord

UNFINISHED = ".unfinished"
"""Marker file in an experiment's directory until tables and report are finished."""


def select_unfinished(experiments: Iterable[Path], runs: Iterable[RunSpec]) -> list[Path]:
    """The experiments that list one of these runs, and were cut short or list a run without a result."""
    keys = {form.key for run in runs for form in (run, *list_digest_forms(run))}
    unfinished = []
    for experiment in experiments:
        directories = read_run_directories(experiment)
        if keys.isdisjoint(directories):
            continue
        statuses = (RunRecord.read_or_empty(directory).status for directory in directories.values())
        if (experiment / UNFINISHED).exists() or any(status not in RESULT_STATES for status in statuses):
            unfinished.append(experiment)
    return unfinished


def is_locked(experiment: Path) -> bool:
    """Whether a process holds the lock. The recorded holders may include a job that was killed on another machine."""
    import fcntl  # not on Windows

    with suppress(OSError), (experiment / LOCK_FILE).open("r+b") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
