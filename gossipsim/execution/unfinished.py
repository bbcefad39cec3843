"""Finds the unfinished experiments whose results a changed command takes over, and what such a result lacks."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from gossipsim.compat.keys import list_digest_forms
from gossipsim.config import RunSpec
from gossipsim.execution.reuse import list_metric_problems, list_other_metrics
from gossipsim.results import RESULT_STATES, read_json, read_jsonl
from gossipsim.results.existing import StoredRun, read_run_directories
from gossipsim.results.lock import UNFINISHED
from gossipsim.results.recorded_run import PARTIAL_METRICS
from gossipsim.results.run_record import RunRecord
from gossipsim.results.within_round import skips_round_end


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


def explain_missing_records(run: RunSpec, stored: StoredRun, *, extends: bool = False) -> str | None:
    """Why the records of a result do not suffice for a run; None if they do. Metrics and targets are not in the key.

    Args:
        extends: Whether the run would append to these records. It must then record exactly the same metrics.
    """
    try:
        record = RunRecord.read(stored.directory)
        history = read_jsonl(stored.directory / "history.jsonl")
        summary_file = stored.directory / "summary.json"
        summary = read_json(summary_file) if summary_file.exists() else {}  # a user's trainer need not write one
    except (OSError, ValueError) as error:
        return f"its files are unusable ({error})"
    problems = list_metric_problems(run, record, history)
    problems += [f"{field!r} covers only a part of the run" for field in summary.get(PARTIAL_METRICS, ())]
    if extends:
        problems += list_other_metrics(run, record, history)
    if problems:
        return f"the metric {problems[0]} there"
    if run.has_targets and skips_round_end(history):
        return "targets need evaluations at the ends of rounds, which are missing there"
    return None
