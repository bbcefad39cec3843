"""An experiment: the runs of one configuration and their directories."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from gossipsim.builder.fingerprints import warn_about_trials
from gossipsim.builder.inputs import explain_changed_inputs
from gossipsim.compat.keys import list_digest_plans, use_recorded_keys
from gossipsim.compat.revisions import warn_about_other_seeds
from gossipsim.config import ConfigError, Plan
from gossipsim.config.runs import to_canonical_json
from gossipsim.execution.code_folder import store_code
from gossipsim.execution.continuation import find_shorter_elsewhere
from gossipsim.execution.copies import copy_result, read_origin
from gossipsim.execution.environment import describe_commit, describe_environment, find_script
from gossipsim.execution.evidence import Evidence
from gossipsim.execution.newest import find_replaced
from gossipsim.execution.replay import REFUTATIONS
from gossipsim.execution.reuse import find_matches
from gossipsim.execution.run_entry import RunEntry
from gossipsim.results import (
    MANIFEST,
    RESULT_STATES,
    CannotWrite,
    ExperimentLocked,
    Results,
    Vanished,
    create_next_experiment,
    find_changed_files,
    find_experiments,
    has_manifest,
    load,
    read_json,
    remove_temporaries,
    run_to_experiment,
    wrap_write_errors,
    write_json,
    write_tables,
)
from gossipsim.results.derived import remove_derived_files
from gossipsim.results.existing import (
    StoredRun,
    archive_configuration,
    assign_runs,
    build_listing,
    digest_cell,
    digest_plan_metadata,
    merge_environment,
    read_configurations,
    read_stored_runs,
)
from gossipsim.results.files import mark_as_last_used, read_experiment_number, set_aside
from gossipsim.results.lock import UNFINISHED, HeldLocks, is_locked
from gossipsim.trainers.checkpoints import keeps_nodes
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import get_spelling, spell_option
from gossipsim.utils.user_code import is_user_file
from gossipsim.world import Failure

FRESH = ".fresh"
"""Marker file of an experiment that was started with `new`. It takes no results of others, even when it resumes."""

MAX_LISTED = 10
"""Maximum number of damaged results that are listed one by one."""

CREATES_NAMED_EXPERIMENT = ContextVar("creates_named_experiment", default=False)
"""Whether `exp_id` may name a new experiment, as in gossip-fw-bench. Otherwise, a typo is refused."""


class Experiment:
    """An experiment directory with the runs of a plan. It can also hold runs of earlier plans.

    Creating one makes the trials that its `evidence` lacks.

    Attributes:
        stored_runs: The runs in the directory at that time.
        entries: The runs of the plan, each with its existing directory or a new one.
    """

    def __init__(self, plan: Plan, directory: Path, evidence: Evidence | None = None) -> None:
        self.plan = use_recorded_keys(plan, directory)
        self.directory = directory
        self.evidence = evidence or Evidence()
        self.stored_runs = self.evidence.examine(self.plan, read_stored_runs(directory))
        self._assignment = assign_runs(self.plan, directory, self.stored_runs)
        self.entries = []
        for run, place in zip(self._assignment.runs, self._assignment.places, strict=True):
            fingerprint = self.evidence.fingerprints.get(run.key)
            changes = self.evidence.changes.get(run.key)
            self.entries.append(RunEntry(run, place, (), fingerprint, changes, self.evidence.replays))

    @classmethod
    @contextmanager
    def open(
        cls,
        plan: Plan,
        evidence: Evidence,
        *,
        exp_id: int | None = None,
        new: bool = False,
        debug: bool = False,
        locks: HeldLocks | None = None,
    ) -> Iterator[Experiment]:
        """Locks the experiment chosen by :meth:`choose_directory`, or a new one, against other launchers and jobs.

        It is marked as unfinished until the block ends. With `locks`, it stays locked until they are closed.

        Raises:
            ConfigError: if `exp_id` does not exist, another process uses the directory, or it cannot be written.
        """
        with HeldLocks() as own_locks:
            with _as_config_error(), wrap_write_errors(Path(plan.workflow)):
                directory = cls.choose_directory(plan, evidence, exp_id=exp_id, new=new, debug=debug)
                if directory is None:
                    evidence.examine(plan)  # first, so that a stop during the trials leaves no empty experiment
                    directory = _create_directory(Path(plan.workflow), exp_id)
                    if new:
                        (directory / FRESH).touch()
            with _as_config_error():
                (locks or own_locks).hold(directory)
                with wrap_write_errors(directory):
                    (directory / UNFINISHED).touch()
            experiment = cls(plan, directory, evidence)
            yield experiment
            if plan.has_next_stage or (plan.study and experiment.pending()):
                return  # the first stage, by which a study is found, does not show that later runs are missing
            with wrap_write_errors(directory):
                (directory / UNFINISHED).unlink(missing_ok=True)

    @classmethod
    def run_trials(cls, plan: Plan, evidence: Evidence, *, exp_id: int | None = None) -> None:
        """Adds all trials to the evidence that opening an experiment and deciding on its runs may need."""
        experiments = find_experiments(Path(plan.workflow))
        evidence.examine(plan)
        find_shorter_elsewhere(plan, evidence, plan.runs, experiments)
        for directory in experiments:
            find_matches(plan, evidence, plan.runs, directory)
            recorded = use_recorded_keys(plan, directory)
            is_chosen = read_experiment_number(directory) == exp_id
            if is_chosen or _compute_plan_key(recorded) in read_configurations(directory):
                evidence.examine(recorded, read_stored_runs(directory))

    def is_repetition(self) -> bool:
        """Whether another experiment has finished the same configuration, with the same inputs."""
        plan = self.plan.first_stage
        for directory in self.list_others():
            if (directory / UNFINISHED).exists():
                continue
            if _has_plan(directory, plan) and not Experiment(plan, directory, self.evidence).pending():
                return True
        return False

    def list_others(self) -> list[Path]:
        """The other experiments of the workflow, newest first."""
        return [path for path in reversed(find_experiments(self.directory.parent)) if path != self.directory]

    def take_results(self, results: Mapping[RunEntry, StoredRun]) -> None:
        """Copies results of other experiments into the directories of runs.

        Raises:
            ConfigError: if a result cannot be copied.
        """
        for entry, stored in results.items():
            origin = read_origin(run_to_experiment(stored.directory))
            with _as_config_error(), wrap_write_errors(entry.directory):
                copy_result(stored, entry.directory, entry.description, entry.fingerprint, origin)
            self.evidence.replays.trust_result(entry.directory)

    def list_replaced(self) -> list[RunEntry]:
        """The runs whose results differ from those of a later training in another experiment."""
        results = {entry.run: entry.directory for entry in self.entries if entry.status() in RESULT_STATES}
        replaced = find_replaced(self.plan, self.evidence, results, self.directory)
        return [entry for entry in self.entries if entry.run in replaced]

    def set_aside_stale_results(self, *, replaced: bool) -> list[str]:
        """Moves away the results that no run of the plan would overwrite, but that must not count. Returns warnings.

        These are other seeds of the plan's cells with other inputs, which would be averaged with the new runs, and runs
        of an earlier version of its code, which would keep the name of the method. Results that a replay has refuted
        leave too: after an interruption, a new run would be their witness.

        Args:
            replaced: Whether those of :meth:`list_replaced` are among them, to be taken again.
        """
        stale = {entry.directory: "a later run has replaced it" for entry in self.list_replaced()} if replaced else {}
        stale |= {run.directory: why for run, why in self._assignment.outdated.items() if run.status != "missing"}
        others = [stored for stored in self._assignment.others if stored.status in RESULT_STATES]
        by_cell = {digest_cell(run.deciding): run for run in self.plan.runs} if others else {}
        for stored in others:
            if (run := by_cell.get(stored.cell)) is None:
                continue
            if reason := explain_changed_inputs(run, stored.directory) or self.evidence.replays.refute(run, stored):
                stale[stored.directory] = reason
        for entry in self.entries:
            if (reason := entry.explain_mismatch()) and reason in REFUTATIONS:
                stale[entry.directory] = reason
        with _as_config_error(), wrap_write_errors(self.directory):
            if stale:
                remove_derived_files(self.directory)
            moved = {path: set_aside(path) for path in stale}
        return [
            WarningText("repeated-run", f"{path}: {stale[path]}; it is moved to {target}")
            for path, target in list(moved.items())[:MAX_LISTED]
        ]

    @classmethod
    def choose_directory(
        cls, plan: Plan, evidence: Evidence, *, exp_id: int | None = None, new: bool = False, debug: bool = False
    ) -> Path | None:
        """The directory of the experiment to continue, or None to start a new one.

        That is `exp_id`, or the newest unfinished experiment with the same configuration, or the newest finished one if
        only names, targets, gates and the like have changed.

        An experiment is finished if all runs have a result, and tables and report have been made.

        Args:
            debug: Whether finished and locked experiments are passed over.

        Raises:
            ConfigError: if `exp_id` does not exist.
        """
        workflow = Path(plan.workflow)
        existing = find_experiments(workflow)
        if exp_id is not None:
            directory = workflow / f"exp_{exp_id:04d}"
            if directory not in existing:
                if CREATES_NAMED_EXPERIMENT.get():
                    return None
                names = ", ".join(path.name for path in existing) or "none"
                raise ConfigError([f"--exp-id {exp_id}: {directory} does not exist (there: {names})"])
            return directory
        if new:
            return None

        has_newer_finished = False
        for directory, key, metadata in _iter_same_configuration(plan, existing):
            if debug and is_locked(directory):
                continue
            experiment = cls(plan, directory, evidence)
            if has_newer_finished and experiment._is_sealed():  # it cannot be chosen, so it is not worth its replays
                continue
            state = experiment._classify()
            if state == "unfinished":
                return directory
            if state == "finished" and not has_newer_finished:
                if not debug and metadata != digest_plan_metadata(experiment.plan, key):
                    return directory
                has_newer_finished = True
        return None

    def _classify(self) -> Literal["unusable", "unfinished", "finished"]:
        """Whether the plan may continue this experiment without `exp_id`, and whether any work is left."""
        if self.explain_mismatch() or self.list_replaced():
            return "unusable"
        if self._assignment.outdated:  # only `exp_id` may set results of other code aside
            return "unusable"
        if (self.directory / UNFINISHED).exists() or self.pending():
            return "unfinished"
        return "finished"

    @classmethod
    def find_finished(cls, plan: Plan, evidence: Evidence | None = None) -> Path | None:
        """The newest experiment that has all results of a plan, or None."""
        keys = {_compute_plan_key(form) for form in (plan, *list_digest_plans(plan))}
        for directory in reversed(find_experiments(Path(plan.workflow))):
            if not keys.isdisjoint(read_configurations(directory)):
                experiment = cls(plan, directory, evidence)
                if not (experiment._assignment.outdated or experiment.pending() or experiment.list_replaced()):
                    return directory
        return None

    @staticmethod
    def list_interrupted(plan: Plan) -> list[Path]:
        """The experiments of a plan that have not ended, oldest first. Nothing is verified."""
        interrupted = []
        for directory in find_experiments(Path(plan.workflow)):
            if (directory / UNFINISHED).exists() and _has_plan(directory, plan):
                interrupted.append(directory)
        return interrupted

    @property
    def key(self) -> str:
        """SHA-256 of the keys of all runs. It identifies the configuration."""
        return _compute_plan_key(self.plan)

    def pending(self) -> list[RunEntry]:
        """The runs without a result, or with one whose files were changed."""
        return [entry for entry in self.entries if not entry.has_result()]

    def _is_sealed(self) -> bool:
        """Whether it has ended with a result for each run, and their files are unchanged. Nothing is replayed."""
        for entry in self.entries:
            status = entry.status()
            if status not in RESULT_STATES or find_changed_files(entry.directory, entry.run.key, status):
                return False
        return not (self.directory / UNFINISHED).exists()

    def explain_mismatch(self) -> str | None:
        """Why a stored run does not belong to what the code builds now; None if all do."""
        return next(filter(None, (entry.explain_mismatch() for entry in self.entries)), None)

    def suggest_experiment(self) -> str | None:
        """Names the --exp-id of the experiment that has the most results of this one's runs; None if none has any."""
        counts = {}
        for source in self.list_others():
            matches = find_matches(self.plan, self.evidence, self.plan.runs, source)
            counts[source] = sum(match.is_usable() for match in matches.values())
            if counts[source] == len(self.plan.runs):  # older experiments would only cost replays
                break
        if not any(counts.values()):
            return None
        best = max(counts, key=counts.__getitem__)
        share = "all" if counts[best] == len(self.plan.runs) else f"{counts[best]} of"
        exp_id = read_experiment_number(best)
        return f"{best} already has results of {share} these runs; to use them, add --exp-id {exp_id}"

    def warnings(self) -> list[str]:
        """Warnings about stored runs that are used although they cannot be verified, and about the trials."""
        lines: list[str] = []
        results = {entry for entry in self.entries if entry.status() in RESULT_STATES}
        if unsealed := sum(not has_manifest(entry.directory) for entry in results):
            lines.append(
                WarningText(
                    "unverified-result",
                    f"{unsealed} of {len(results)} results have no {MANIFEST} and could not be verified",
                )
            )
        if unverified := sum(entry.is_unverified() for entry in self.entries):
            lines.append(
                WarningText(
                    "unverified-result",
                    f"{unverified} stored runs with your own code come from an earlier version, and have no record of "
                    f"their inputs: they are used unverified; {spell_option('new', True)} trains them again",
                )
            )
        lines += warn_about_trials(self.evidence.fingerprints.values())
        return lines + warn_about_other_seeds(self.plan, self._assignment.others, self.evidence.changes)

    def write_description(self, command: Sequence[str] | None = None) -> None:
        """Writes config.json, resolved.json and env.json, and removes temporary files of killed processes.

        Tables, figures and the report are removed if runs are pending, or if the description changes.

        Raises:
            ConfigError: if they cannot be written.
        """
        with _as_config_error(), wrap_write_errors(self.directory):
            remove_temporaries(self.directory)
            pending = set(self.pending())
            for entry in self.entries:
                if entry not in pending:  # a killed process may have left checkpoints that its result does not need
                    entry.checkpoints.keep_last(wanted=keeps_nodes(entry.run.trainer))
            self._write_description_files(command, pending=bool(pending))
            mark_as_last_used(self.directory)

    def _write_description_files(self, command: Sequence[str] | None, *, pending: bool) -> None:
        stored_directories = [run.directory for run in self.stored_runs]
        listing = build_listing(self.plan, self.key, self._assignment, self.directory, stored_directories)
        has_other_runs = bool(self._assignment.others)
        env = merge_environment(self.directory, self._describe_launch(command), pending=pending, adds=has_other_runs)

        if has_other_runs:
            archive_configuration(self.directory, self.plan.document)
        if pending or not (self.directory / "code").exists():
            store_code(self.plan, self.directory, self.evidence.module_texts)
        if pending or not self._is_described_by(listing):
            remove_derived_files(self.directory)

        write_json(self.directory / "config.json", self.plan.document)
        write_json(self.directory / "resolved.json", listing)
        write_json(self.directory / "env.json", env)

    def _describe_launch(self, command: Sequence[str] | None) -> dict[str, Any]:
        """The environment of this process, with the user's script and commit."""
        launch = dict(describe_environment(command, self.plan.search_paths))
        if command is None:  # the user's own loop names its command, and trains with the threads of this process
            launch["threads_per_process"] = max((run.threads for run in self.plan.runs), default=1)
        source = find_script()
        if source is not None:
            launch["script"] = source.name
        elif not self.plan.allow:  # a repository can make git run programs, so it is read only for a trusted file
            source = self.plan.source
        if source is not None and is_user_file(source.absolute()):
            launch |= describe_commit(source.parent)
        return launch

    def _is_described_by(self, listing: Mapping[str, Any]) -> bool:
        """Whether the stored resolved.json is this listing, and config.json is the plan's configuration."""
        try:
            stored = _serialize_listing(read_json(self.directory / "resolved.json"))
            document = to_canonical_json(read_json(self.directory / "config.json"))
            return stored == _serialize_listing(listing) and document == to_canonical_json(self.plan.document)
        except (OSError, ValueError, LookupError, TypeError):
            return False

    def finish(self, failures: Mapping[Path, Failure]) -> Results:
        """Reads all results and writes the tables.

        Args:
            failures: Failed runs by directory, including those whose run.json could not be written.

        Raises:
            CannotWrite: if the tables cannot be written, or the experiment has been removed.
        """
        try:
            results = load(self.directory)
        except FileNotFoundError as error:
            raise Vanished(self.directory) from error
        runs = [
            replace(run, status="failed", error=vars(failures[run.directory])) if run.directory in failures else run
            for run in results.runs
        ]
        results = replace(results, runs=runs)
        write_tables(results)
        return results


