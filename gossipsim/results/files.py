"""The files of experiments and runs: portable names, atomic writes, paths, and manifests."""

from __future__ import annotations

import hashlib
import json
import os
import re
import tempfile
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import IO, Any

from gossipsim.utils.write_errors import writing

LABELS = ("task", "model", "optimizer", "cell")

TEMPORARY = ".tmp"
"""Suffix of files that are being written."""

_LONGEST_RECORD = 1 << 24  # bytes; no record is longer
_LONGEST_NAME = 100  # bytes; file systems allow 255, but a path has six of these parts
_DEVICES = re.compile(r"(con|prn|aux|nul|com\d|lpt\d)(\..*)?$", re.IGNORECASE)  # reserved by Windows
_EXPERIMENT = re.compile(r"exp_(\d{4,})$")


@lru_cache(maxsize=1 << 16)
def safe_name(display: str) -> str:
    """A readable path component in ASCII: never empty, hidden, reserved or with a separator.

    Idempotent. Two display names may map to one path component: see :func:`unique_names`.

    >>> safe_name("Dirichlet(α=0.1)"), safe_name("한글"), safe_name("中文"), safe_name("../etc"), safe_name("")
    ('Dirichlet-alpha=0.1', 'hangeul', '4e2d6587', 'etc', 'unnamed')
    """
    spelled = "".join(map(_spell, unicodedata.normalize("NFC", display)))
    name = re.sub(r"[^A-Za-z0-9._+=,@-]+", "-", re.sub(r"\s+", "_", spelled))
    name = re.sub(r"-{2,}", "-", re.sub(r"\.{2,}", ".", name))
    if _DEVICES.match(name.strip("-._,")):
        name = f"x-{name.strip('-._,')}"
    return name.strip("-._,")[:_LONGEST_NAME].rstrip("-._,") or "unnamed"


def _spell(character: str) -> str:
    """Transliterates: Latin letters without accents, syllables by sound, others by name or code."""
    script, *words = unicodedata.name(character, "").split() or [""]
    if script in ("CJK", "HANGUL", "HIRAGANA", "KATAKANA") and words:
        return words[-1].rpartition("-")[2].lower()
    parts = [part for part in unicodedata.normalize("NFKD", character) if not unicodedata.combining(part)]
    if parts != [character]:
        return "".join(map(_spell, parts))
    return words[-1].lower() if script != "LATIN" and "LETTER" in words else character


def unique_names(displays: Sequence[str]) -> list[str]:
    """Safe names, in the same order, that differ even on a file system that ignores case.

    >>> unique_names(["SGD", "sgd", "Adam", "SGD"])
    ['SGD', 'sgd_2', 'Adam', 'SGD_3']
    """
    taken: set[str] = set()
    names: list[str] = []
    for display in displays:
        stem = name = safe_name(display)
        number = 1
        while name.casefold() in taken:
            number += 1
            suffix = f"_{number}"
            name = stem[: _LONGEST_NAME - len(suffix)].rstrip("-._,") + suffix
        taken.add(name.casefold())
        names.append(name)
    return names


@contextmanager
def replacing(path: Path, *, durable: bool = True) -> Iterator[IO[bytes]]:
    """A file that replaces `path` when the block ends. After an error, `path` is unchanged.

    Writes a temporary file next to it, then fsync, rename, fsync of the folder. Does not create folders: a folder that
    was deleted during a run must not come back with some of its files.

    Args:
        durable: False skips fsync, which takes some ms each; a power failure may then leave a truncated file.

    Raises:
        CannotWrite: naming `path`.
    """
    with writing(path):
        handle, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}."[:80], suffix=TEMPORARY)
        try:
            with os.fdopen(handle, "wb") as file:
                os.chmod(temporary, 0o644)  # mkstemp creates private files
                yield file
                if durable:
                    file.flush()
                    os.fsync(file.fileno())
            os.replace(temporary, path)
        except BaseException:
            with suppress(OSError):
                Path(temporary).unlink()
            raise
        if durable:
            _sync_folder(path.parent)


