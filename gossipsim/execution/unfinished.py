"""Finds the unfinished experiments whose results a changed command takes over."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from gossipsim.compat.keys import list_digest_forms
from gossipsim.config import RunSpec
from gossipsim.results import RESULT_STATES
from gossipsim.results.existing import read_run_directories
from gossipsim.results.lock import UNFINISHED
from gossipsim.results.run_record import RunRecord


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