@contextmanager
def _as_config_error() -> Iterator[None]:
    """Turns errors of locking and writing into a ConfigError: the user can choose another directory."""
    try:
        yield
    except ExperimentLocked as error:
        raise ConfigError([str(error)]) from error
    except CannotWrite as error:
        option = "--workflow DIR" if get_spelling().has_flags else 'overrides={"workflow": ...}'
        raise ConfigError([f"{error} (choose another directory with {option})"]) from error


def _serialize_listing(listing: Mapping[str, Any]) -> str:
    """Without the experiment's key and the order of the runs, which differ between the stages of a study."""
    return to_canonical_json({**listing, "key": "", "runs": sorted(map(to_canonical_json, listing["runs"]))})


def _has_plan(directory: Path, plan: Plan) -> bool:
    return _compute_plan_key(use_recorded_keys(plan, directory)) in read_configurations(directory)


def _iter_same_configuration(plan: Plan, directories: Sequence[Path]) -> Iterator[tuple[Path, str, str | None]]:
    """Yields the experiments that have run the plan, newest first, with its key and its digest of metadata there."""
    plan_key = _compute_plan_key(plan)
    for directory in reversed(directories):
        configurations = read_configurations(directory)
        recorded = use_recorded_keys(plan, directory)
        key = plan_key if recorded is plan else _compute_plan_key(recorded)
        if key in configurations:
            yield directory, key, configurations[key]


def _compute_plan_key(plan: Plan) -> str:
    """The same in all stages of a study."""
    protocol = to_canonical_json([plan.selection, plan.study.seeds]) if plan.study else ""
    return hashlib.sha256(("".join(run.key for run in plan.first_stage.runs) + protocol).encode()).hexdigest()


def _create_directory(workflow: Path, exp_id: int | None) -> Path:
    if exp_id is None:
        return create_next_experiment(workflow)
    directory = workflow / f"exp_{exp_id:04d}"
    directory.mkdir(parents=True, exist_ok=True)
    return directory