def _sync_folder(folder: Path) -> None:
    """Makes renames in a folder durable. Windows does that itself, and cannot open folders."""
    if os.name == "nt":
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def remove_temporaries(folder: Path) -> None:
    """Removes temporary files that killed processes have left. Call it only if nothing is writing to the folder."""
    for path in folder.glob(f".*{TEMPORARY}"):
        path.unlink(missing_ok=True)


def write_bytes(path: Path, content: bytes) -> None:
    """Writes a file atomically, and creates missing folders."""
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as file:
        file.write(content)


def write_text(path: Path, text: str, *, durable: bool = True) -> None:
    """Writes UTF-8 text atomically; lone surrogates are escaped. Does not create folders."""
    with replacing(path, durable=durable) as file:
        file.write(text.encode(errors="backslashreplace"))


def write_json(path: Path, value: Any, *, durable: bool = True) -> None:
    """Writes JSON atomically.

    Raises:
        ValueError: for NaN and infinities, which JSON does not have; the file is unchanged then.
    """
    write_text(path, json.dumps(value, indent=2, allow_nan=False) + "\n", durable=durable)


def read_json(path: Path) -> Any:
    """Reads one JSON file.

    Raises:
        ValueError: naming the file if it is not valid JSON.
    """
    try:
        return json.loads(path.read_bytes())
    except ValueError as problem:
        raise ValueError(f"{path}: not valid JSON ({problem})") from None


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    """Reads one record per line; drops a last line that was cut off when a process was killed.

    Returns [] for a file that does not exist.

    Raises:
        ValueError: naming file and line if a line before the last is damaged.
    """
    if not path.exists():
        return []
    records: list[dict[str, Any]] = []
    with path.open("rb") as file:
        while line := file.readline(_LONGEST_RECORD + 1):
            try:
                if len(line) > _LONGEST_RECORD:
                    raise ValueError(f"longer than {_LONGEST_RECORD >> 20} MiB")
                record = json.loads(line)
                if not isinstance(record, dict):
                    raise ValueError("not an object")
            except ValueError as problem:
                if len(line) <= _LONGEST_RECORD and not file.read(_LONGEST_RECORD).strip(b"\n"):
                    break
                raise ValueError(f"{path}:{len(records) + 1}: damaged record ({problem})") from None
            records.append(record)
    return records


def run_directory(experiment: Path, labels: Mapping[str, str], seed: int) -> Path:
    """``runs/<task>/<model>/<optimizer>/<cell>/seed_<s>``, each label made safe.

    For labels that need different directories, call :func:`unique_names` first.
    """
    return experiment.joinpath("runs", *(safe_name(labels[label]) for label in LABELS), f"seed_{seed}")


def experiment_of(run: Path) -> Path:
    """The experiment directory of a :func:`run_directory`."""
    return run.parents[len(LABELS) + 1]


def find_experiments(workflow: Path) -> list[Path]:
    """The ``exp_XXXX`` directories of a workflow, lowest number first."""
    if not workflow.is_dir():
        return []
    numbers = {path: match for path in workflow.iterdir() if (match := _EXPERIMENT.match(path.name))}
    return [path for path in sorted(numbers, key=lambda path: int(numbers[path][1])) if path.is_dir()]


def next_experiment(workflow: Path) -> Path:
    """Creates the next ``exp_XXXX``. Two processes that call it at the same time get different ones."""
    workflow.mkdir(parents=True, exist_ok=True)
    existing = find_experiments(workflow)
    number = int(existing[-1].name.removeprefix("exp_")) if existing else 0
    while True:
        number += 1
        directory = workflow / f"exp_{number:04d}"
        try:
            directory.mkdir()
        except FileExistsError:
            continue
        return directory


# manifest.json: size and SHA-256 of each file of a result, to detect later changes.
#
# It is written before run.json calls a run a result, so every result has one. Line endings may differ, since git and
# some programs convert them on Windows. Results of earlier versions have no manifest and are not checked.

MANIFEST = "manifest.json"

RECORDS = ("history.jsonl", "steps.jsonl", "nodes.jsonl", "timing.jsonl")
"""Files that grow during a run."""

