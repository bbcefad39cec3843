"""What counts as the user's code, and its part of a traceback.

The user's code is everything but installed packages, the standard library and gossipsim. Keys depend on
:func:`is_user_file`, so no change may alter its answers.

Checks, trial steps and failed runs show the user's frames of a traceback below the line with the exception.
"""

from __future__ import annotations

import os
import sys
import sysconfig
import traceback
from collections.abc import Mapping
from functools import lru_cache
from types import CodeType, FrameType, FunctionType, ModuleType, TracebackType
from typing import Any

PACKAGE_FOLDER = os.path.dirname(os.path.dirname(__file__))

_INSTALL_FOLDERS = frozenset({"site-packages", "dist-packages"})
_LIBRARY_PREFIXES = PACKAGE_FOLDER + os.sep, sysconfig.get_path("stdlib") + os.sep, "<frozen"

loaded_by_command: set[str] = set()
"""The packages and scripts that a configuration or a command has named, other than usual libraries such as torch."""


@lru_cache(maxsize=1 << 14)
def is_user_file(file: str | os.PathLike[str] | None) -> bool:
    """Whether a file or a folder is the user's. None stands for the file of a module that is built into Python.

    >>> is_user_file("/home/ada/study.py"), is_user_file("/env/site-packages/torch"), is_user_file(os.__file__)
    (True, False, False)
    """
    if file is None:
        return False
    path = f"{file}{os.sep}"
    return _INSTALL_FOLDERS.isdisjoint(path.split(os.sep)) and not path.startswith(_LIBRARY_PREFIXES)


def is_user_object(value: type | FunctionType | FrameType | ModuleType) -> bool:
    """Whether a class, a function, a frame or a module belongs to a script, a notebook or a file of the user."""
    if isinstance(value, FrameType):
        return _is_user_code(value.f_code, value.f_globals)
    if isinstance(value, FunctionType):
        return _is_user_code(value.__code__, value.__globals__)
    if isinstance(value, type):
        file = getattr(sys.modules.get(value.__module__), "__file__", None)
        return value.__module__ == "__main__" or is_user_file(file)
    return _is_user_scope(vars(value))


def _is_user_code(code: CodeType, scope: Mapping[str, Any]) -> bool:
    if not is_user_file(code.co_filename):
        return False
    # Generated code, as of a dataclass or Cython, has no true file. It belongs to the module whose globals it has.
    if code.co_filename.startswith("<") or "__file__" in scope:
        return _is_user_scope(scope)
    return True


def _is_user_scope(scope: Mapping[str, Any]) -> bool:
    file = scope.get("__file__")
    if file is None and scope.get("__spec__") is not None:  # a package without __init__.py
        file = next(iter(scope.get("__path__", ())), None)
    return scope.get("__name__") == "__main__" or is_user_file(file)


def find_user_exception(error: BaseException | None) -> BaseException | None:
    """The first of an exception and its causes that has passed through the user's code."""
    seen: list[BaseException] = []  # `raise error from error` makes a cycle
    while error is not None and not any(error is earlier for earlier in seen):
        if select_user_frames(error) is not None:
            return error
        seen.append(error)
        error = error.__cause__
    return None


def select_user_frames(error: BaseException) -> TracebackType | None:
    """The traceback of an exception without the frames of gossipsim and other libraries."""
    entries = []
    entry = error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    selected = None
    for entry in reversed(entries):
        if is_user_object(entry.tb_frame):
            selected = TracebackType(selected, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return selected


def format_user_frames(error: BaseException | None) -> str:
    """File, line and source of the user's frames behind an exception, as Python prints them; empty without any."""
    cause = find_user_exception(error)
    return "" if cause is None else "".join(traceback.format_tb(select_user_frames(cause))).rstrip()


def join_frames(message: str, frames: str) -> str:
    """A message with the result of :func:`format_user_frames` below it."""
    return f"{message}\n{frames}" if frames else message


class TracedMessage(str):
    """The message of an exception with the user's `frames`, for checks that return their errors as text."""

    frames = ""

    @classmethod
    def of(cls, error: BaseException) -> TracedMessage:
        message = cls(error)
        message.frames = format_user_frames(error)
        if isinstance(error.__cause__, SyntaxError):  # its line has no frame
            place = "".join(traceback.format_exception_only(error.__cause__)[:-1])
            message.frames = join_frames(message.frames, place).strip("\n")
        return message
