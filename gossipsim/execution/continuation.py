"""Lets a longer run continue from the last checkpoint of a shorter one that is otherwise the same.

:class:`ShorterRuns` finds the candidates among the results of an experiment, and :func:`find_shorter_elsewhere` among
the other experiments of its name. :func:`continue_from` copies a checkpoint and the records up to it into the directory
of the longer run, which then resumes as if it had been interrupted there.
The shorter run is not changed.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from gossipsim.builder.probe import depends_on_length, probe
from gossipsim.compat.keys import list_digest_forms
from gossipsim.compat.revisions import LENGTH_PARAMS
from gossipsim.config import Plan, RunSpec
from gossipsim.config.runs import hash_json
from gossipsim.config.trainer_options import read_cost_budget
from gossipsim.execution.evidence import Evidence
from gossipsim.execution.replay import omits_state
from gossipsim.execution.unfinished import explain_missing_records
from gossipsim.results import RESULT_STATES, replace_atomically, run_to_experiment
from gossipsim.results.existing import StoredRun, read_run_directories, read_stored_run
from gossipsim.results.files import INPUTS
from gossipsim.trainers.checkpoints import Checkpoint, CheckpointFolder, DamagedCheckpoint
from gossipsim.trainers.part_states import find_doubts
from gossipsim.trainers.record_schedule import Snapshots, choose_round_interval
from gossipsim.trainers.supervised import SupervisedTrainer
from gossipsim.utils.trees import PackedTrees, Tree


class Continuation(NamedTuple):
    """The directories of shorter runs with a checkpoint, longest first, or why shorter runs are passed over."""

    directories: tuple[Path, ...] = ()
    refusal: str | None = None


class ShorterRuns:
    """The examined results that longer runs can continue from."""

    def __init__(self, stored: Sequence[StoredRun], evidence: Evidence) -> None:
        self._stored = stored
        self._evidence = evidence

    def of(self, run: RunSpec) -> Continuation:
        """The way to continue a run. Empty if `run` itself has been started."""
        if not self._stored or run.key in self._started_keys:
            return Continuation()
        if read_cost_budget(run.trainer):  # its spec does not tell its length
            return Continuation()
        key_fields = run.deciding
        candidates = self._find_shorter(key_fields, schedule=True)
        if not candidates:
            if self._find_shorter(key_fields, schedule=False):
                return Continuation(refusal="the shorter runs have a different optimizer.schedule")
            return Continuation()

        if key_fields["trainer"]["params"].get("eval_every") == "auto":  # only it depends on the length
            interval = _choose_auto_interval(key_fields)
            candidates = [stored for stored in candidates if _choose_auto_interval(stored.deciding) == interval]
            if not candidates:
                return Continuation(refusal='eval_every "auto" evaluates the shorter runs at other steps')

        reasons = [
            self._evidence.explain_refusal(run, stored) or explain_missing_records(run, stored, extends=True)
            for stored in candidates
        ]
        if all(reasons):
            return Continuation(refusal=reasons[0])
        return _order_by_checkpoint([stored for stored, reason in zip(candidates, reasons, strict=True) if not reason])

    @cached_property
    def _started_keys(self) -> set[str]:
        """Keys of runs that have a result or a checkpoint."""
        return {
            stored.key
            for stored in self._stored
            if stored.status in RESULT_STATES or CheckpointFolder(stored.directory, stored.key).names()
        }

    @cached_property
    def _results_by_trajectory(self) -> dict[str, list[StoredRun]]:
        """Results by :func:`trajectory`."""
        by_trajectory: dict[str, list[StoredRun]] = {}
        for stored in self._stored:
            for schedule in (True, False) if stored.status in RESULT_STATES else ():
                by_trajectory.setdefault(trajectory(stored.deciding, schedule=schedule), []).append(stored)
        return by_trajectory

    def _find_shorter(self, key_fields: Mapping[str, Any], *, schedule: bool) -> list[StoredRun]:
        _, length = _get_length(key_fields)
        candidates = self._results_by_trajectory.get(trajectory(key_fields, schedule=schedule), [])
        return [stored for stored in candidates if length is None or (_get_length(stored.deciding)[1] or 0) < length]


def _choose_auto_interval(key_fields: Mapping[str, Any]) -> int:
    _, length = _get_length(key_fields)
    return choose_round_interval(length or 1)  # the default length has the interval 1


def _order_by_checkpoint(candidates: Sequence[StoredRun]) -> Continuation:
    if any(map(omits_state, candidates)):
        return Continuation(refusal="training changes state that checkpoints omit")
    newest = {}
    for stored in candidates:
        if names := CheckpointFolder.of_result(stored.directory, stored.key).names():
            newest[stored.directory] = names[0]
    if not newest:
        return Continuation(refusal="the shorter runs have no checkpoint with their whole state")
    return Continuation(tuple(sorted(newest, key=lambda directory: newest[directory], reverse=True)))


def find_shorter_elsewhere(
    plan: Plan, evidence: Evidence, runs: Sequence[RunSpec], experiments: Sequence[Path], fresh: Collection[Path] = ()
) -> dict[RunSpec, Continuation]:
    """The ways to continue some runs of a plan. Among shorter runs of one length, the newest comes first.

    Args:
        experiments: The experiments to search, newest first.
        fresh: Those that were started with `new`. Their runs replace the older ones of any length.
    """
    if not experiments:
        return {}
    all_forms = list(dict.fromkeys(form for run in runs for form in (run, *list_digest_forms(run))))
    stored = list(_read_other_lengths(all_forms, experiments, fresh))
    stored_trajectories = {trajectory(other.deciding, schedule=True) for other in stored}
    forms = {run: _choose_form(run, stored_trajectories) for run in runs}
    stored = evidence.examine(replace(plan, runs=[forms.get(run, run) for run in plan.runs]), stored)
    # A result with the key of a pending run has been passed over, so it does not mean that the run has started.
    keys = {form.key for form in all_forms}
    shorter_runs = ShorterRuns([other for other in stored if other.key not in keys], evidence)
    return {run: shorter_runs.of(forms[run]) for run in runs}


def _choose_form(run: RunSpec, stored_trajectories: Collection[str]) -> RunSpec:
    """The run with the digests under which its other lengths are stored. Earlier versions hashed objects otherwise."""
    for form in dict.fromkeys((run, *list_digest_forms(run))):
        if trajectory(form.deciding, schedule=True) in stored_trajectories:
            return form
    return run


def _read_other_lengths(
    runs: Sequence[RunSpec], experiments: Sequence[Path], fresh: Collection[Path]
) -> Iterator[StoredRun]:
    """The results that differ from one of the runs in length at most, and have not been replaced."""
    wanted = {trajectory(run.deciding, schedule=True) for run in runs}
    unrelated_keys = set()  # most runs are in many experiments, and need to be read only once
    for experiment in experiments:
        if not wanted:
            return
        present = set()
        for key, directory in read_run_directories(experiment).items():
            stored = None if key in unrelated_keys else read_stored_run(directory)
            if stored is None or stored.status not in RESULT_STATES:
                continue
            digest = trajectory(stored.deciding, schedule=True)
            if digest in wanted:
                present.add(digest)
                yield stored
            else:
                unrelated_keys.add(stored.key)
        if experiment in fresh:
            wanted -= present


def trajectory(key_fields: Mapping[str, Any], *, schedule: bool) -> str:
    """A digest that is equal for runs that differ in length only, and so pass through the same states.

    Args:
        key_fields: What decides the result of a run, see :class:`gossipsim.config.RunSpec`.
        schedule: Whether the optimizer's schedule is included.
    """
    trainer = key_fields["trainer"]
    params = {name: value for name, value in trainer["params"].items() if name not in LENGTH_PARAMS}
    optimizer = {name: value for name, value in key_fields["optimizer"].items() if schedule or name != "schedule"}
    return hash_json(
        {**key_fields, "optimizer": optimizer, "trainer": [trainer["class"], params, _get_length(key_fields)[0]]}
    )


def _get_length(key_fields: Mapping[str, Any]) -> tuple[str, int | None]:
    """("steps" or "epochs", their number). None is the default number."""
    params = key_fields["trainer"]["params"]
    unit = next((name for name in LENGTH_PARAMS if params.get(name) is not None), LENGTH_PARAMS[-1])
    return unit, params.get(unit)


def continue_from(shorter: Sequence[Path], run: RunSpec, directory: Path, processes: int) -> str | None:
    """Gives a run the newest usable checkpoint of shorter runs. Returns the reason if none is usable.

    Args:
        shorter: Directories from :meth:`ShorterRuns.of` or :func:`find_shorter_elsewhere`.
        run: The longer run.
        directory: Directory of the longer run, which has been marked as running.
        processes: The number of its processes.

    Raises:
        CannotWrite: naming the file.
    """
    objects, facts = probe(run)
    trainer = objects.trainer
    if not isinstance(trainer, SupervisedTrainer):
        return "its trainer cannot continue runs"
    if depends_on_length(run, objects.algorithm):
        return "a schedule or a formula depends on the length of the run"
    assert facts.epoch_length is not None
    total = trainer.total(facts.epoch_length)
    snapshots = trainer.snapshots(objects.algorithm.nodes, facts.epoch_length, parameters=facts.optimizer.parameters)
    reason = "it has been deleted"
    for source in shorter:
        stored = read_stored_run(source)
        if stored is None:  # its experiment has been deleted since it was chosen
            continue
        is_elsewhere = run_to_experiment(source) != run_to_experiment(directory)
        folder = CheckpointFolder.of_result(source, stored.key)
        for name in folder.names():
            try:
                checkpoint = folder.read(name)
                (shared,) = checkpoint.shared.trees()
                if checkpoint.step >= total or not snapshots.is_subset_of(Snapshots(*shared["frames"])):
                    reason = "it has other records than this run needs"
                    continue
                if _has_read_total(shared, is_elsewhere=is_elsewhere):
                    reason = "a callback has read run.total"
                    continue
                doubts = find_doubts(shared, processes)
                if doubts.missing:
                    reason = f"{doubts.describe()}; {doubts.advise()}"
                    continue
                records = _read_records(source, shared["recorder"], snapshots)
                files = {f"{kind}.jsonl": content for kind, content in records.items()}
                # The check of the resume may need the later records, unless a last step differs from other steps.
                if not (trainer.ends_with_other_samples or trainer.merge):
                    files |= {file: (source / file).read_bytes() for file in ("steps.jsonl", "history.jsonl")}
                if (source / INPUTS).exists():
                    files[INPUTS] = (source / INPUTS).read_bytes()
            except (DamagedCheckpoint, OSError, ValueError, KeyError) as error:
                reason = f"its files are unusable ({error})"
                continue
            for file, content in files.items():
                with replace_atomically(directory / file) as out:
                    out.write(content)
            shared |= {"frames": (snapshots.every, snapshots.evaluations), "recorder": _compute_seals(records)}
            state = Checkpoint(checkpoint.step, checkpoint.round, PackedTrees.of([shared]), checkpoint.nodes)
            CheckpointFolder(directory, run.key).write(state)
            return None
    return reason


def _has_read_total(shared: Tree, *, is_elsewhere: bool) -> bool:
    """Whether a callback has asked for the length of its run before a checkpoint."""
    if "callbacks" not in shared:
        return False
    # Checkpoints of earlier releases lack the entry. They count only in the experiment that the user has named.
    return bool(shared["callbacks"].get("depends_on_total", is_elsewhere))


def _read_records(source: Path, seals: Mapping[str, Mapping[str, Any]], snapshots: Snapshots) -> dict[str, bytes]:
    """The records up to the checkpoint, without the snapshots of nodes that the longer run would not have written.

    Raises:
        ValueError: if the files have been changed since.
    """
    records = {name: (source / f"{name}.jsonl").read_bytes()[: seal["bytes"]] for name, seal in seals.items()}
    if any(_compute_seals(records)[name] != dict(seal) for name, seal in seals.items()):
        raise ValueError(f"{source}: its records have been changed")
    if "nodes" in records:
        evaluations = [json.loads(line)["step"] for line in records["history"].splitlines()]
        evaluated_steps = {step: step - previous for previous, step in pairwise(evaluations)}
        lines = {json.loads(line)["step"]: line for line in records["nodes"].splitlines(keepends=True)}
        kept_steps = [step for step in lines if snapshots.due(step, evaluated_steps.get(step, 0))]
        records["nodes"] = b"".join(lines[step] for step in kept_steps)
    return records


def _compute_seals(records: Mapping[str, bytes]) -> dict[str, dict[str, Any]]:
    """In the format of :meth:`gossipsim.trainers.recorder.Recorder.state_dict`."""
    return {
        name: {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}
        for name, content in records.items()
    }
