"""The files whose contents decide a run, with their SHA-256: every file that a param names, and the data of a class.

A class declares data that no param names by ``inputs(**params)``, which returns name -> SHA-256.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping
from functools import cache

from gossipsim.spec.build import is_spec, iter_specs
from gossipsim.spec.config.runs import get_class_attribute
from gossipsim.utils.files.paths import resolve_input_path


def hash_input_files(value: object) -> dict[str, str]:
    """The files that decide the parts built from specs: every param that is an existing file, and declared data."""
    return hash_files(iter_param_strings(value)) | collect_declared_files(value)


def iter_param_strings(value: object) -> Iterator[str]:
    """The strings in the params of all specs in a value. Any of them can be a path."""
    return (text for spec in iter_specs(value) for text in _iter_strings(spec.get("params", {})))


def collect_declared_files(value: object) -> dict[str, str]:
    """The data that classes declare by ``inputs(**params)``."""
    digests: dict[str, str] = {}
    for spec in iter_specs(value):
        if callable(inputs := get_class_attribute(spec, "inputs")):
            digests |= inputs(**spec.get("params", {}))
    return digests


def hash_files(paths: Iterable[str]) -> dict[str, str]:
    """Path -> SHA-256, for those that can be read."""
    return {path: sha256 for path in sorted(set(paths)) if (sha256 := hash_file(path)) is not None}


def _iter_strings(value: object) -> Iterator[str]:
    """All strings in a value, except those inside its specs."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, list):
        for item in value:
            yield from _iter_strings(item)
    elif isinstance(value, Mapping) and not is_spec(value):
        for item in value.values():
            yield from _iter_strings(item)


def hash_file(path: str) -> str | None:
    """The SHA-256 of a file; None if it cannot be read, which its reader will report."""
    file = resolve_input_path(path)
    if not os.path.isfile(file):
        return None
    try:
        status = os.stat(file)
        return _hash_file_cached(os.path.realpath(file), status.st_ino, status.st_size, status.st_mtime_ns)
    except OSError:
        return None


@cache  # shards are hashed in turn, so a cache with fewer entries than shards would never hit
def _hash_file_cached(file: str, *_: int) -> str:
    with open(file, "rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()
