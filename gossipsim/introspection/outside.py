"""Digests of what code can read from outside its process. A name says what is meant:

file:PATH            the contents of a file
files:FOLDER/*.png   the names, sizes and modification times of the files of a data set
folder:PATH          the names in a folder
module:PATH          the statements of a Python file
variable:NAME        an environment variable; for `*`, the names of all
"""

from __future__ import annotations

import hashlib
import os
import stat
import time
from pathlib import Path
from typing import Any

from gossipsim.introspection.module_source import hash_source
from gossipsim.introspection.values import DIGITS, UNKNOWN

MISSING = "missing"
"""Stands for the digest of what does not exist. Code that falls back to a default depends on that, too."""

MAX_HASHED_BYTES = 64 << 20
"""Larger files count by size and modification time: a run may read only a small part of them."""

_CLOCK_TICK_NS = 20_000_000
"""A file that was written this recently can be written again without getting a new time."""


class Outside:
    """Takes digests. It reads an unchanged file once, and lists the folder of a data set once."""

    def __init__(self) -> None:
        self._files: dict[tuple[object, ...], str] = {}
        self._data_sets: dict[str, str] = {}

    def digest(self, name: str) -> str:
        """The current digest of a name."""
        kind, _, subject = name.partition(":")
        try:
            if kind == "variable":
                return _hash_text([subject, sorted(os.environ) if subject == "*" else os.environ[subject]])
            if kind == "folder":
                return _hash_text(sorted(set(os.listdir(subject)) - {"__pycache__", "workflow"}))
            if kind == "files":
                return self._digest_data_set(subject)
            if kind == "module" and os.path.isfile(subject):
                return hash_source(Path(subject).absolute())[:DIGITS]
            return self._digest_file(subject)
        except (OSError, KeyError, SyntaxError, ValueError):
            return MISSING

    def _digest_file(self, path: str) -> str:
        status = os.stat(path)
        if stat.S_ISDIR(status.st_mode) or path == os.devnull:
            return MISSING
        if not stat.S_ISREG(status.st_mode):  # reading a pipe would take its contents from the user's code
            return UNKNOWN
        if status.st_size > MAX_HASHED_BYTES:
            return _hash_text([status.st_size, status.st_mtime_ns])
        version = path, status.st_ino, status.st_size, status.st_ctime_ns
        if version in self._files:
            return self._files[version]
        with open(path, "rb") as file:
            digest = hashlib.sha256(file.read()).hexdigest()[:DIGITS]
        if time.time_ns() - status.st_ctime_ns > _CLOCK_TICK_NS:
            self._files[version] = digest
        return digest

    def _digest_data_set(self, pattern: str) -> str:
        if pattern not in self._data_sets:
            folder, _, suffix = pattern.rpartition("*")
            entries = [entry for entry in os.scandir(folder or ".") if entry.name.endswith(suffix) and entry.is_file()]
            versions = sorted((entry.name, entry.stat().st_size, entry.stat().st_mtime_ns) for entry in entries)
            self._data_sets[pattern] = _hash_text(versions)
        return self._data_sets[pattern]


def name_path(path: Any) -> str:
    """A path as it stands in names: relative if it is below the working directory, so that a project can be moved."""
    return os.fsdecode(path).removeprefix(os.getcwd() + os.sep).removeprefix("./")


def describe_name(name: str) -> str:
    """A name in the words of a message.

    >>> describe_name("variable:WARMUP"), describe_name("files:images/*.png")
    ('the environment variable WARMUP', 'one of the files images/*.png')
    """
    kind, _, subject = name.partition(":")
    nouns = {"variable": "the environment variable", "files": "one of the files", "folder": "the folder"}
    return f"{nouns.get(kind, 'the file')} {subject}"


def _hash_text(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:DIGITS]
