"""Lets a longer run continue from the last checkpoint of a shorter one that is otherwise the same.

:class:`ShorterRuns` finds the candidates among stored results. :func:`continue_from` copies a checkpoint and the
records up to it into the directory of the longer run, which then resumes as if it had been interrupted there. The
shorter run is not changed.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from gossipsim.experiments.builder.inputs import list_changed_values
from gossipsim.experiments.builder.probe import depends_on_length, probe
from gossipsim.experiments.execution.stored_metrics import explain_missing_records
from gossipsim.experiments.execution.stored_work import (
    EARLIER_REVISION,
    StoredWork,
    explain_mismatch,
    get_length,
    trajectory,
)
from gossipsim.results.existing import StoredRun, read_run_directories, read_stored_run
from gossipsim.results.files import read_json, replace_atomically
from gossipsim.results.run_record import REVISION, RunRecord
from gossipsim.results.states import RESULT_STATES
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.trainer_options import read_cost_budget
from gossipsim.trainers.checkpoints import Checkpoint, CheckpointFolder, DamagedCheckpoint
from gossipsim.trainers.monitoring_plan import plan_snapshots
from gossipsim.trainers.part_states import STATE_DICT_REMEDY, list_omitted
from gossipsim.trainers.record_schedule import Snapshots, choose_round_interval
from gossipsim.trainers.supervised import SupervisedTrainer
from gossipsim.utils.trees import PackedTrees

OTHER_EVALUATIONS = 'eval_every "auto" evaluates the shorter runs at other steps'


class Continuation(NamedTuple):
    """The directories of shorter runs with a checkpoint, longest first, or why shorter runs are passed over."""

    directories: tuple[Path, ...] = ()
    refusal: str | None = None


class ShorterRuns:
    """The results that longer runs can continue from. Among those of one length, the first one is preferred."""

    def __init__(self, stored: Sequence[StoredRun]) -> None:
        self._stored = stored

    def of(self, run: RunSpec) -> Continuation:
        """The way to continue a run."""
        if not self._stored:
            return Continuation()
        if read_cost_budget(run.trainer):  # its spec does not tell its length
            return Continuation()
        key_fields = run.key_fields
        candidates = self._find_shorter(key_fields, schedule=True)
        is_automatic = key_fields["trainer"]["params"].get("eval_every") == "auto"  # only it depends on the length
        if not candidates:
            if is_automatic and self._find_shorter(_drop_eval_every(key_fields), schedule=True):
                return Continuation(refusal=OTHER_EVALUATIONS)
            if self._find_shorter(key_fields, schedule=False):
                return Continuation(refusal="the shorter runs have a different optimizer.schedule")
            return Continuation()

        if is_automatic:
            interval = _choose_auto_interval(key_fields)
            candidates = [stored for stored in candidates if _choose_auto_interval(stored.key_fields) == interval]
            if not candidates:
                return Continuation(refusal=OTHER_EVALUATIONS)

        reasons = [_explain_refusal(run, stored) for stored in candidates]
        if all(reasons):
            return Continuation(refusal=reasons[0])
        return _order_by_checkpoint([stored for stored, reason in zip(candidates, reasons, strict=True) if not reason])

    @cached_property
    def _results_by_trajectory(self) -> dict[str, list[StoredRun]]:
        """Results by :func:`trajectory`."""
        by_trajectory: dict[str, list[StoredRun]] = {}
        for stored in self._stored:
            for schedule in (True, False) if stored.status in RESULT_STATES else ():
                by_trajectory.setdefault(trajectory(stored.key_fields, schedule=schedule), []).append(stored)
        return by_trajectory

    def _find_shorter(self, key_fields: Mapping[str, Any], *, schedule: bool) -> list[StoredRun]:
        _, length = get_length(key_fields)
        candidates = self._results_by_trajectory.get(trajectory(key_fields, schedule=schedule), [])
        return [stored for stored in candidates if length is None or (get_length(stored.key_fields)[1] or 0) < length]


def _explain_refusal(run: RunSpec, shorter: StoredRun) -> str | None:
    if shorter.revision < REVISION:  # the longer run would mix two revisions
        return EARLIER_REVISION
    mismatch = explain_mismatch(run, shorter.directory, RunRecord.read_or_empty(shorter.directory))
    return mismatch or explain_missing_records(run, shorter.directory)


def _omits_state(stored: StoredRun) -> bool:
    """Whether a run has changed state that no checkpoint has, such as a global variable."""
    with suppress(OSError, ValueError):
        if "outside-state" in read_json(stored.directory / "summary.json").get("warning_names", ()):
            return True
    return bool(list_changed_values(stored.directory))


def _drop_eval_every(key_fields: Mapping[str, Any]) -> dict[str, Any]:
    """The key fields of a run that is so short that the default evaluates each of its steps."""
    trainer = key_fields["trainer"]
    params = {name: value for name, value in trainer["params"].items() if name != "eval_every"}
    return {**key_fields, "trainer": {**trainer, "params": params}}


def _choose_auto_interval(key_fields: Mapping[str, Any]) -> int:
    _, length = get_length(key_fields)
    return choose_round_interval(length or 1)  # the default length has the interval 1


def _order_by_checkpoint(candidates: Sequence[StoredRun]) -> Continuation:
    if any(map(_omits_state, candidates)):
        return Continuation(refusal="training changes state that checkpoints omit")
    newest = {}
    for stored in candidates:
        if names := CheckpointFolder.of_result(stored.directory, stored.key).names():
            newest[stored.directory] = names[0]
    if not newest:
        return Continuation(refusal="the shorter runs have no checkpoint with their whole state")
    return Continuation(tuple(sorted(newest, key=lambda directory: newest[directory], reverse=True)))


def read_other_lengths(runs: Sequence[RunSpec], search: StoredWork, own: Path) -> Iterator[StoredRun]:
    """The results that differ from one of the runs in length only, in the experiments of a search except `own`."""
    others = [experiment for experiment in search.experiments if experiment != own]
    if not runs or not others:
        return
    wanted = {trajectory(run.key_fields): run for run in runs}
    skipped_keys = {run.key for run in runs}  # most runs are in many experiments, and need to be read only once
    for experiment in others:
        for key, directory in read_run_directories(experiment).items():
            stored = None if key in skipped_keys else read_stored_run(directory)
            if stored is None or stored.status not in RESULT_STATES:
                continue
            run = wanted.get(trajectory(stored.key_fields))
            if run is None:
                skipped_keys.add(key)
            elif not search.is_replaced(run, directory, RunRecord.read_or_empty(directory)):
                yield stored


def continue_from(shorter: Sequence[Path], run: RunSpec, directory: Path) -> str | None:
    """Gives a run the newest usable checkpoint of shorter runs. Returns the reason if none is usable.

    Args:
        shorter: Directories from :meth:`ShorterRuns.of`.
        run: The longer run.
        directory: Directory of the longer run, which has been marked as running.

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
    snapshots = plan_snapshots(
        trainer,
        objects.algorithm.nodes,
        facts.epoch_length,
        facts.optimizer.parameters,
        has_idle_clients=objects.algorithm.has_idle_clients,
    )
    reason = "it has been deleted"
    for source in shorter:
        stored = read_stored_run(source)
        if stored is None:  # its experiment has been deleted since it was chosen
            continue
        folder = CheckpointFolder.of_result(source, stored.key)
        for name in folder.names():
            try:
                checkpoint = folder.read(name)
                (shared,) = checkpoint.shared.trees()
                if checkpoint.step >= total or not snapshots.is_subset_of(Snapshots(*shared["frames"])):
                    reason = "it has other records than this run needs"
                    continue
                if shared.get("callbacks", {}).get("depends_on_total"):
                    reason = "a callback has read run.total"
                    continue
                if omitted := list_omitted(shared):
                    reason = f"its checkpoint omits {', '.join(sorted(omitted))}; {STATE_DICT_REMEDY}"
                    continue
                records = _read_records(source, shared["recorder"], snapshots)
                files = {f"{kind}.jsonl": content for kind, content in records.items()}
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
