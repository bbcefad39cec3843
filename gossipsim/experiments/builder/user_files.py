"""The files that the user's code has open for writing.

Forked ranks and failed jobs end without Python's cleanup, which would flush them. And a fork inherits what its parent
has not flushed yet.
"""

from __future__ import annotations

import gc
import io
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from gossipsim.experiments.builder.user_parts import list_user_parts
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.runs import SECTIONS
from gossipsim.spec.introspection.log_variables import find_used_objects, is_user_function
from gossipsim.spec.objects.handles import is_log

_FILE_TYPES = frozenset({io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom})

_SINGLE_WRITERS = (
    "gzip",
    "bz2",
    "lzma",
    "compression.",
    "zipfile",
    "tarfile",
    "torch.utils.tensorboard",
    "tensorboardX",
)
"""The modules of writers that keep a part of their file's state in memory, or write in a thread."""


def find_user_files(runs: Sequence[RunSpec]) -> list[Any] | None:
    """The open files that the user's parts refer to. None if the runs have no such parts."""
    objects = _find_objects(runs)
    if not objects:
        return None
    hidden = [part for value in objects if type(value).__module__ == "_csv" for part in gc.get_referents(value)]
    return _select_files([*objects, *(getattr(part, "__self__", None) for part in hidden)])


def find_single_writer(run: RunSpec) -> str | None:
    """Why forks cannot write to a file of the user's parts, such as a compressed one; None if they can."""
    for value in _find_objects([run]):
        writer = value.buffer if type(value) is io.TextIOWrapper else value
        if str(type(writer).__module__).startswith(_SINGLE_WRITERS) and is_log(value):
            return f"your code writes to a {type(writer).__name__}, which only works in this process"
    return None


@contextmanager
def keep_lines(inherited: Sequence[Any]) -> Iterator[None]:
    """A context for a run in a fork, after which all files are flushed.

    The forks share the inherited files, so they write whole lines. These also survive if the fork is killed.
    """
    for file in inherited:
        if type(file) is io.TextIOWrapper:
            with suppress(OSError, ValueError):
                file.reconfigure(line_buffering=True)
    try:
        yield
    finally:
        flush_files([*inherited, *find_all_files()])  # a fork has frozen the objects of its parent


def find_all_files() -> list[Any]:
    """The files of this process, among a few other objects. It takes a third of the time of a search in Python."""
    return gc.get_referrers(*_FILE_TYPES)  # each instance refers to its type


def flush_files(objects: Iterable[Any]) -> None:
    """Flushes the files among some objects."""
    for file in _select_files(objects):
        with suppress(OSError, ValueError):  # such as a full disk, which the run has to survive or has reported
            file.flush()


def has_user_parts(run: RunSpec) -> bool:
    """Whether the run has code of the user, which may open files."""
    return bool(_list_parts([run]))


def _list_parts(runs: Sequence[RunSpec]) -> list[object]:
    specs = [[getattr(run, name) for name in (*SECTIONS, "metrics")] for run in runs]
    return list({id(part): part for part in list_user_parts(specs)}.values())


def _find_objects(runs: Sequence[RunSpec]) -> list[Any]:
    parts = _list_parts(runs)
    constructors = [getattr(part, "__init__", None) for part in parts if isinstance(part, type)]
    return find_used_objects([*parts, *filter(is_user_function, constructors)]) if parts else []


def _select_files(objects: Iterable[Any]) -> list[Any]:
    files = []
    for value in objects:
        if type(value) in _FILE_TYPES:
            with suppress(ValueError):  # it is closed
                if value.writable() and type(getattr(getattr(value, "buffer", value), "raw", None)) is io.FileIO:
                    files.append(value)
    return files
