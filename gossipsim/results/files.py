"""The files of experiments and runs: portable names, atomic writes, and paths."""

import json
import os
import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import IO, Any

from gossipsim.utils.progress import note_progress
from gossipsim.utils.write_errors import wrap_write_errors

LABELS = ("task", "model", "optimizer", "cell")

TEMPORARY_SUFFIX = ".tmp"
"""Suffix of files that are being written."""

LAST_USED = "last_used.txt"
"""File of a workflow with the name of the experiment that the last call has used, unless it is the newest."""

_MAX_RECORD_BYTES = 1 << 24  # bytes; no record is longer
_MAX_NAME_BYTES = 100  # bytes; file systems allow 255, but a path has six of these parts
_DEVICE_NAME = re.compile(r"(con|prn|aux|nul|com\d|lpt\d)(\..*)?$", re.IGNORECASE)  # reserved by Windows
_EXPERIMENT_NAME = re.compile(r"exp_(\d{4,})$")


@lru_cache(maxsize=1 << 16)
def safe_name(display: str) -> str:
    """A readable path component in ASCII: never empty, hidden, reserved or with a separator.

    Idempotent. Two display names may map to one path component: see :func:`unique_names`.

    >>> safe_name("Dirichlet(α=0.1)"), safe_name("한글"), safe_name("中文"), safe_name("../etc"), safe_name("")
    ('Dirichlet-alpha=0.1', 'hangeul', '4e2d6587', 'etc', 'unnamed')
    """
    spelled = "".join(map(_transliterate_character, unicodedata.normalize("NFC", display)))
    name = re.sub(r"[^A-Za-z0-9._+=,@-]+", "-", re.sub(r"\s+", "_", spelled))
    name = re.sub(r"-{2,}", "-", re.sub(r"\.{2,}", ".", name))
    if _DEVICE_NAME.match(name.strip("-._,")):
        name = f"x-{name.strip('-._,')}"
    return name.strip("-._,")[:_MAX_NAME_BYTES].rstrip("-._,") or "unnamed"


def _transliterate_character(character: str) -> str:
    """Transliterates: Latin letters without accents, syllables by sound, others by name or code."""
    script, *words = unicodedata.name(character, "").split() or [""]
    if script in ("CJK", "HANGUL", "HIRAGANA", "KATAKANA") and words:
        return words[-1].rpartition("-")[2].lower()
    parts = [part for part in unicodedata.normalize("NFKD", character) if not unicodedata.combining(part)]
    if parts != [character]:
        return "".join(map(_transliterate_character, parts))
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
            name = stem[: _MAX_NAME_BYTES - len(suffix)].rstrip("-._,") + suffix
        taken.add(name.casefold())
        names.append(name)
    return names


PRIVATE_MODE = 0o600
"""The permissions of a file that only its owner may read."""


@contextmanager
def replace_atomically(path: Path, *, durable: bool = True, mode: int = 0o666) -> Iterator[IO[bytes]]:
    """A file that replaces `path` when the block ends. After an error, `path` is unchanged.

    Writes a temporary file next to it, then fsync, rename, fsync of the folder. Does not create folders: a folder that
    was deleted during a run must not come back with some of its files.

    Args:
        durable: False skips fsync, which takes some ms each; a power failure may then leave a truncated file.
        mode: The file's permissions, from which the umask is removed.

    Raises:
        CannotWrite: naming `path`.
    """
    with wrap_write_errors(path):
        temporary = path.with_name(f".{path.name[:50]}.{os.urandom(8).hex()}{TEMPORARY_SUFFIX}")
        try:
            with open(temporary, "xb", opener=partial(os.open, mode=mode)) as file:
                yield file
                if durable:
                    file.flush()
                    os.fsync(file.fileno())
            os.replace(temporary, path)
            note_progress()  # other ranks wait while rank 0 works on the files
        except BaseException:
            with suppress(OSError):
                temporary.unlink()
            raise
        if durable and os.name != "nt":  # Windows makes renames durable itself, and cannot open folders
            sync_path(path.parent)


def sync_path(path: Path) -> None:
    """Makes the contents of a file, or the renames in a folder, durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def remove_temporaries(folder: Path) -> None:
    """Removes temporary files that killed processes have left. Call it only if nothing is writing to the folder."""
    for path in folder.glob(f".*{TEMPORARY_SUFFIX}"):
        path.unlink(missing_ok=True)


def write_bytes(path: Path, content: bytes, *, mode: int = 0o666) -> None:
    """Writes a file atomically, and creates missing folders."""
    with wrap_write_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
    with replace_atomically(path, mode=mode) as file:
        file.write(content)


def write_text(path: Path, text: str, *, durable: bool = True) -> None:
    """Writes UTF-8 text atomically; lone surrogates are escaped. Does not create folders."""
    with replace_atomically(path, durable=durable) as file:
        file.write(text.encode(errors="backslashreplace"))


def write_json(path: Path, value: object, *, durable: bool = True) -> None:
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
    note_progress()
    try:
        return json.loads(path.read_bytes())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path}: not valid JSON ({error})") from None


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
        while line := file.readline(_MAX_RECORD_BYTES + 1):
            try:
                if len(line) > _MAX_RECORD_BYTES:
                    raise ValueError(f"longer than {_MAX_RECORD_BYTES >> 20} MiB")
                record = json.loads(line)
                if not isinstance(record, dict):
                    raise ValueError("not an object")
            except ValueError as error:
                # A running job may have written the rest of a line by now, so the missing newline decides first.
                is_last = not line.endswith(b"\n") or not file.read(_MAX_RECORD_BYTES).strip(b"\n")
                if is_last and len(line) <= _MAX_RECORD_BYTES:
                    break
                raise ValueError(f"{path}:{len(records) + 1}: damaged record ({error})") from None
            records.append(record)
    return records


def run_directory(experiment: Path, labels: Mapping[str, str], seed: int) -> Path:
    """``runs/<task>/<model>/<optimizer>/<cell>/seed_<s>``, each label made safe.

    For labels that need different directories, call :func:`unique_names` first.
    """
    return experiment.joinpath("runs", *(safe_name(labels[label]) for label in LABELS), f"seed_{seed}")


def run_to_experiment(run: Path) -> Path:
    """The experiment directory of a :func:`run_directory`."""
    return run.parents[len(LABELS) + 1]


def find_experiments(workflow: Path) -> list[Path]:
    """The ``exp_XXXX`` directories of a workflow, lowest number first."""
    if not workflow.is_dir():
        return []
    matches = {path: match for path in workflow.iterdir() if (match := _EXPERIMENT_NAME.match(path.name))}
    return [path for path in sorted(matches, key=lambda path: int(matches[path][1])) if path.is_dir()]


def mark_as_last_used(experiment: Path) -> None:
    """Makes the workflow's name refer to this experiment. The newest experiment needs no marker file.

    Raises:
        CannotWrite: naming the file.
    """
    marker = experiment.parent / LAST_USED
    if find_experiments(experiment.parent)[-1:] != [experiment]:
        write_text(marker, experiment.name, durable=False)
    elif marker.exists():
        with wrap_write_errors(marker):
            marker.unlink(missing_ok=True)


def read_experiment_number(directory: Path) -> int:
    """The number that `--exp-id` takes.

    >>> read_experiment_number(Path("workflow/exp_0012"))
    12
    """
    return int(directory.name.removeprefix("exp_"))


def create_next_experiment(workflow: Path) -> Path:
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
