"""Writes the records of a run: history.jsonl, steps.jsonl, nodes.jsonl and timing.jsonl. Only rank 0 writes.

Timings are kept out of the other files, so those are byte-identical for any number of processes. Values that are not
finite are written as null, as JSON has no NaN. On a full disk, files end with a complete line.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from gossipsim.results import Changed
from gossipsim.results.files import read_jsonl
from gossipsim.results.manifest import RECORD_FILES
from gossipsim.results.metrics import RECORDED_COUNTERS, Modes, mode_of
from gossipsim.utils.write_errors import Vanished, wrap_write_errors

RECORD_NAMES = tuple(Path(file).stem for file in RECORD_FILES)

_encode = json.JSONEncoder(allow_nan=False, check_circular=False).encode

FLUSH_SECONDS = 0.2
"""Maximum time for which records are buffered. Writing each one at once would cost 2 % of a small model's steps."""


class Recorder:
    """Appends records as JSON lines to the files of a run. With `directory=None` (ranks > 0), it does nothing.

    A file is created with its first record, so nodes.jsonl exists only if the run records snapshots of its nodes.

    Args:
        patience: Maximum time in seconds for which records are buffered.
    """

    def __init__(self, directory: Path | None, patience: float = FLUSH_SECONDS) -> None:
        self._directory, self._patience = directory, patience
        self._files: dict[str, _LineFile] = {}
        self._flush_at = 0.0
        self._history: list[dict[str, Any]] = []

    def write(self, name: str, record: Mapping[str, Any]) -> None:
        """Appends a record to `<name>.jsonl`. The file is written at the latest with the first record after `patience`.

        Raises:
            CannotWrite: naming the file.
        """
        if self._directory is None:
            return
        try:
            clean, line = dict(record), _encode(record)
        except ValueError:
            clean = {key: _non_finite_to_none(value) for key, value in record.items()}
            line = _encode(clean)
        if name == "history":
            self._history.append(clean)
        if name not in self._files:
            self._files[name] = _LineFile(self._directory / f"{name}.jsonl")
        self._files[name].append(line + "\n")
        now = time.monotonic()
        if now >= self._flush_at:
            self.flush()
            self._flush_at = now + self._patience

    def amend(self, values: Mapping[str, Any]) -> None:
        """Adds values to the last record of history.jsonl, and writes it again."""
        record = self._history.pop() | dict(values)
        self._files["history"].drop_last_line()
        self.write("history", record)

    def flush(self) -> None:
        """Writes all buffered records."""
        for file in self._files.values():
            file.flush()

    def close(self) -> None:
        for file in self._files.values():
            file.close()

    def state_dict(self) -> dict[str, dict[str, Any]]:
        """Length and SHA-256 of each file, after syncing it to disk.

        Raises:
            CannotWrite: if a file cannot be written, or has been removed.
        """
        return {name: file.seal() for name, file in self._files.items()}

    def verify(self) -> None:
        """Writes all buffered records, and checks that the files have not been changed.

        Raises:
            CannotWrite: if a file has been changed, naming it.
        """
        for file in self._files.values():
            file.verify()

    def load_state_dict(self, state: Mapping[str, Mapping[str, Any]]) -> None:
        """Truncates the files to the state returned by :meth:`state_dict`.

        Raises:
            ValueError: if a file has been changed before that point. Nothing is truncated then.
        """
        assert self._directory is not None, "only rank 0 has files"
        for name, seal in state.items():
            with (self._directory / f"{name}.jsonl").open("rb") as file:
                if hashlib.sha256(file.read(seal["bytes"])).hexdigest() != seal["sha256"]:
                    raise ValueError(f"{name}.jsonl has been changed")
        self._truncate_files({name: seal["bytes"] for name, seal in state.items()})

    def rewind(self, step: int) -> None:
        """Continues the files on disk from a step: drops later records, and a line that was cut off."""
        assert self._directory is not None, "only rank 0 has files"
        self.flush()
        paths = {name: self._directory / f"{name}.jsonl" for name in RECORD_NAMES}
        self._truncate_files({name: _measure_records(path, step) for name, path in paths.items() if path.exists()})

    def clear(self) -> None:
        """Removes all records."""
        self._truncate_files({})

    def _truncate_files(self, lengths: Mapping[str, int]) -> None:
        """Truncates files to these lengths and removes the others."""
        assert self._directory is not None, "only rank 0 has files"
        self.close()
        self._files, self._history = {}, []
        for name in RECORD_NAMES:
            path = self._directory / f"{name}.jsonl"
            if name in lengths:
                os.truncate(path, lengths[name])
                self._files[name] = _LineFile(path, keep_content=True)
                if name == "history":
                    self._history = read_jsonl(path)
            else:
                path.unlink(missing_ok=True)

    @property
    def history(self) -> Sequence[Mapping[str, Any]]:
        """All evaluations so far."""
        return self._history

    def last(self) -> dict[str, Any]:
        """The last evaluation, or {}."""
        return dict(self._history[-1]) if self._history else {}

    def latest_values(self) -> dict[str, Any]:
        """The last value of each metric, from whichever evaluation has it."""
        return {name: value for record in self._history for name, value in record.items()}

    def best(self, modes: Modes) -> dict[str, Any]:
        """The best value of each metric over all evaluations. Metrics of unknown mode ("min" or "max") are left out."""
        names = dict.fromkeys(name for record in self._history for name in record if name not in RECORDED_COUNTERS)
        best: dict[str, Any] = {}
        for name in names:
            values = [record[name] for record in self._history if record.get(name) is not None]
            if values and (mode := mode_of(name, modes)):
                best[name] = max(values) if mode == "max" else min(values)
        return best


