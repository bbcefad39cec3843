"""Says why runs are trained although similar ones are stored."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from gossipsim.builder.inputs import explain_changed_inputs, explain_changed_key
from gossipsim.builder.inspection import has_user_code
from gossipsim.config import Plan, RunSpec
from gossipsim.config.runs import to_canonical_json
from gossipsim.execution.evidence import Evidence
from gossipsim.execution.reuse import find_matches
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


def explain_changes(plan: Plan, evidence: Evidence, runs: Sequence[RunSpec], experiment: Path) -> dict[RunSpec, str]:
    """What has changed since some runs of an experiment were last executed. Runs that are new have no entry."""
    others = [path for path in reversed(find_experiments(experiment.parent)) if path != experiment]
    reasons = {}
    unmatched = list(runs)
    for source in others:
        matches = find_matches(plan, evidence, unmatched, source)
        for run, match in matches.items():
            if match.mismatch:
                reasons[run] = _format_reason(source, match.mismatch)
        unmatched = [run for run in unmatched if run not in matches]
        if source < experiment:
            reasons.update(_explain_unused_checkpoints(evidence, unmatched, source))
            unmatched = [run for run in unmatched if run not in reasons]
    earlier = [path for path in others if path < experiment]
    return reasons | _explain_other_keys(plan, unmatched, experiment, earlier[:MAX_SEARCHED_EXPERIMENTS])


def _format_reason(source: Path, change: str, kept: str = "results") -> str:
    return f"training again instead of using {source}: {change}; its {kept} are kept"


def _explain_unused_checkpoints(
    evidence: Evidence, runs: Sequence[RunSpec], source: Path
) -> Iterator[tuple[RunSpec, str]]:
    """Why runs start from step 0 although another experiment has checkpoints of them."""
    directories = read_run_directories(source)
    for run in runs:
        if run.key not in directories or not CheckpointFolder(directories[run.key], run.key).names():
            continue
        stored = read_stored_run(directories[run.key])
        change = "its run.json is damaged" if stored is None else evidence.explain_refusal(run, stored)
        if change is None:
            change = "it resumes only if all its runs are requested again unchanged, and not as a new experiment"
        yield run, _format_reason(source, change, "checkpoints")


def _explain_other_keys(
    plan: Plan, runs: Sequence[RunSpec], experiment: Path, earlier: Sequence[Path]
) -> dict[RunSpec, str]:
    """How runs that have no result anywhere differ from the nearest experiment with the same settings."""
    with_inputs = [run for run in runs if run.files or has_user_code([run.deciding, run.metrics])]
    if not with_inputs:
        return {}
    planned = {run.key for run in plan.runs}
    finished = planned - {run.key for run in runs}
    for source in (experiment, *earlier):
        # Two objects of one sweep are not two versions of one object.
        skipped = planned if source == experiment else finished
        stored = [run for run in read_stored_runs(source) if run.status != "missing" and run.key not in skipped]
        if changed := _list_changed_files(plan, with_inputs, stored):
            return dict.fromkeys(with_inputs, f"changed since {source}: {', '.join(changed)}; its results are kept")
        if changes := dict(_explain_changed_objects(with_inputs, stored)):
            return {run: _format_reason(source, change) for run, change in changes.items()}
    return {}


def _list_changed_files(plan: Plan, runs: Sequence[RunSpec], stored: Sequence[StoredRun]) -> list[str]:
    """The files and modules by which the keys of runs differ from stored ones."""
    distinct = {to_canonical_json([run.files, run.code]): run for run in reversed(runs)}
    names = {name: None for run in distinct.values() for name in find_changed_inputs(run, stored)}
    files = {name: str(module_to_path(name, file)) for name, file in plan.own_files.items()}
    return [files.get(name, name) for name in names]


def _explain_changed_objects(runs: Sequence[RunSpec], stored: Sequence[StoredRun]) -> Iterator[tuple[RunSpec, str]]:
    """The difference from a stored run with equal settings: an unfinished one, or one with other Python objects."""
    by_settings = {_split_key(run.deciding)[0]: run for run in stored}
    for run in runs:
        settings, objects = _split_key(run.deciding)
        if (other := by_settings.get(settings)) is None:
            continue
        pairs = zip(objects, _split_key(other.deciding)[1], strict=True)
        if changed := [name for (name, digest), (_, before) in pairs if digest != before]:
            yield run, explain_changed_key(run, other.directory) or f"the Python object {changed[0]} has changed"
        elif reason := explain_changed_inputs(run, other.directory):
            yield run, reason


def _split_key(key_fields: Mapping[str, Any]) -> tuple[str, list[tuple[str, str]]]:
    """The text of a key without the digests of its Python objects, and their names and digests."""
    text = to_canonical_json(key_fields)
    return _OBJECT.sub(r"\1", text), _OBJECT.findall(text)
