"""A run in its directory: its status, its result, and the start of a new attempt.

A run is a cell of the grid with a task, a model, an optimizer and a seed. Its status is in run.json of its directory. A
run has a result if it is complete or diverged, and its files are those listed in manifest.json.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

from gossipsim.experiments.execution.environment import digest_source
from gossipsim.experiments.execution.stored_metrics import define_metrics, list_changed_metrics
from gossipsim.experiments.execution.stored_work import Work, date_result
from gossipsim.results.derived import remove_derived_files
from gossipsim.results.files import LABELS, remove_temporaries, run_to_experiment
from gossipsim.results.manifest import (
    INPUTS,
    MANIFEST,
    OUTCOME_FILES,
    RECORD_FILES,
    RUN_RECORD,
    find_changed_files,
    has_manifest,
    is_brief,
    set_aside,
    write_manifest,
)
from gossipsim.results.run_record import REVISION, RunRecord
from gossipsim.results.states import NEXT_STATES, RESULT_STATES
from gossipsim.spec.config import RunSpec
from gossipsim.trainers.checkpoints import CheckpointFolder
from gossipsim.utils.write_errors import Vanished, wrap_write_errors
from gossipsim.world.failure import Failure

VERSION = version("gossipsim")
"""Looked up once, as it takes longer than writing run.json."""


@dataclass(frozen=True)
class RunEntry:
    """A run and its directory.

    Attributes:
        shorter: Directories of shorter runs that it can continue from, longest first.
    """

    run: RunSpec
    directory: Path
    shorter: tuple[Path, ...] = field(default=(), compare=False)

    @property
    def title(self) -> str:
        return self.run.title

    @property
    def description(self) -> dict[str, Any]:
        """The fields of run.json that name the run in its experiment, and define it."""
        run = self.run
        fields = {**{name: run.labels[name] for name in LABELS}, "swept": run.cell, "seed": run.seed, "key": run.key}
        return fields | {"spec": run.resolved()} | ({"files": run.files} if run.files else {})

    @property
    def checkpoints(self) -> CheckpointFolder:
        return CheckpointFolder(self.directory, self.run.key)

    def resolved(self) -> RunEntry:
        """The entry with absolute paths."""
        return replace(self, directory=self.directory.resolve(), shorter=tuple(path.resolve() for path in self.shorter))

    def status(self) -> str:
        """The status in run.json. "missing" if there is none, or it belongs to another run."""
        return self._read_record().status

    def state(self) -> str:
        """The status, but "interrupted" if the process that started the run is dead."""
        return self._read_record().state

    def has_result(self) -> bool:
        """Whether the run has a result with unchanged files."""
        status = self.status()
        return status in RESULT_STATES and not find_changed_files(self.directory, self.run.key, status)

    def has_raised(self) -> bool:
        """Whether the run has failed with an exception, rather than by the loss of a process or a failed write."""
        record = self._read_record()
        has_traceback = isinstance(record.error, dict) and bool(record.error.get("traceback"))
        return record.status == "failed" and has_traceback and not record.fields.get("peer_lost")

    def begin(self, revision: int = REVISION) -> None:
        """Marks the run as running and removes the files of earlier attempts, except those needed to resume.

        A result whose files were changed is set aside first, and so is a checkpoint with other inputs. run.json is
        written before anything is removed, so nothing is lost on a full disk.

        Args:
            revision: That of a run that starts from step 0. A run that resumes keeps its own.

        Raises:
            CannotWrite: naming the file or directory.
        """
        work = Work.read(self.run, self.directory)
        resumed = None
        if work is None:
            is_stale = has_manifest(self.directory)  # a result with a damaged run.json
        elif work.is_result:
            is_stale = bool(work.list_changed_files())
        else:  # a job that was queued has not been compared yet
            is_stale = work.explain_mismatch() is not None
            resumed = None if is_stale else work.record
        experiment = run_to_experiment(self.directory)
        with wrap_write_errors(self.directory):
            if not experiment.is_dir():
                raise Vanished(experiment)
            self.directory.mkdir(parents=True, exist_ok=True)
            if is_stale:
                set_aside(self.directory)
        remove_derived_files(experiment)
        durable = (self.directory / RUN_RECORD).exists()  # a new run has nothing to lose
        self._describe_attempt(resumed, revision).with_status("running").write(self.directory, durable=durable)
        with wrap_write_errors(self.directory):
            outdated = [MANIFEST, *OUTCOME_FILES]
            if resumed is None:
                outdated += [*RECORD_FILES, INPUTS]
                self.checkpoints.clear()
            for name in outdated:
                (self.directory / name).unlink(missing_ok=True)
            remove_temporaries(self.directory)

    def _read_record(self) -> RunRecord:
        """run.json. It has no fields if it is missing or belongs to another run."""
        record = RunRecord.read_or_empty(self.directory)
        return record if record.key == self.run.key else RunRecord()

    def mark(self, status: str, failure: Failure | None = None, total_steps: int | None = None) -> None:
        """Updates run.json of a run that has begun. A result also gets its manifest.

        Args:
            total_steps: Length of the run, once it is known.

        Raises:
            CannotWrite: if it cannot be written, or the run was removed in the meantime.
        """
        record = self._read_record()
        if status not in NEXT_STATES[record.status] or not self.directory.is_dir():
            raise Vanished(self.directory / RUN_RECORD)
        remove_derived_files(run_to_experiment(self.directory))  # a report can be made while jobs are running
        durable = total_steps is None
        if status in RESULT_STATES:
            durable = not is_brief(self.directory)
            write_manifest(self.directory, self.run.key, status, durable=durable)
            record = record.update(**date_result(self.directory))
        elif failure is not None:
            record = record.update(
                error={name: getattr(failure, name) for name in ("message", "node", "rank", "step", "traceback")}
            )
            if failure.secondary:
                record = record.update(peer_lost=True)
        if total_steps is not None:
            record = record.update(total_steps=total_steps)
        record.with_status(status).write(self.directory, durable=durable)

    def _describe_attempt(self, resumed: RunRecord | None, revision: int) -> RunRecord:
        optional: dict[str, Any] = {"code": self.run.code, "metrics": define_metrics(self.run)}
        if resumed is not None:
            optional["changed_metrics"] = list_changed_metrics(self.run, resumed)
            revision = resumed.revision
        return RunRecord(self.description).update(
            status="running",
            error=None,
            **{name: value for name, value in optional.items() if value},
            version=VERSION,
            revision=revision,
            source=digest_source(),
        )
