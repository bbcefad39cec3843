"""What counts as the user's code: everything but installed packages, the standard library and gossipsim.

Keys depend on :func:`is_user_file`, so no change may alter its answers.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Mapping
from functools import lru_cache
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

PACKAGE_FOLDER = os.path.dirname(os.path.dirname(__file__))

_INSTALL_FOLDERS = frozenset({"site-packages", "dist-packages"})
_LIBRARY_PREFIXES = PACKAGE_FOLDER + os.sep, sysconfig.get_path("stdlib") + os.sep, "<frozen"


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
