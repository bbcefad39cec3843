"""An experiment: the runs of one configuration and their directories."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from gossipsim.builder.fingerprints import Fingerprint, take_fingerprints, warn_about_failed_trials, warn_about_trials
from gossipsim.builder.inputs import explain_changed_inputs, list_changed_values
from gossipsim.compat.keys import use_digest_forms, use_recorded_keys
from gossipsim.compat.revisions import examine_stored_runs, warn_about_other_seeds
from gossipsim.config import ConfigError, Plan
from gossipsim.config.runs import to_canonical_json
from gossipsim.execution.changes import describe_changes
from gossipsim.execution.code_folder import store_code
from gossipsim.execution.continuation import ShorterRuns, find_shorter_elsewhere
from gossipsim.execution.copies import copy_result, read_origin
from gossipsim.execution.environment import describe_commit, describe_environment, find_script
from gossipsim.execution.newest import find_newest, find_replaced
from gossipsim.execution.replay import REFUTATIONS, explain_replay, trust_result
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
    find_experiments,
    has_manifest,
    load,
    lock_experiment,
    read_json,
    remove_temporaries,
    run_to_experiment,
    wrap_write_errors,
    write_json,
    write_tables,
)
from gossipsim.results.derived import remove_derived_files
from gossipsim.results.existing import (
    RunAssignment,
    StoredRun,
    archive_configuration,
    assign_runs,
    build_listing,
    digest_cell,
    digest_plan_metadata,
    find_changed_inputs,
    merge_environment,
    read_configurations,
    read_stored_runs,
)
from gossipsim.results.files import SET_ASIDE_FOLDER, mark_as_last_used, set_aside
from gossipsim.trainers.checkpoints import keeps_nodes
from gossipsim.utils.user_code import is_user_file
from gossipsim.world import Failure

UNFINISHED = ".unfinished"
"""Marker file in an experiment's directory until tables and report are finished."""

FRESH = ".fresh"
"""Marker file of an experiment that was started with `new`. It takes no results of others, even when it resumes."""

MAX_LISTED = 10
"""Maximum number of damaged results that are listed one by one."""


