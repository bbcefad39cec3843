"""Observes the files and environment variables that the user's code reads.

An audit hook sees the files that Python opens. The environment has no audit event, so `os.environ` gets a subclass
while it is watched. A read counts if the user's code is on the stack, above the part of gossipsim that has called it.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from multiprocessing.reduction import DupFd
from types import CodeType, FrameType
from typing import Any

from gossipsim.introspection.outside import Outside, name_path
from gossipsim.introspection.values import UNKNOWN
from gossipsim.utils.user_code import is_user_file, is_user_object

Reads = dict[str, str]
"""Digests by the names of :mod:`~gossipsim.introspection.outside`."""

Readers = frozenset[CodeType]
"""The user's functions that were on the stack during a read."""

MAX_SINGLE_FILES = 256
"""Code that reads more files is reading a data set. Its further files are recorded by folder."""

_EVENTS = frozenset({"open", "os.rename", "os.listdir", "os.scandir", "sqlite3.connect", "exec"})

_FILE_READERS = tuple(f"gossipsim.{name}." for name in ("files", "data", "tasks", "models", "network"))
"""The packages of gossipsim that read a file which the user's code passes to them."""

_CODE_READERS = ("importlib", "linecache", "zipimport", "tempfile", "numba", "matplotlib", "torch._")
"""Modules that read source code, or their own caches."""

_VARIABLE_READERS = ("os", "collections.abc", "posixpath", "omegaconf", "pydantic_settings")
"""Modules that look up a variable for their caller. Other libraries read their own settings, such as COLUMNS."""

_JOB_VARIABLES = frozenset(
    {"RANK", "LOCAL_RANK", "GROUP_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"}
    | {"TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT", "SLURM_JOB_ID", "SLURM_PROCID", "SLURM_RESTART_COUNT"}
)
"""Variables that differ between two starts of the same job."""

_watch: ReadWatch | None = None


class ReadWatch:
    """The reads of this process between :meth:`start` and :meth:`stop`.

    Attributes:
        by_readers: What has been read, with its digest at that time. Files that the code has written are left out.
    """

    def __init__(self) -> None:
        self.outside = Outside()
        self.by_readers: defaultdict[Readers, Reads] = defaultdict(dict)
        self._written: set[str] = set()
        self._data_sets: set[tuple[str, str]] = set()
        self._busy_threads: set[int] = set()
        self._journal: int | None = None
        self._journaled: set[tuple[str, str | None]] = set()

    def start(self) -> None:
        global _watch  # noqa: PLW0603  the hook cannot be removed, so there is one for all watches
        _watch = self
        _install_hook()
        if type(os.environ) is os._Environ:
            os.environ.__class__ = _Environ

    def stop(self) -> None:
        global _watch  # noqa: PLW0603
        _watch = None
        if type(os.environ) is _Environ:
            os.environ.__class__ = os._Environ  # type: ignore[assignment]

    @property
    def has_journal(self) -> bool:
        return self._journal is not None

    @contextmanager
    def keep_journal(self) -> Iterator[None]:
        """In this context, this process and its forks note their reads in one file."""
        import fcntl  # not on Windows, where this module is only imported

        with tempfile.TemporaryFile() as file:
            fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)  # TemporaryFile ignores the mode "a"
            self._journal = file.fileno()
            self._journaled.clear()
            try:
                yield
            finally:
                self._journal = None

    def add_journal(self, earlier: Reads) -> Reads:
        """Earlier reads with those of the journal. What has changed between two reads is unknown."""
        assert self._journal is not None
        text = os.pread(self._journal, os.fstat(self._journal).st_size, 0)
        reads = dict(earlier)
        written = set()
        for name, digest in map(json.loads, text.split(b"\n")[:-1]):
            if digest is None:
                written.add(name)
            elif reads.setdefault(name, digest) != digest:
                reads[name] = UNKNOWN
        return {name: reads[name] for name in sorted(reads.keys() - written)}

    def __reduce__(self) -> tuple[Any, ...]:
        """A spawned worker that receives the watch continues its journal."""
        return _continue_journal, (None if self._journal is None else DupFd(self._journal),)

    def observe(self, event: str, arguments: tuple[Any, ...], frame: FrameType | None) -> None:
        """Handles an audit event, or the event "variable"."""
        if event == "open" and self._data_sets and _split_pattern(arguments[0]) in self._data_sets:
            return  # most samples end here, in about a microsecond
        if (thread := threading.get_ident()) in self._busy_threads:  # taking a digest opens files, too
            return
        self._busy_threads.add(thread)
        try:
            if (readers := _find_readers(frame, event)) is not None:
                with suppress(OSError, TypeError, ValueError):  # not a path; the call itself reports what is invalid
                    self._note_event(event, arguments, readers)
        finally:
            self._busy_threads.discard(thread)

    def _note_event(self, event: str, arguments: tuple[Any, ...], readers: Readers) -> None:
        subject = arguments[0]
        if event == "variable":
            if subject not in _JOB_VARIABLES:
                self._note_read(f"variable:{subject}", readers)
        elif event == "exec":
            if subject.co_filename.endswith(".py") and is_user_file(subject.co_filename):
                self._note_read(f"module:{name_path(subject.co_filename)}", readers)
        elif event == "os.rename":
            self._note_write(name_path(arguments[1]), readers, appends=False)
        elif event == "open" and arguments[2] & (os.O_WRONLY | os.O_CREAT | os.O_TRUNC):
            self._note_write(name_path(subject), readers, appends=bool(arguments[2] & os.O_APPEND))
        elif event in ("os.listdir", "os.scandir"):
            self._note_path("folder", name_path(subject or "."), readers)
        elif len(self.by_readers[readers]) < MAX_SINGLE_FILES:
            self._note_path("file", name_path(subject), readers)
        else:  # without readers, it counts for all runs, so later reads need no look at the stack
            folder, extension = _split_pattern(name_path(subject))
            self._note_path("files", f"{folder}*{extension}", frozenset())
            self._data_sets.add(_split_pattern(subject))

    def _note_path(self, kind: str, path: str, readers: Readers) -> None:
        name = f"{kind}:{path}"
        folder = os.path.dirname(path)
        if name in self._written or path.startswith(("/proc/", "/sys/")) or not is_user_file(folder):
            return
        self._note_read(name, readers)

    def _note_read(self, name: str, readers: Readers) -> None:
        digest = self.outside.digest(name)
        self.by_readers[readers].setdefault(name, digest)
        self._write_journal(name, digest)

    def _note_write(self, path: str, writers: Readers, *, appends: bool) -> None:
        """A written file is an output, unless it replaces what other code has read before."""
        for name in (f"file:{path}", f"folder:{os.path.dirname(path) or '.'}"):
            earlier = [readers for readers, reads in list(self.by_readers.items()) if name in reads]
            if appends or all(readers & writers for readers in earlier):
                self._written.add(name)
                self._write_journal(name, None)
                for readers in earlier:
                    self.by_readers[readers].pop(name, None)

    def _write_journal(self, name: str, digest: str | None) -> None:
        if self._journal is not None and (name, digest) not in self._journaled:
            self._journaled.add((name, digest))
            os.write(self._journal, f"{json.dumps([name, digest])}\n".encode())


