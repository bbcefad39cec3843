"""Says in one line why runs are trained although similar ones are stored."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gossipsim.builder.inputs import explain_changed_inputs, explain_changed_key
from gossipsim.builder.inspection import has_user_code
from gossipsim.config import Plan, RunSpec
from gossipsim.config.runs import to_canonical_json
from gossipsim.execution.reuse import explain_refusal, find_matches
from gossipsim.results import find_experiments
from gossipsim.results.existing import (
    StoredRun,
    find_changed_inputs,
    module_to_path,
    read_run_directories,
    read_stored_run,
    read_stored_runs,
)
from gossipsim.trainers.checkpoints import CheckpointFolder

MAX_SEARCHED_EXPERIMENTS = 5
"""Maximum number of earlier experiments that are searched for the same runs under other keys."""

_OBJECT = re.compile(r'(?<="gossipsim\.given\.)(\w+)_([0-9a-f]{12})"')


def describe_changes(plan: Plan, runs: Sequence[RunSpec], experiment: Path) -> str | None:
    """Names what has changed since some runs of an experiment were last executed; None if they are new."""
    others = [path for path in reversed(find_experiments(experiment.parent)) if path != experiment]
    unmatched = list(runs)
    for source in others:
        matches = find_matches(plan, unmatched, source)
        if reason := next((match.mismatch for match in matches.values() if match.mismatch), None):
            return f"training again instead of using {source}: {reason}; its results are kept"
        unmatched = [run for run in unmatched if run not in matches]
        if source < experiment and (reason := _explain_unused_checkpoints(plan, unmatched, source, experiment)):
            return f"training again instead of using {source}: {reason}; its checkpoints are kept"
    earlier = [path for path in others if path < experiment]
    return _describe_other_keys(plan, unmatched, experiment, earlier[:MAX_SEARCHED_EXPERIMENTS])


def _explain_unused_checkpoints(plan: Plan, runs: Sequence[RunSpec], source: Path, experiment: Path) -> str | None:
    """Why runs start from step 0 although another experiment has checkpoints of them; None if it has none."""
    directories = read_run_directories(source)
    for run in runs:
        if not _has_checkpoints(run, directories) or _has_checkpoints(run, read_run_directories(experiment)):
            continue
        stored = read_stored_run(directories[run.key])
        if stored is None:
            return "its run.json is damaged"
        reason = explain_refusal(run, plan.fingerprints.get(run.key), plan.changes.get(run.key), stored)
        return reason or "it resumes only if all its runs are requested again unchanged, and not as a new experiment"
    return None


def _has_checkpoints(run: RunSpec, directories: Mapping[str, Path]) -> bool:
    return run.key in directories and bool(CheckpointFolder(directories[run.key], run.key).names())


def _describe_other_keys(plan: Plan, runs: Sequence[RunSpec], experiment: Path, earlier: Sequence[Path]) -> str | None:
    """Names a difference between runs that have no result anywhere and stored runs with the same settings."""
    with_inputs = [run for run in runs if run.files or has_user_code([run.deciding, run.metrics])]
    if not with_inputs:
        return None
    planned = {run.key for run in plan.runs}
    finished = planned - {run.key for run in runs}
    for source in (experiment, *earlier):
        # Two objects of one sweep are not two versions of one object.
        skipped = planned if source == experiment else finished
        stored = [run for run in read_stored_runs(source) if run.status != "missing" and run.key not in skipped]
        if changed := _list_changed_files(plan, with_inputs, stored):
            return f"changed since {source}: {', '.join(changed)}; its results are kept"
        if reason := _explain_changed_objects(with_inputs, stored):
            return f"training again instead of using {source}: {reason}; its results are kept"
    return None


def _list_changed_files(plan: Plan, runs: Sequence[RunSpec], stored: Sequence[StoredRun]) -> list[str]:
    """The files and modules by which the keys of runs differ from stored ones."""
    distinct = {to_canonical_json([run.files, run.code]): run for run in reversed(runs)}
    names = {name: None for run in distinct.values() for name in find_changed_inputs(run, stored)}
    files = {name: str(module_to_path(name, file)) for name, file in plan.own_files.items()}
    return [files.get(name, name) for name in names]


def _explain_changed_objects(runs: Sequence[RunSpec], stored: Sequence[StoredRun]) -> str | None:
    """The difference from a stored run with equal settings: an unfinished one, or one with other Python objects."""
    by_settings = {_split_key(run.deciding)[0]: run for run in stored}
    for run in runs:
        settings, objects = _split_key(run.deciding)
        if (other := by_settings.get(settings)) is None:
            continue
        pairs = zip(objects, _split_key(other.deciding)[1], strict=True)
        if changed := [name for (name, digest), (_, before) in pairs if digest != before]:
            return explain_changed_key(run, other.directory) or f"the Python object {changed[0]} has changed"
        if reason := explain_changed_inputs(run, other.directory):
            return reason
    return None


def _split_key(key_fields: Mapping[str, Any]) -> tuple[str, list[tuple[str, str]]]:
    """The text of a key without the digests of its Python objects, and their names and digests."""
    text = to_canonical_json(key_fields)
    return _OBJECT.sub(r"\1", text), _OBJECT.findall(text)