class _LineFile:
    """A file to append lines to, with a running SHA-256 of its content.

    Args:
        keep_content: Whether to keep the existing content.
    """

    def __init__(self, path: Path, *, keep_content: bool = False) -> None:
        self._path = path
        with wrap_write_errors(path):
            content = path.read_bytes() if keep_content else b""
            self._file = path.open("ab", buffering=0)
            if not keep_content:
                self._file.truncate(0)
        self._digest, self._length = hashlib.sha256(), 0
        self._before_last_line = self._digest.copy(), 0
        self._count_written(content)
        self._pending: list[bytes] = []

    def append(self, line: str) -> None:
        self._pending.append(line.encode())

    def flush(self) -> None:
        """Writes all buffered lines, or none of them."""
        data = b"".join(self._pending)
        self._pending.clear()
        if not data:
            return
        with wrap_write_errors(self._path):
            try:
                written = 0
                while written < len(data):
                    written += self._file.write(data[written:])
            except OSError:
                with suppress(OSError):  # the first error is the cause
                    self._file.truncate(self._length)
                raise
        self._count_written(data)

    def _count_written(self, lines: bytes) -> None:
        """Adds lines to the digest and the length, and keeps both as they were before the last line."""
        start = lines.rfind(b"\n", 0, -1) + 1
        self._digest.update(memoryview(lines)[:start])
        self._before_last_line = self._digest.copy(), self._length + start
        self._digest.update(lines[start:])
        self._length += len(lines)

    def drop_last_line(self) -> None:
        """Removes the last line. Another one must be appended before the next call."""
        self.flush()
        self._digest, self._length = self._before_last_line
        with wrap_write_errors(self._path):
            self._file.truncate(self._length)

    def seal(self, *, durable: bool = True) -> dict[str, Any]:
        self.flush()
        if durable:
            with wrap_write_errors(self._path):
                os.fsync(self._file.fileno())
        if not (self._path.exists() and os.path.samestat(self._path.stat(), os.fstat(self._file.fileno()))):
            raise Vanished(self._path)
        return {"bytes": self._length, "sha256": self._digest.hexdigest()}

    def verify(self) -> None:
        seal = self.seal(durable=False)
        with wrap_write_errors(self._path), self._path.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != seal["sha256"]:
                raise Changed(self._path)

    def close(self) -> None:
        with self._file:
            self.flush()


def _measure_records(path: Path, step: int) -> int:
    """Length in bytes of the complete lines of a file with the records up to a step."""
    count = sum(record["step"] <= step for record in read_jsonl(path))
    return sum(len(line) for line in path.read_bytes().splitlines(keepends=True)[:count] if line.endswith(b"\n"))


def _non_finite_to_none(value: object) -> object:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    return [_non_finite_to_none(element) for element in value] if isinstance(value, list) else value
