"""Errors of writing files, each with its path, cause and remedy in one line."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_FREE_SPACE = "free some space, then run the same command to resume"
_MAKE_WRITABLE = "make it writable, or write elsewhere"
_MOVE_EXISTING = "move the existing file or folder"

_REMEDIES = {
    errno.ENOSPC: _FREE_SPACE,
    errno.EDQUOT: _FREE_SPACE,
    errno.EFBIG: "raise the file size limit (ulimit -f), then run the same command to resume",
    errno.EROFS: _MAKE_WRITABLE,
    errno.EACCES: _MAKE_WRITABLE,
    errno.EPERM: _MAKE_WRITABLE,
    errno.EEXIST: _MOVE_EXISTING,
    errno.ENOTDIR: _MOVE_EXISTING,
    errno.EISDIR: _MOVE_EXISTING,
    errno.ENOENT: "its directory was removed; run the same command to create it again",
    errno.ENAMETOOLONG: "write to a shorter path",
}


class CannotWrite(OSError):
    """A failed write: path, cause and remedy in one line.

    >>> print(CannotWrite(Path("wf/run.json"), OSError(errno.EROFS, "Read-only file system")))
    wf/run.json: cannot be written (Read-only file system): make it writable, or write elsewhere
    """

    def __init__(self, path: Path, cause: OSError) -> None:
        reason = cause.strerror or " ".join(str(cause).split())
        remedy = _REMEDIES.get(cause.errno or 0)
        super().__init__(f"{path}: cannot be written ({reason})" + (f": {remedy}" if remedy else ""))


class Vanished(CannotWrite):
    """A file or folder was removed or replaced during the run."""

    def __init__(self, path: Path) -> None:
        OSError.__init__(
            self, f"{path}: was removed or replaced during the run; run the same command to repeat the run"
        )


class Changed(CannotWrite):
    """A file was changed by another process during the run."""

    def __init__(self, path: Path) -> None:
        OSError.__init__(self, f"{path}: was changed during the run; run the same command to repeat the run")


@contextmanager
def wrap_write_errors(path: Path) -> Iterator[None]:
    """Turns errors of file operations in the block into :class:`CannotWrite` for `path`."""
    try:
        yield
    except CannotWrite:
        raise
    except OSError as error:
        raise CannotWrite(path, error) from error
    except UnicodeEncodeError as error:
        letters = error.object[error.start : error.end]
        reason = f"file names on this system cannot contain {letters!r}; set PYTHONUTF8=1"
        raise CannotWrite(path, OSError(0, reason)) from error
