""":class:`RunRecord` reads and writes run.json: a run's configuration, its state, and the code that has trained it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gossipsim.results.files import read_json, write_json
from gossipsim.results.manifest import INPUTS, RUN_RECORD
from gossipsim.results.states import NEXT_STATES, RESULT_STATES, get_run_state
from gossipsim.utils.processes import Process

REVISION = 15
"""The revision of new runs. A release that changes results raises it, and CHANGELOG.md says which runs are wrong."""

PREVIOUS_REVISION = 14
"""The revision of the last release. Its runs are reused unless a correction affects them, and older ones never are."""


@dataclass(frozen=True)
class RunRecord:
    """The contents of a run.json. An update keeps all `fields`, even those that only another rank or version knows."""

    fields: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def read(cls, directory: Path) -> RunRecord:
        """Raises OSError if the file is missing, and ValueError if it is damaged."""
        fields = read_json(directory / RUN_RECORD)
        if not isinstance(fields, dict):
            raise ValueError(f"{directory / RUN_RECORD} is not a JSON object")
        return cls(fields)

    @classmethod
    def read_or_empty(cls, directory: Path) -> RunRecord:
        """A record without fields if the file is missing or damaged."""
        try:
            return cls.read(directory)
        except OSError, ValueError:
            return cls()

    def write(self, directory: Path, *, durable: bool = True) -> None:
        write_json(directory / RUN_RECORD, dict(self.fields), durable=durable)

    def update(self, **fields: Any) -> RunRecord:
        return RunRecord({**self.fields, **fields})

    def with_status(self, status: str) -> RunRecord:
        """The record in another state. Only a running run has a launcher, and a result has no steps left to count."""
        fields = {**self.fields, "status": status, "launcher": Process.this().as_json()}
        if status != "running":
            del fields["launcher"]
        if status in RESULT_STATES:
            fields.pop("total_steps", None)
        return RunRecord(fields)

    @property
    def status(self) -> str:
        """The state as it was written."""
        status = str(self.fields.get("status"))
        return status if status in NEXT_STATES else "missing"

    @property
    def state(self) -> str:
        """The status, but "interrupted" if the process that started the run is dead."""
        return get_run_state({"status": "missing", **self.fields})

    @property
    def launcher(self) -> Process | None:
        return Process.of(self.fields.get("launcher"))

    @property
    def revision(self) -> int:
        """The revision in which the run began; 0, the oldest, if the field is missing."""
        revision = self.fields.get("revision")
        return revision if isinstance(revision, int) else 0

    @property
    def valid_revision(self) -> int:
        """The latest revision in which its results are known to hold. A shipped archive records such a check."""
        checked = self.fields.get("valid_in_revision")
        return checked if isinstance(checked, int) else self.revision

    @property
    def key(self) -> str | None:
        return self.fields.get("key")

    @property
    def total_steps(self) -> int | None:
        return self.fields.get("total_steps")

    @property
    def error(self) -> dict[str, Any] | None:
        return self.fields.get("error")

    @property
    def fingerprint(self) -> dict[str, Any] | None:
        return self.fields.get("fingerprint")

    @property
    def version(self) -> str | None:
        return self.fields.get("version")

    @property
    def source(self) -> str | None:
        return self.fields.get("source")

    @property
    def trained_after(self) -> str | None:
        return self.fields.get("trained_after")

    @property
    def spec(self) -> dict[str, Any]:
        return self.fields.get("spec") or {}

    @property
    def files(self) -> dict[str, Any]:
        return self.fields.get("files") or {}

    @property
    def code(self) -> dict[str, Any]:
        return self.fields.get("code") or {}

    @property
    def metrics(self) -> dict[str, Any]:
        return self.fields.get("metrics") or {}

    @property
    def changed_metrics(self) -> list[str]:
        """The names under `metrics` that differed between the attempts of a resumed run."""
        return self.fields.get("changed_metrics") or []

    @property
    def origin(self) -> dict[str, Any]:
        return self.fields.get("origin") or {}


def read_inputs(directory: Path) -> dict[str, Any]:
    """The record of a run's inputs; see :mod:`gossipsim.experiments.builder.inputs`. Empty if the run has none.

    Up to revision 12, inputs.json has the values and the "reads" of each rank, and the rest is in run.json.
    An archive has only a summary, in run.json.
    """
    record = dict(RunRecord.read_or_empty(directory).fingerprint or {})
    with suppress(OSError, ValueError, LookupError, TypeError):
        stored = read_json(directory / INPUTS)
        record.update(stored["ranks"][0] if "ranks" in stored else stored)
    return record
