"""An experiment: the runs of one configuration and their directories."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from gossipsim.experiments.builder.inputs import explain_changed_inputs
from gossipsim.experiments.execution.code_folder import store_code
from gossipsim.experiments.execution.environment import describe_commit, describe_environment, find_script
from gossipsim.experiments.execution.jobs import Job
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.stored_work import FRESH, PARTIAL_CELL, StoredWork, Work
from gossipsim.experiments.execution.work_copies import copy_work
from gossipsim.results import CannotWrite, Results, load
from gossipsim.results.cells import OWN_LOOP_TRAINER
from gossipsim.results.derived import remove_derived_files
from gossipsim.results.existing import (
    StoredRun,
    archive_configuration,
    assign_runs,
    build_listing,
    compute_plan_key,
    digest_cell,
    digest_plan_metadata,
    match_earlier_defaults,
    merge_environment,
    read_configurations,
    read_stored_runs,
)
from gossipsim.results.files import create_next_experiment, mark_as_last_used, read_json, remove_temporaries, write_json
from gossipsim.results.lock import UNFINISHED, ExperimentLocked, HeldLocks
from gossipsim.results.manifest import set_aside
from gossipsim.results.private_arguments import write_environment
from gossipsim.results.run_record import PREVIOUS_REVISION, REVISION
from gossipsim.results.states import RESULT_STATES
from gossipsim.results.tables import write_tables
from gossipsim.spec.config import ConfigError, Plan
from gossipsim.spec.config.runs import to_canonical_json
from gossipsim.trainers.checkpoints import keeps_nodes
from gossipsim.utils.containers import group_by
from gossipsim.utils.spelling import get_spelling
from gossipsim.utils.user_code import is_user_file
from gossipsim.utils.write_errors import Vanished, wrap_write_errors
from gossipsim.world.failure import Failure

REPLACED = "a later experiment has replaced it"


class Experiment:
    """An experiment directory with the runs of a plan. It can also hold runs of earlier plans.

    Args:
        restarts: Whether all runs are trained again, whatever the directory has.

    Attributes:
        stored_runs: The runs in the directory when this object was created.
        entries: The runs of the plan, each with its existing directory or a new one. If a cell of an earlier revision
            is trained again, its other stored seeds and candidates follow.
    """

    def __init__(self, plan: Plan, directory: Path, *, restarts: bool = False) -> None:
        self.plan = plan
        self.directory = directory
        self.restarts = restarts
        self.stored_runs = read_stored_runs(directory)
        self._of_earlier_revisions = self._find_cells_to_renew()
        planned = {run.key for run in plan.runs}
        renewed = [work.run for work in self._of_earlier_revisions]
        renewed += match_earlier_defaults(plan, self.stored_runs).values()
        other_seeds = [run for run in renewed if run.key not in planned]
        self._assignment = assign_runs(replace(plan, runs=[*plan.runs, *other_seeds]), directory, self.stored_runs)
        self.entries = list(map(RunEntry, self._assignment.runs, self._assignment.places))

    @classmethod
    @contextmanager
    def open(
        cls, plan: Plan, directory: Path, job: Job, *, restarts: bool = False, locks: HeldLocks | None = None
    ) -> Iterator[Experiment]:
        """Locks an experiment against other launchers and jobs, and notes that this job uses it.

        It is marked as unfinished until the block ends. With `locks`, it stays locked until they are closed.

        Raises:
            ConfigError: if another process uses the directory, or it cannot be written.
        """
        with HeldLocks() as own_locks:
            with _as_config_error():
                (locks or own_locks).hold(directory)
                with wrap_write_errors(directory):
                    (directory / UNFINISHED).touch()
                job.claim(directory)
            experiment = cls(plan, directory, restarts=restarts)
            yield experiment
            if plan.has_next_stage or (plan.study and experiment.pending()):
                return  # the first stage, by which a study is found, does not show that later runs are missing
            with wrap_write_errors(directory):
                (directory / UNFINISHED).unlink(missing_ok=True)

    def _find_cells_to_renew(self) -> list[Work]:
        """The work of earlier revisions in the plan's cells, unless such a cell needs no run of this revision."""
        earlier = {stored.cell for stored in self.stored_runs if stored.key_fields and stored.revision < REVISION}
        if not earlier or self.plan.runs[0].trainer["class"] == OWN_LOOP_TRAINER:  # only the script can train these
            return []
        stored_cells = group_by(self.stored_runs, lambda stored: stored.cell)
        renewed = []
        for cell, runs in group_by(self.plan.runs, lambda run: digest_cell(run.key_fields)).items():
            if cell not in earlier:
                continue
            works = []
            for stored in stored_cells[cell]:
                if work := Work.read(replace(runs[0], seed=stored.seed, stage=stored.stage), stored.directory):
                    works.append(work)
            previous = {work.run.key: work for work in works if work.record.revision == PREVIOUS_REVISION}
            is_covered = all(run.key in previous and previous[run.key].is_usable() for run in runs)
            if self.restarts or not is_covered or any(work.record.revision >= REVISION for work in works):
                renewed += [work for work in works if work.record.revision < REVISION]
        return renewed

    @cached_property
    def work(self) -> dict[RunEntry, Work]:
        """The results and checkpoints that the entries had at the first use of this property, valid or not."""
        return {entry: work for entry in self.entries if (work := Work.read(entry.run, entry.directory))}

    def find_stale_work(self, search: StoredWork) -> dict[RunEntry, str]:
        """The entries whose own result or checkpoint cannot count, with the reason.

        Args:
            search: The experiments whose work may replace it.
        """
        renewed = {work.directory for work in self._of_earlier_revisions}
        attempted = self.plan.study.attempted if self.plan.study else frozenset()
        best = search.find([entry.run for entry in self.work if entry.run.key not in attempted])
        stale = {}
        for entry, work in self.work.items():
            if entry.directory in renewed:
                stale[entry] = work.explain_mismatch() or PARTIAL_CELL
            elif entry.run.key in attempted:  # an earlier stage has compared or trained it
                continue
            elif differences := ", ".join(work.list_changed_files()) or work.explain_mismatch():
                stale[entry] = differences
            elif search.is_replaced(entry.run, work.directory, work.record) or _is_replaced(work, best.get(entry.run)):
                stale[entry] = REPLACED
        return stale

    def find_best_work(self, search: StoredWork) -> dict[RunEntry, Work]:
        """The result or checkpoint that each entry takes: its own, unless the search has a better one."""
        stale = self.find_stale_work(search)
        found = {entry: work for entry, work in self.work.items() if entry not in stale}
        revisions = {digest_cell(run.key_fields): run.revision for run in self._list_lasting_runs(stale)}
        open_entries = [entry for entry in self.entries if entry not in found or not found[entry].is_result]
        elsewhere = search.find([entry.run for entry in open_entries])
        for entry in open_entries:
            other = elsewhere.get(entry.run)
            if other is None or revisions.get(digest_cell(entry.run.key_fields)) not in (None, other.record.revision):
                continue
            if entry not in found or other.rank > found[entry].rank:
                found[entry] = other
        return found

    def _list_lasting_runs(self, stale: Mapping[RunEntry, str]) -> Iterator[StoredRun]:
        """The stored runs whose results or checkpoints stay in the experiment."""
        leaving = {entry.directory for entry in stale}
        with_work = {entry.directory for entry in self.work}
        for stored in self.stored_runs:
            if stored.directory not in leaving and (stored.directory in with_work or stored.status in RESULT_STATES):
                yield stored

    def has_stale_work(self, search: StoredWork) -> bool:
        """Whether the plan would set work aside that is undamaged. Only `exp_id` may do that."""
        stale = self.find_stale_work(search)
        return bool(self._assignment.outdated) or not all(self.work[entry].list_changed_files() for entry in stale)

    @cached_property
    def stale_others(self) -> dict[Path, str]:
        """The directories of results that no run of the plan would overwrite, but that must not count, with the reason.

        These are other seeds of the plan's cells with other inputs, which would be averaged with the new runs, and runs
        of an earlier version of its code, which would keep the name of the method.
        """
        stale = {run.directory: why for run, why in self._assignment.outdated.items() if run.status != "missing"}
        finished = [run for run in self._assignment.others if run.status in RESULT_STATES]
        others = [run for run in finished if run.revision in (PREVIOUS_REVISION, REVISION)]
        by_cell = {digest_cell(run.key_fields): run for run in self.plan.runs} if others else {}
        for stored in others:
            run = by_cell.get(stored.cell)
            if run is not None and (reason := explain_changed_inputs(replace(run, seed=stored.seed), stored.directory)):
                stale[stored.directory] = reason
        return stale

    def set_aside(self, directories: Sequence[Path]) -> None:
        """Moves the files of runs to a folder in which they do not count.

        Raises:
            ConfigError: if they cannot be moved.
        """
        with _as_config_error(), wrap_write_errors(self.directory):
            if directories:
                remove_derived_files(self.directory)
            for directory in directories:
                set_aside(directory)

    def take_work(self, works: Mapping[RunEntry, Work]) -> None:
        """Copies the results and checkpoints of other experiments into the directories of runs.

        Raises:
            ConfigError: if they cannot be copied.
        """
        for entry, work in works.items():
            if work.directory != entry.directory:
                with _as_config_error(), wrap_write_errors(entry.directory):
                    copy_work(work, entry.directory, entry.description)

    @property
    def key(self) -> str:
        """SHA-256 of the keys of all runs. It identifies the configuration."""
        return compute_plan_key(self.plan)

    def pending(self) -> list[RunEntry]:
        """The runs without a result, or with one whose files were changed."""
        return [entry for entry in self.entries if not entry.has_result()]

    def is_finished(self) -> bool:
        """Whether all runs have a result, and tables and report have been made."""
        return not (self.directory / UNFINISHED).exists() and not self.pending()

    def has_other_views(self) -> bool:
        """Whether names, targets, gates and the like have changed since the plan ran here."""
        return read_configurations(self.directory).get(self.key) != digest_plan_metadata(self.plan, self.key)

    def write_description(
        self, command: Sequence[str] | None = None, module_texts: dict[Path, bytes] | None = None
    ) -> None:
        """Writes config.json, resolved.json and env.json, and removes temporary files of killed processes.

        Tables, figures and the report are removed if runs are pending, or if the description changes.

        Args:
            module_texts: See :func:`~gossipsim.experiments.execution.code_folder.store_code`.

        Raises:
            ConfigError: if they cannot be written.
        """
        with _as_config_error(), wrap_write_errors(self.directory):
            remove_temporaries(self.directory)
            pending = set(self.pending())
            for entry in self.entries:
                if entry not in pending:  # a killed process may have left checkpoints that its result does not need
                    entry.checkpoints.keep_last(wanted=keeps_nodes(entry.run.trainer))
            if pending or not (self.directory / "code").exists():
                store_code(self.plan, self.directory, {} if module_texts is None else module_texts)
            self._write_description_files(command, pending=bool(pending))
            mark_as_last_used(self.directory)

    def _write_description_files(self, command: Sequence[str] | None, *, pending: bool) -> None:
        stored_directories = [run.directory for run in self.stored_runs]
        listing = build_listing(self.plan, self.key, self._assignment, self.directory, stored_directories)
        has_other_runs = len(listing["runs"]) > len(self.plan.runs)
        env = merge_environment(self.directory, self._describe_launch(command), pending=pending, adds=has_other_runs)

        if has_other_runs:
            archive_configuration(self.directory, self.plan.document)
        if pending or not self._is_described_by(listing):
            remove_derived_files(self.directory)

        write_json(self.directory / "config.json", self.plan.document)
        write_json(self.directory / "resolved.json", listing)
        write_environment(self.directory, env)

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
        except OSError, ValueError, LookupError, TypeError:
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


def _is_replaced(work: Work, best: Work | None) -> bool:
    """Whether a result has been trained again since."""
    return best is not None and work.is_result and best.rank > work.rank


def create_experiment(workflow: Path, exp_id: int | None, *, new: bool) -> Path:
    """Creates the directory of an experiment. Without `exp_id`, it gets the next number.

    Raises:
        ConfigError: if it cannot be written.
    """
    with _as_config_error(), wrap_write_errors(workflow):
        if exp_id is not None:
            directory = workflow / f"exp_{exp_id:04d}"
            directory.mkdir(parents=True, exist_ok=True)
            return directory
        directory = create_next_experiment(workflow)
        if new:
            (directory / FRESH).touch()
        return directory
