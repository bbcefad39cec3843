"""manifest.json: size and SHA-256 of each file of a result, to detect later changes.

It is written before run.json calls a run a result, so every result has one. Line endings may differ, since git and
some programs convert them on Windows. Results of earlier versions have no manifest and are not checked.
"""

import hashlib
import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from gossipsim.results.files import read_json, run_to_experiment, sync_path, write_json
from gossipsim.utils.write_errors import wrap_write_errors

RUN_RECORD = "run.json"

MANIFEST = "manifest.json"

RECORD_FILES = ("history.jsonl", "steps.jsonl", "nodes.jsonl", "timing.jsonl")
"""Files that grow during a run."""

WEIGHTS = "parameters.npz"

LARGE_BYTES = 1 << 20
"""Hashing weights above this size takes longer than reading the records of a short run."""

OUTCOME_FILES = (WEIGHTS, "summary.json")
"""Files written at the end of a run."""

RESULT_FILES = (*RECORD_FILES, *OUTCOME_FILES)
"""The files of a result. Some are optional."""

INPUTS = "inputs.json"
"""The record of the inputs that a run's key lacks; see :mod:`gossipsim.experiments.builder.inputs`."""

CHECKPOINT_FOLDER = "checkpoint"
"""Folder in the directory of a run."""

TEXT_SUFFIXES = (".json", ".jsonl")

BRIEF_SECONDS = 1.0
"""Seconds of training and evaluation. Files of shorter runs are not synced to disk: after a power failure the manifest
shows which are damaged, and the run is repeated.
"""

SET_ASIDE_FOLDER = "set_aside"
"""Folder of an experiment for results and checkpoints that do not count, named as in runs, with a number."""


def is_brief(directory: Path) -> bool:
    """Whether a run took less than `BRIEF_SECONDS` in total."""
    try:
        last = json.loads((directory / "timing.jsonl").read_bytes().splitlines()[-1])
        return bool(last["train_seconds"] + last["eval_seconds"] < BRIEF_SECONDS)
    except OSError, ValueError, LookupError, TypeError:
        return False


def write_manifest(directory: Path, key: str, status: str, *, durable: bool = True) -> None:
    """Writes the manifest of a run.

    Args:
        durable: whether its files are synced to disk first.

    Raises:
        CannotWrite: naming the file.
    """
    files = {}
    for path in (directory / name for name in (*RESULT_FILES, INPUTS)):
        with wrap_write_errors(path):
            if path.exists():
                if durable:
                    sync_path(path)
                size, sha256 = _hash_file(str(path), path.stat())
                files[path.name] = {"bytes": size, "sha256": sha256}
    write_json(directory / MANIFEST, {"key": key, "status": status, "files": files})


def has_manifest(directory: Path) -> bool:
    return (directory / MANIFEST).exists()


class ChangedResult(UserWarning):
    """Files of a result have changed since they were written."""


class FileChange(NamedTuple):
    """How a file of a result differs from the manifest."""

    name: str
    problem: str
    is_missing: bool = False

    def __str__(self) -> str:
        return f"{self.name} {self.problem}"


def find_changed_files(directory: Path, key: str, status: str) -> list[str]:
    """How the files of a result differ from the manifest, one text per file."""
    return list(map(str, _compare_with_manifest(directory, {"key": key, "status": status})))


def find_changed_records(directory: Path, key: str, status: str) -> list[FileChange]:
    """The changes that a view of the records reports. It checks only the size of large weights."""
    return _compare_with_manifest(directory, {"key": key, "status": status}, hashes_large_weights=False)


def find_changed_weights(directory: Path, key: str) -> list[FileChange]:
    """How the weights of a result differ from the manifest. Call it before reading them."""
    return _compare_with_manifest(directory, {"key": key}, only=WEIGHTS)


def _compare_with_manifest(
    directory: Path, owner: Mapping[str, str], *, only: str | None = None, hashes_large_weights: bool = True
) -> list[FileChange]:
    """The changes of all files, or `only` of one. `owner` has the fields by which the manifest must name its run."""
    changes = []
    try:
        manifest = read_json(directory / MANIFEST)
        if {field: manifest[field] for field in owner} != owner:
            return [FileChange(MANIFEST, "belongs to another run")]
        for name, entry in manifest["files"].items():
            if only in (None, name):
                trusts_size = not hashes_large_weights and name == WEIGHTS and entry["bytes"] > LARGE_BYTES
                changes.append(_find_change(f"{directory}/{name}", name, entry, trusts_size=trusts_size))
    except FileNotFoundError:
        return []
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        return [FileChange(MANIFEST, f"is damaged ({type(error).__name__})")]
    return list(filter(None, changes))


def _find_change(path: str, name: str, entry: dict[str, Any], *, trusts_size: bool) -> FileChange | None:
    written = entry["bytes"], entry["sha256"]
    try:
        stat = os.stat(path)
        has_same_size = stat.st_size == entry["bytes"]
        if has_same_size and (trusts_size or _hash_file(path, stat) == written):
            return None
        if name.endswith(TEXT_SUFFIXES) and _hash_file(path, stat, lf=True) == written:
            return None
    except FileNotFoundError:
        return FileChange(name, "is missing", is_missing=True)
    if has_same_size:
        return FileChange(name, "has a different SHA-256 than when it was written")
    return FileChange(name, f"has {stat.st_size:,} bytes, {entry['bytes']:,} were written")


_digests: dict[tuple[object, ...], tuple[int, str]] = {}
"""The results of :func:`_hash_file`, since a process checks the files of an experiment more than once."""


def _identify_contents(path: str, stat: os.stat_result, *, lf: bool = False) -> tuple[object, ...]:
    """A key that changes with the contents of a file. A program can restore the mtime, but not the ctime."""
    # All paths to a large file share a key. A small file can inherit the inode of another within one clock tick.
    place = stat.st_dev if stat.st_size > LARGE_BYTES and stat.st_ino else path
    return place, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns, lf


def _hash_file(path: str, stat: os.stat_result, *, lf: bool = False) -> tuple[int, str]:
    """Size and SHA-256 of a file; with `lf`, of a text with its original line endings."""
    key = _identify_contents(path, stat, lf=lf)
    if key not in _digests:
        with open(path, "rb") as file:
            if lf:
                text = file.read().replace(b"\r\n", b"\n")
                _digests[key] = len(text), hashlib.sha256(text).hexdigest()
            else:
                _digests[key] = stat.st_size, hashlib.file_digest(file, "sha256").hexdigest()
    return _digests[key]


@contextmanager
def keep_digest(path: Path) -> Iterator[None]:
    """A context for linking a file or setting its permissions, after which it need not be hashed again."""
    digest = _digests.get(_identify_contents(str(path), path.stat()))
    yield
    if digest is not None:
        _digests[_identify_contents(str(path), path.stat())] = digest


def set_aside(directory: Path) -> Path:
    """Moves a result or a checkpoint that must not count to `SET_ASIDE_FOLDER`. It may be the only copy."""
    experiment = run_to_experiment(directory)
    target = experiment / SET_ASIDE_FOLDER / directory.relative_to(experiment / "runs")
    suffix = 1
    while (folder := target.with_name(f"{target.name}_{suffix}")).exists():
        suffix += 1
    folder.mkdir(parents=True)
    for name in (*RESULT_FILES, INPUTS, CHECKPOINT_FOLDER, MANIFEST, RUN_RECORD):
        if (directory / name).exists():
            (directory / name).rename(folder / name)
    return folder
