"""A run in its directory: its status, its result, and the start of a new attempt.

A run is a cell of the grid with a task, a model, an optimizer and a seed. Its status is in run.json of its directory. A
run has a result if it is complete or diverged, and its files are those listed in manifest.json.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

from gossipsim.builder.fingerprints import Fingerprint, digest_platform
from gossipsim.builder.inspection import has_user_code
from gossipsim.compat.revisions import REVISION, Changes, explain_mismatch
from gossipsim.config import RunSpec
from gossipsim.execution.newest import date_result
from gossipsim.execution.replay import Replays, digest_source
from gossipsim.execution.reuse import define_metrics, list_changed_metrics
from gossipsim.results import (
    LABELS,
    MANIFEST,
    NEXT_STATES,
    OUTCOME_FILES,
    RECORD_FILES,
    RESULT_STATES,
    Vanished,
    find_changed_files,
    has_manifest,
    is_brief,
    remove_temporaries,
    run_to_experiment,
    wrap_write_errors,
    write_manifest,
)
from gossipsim.results.derived import remove_derived_files
from gossipsim.results.existing import (
    read_stored_run,
)
from gossipsim.results.files import INPUTS, RUN_RECORD, set_aside
from gossipsim.results.run_record import RunRecord
from gossipsim.trainers.checkpoints import CheckpointFolder
from gossipsim.world import Failure

VERSION = version("gossipsim")
"""Looked up once, as it takes longer than writing run.json."""


@dataclass(frozen=True)
class RunEntry:
    """A run and its directory.

    Attributes:
        shorter: Directories of shorter runs that it can continue from, longest first.
        fingerprint: What the user's code builds now; None if the run has no such code.
        changes: What has changed since an earlier revision; None unless a stored run has one.
        replays: Those of the call, which all its entries share.
    """

    run: RunSpec
    directory: Path
    shorter: tuple[Path, ...] = field(default=(), compare=False)
    fingerprint: Fingerprint | None = field(default=None, compare=False)
    changes: Changes | None = field(default=None, compare=False)
    replays: Replays = field(default_factory=Replays, compare=False)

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

    def list_differences(self) -> list[str] | None:
        """How a result differs from its manifest, or from what the code builds now. None if there is no result."""
        if (status := self.status()) not in RESULT_STATES:
            return None
        return [*find_changed_files(self.directory, self.run.key, status), *filter(None, [self.explain_mismatch()])]

    def explain_mismatch(self) -> str | None:
        """Why the result or the checkpoints do not belong to what the code builds now; None if they do."""
        is_checked = self.fingerprint is not None or self.changes is not None or (self.directory / INPUTS).exists()
        is_checked = is_checked or self._read_record().source not in (None, digest_source())
        if not is_checked or not self.has_progress():
            return None
        stored = read_stored_run(self.directory)
        if stored is None:
            return "its run.json is damaged"
        mismatch = explain_mismatch(self.run, self.fingerprint, self.changes, stored)
        return mismatch or self.replays.refute(self.run, stored)

    def is_unverified(self) -> bool:
        """Whether a result or a checkpoint of the user's code is used, although it has no record of its inputs."""
        unknown = self.fingerprint is not None and not (self.directory / INPUTS).exists()
        return unknown and has_user_code(self.run.deciding) and self.has_progress() and not self.explain_mismatch()

    def has_progress(self) -> bool:
        """Whether it has a result or a checkpoint, valid or not."""
        status = self.status()
        return status in RESULT_STATES or (status != "missing" and bool(self.checkpoints.names()))

    def has_result(self) -> bool:
        """Whether the run has a result with unchanged files."""
        return self.list_differences() == []

    def has_raised(self) -> bool:
        """Whether the run has failed with an exception, rather than by the loss of a process or a failed write."""
        record = self._read_record()
        has_traceback = isinstance(record.error, dict) and bool(record.error.get("traceback"))
        return record.status == "failed" and has_traceback and not record.fields.get("peer_lost")

    def begin(self) -> None:
        """Marks the run as running and removes the files of earlier attempts, except those needed to resume.

        A result whose files were changed is set aside first.

        run.json is written before anything is removed, so nothing is lost on a full disk.

        Raises:
            CannotWrite: naming the file or directory.
        """
        status = self.status()
        resumes = status not in ("missing", *RESULT_STATES)
        if resumes and self.explain_mismatch():  # before run.json gets the new fingerprint
            self.checkpoints.clear()
        if status in RESULT_STATES:
            changed = bool(self.list_differences())
        else:
            changed = status == "missing" and has_manifest(self.directory)
        with wrap_write_errors(self.directory):
            if not run_to_experiment(self.directory).is_dir():
                raise Vanished(run_to_experiment(self.directory))
            self.directory.mkdir(parents=True, exist_ok=True)
            if changed:
                set_aside(self.directory)
            if resumes and self.checkpoints.names() and self._read_record().platform != digest_platform():
                self.checkpoints.note_other_platform()
        self.mark("running")
        with wrap_write_errors(self.directory):
            keeps_records = resumes and bool(self.checkpoints.names())
            outdated = [MANIFEST, *OUTCOME_FILES]
            if not keeps_records:
                outdated += [*RECORD_FILES, INPUTS]
            for name in outdated:
                (self.directory / name).unlink(missing_ok=True)
            remove_temporaries(self.directory)
            if not keeps_records:
                self.checkpoints.clear()

    def _read_record(self) -> RunRecord:
        """run.json. It has no fields if it is missing or belongs to another run."""
        record = RunRecord.read_or_empty(self.directory)
        return record if record.key == self.run.key else RunRecord()

    def mark(self, status: str, failure: Failure | None = None, total_steps: int | None = None) -> None:
        """Writes run.json and, for a result, its manifest.

        Args:
            total_steps: Length of the run, once it is known.

        Raises:
            CannotWrite: if it cannot be written, or the run was removed in the meantime.
        """
        record = self._read_record()
        if status not in NEXT_STATES[record.status] or not self.directory.is_dir():
            raise Vanished(self.directory / RUN_RECORD)
        remove_derived_files(run_to_experiment(self.directory))  # a report can be made while jobs are running
        durable = total_steps is None and (self.directory / RUN_RECORD).exists()  # a new run has nothing to lose
        if status == "running":  # any rank may record the end of an attempt, but only rank 0 can describe it
            record = self._describe_attempt(record)
        elif status in RESULT_STATES:
            durable = not is_brief(self.directory)
            write_manifest(self.directory, self.run.key, status, durable=durable)
            self.replays.trust_result(self.directory)
            record = record.update(**date_result(self.directory))
        elif failure is not None:
            record = record.update(
                error={name: getattr(failure, name) for name in ("message", "node", "rank", "traceback")}
            )
            if failure.secondary:
                record = record.update(peer_lost=True)
        if total_steps is not None:
            record = record.update(total_steps=total_steps)
        record.with_status(status).write(self.directory, durable=durable)

    def _describe_attempt(self, previous: RunRecord) -> RunRecord:
        fingerprint = dict(self.fingerprint or {})
        fingerprint.pop("frames", None)  # results are shared, and these have the user's paths
        if self.changes is not None and self.changes.corrections:  # readers cannot detect what the earlier runs lack
            fingerprint["corrections"] = self.changes.corrections
        optional: dict[str, Any] = {
            "code": self.run.code,
            "fingerprint": fingerprint,
            "metrics": define_metrics(self.run),
        }
        if previous.status not in ("missing", *RESULT_STATES) and self.checkpoints.names():
            optional["changed_metrics"] = list_changed_metrics(self.run, previous)
        return RunRecord(self.description).update(
            status="running",
            error=None,
            **{name: value for name, value in optional.items() if value},
            version=VERSION,
            revision=REVISION,
            source=digest_source(),
            platform=digest_platform(),
        )