def get_watch() -> ReadWatch | None:
    """The watch that has been started, if any."""
    return _watch


def _continue_journal(descriptor: Any) -> ReadWatch:
    watch = ReadWatch()
    if descriptor is not None:
        watch._journal = descriptor.detach()
        watch.start()
    return watch


def _split_pattern(path: object) -> tuple[str, str]:
    """The folder and the extension of a path.

    >>> _split_pattern("images/cat/1.png"), _split_pattern("1")
    (('images/cat/', '.png'), ('', ''))
    """
    folder, slash, name = str(path).rpartition("/")
    return folder + slash, name[name.rfind(".") :] if "." in name else ""


def _find_readers(frame: FrameType | None, event: str) -> Readers | None:
    """The user's functions that have caused an event; None if it is the business of a library."""
    readers = []
    is_for_user = False
    while frame is not None:
        code = frame.f_code
        module = frame.f_globals.get("__name__") or ""
        if module.startswith("gossipsim."):
            if is_for_user or event == "variable" or not module.startswith(_FILE_READERS):
                break
        elif is_user_object(frame):
            readers.append(code)
            is_for_user = True
        elif event == "variable":
            if not readers and not module.startswith(_VARIABLE_READERS):
                return None
        elif not readers and event != "exec" and module.startswith(_CODE_READERS):
            return None
        elif code.co_name == "__getitem__" or module == "concurrent.futures.thread":
            is_for_user = True  # a data set such as ImageFolder, or the user's pool of threads
        frame = frame.f_back
    return frozenset(readers) if is_for_user else None


@cache
def _install_hook() -> None:
    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if _watch is not None and event in _EVENTS:  # in this order: the exit of Python sets both to None
            _watch.observe(event, arguments, sys._getframe().f_back)

    sys.addaudithook(hook)


class _Environ(os._Environ):  # type: ignore[type-arg]
    """`os.environ` while it is watched. It keeps the name of its class, which is part of keys."""

    def __getitem__(self, name: str) -> Any:
        if _watch is not None:
            _watch.observe("variable", (name,), sys._getframe().f_back)
        return super().__getitem__(name)

    def __iter__(self) -> Iterator[Any]:
        if _watch is not None:
            _watch.observe("variable", ("*",), sys._getframe().f_back)
        return super().__iter__()