class Experiment:
    """An experiment directory with the runs of a plan. It can also hold runs of earlier plans.

    Attributes:
        taken: The number of results that :meth:`take_results` has copied, by their experiment.
        not_continued: Why :meth:`add_shorter_runs` has passed over shorter runs.
    """

    def __init__(self, plan: Plan, directory: Path) -> None:
        self.plan = use_recorded_keys(plan, directory)
        self.directory = directory
        self.taken = Counter[Path]()
        self.not_continued: list[str] = []

    @cached_property
    def entries(self) -> list[RunEntry]:
        """The runs of the plan, each with its existing directory or a new one."""
        fingerprints = self._take_fingerprints()
        entries = []
        for run, directory in zip(self._assignment.runs, self._assignment.places, strict=True):
            fingerprint = fingerprints.get(run.key)
            changes = self.plan.changes.get(run.key)
            shorter = self._shorter_runs.of(run, fingerprint, changes)
            entries.append(RunEntry(run, directory, shorter, fingerprint, changes))
        return entries

    def _take_fingerprints(self) -> Mapping[str, Fingerprint]:
        return take_fingerprints(self.plan)

    def _read_stored_runs(self) -> list[StoredRun]:
        return examine_stored_runs(self.plan, read_stored_runs(self.directory))

    @cached_property
    def _stored_runs(self) -> list[StoredRun]:
        return self._read_stored_runs()

    @cached_property
    def _assignment(self) -> RunAssignment:
        return assign_runs(self.plan, self.directory, self._stored_runs)

    @cached_property
    def _shorter_runs(self) -> ShorterRuns:
        return ShorterRuns(self._stored_runs)

    @classmethod
    def open(cls, plan: Plan, *, exp_id: int | None = None, new: bool = False) -> Experiment:
        """Opens the experiment chosen by :meth:`choose_directory`, or creates a new one.

        Raises:
            ConfigError: if `exp_id` does not exist, or no directory can be created.
        """
        with _as_config_error(), wrap_write_errors(Path(plan.workflow)):
            directory = cls.choose_directory(plan, exp_id=exp_id, new=new)
            if directory is not None:
                return cls(plan, directory)
            earlier = None if new else cls._find_with_other_code(plan)
            created = cls(plan, create_next_experiment(Path(plan.workflow)))
            if new:
                (created.directory / FRESH).touch()
            if earlier is not None:
                created.take_results(created.entries, [earlier])
            return created

    @classmethod
    def run_trials(cls, plan: Plan, *, exp_id: int | None = None) -> None:
        """Runs now all trials that opening an experiment may need. The plan keeps their outcome."""
        take_fingerprints(plan)
        find_shorter_elsewhere(plan, plan.runs, find_experiments(Path(plan.workflow)))
        for directory in find_experiments(Path(plan.workflow)):
            find_matches(plan, plan.runs, directory)
            experiment = cls(plan, directory)
            is_chosen = exp_id is not None and directory.name == f"exp_{exp_id:04d}"
            if is_chosen or experiment.key in read_configurations(directory):
                experiment._take_fingerprints()
                experiment._read_stored_runs()

    @classmethod
    def _find_with_other_code(cls, plan: Plan) -> Path | None:
        """The newest experiment, if it is unfinished and differs from the plan only in the user's own code."""
        newest = next(reversed(find_experiments(Path(plan.workflow))), None)
        user_runs = [run for run in plan.runs if run.code]
        if newest is None or not user_runs:
            return None
        stored = read_stored_runs(newest)
        unfinished = (newest / UNFINISHED).exists() or any(run.status not in RESULT_STATES for run in stored)
        return newest if unfinished and any(find_changed_inputs(run, stored) for run in user_runs) else None

    def _list_other_experiments(self) -> list[Path]:
        """The other experiments of the workflow, newest first."""
        return [path for path in reversed(find_experiments(self.directory.parent)) if path != self.directory]

    def take_results(self, pending: Sequence[RunEntry], sources: Sequence[Path] | None = None) -> list[RunEntry]:
        """Copies the results that other experiments have for pending runs. Returns the runs that are still pending.

        Args:
            sources: The experiments to search, in order. None: all others, newest first.

        Raises:
            ConfigError: if a result cannot be copied.
        """
        if (self.directory / FRESH).exists():
            return list(pending)
        # A result with changed files is set aside when its run begins, and is never overwritten.
        wanted = [entry for entry in pending if not has_manifest(entry.directory)]
        if sources is None:
            sources = self._list_other_experiments()
        newest = find_newest(self.plan, [entry.run for entry in wanted], sources)
        for entry in wanted:
            if stored := newest.get(entry.run):
                source = run_to_experiment(stored.directory)
                with _as_config_error(), wrap_write_errors(entry.directory):
                    copy_result(stored, entry.directory, entry.description, entry.fingerprint, read_origin(source))
                trust_result(entry.directory)
                self.taken[source] += 1
        return [entry for entry in pending if entry.run not in newest]

    def list_replaced(self) -> list[RunEntry]:
        """The runs whose results differ from those of a later training in another experiment."""
        results = {entry.run: entry.directory for entry in self.entries if entry.status() in RESULT_STATES}
        replaced = find_replaced(self.plan, results, self.directory)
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
            if reason := explain_changed_inputs(run, stored.directory) or explain_replay(run, stored):
                stale[stored.directory] = reason
        for entry in self.entries:
            if (reason := entry.explain_mismatch()) and reason in REFUTATIONS:
                stale[entry.directory] = reason
        with _as_config_error(), wrap_write_errors(self.directory):
            if stale:
                remove_derived_files(self.directory)
            moved = {path: set_aside(path) for path in stale}
        return [f"{path}: {stale[path]}; it is moved to {target}" for path, target in moved.items()][:MAX_LISTED]

    def add_shorter_runs(self, pending: Sequence[RunEntry]) -> list[RunEntry]:
        """Lets pending runs continue from the shorter runs of other experiments. Returns their new entries."""
        if (self.directory / FRESH).exists():
            return list(pending)
        others = self._list_other_experiments()
        fresh = [path for path in others if (path / FRESH).exists()]
        unstarted = [entry.run for entry in pending if not entry.checkpoints.names()]
        shorter, self.not_continued = find_shorter_elsewhere(self.plan, unstarted, others, fresh)
        updated = {entry: replace(entry, shorter=entry.shorter + shorter.get(entry.run, ())) for entry in pending}
        self.entries = [updated.get(entry, entry) for entry in self.entries]
        return list(updated.values())

    @classmethod
    def choose_directory(cls, plan: Plan, *, exp_id: int | None = None, new: bool = False) -> Path | None:
        """The directory of the experiment to continue, or None to start a new one.

        That is `exp_id`, or the newest unfinished experiment with the same configuration, or the newest finished one if
        only names, targets, gates and the like have changed.

        An experiment is finished if all runs have a result, and tables and report have been made.

        Raises:
            ConfigError: if `exp_id` does not exist.
        """
        workflow = Path(plan.workflow)
        existing = find_experiments(workflow)
        if exp_id is not None:
            directory = workflow / f"exp_{exp_id:04d}"
            if directory not in existing:
                names = ", ".join(path.name for path in existing) or "none"
                raise ConfigError([f"--exp-id {exp_id}: {directory} does not exist (there: {names})"])
            return directory
        plan_key, newest = _compute_plan_key(plan), True
        for directory in reversed([] if new else existing):
            configurations, experiment = read_configurations(directory), cls(plan, directory)
            key = plan_key if experiment.plan is plan else experiment.key
            if key not in configurations or experiment.explain_mismatch() or experiment.list_replaced():
                continue
            if experiment._assignment.outdated:  # only `exp_id` may set results of other code aside
                continue
            if (directory / UNFINISHED).exists() or experiment.pending():
                return directory
            if newest and configurations[key] != digest_plan_metadata(experiment.plan, key):
                return directory
            newest = False
        return None

    @classmethod
    def find_finished(cls, plan: Plan) -> Path | None:
        """The newest experiment that has all results of a plan, or None."""
        keys = {_compute_plan_key(plan), _compute_plan_key(use_digest_forms(plan))}
        for directory in reversed(find_experiments(Path(plan.workflow))):
            if not keys.isdisjoint(read_configurations(directory)):
                experiment = cls(plan, directory)
                if not experiment.pending() and not experiment.list_replaced():
                    return directory
        return None

    @property
    def key(self) -> str:
        """SHA-256 of the keys of all runs. It identifies the configuration."""
        return _compute_plan_key(self.plan)

    def pending(self) -> list[RunEntry]:
        """The runs without a result, or with one whose files were changed."""
        return [entry for entry in self.entries if not entry.has_result()]

    def select_unattempted(self, entries: Sequence[RunEntry]) -> list[RunEntry]:
        """The runs that no earlier stage of a study has tried. A failed one is retried only by the next launch."""
        return [entry for entry in entries if self.plan.study is None or entry.run.key not in self.plan.study.attempted]

    def explain_mismatch(self) -> str | None:
        """Why a stored run does not belong to what the code builds now; None if all do."""
        return next(filter(None, (entry.explain_mismatch() for entry in self.entries)), None)

    def suggest_experiment(self) -> str | None:
        """Names the --exp-id of the experiment that has the most results of this one's runs; None if none has any."""
        counts = {
            source: sum(match.is_usable() for match in find_matches(self.plan, self.plan.runs, source).values())
            for source in self._list_other_experiments()
        }
        if not any(counts.values()):
            return None
        best = max(counts, key=counts.__getitem__)
        share = "all" if counts[best] == len(self.plan.runs) else f"{counts[best]} of"
        exp_id = int(best.name.rpartition("_")[2])
        return f"{best} already has results of {share} these runs; to use them, add --exp-id {exp_id}"

    def describe_changes(self, pending: Sequence[RunEntry]) -> str | None:
        """Names what has changed since the same runs were last executed: files, modules, or what these build."""
        return describe_changes(self.plan, [entry.run for entry in pending], self.directory)

    def warnings(self, *, failed_trials: bool = True) -> list[str]:
        """Warnings about results with changed files or without a manifest, and about runs that cannot be continued."""
        results = {entry: texts for entry in self.entries if (texts := entry.list_differences()) is not None}
        changed = [f"{entry.directory}: {', '.join(texts)}" for entry, texts in results.items() if texts]
        consequence = f"the run will be repeated, and its files moved to {SET_ASIDE_FOLDER}"
        lines = [f"{text}; {consequence}" for text in changed[:MAX_LISTED]]
        if len(changed) > MAX_LISTED:
            lines.append(f"{len(changed) - MAX_LISTED} more results have changed files")
        if unsealed := sum(not has_manifest(entry.directory) for entry in results):
            lines.append(f"{unsealed} of {len(results)} results have no {MANIFEST} and could not be verified")
        if failed_trials:
            lines += warn_about_failed_trials(self.plan.fingerprints.values())
        lines += self._fingerprint_warnings()
        lines += warn_about_other_seeds(self.plan, self._assignment.others)
        return lines + self._shorter_runs.warnings()

    def _fingerprint_warnings(self) -> list[str]:
        entries = [entry for entry in self.entries if entry.fingerprint or entry.changes]
        reasons = {
            entry.directory: entry.explain_mismatch() for entry in entries if entry.status() not in RESULT_STATES
        }
        lines = [f"{path}: {reason}; it starts from step 0" for path, reason in reasons.items() if reason][:MAX_LISTED]
        resumed = [path for path, reason in reasons.items() if reason is None]
        if changed := sorted({name for path in resumed for name in list_changed_values(path)}):
            lines.append(
                f"training has changed {', '.join(changed[:MAX_LISTED])}, which checkpoints omit; if the result "
                "depends on it, keep it in an attribute, and train again"
            )
        if unverified := sum(entry.is_unverified() for entry in entries):
            lines.append(
                f"{unverified} stored runs with your own code come from an earlier version, and have no record of "
                "their inputs: they are used unverified; --new trains them again"
            )
        return lines + warn_about_trials(self.plan.fingerprints.values())

    def restart(self) -> list[RunEntry]:
        """Removes all checkpoints and returns all runs, to start them from step 0."""
        self.entries = [replace(entry, shorter=()) for entry in self.entries]
        for entry in self.entries:
            entry.checkpoints.clear()
        return self.entries

    def write_description(self, command: Sequence[str] | None = None) -> None:
        """Writes config.json, resolved.json and env.json, and removes temporary files of killed processes.

        Tables, figures and the report are removed if runs are pending, or if the description changes.

        Raises:
            ConfigError: if they cannot be written.
        """
        with _as_config_error(), wrap_write_errors(self.directory):
            self._remove_leftovers()
            self._write_description_files(command)
            mark_as_last_used(self.directory)

    def _remove_leftovers(self) -> None:
        """Removes the temporary files of killed processes, and the checkpoints that results no longer need."""
        remove_temporaries(self.directory)
        for entry in self.entries:
            if entry.has_result():
                entry.checkpoints.keep_last(wanted=keeps_nodes(entry.run.trainer))

    def _write_description_files(self, command: Sequence[str] | None) -> None:
        stored_directories = [run.directory for run in self._stored_runs]
        listing = build_listing(self.plan, self.key, self._assignment, self.directory, stored_directories)
        has_other_runs = bool(self._assignment.others)
        pending = bool(self.pending())
        env = merge_environment(self.directory, self._describe_launch(command), pending=pending, adds=has_other_runs)

        if has_other_runs:
            archive_configuration(self.directory, self.plan.document)
        if pending or not (self.directory / "code").exists():
            store_code(self.plan, self.directory)
        if pending or not self._is_described_by(listing):
            remove_derived_files(self.directory)

        write_json(self.directory / "config.json", self.plan.document)
        write_json(self.directory / "resolved.json", listing)
        write_json(self.directory / "env.json", env)

    def _describe_launch(self, command: Sequence[str] | None) -> dict[str, Any]:
        """The environment of this process, with the user's script and commit."""
        launch = dict(describe_environment(command, self.plan.search_paths))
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

    @contextmanager
    def hold_lock(self) -> Iterator[None]:
        """Locks the directory against other launchers and cluster jobs, and marks it as unfinished until the block
        ends.

        Raises:
            ConfigError: if another process uses the directory, or it cannot be written.
        """
        with ExitStack() as stack:
            with _as_config_error():
                stack.enter_context(lock_experiment(self.directory))
                with wrap_write_errors(self.directory):
                    (self.directory / UNFINISHED).touch()
            yield
            if self.plan.has_next_stage or (self.plan.study and self.pending()):
                return  # the first stage, by which a study is found, does not show that later runs are missing
            with wrap_write_errors(self.directory):
                (self.directory / UNFINISHED).unlink(missing_ok=True)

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
        raise ConfigError([f"{error} (choose another directory with --workflow DIR)"]) from error


def _serialize_listing(listing: Mapping[str, Any]) -> str:
    """Without the experiment's key and the order of the runs, which differ between the stages of a study."""
    return to_canonical_json({**listing, "key": "", "runs": sorted(map(to_canonical_json, listing["runs"]))})


def _compute_plan_key(plan: Plan) -> str:
    """The same in all stages of a study."""
    protocol = to_canonical_json([plan.selection, plan.study.seeds]) if plan.study else ""
    return hashlib.sha256(("".join(run.key for run in plan.first_stage.runs) + protocol).encode()).hexdigest()
