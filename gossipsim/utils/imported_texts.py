"""Keeps the text that a module had when it was imported. Python does not, and the file may be edited at any time."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from gossipsim.utils.user_code import is_user_file

_ATTRIBUTE = "_gossipsim_text"
"""The attribute of a module's `__spec__` with its text. Each import and each reload makes a new spec."""

_libraries: dict[str, ModuleType] = {}
"""The modules that are known to be libraries. There are thousands, and every launch lists the others."""


def keep_imported_texts() -> None:
    """Keeps the texts of the script, and of all present and future modules that are not libraries."""
    for name, module, file in iter_loaded_files():
        if name == "__main__":
            with suppress(OSError):
                read_first_text(file)
        else:
            keep_text(getattr(module, "__spec__", None))  # `python -m pdb` removes that of the script
    if PathFinder in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _TextFinder())


def get_imported_text(module: ModuleType) -> bytes | None:
    """The text of a module; None if another finder than Python's own has found it."""
    return getattr(getattr(module, "__spec__", None), _ATTRIBUTE, None)


@cache
def read_first_text(file: str) -> bytes:
    """The text that a file had at the first call."""
    with open(file, "rb") as stream:
        return stream.read()


def iter_loaded_files(names: Iterable[str] | None = None) -> Iterator[tuple[str, ModuleType, str]]:
    """Name, module and file of each imported module that is not a library. `names` limits the search."""
    modules = (
        sys.modules.copy() if names is None else {name: sys.modules[name] for name in names if name in sys.modules}
    )
    for name, module in modules.items():
        if _libraries.get(name) is module or not issubclass(type(module), ModuleType):
            continue
        file = object.__getattribute__(module, "__dict__").get("__file__")  # getattr would load a lazy module
        if not isinstance(file, str):
            continue
        if not is_user_file(file):
            _libraries[name] = module
        elif os.path.isabs(file):
            yield name, module, file


class _TextFinder:
    """Finds the modules that Python's next finder would find, and reads their texts."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if path is not None and not any(map(is_user_file, path)):
            return None
        if (self, PathFinder) not in zip(sys.meta_path, sys.meta_path[1:], strict=False):
            return None  # a finder in between must get its turn
        spec = PathFinder.find_spec(name, path, target)
        keep_text(spec)
        _libraries.pop(name, None)  # a reload can find the user's copy of a library
        return spec


def keep_text(spec: ModuleSpec | None) -> None:
    """Keeps the text of a module that is being imported, unless it is a library."""
    if spec is not None and type(spec.loader) is SourceFileLoader and is_user_file(spec.loader.path):
        with suppress(OSError):
            vars(spec)[_ATTRIBUTE] = spec.loader.get_data(spec.loader.path)
