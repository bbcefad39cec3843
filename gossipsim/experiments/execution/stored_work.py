"""The results and checkpoints that the experiments of a name have for some runs, and which of them counts.

A result is better than a checkpoint. Among results, the one that was trained last counts, and among checkpoints the
furthest. An experiment that was started with `new` replaces all earlier work on its runs, of any length.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from gossipsim.experiments.builder.corrections import find_correction
from gossipsim.experiments.builder.inputs import explain_changed_inputs
from gossipsim.results.existing import (
    compute_plan_key,
    digest_cell,
    read_configurations,
    read_run_directories,
    read_stored_runs,
)
from gossipsim.results.files import find_experiments, read_experiment_number, run_to_experiment
from gossipsim.results.lock import is_locked
from gossipsim.results.manifest import find_changed_files
from gossipsim.results.run_record import PREVIOUS_REVISION, REVISION, RunRecord
from gossipsim.results.states import RESULT_STATES
from gossipsim.spec.config import Plan, RunSpec
from gossipsim.spec.config.runs import hash_json
from gossipsim.spec.given import find_object_paths
from gossipsim.trainers.checkpoints import CheckpointFolder
from gossipsim.utils.containers import group_by

FRESH = ".fresh"
"""Marker file of an experiment that was started with `new`."""

LENGTH_PARAMS = ("steps", "epochs")
"""Parameters of a trainer that set the length of a run. If both are given, the first one counts."""

EARLIER_REVISION = "it was trained by an earlier version of gossipsim"
PARTIAL_CELL = f"{EARLIER_REVISION}, and its cell needs further runs"


@dataclass(frozen=True)
class Work:
    """A result or a checkpoint of a run.

    Attributes:
        checkpoint: The name of the newest checkpoint, which sorts by its step. None for a result.
    """

    run: RunSpec
    directory: Path
    record: RunRecord
    checkpoint: str | None

    @classmethod
    def read(cls, run: RunSpec, directory: Path) -> Work | None:
        """None if the directory has neither a result nor a checkpoint of this run."""
        record = RunRecord.read_or_empty(directory)
        if record.key != run.key:
            return None
        if record.status in RESULT_STATES:
            return cls(run, directory, record, None)
        names = CheckpointFolder(directory, run.key).names()
        return cls(run, directory, record, names[0]) if names else None

    @property
    def experiment(self) -> Path:
        return run_to_experiment(self.directory)

    @property
    def is_result(self) -> bool:
        return self.checkpoint is None

    @property
    def rank(self) -> tuple[Any, ...]:
        """Higher for better work. The copies of a result have the same rank."""
        if self.is_result:
            return True, read_training_order(self.directory, self.record)
        return False, self.checkpoint

    def list_changed_files(self) -> list[str]:
        """How the files of a result differ from its manifest."""
        return find_changed_files(self.directory, self.run.key, self.record.status) if self.is_result else []

    def explain_mismatch(self) -> str | None:
        """Why the work does not belong to the current run, although it has its key; None if it does."""
        return explain_mismatch(self.run, self.directory, self.record)

    def is_usable(self) -> bool:
        return not self.list_changed_files() and not self.explain_mismatch()


def explain_unusable_revision(run: RunSpec, directory: Path, record: RunRecord) -> str | None:
    """Why the revision of a stored run rules out its reuse; None if it does not."""
    if record.revision > REVISION:
        return "it was trained by a later version of gossipsim"
    if record.revision < PREVIOUS_REVISION:
        return EARLIER_REVISION
    if record.revision < REVISION and (correction := find_correction(run, directory)):
        return f"{EARLIER_REVISION}, and the correction {correction} in CHANGELOG.md may affect it"
    return None


def explain_mismatch(run: RunSpec, directory: Path, record: RunRecord) -> str | None:
    """Why a stored run of any length has an unusable revision or other inputs than a current one; None if not."""
    if reason := explain_unusable_revision(run, directory, record):
        return reason
    for name, spec in run.metrics.items():  # `metrics` are not in the key
        if not all(path in str(record.metrics.get(name)) for path in find_object_paths(spec)):
            return f"it differs in the metric {name}"
    return explain_changed_inputs(run, directory)


def date_result(directory: Path) -> dict[str, str]:
    """The field of run.json that marks a new result as later than those of experiments with higher numbers."""
    experiment = run_to_experiment(directory)
    last = [experiment, *find_experiments(experiment.parent)][-1]
    return {} if last == experiment else {"trained_after": last.name}


def read_training_order(directory: Path, record: RunRecord) -> tuple[int, bool]:
    """Sorts runs by their training. A copy has the place of its original. Clocks would differ between machines."""
    origin = record.origin.get("experiment", run_to_experiment(directory).name)
    return read_experiment_number(Path(record.trained_after or origin)), record.trained_after is not None


class StoredWork:
    """Searches some experiments for the runs of a plan.

    Args:
        experiments: Newest first.

    Attributes:
        refusals: For the searched runs without usable work, the best work that was passed over, and the reason.
    """

    def __init__(self, plan: Plan, experiments: Sequence[Path]) -> None:
        self.experiments = experiments
        self.refusals: dict[RunSpec, tuple[Work, str]] = {}
        self._plan = plan
        self._listed: dict[str, list[Work]] = {}

    def find(self, runs: Sequence[RunSpec]) -> dict[RunSpec, Work]:
        """The best usable work of each run that has any. The work of one cell has one revision."""
        best: dict[RunSpec, Work] = {}
        if not self.experiments:
            return best
        for cell in group_by(runs, lambda run: digest_cell(run.key_fields)).values():
            for run in cell:
                if run.key not in self._listed:
                    self._listed[run.key] = self._list_work(run)
            listed = {run: self._listed[run.key] for run in cell}
            current = self._choose(listed, REVISION)
            previous = {}
            if not any(work.is_result for work in current.values()):
                previous = self._choose(listed, PREVIOUS_REVISION)
            best |= previous if len(previous) == len(cell) else current
            for run, works in listed.items():
                if works and run not in best:
                    self.refusals[run] = works[0], _explain_refusal(works[0])
        return best

    def _list_work(self, run: RunSpec) -> list[Work]:
        """Best first. The checkpoints of a running experiment are left out, since it is replacing them."""
        listed = []
        for experiment, directories in self._directories.items():
            work = Work.read(run, directories[run.key]) if run.key in directories else None
            if work is None or self.is_replaced(run, work.directory, work.record):
                continue
            if work.is_result or not is_locked(experiment):
                listed.append(work)
        return sorted(listed, key=lambda work: work.rank, reverse=True)

    def _choose(self, listed: Mapping[RunSpec, Sequence[Work]], revision: int) -> dict[RunSpec, Work]:
        chosen = {}
        for run, works in listed.items():
            for work in works:
                if work.record.revision == revision and work.is_usable():
                    chosen[run] = work
                    break
        return chosen

    def is_replaced(self, run: RunSpec, directory: Path, record: RunRecord) -> bool:
        """Whether a stored run of any length was trained before the last `new` experiment of this run."""
        if not self._fresh:
            return False
        names = [self._plan_key, run.key, trajectory(run.key_fields)]
        last_fresh = max(self._fresh.get(name, 0) for name in names)
        return read_training_order(directory, record)[0] < last_fresh

    @cached_property
    def _plan_key(self) -> str:
        return compute_plan_key(self._plan)

    @cached_property
    def _directories(self) -> dict[Path, dict[str, Path]]:
        return {experiment: read_run_directories(experiment) for experiment in self.experiments}

    @cached_property
    def _fresh(self) -> dict[str, int]:
        """The number of the last `new` experiment, by the keys of its plans and runs, and by their trajectories.

        A study has not listed all its runs yet, and a run that has not begun has only its key.
        """
        numbers = {}
        for experiment in reversed(self.experiments):
            if (experiment / FRESH).exists():
                runs = read_stored_runs(experiment)
                names = [*read_configurations(experiment), *(run.key for run in runs)]
                names += [trajectory(run.key_fields | {"seed": run.seed}) for run in runs if run.key_fields]
                numbers.update(dict.fromkeys(names, read_experiment_number(experiment)))
        return numbers


def _explain_refusal(work: Work) -> str:
    return ", ".join(work.list_changed_files()) or work.explain_mismatch() or PARTIAL_CELL


def trajectory(key_fields: Mapping[str, Any], *, schedule: bool = True) -> str:
    """A digest that is equal for runs that differ in length only, and so pass through the same states.

    Args:
        key_fields: What decides the result of a run, see :class:`gossipsim.spec.config.RunSpec`.
        schedule: Whether the optimizer's schedule is included.
    """
    trainer = key_fields["trainer"]
    params = {name: value for name, value in trainer["params"].items() if name not in LENGTH_PARAMS}
    optimizer = {name: value for name, value in key_fields["optimizer"].items() if schedule or name != "schedule"}
    return hash_json(
        {**key_fields, "optimizer": optimizer, "trainer": [trainer["class"], params, get_length(key_fields)[0]]}
    )


def get_length(key_fields: Mapping[str, Any]) -> tuple[str, int | None]:
    """("steps" or "epochs", their number). None is the default number."""
    params = key_fields["trainer"]["params"]
    unit = next((name for name in LENGTH_PARAMS if params.get(name) is not None), LENGTH_PARAMS[-1])
    return unit, params.get(unit)