OUTCOME = ("parameters.npz", "summary.json")
"""Files written at the end of a run."""

SEALED = (*RECORDS, *OUTCOME)
"""The files of a result. Some are optional."""

TEXT = (".json", ".jsonl")

BRIEF = 1.0
"""Seconds of training and evaluation. Files of shorter runs are not synced to disk: after a power failure the manifest
shows which are damaged, and the run is repeated.
"""

ASIDE = "set_aside"
"""Folder of an experiment for results whose files have changed, named as in runs, with a number."""


def is_brief(directory: Path) -> bool:
    """Whether a run took less than `BRIEF` in total."""
    try:
        last = json.loads((directory / "timing.jsonl").read_bytes().splitlines()[-1])
        return bool(last["train_seconds"] + last["eval_seconds"] < BRIEF)
    except (OSError, ValueError, LookupError, TypeError):
        return False


def seal(directory: Path, key: str, status: str, *, durable: bool = True) -> None:
    """Writes the manifest of a run.

    Args:
        durable: whether its files are synced to disk first.

    Raises:
        CannotWrite: naming the file.
    """
    files = {}
    for path in (directory / name for name in SEALED):
        with writing(path):
            if path.exists():
                if durable:
                    _sync(path)
                found = path.stat()
                files[path.name] = {"bytes": found.st_size, "sha256": _sha256(str(path), found)}
    write_json(directory / MANIFEST, {"key": key, "status": status, "files": files})


def is_sealed(directory: Path) -> bool:
    return (directory / MANIFEST).exists()


def doubts(directory: Path, key: str, status: str) -> list[str]:
    """How the files of a result differ from the manifest, one text per file."""
    try:
        manifest = read_json(directory / MANIFEST)
        if (manifest["key"], manifest["status"]) != (key, status):
            return [f"{MANIFEST} belongs to another run"]
        found = [_difference(f"{directory}/{name}", name, sealed) for name, sealed in manifest["files"].items()]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        return [f"{MANIFEST} is damaged ({type(error).__name__})"]
    return [difference for difference in found if difference]


def _difference(path: str, name: str, sealed: dict[str, Any]) -> str:
    """A description; "" if there is none."""
    try:
        found, written = os.stat(path), (sealed["bytes"], sealed["sha256"])
        if (found.st_size, _sha256(path, found)) == written or (name.endswith(TEXT) and _plain(path, found) == written):
            return ""
        if found.st_size != sealed["bytes"]:
            return f"{name} has {found.st_size:,} bytes, {sealed['bytes']:,} were written"
        return f"{name} has a different SHA-256 than when it was written"
    except FileNotFoundError:
        return f"{name} is missing"


def _plain(path: str, found: os.stat_result) -> tuple[int, str]:
    """Size and SHA-256 of a text with its original line endings (LF)."""
    return _plain_of(path, found.st_ino, found.st_size, found.st_mtime_ns)


@lru_cache(maxsize=1 << 20)
def _plain_of(path: str, *_: int) -> tuple[int, str]:
    text = Path(path).read_bytes().replace(b"\r\n", b"\n")
    return len(text), hashlib.sha256(text).hexdigest()


def _sha256(path: str, found: os.stat_result) -> str:
    """Cached, since a process checks the files of an experiment more than once."""
    return _sha256_of(path, found.st_ino, found.st_size, found.st_mtime_ns)


@lru_cache(maxsize=1 << 20)
def _sha256_of(path: str, *_: int) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _sync(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())


def set_aside(directory: Path) -> Path:
    """Moves a result whose files have changed to `ASIDE`. It is kept, as it may be the only copy."""
    experiment = experiment_of(directory)
    place = experiment / ASIDE / directory.relative_to(experiment / "runs")
    number = 1
    while (folder := place.with_name(f"{place.name}_{number}")).exists():
        number += 1
    folder.mkdir(parents=True)
    for name in (*SEALED, MANIFEST, "run.json"):
        if (directory / name).exists():
            (directory / name).rename(folder / name)
    return folder
