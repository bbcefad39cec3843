"""Digests of the user's own code that a run needs, one SHA-256 per module.

Own modules are those below the folder of the experiment's file or the working directory, except installed packages, the
standard library and gossipsim.

A definition depends on itself, on the definitions of its module that it names, on what these import from other own
modules, and on all statements of these modules that do more than define a name, such as calls and decorators. The
digest is that of the syntax tree, without comments, docstrings and formatting. It misses indirect dependencies, such as
files that the code opens, or computed names in `getattr`.

Digests describe the code that runs: a module that is already imported keeps its digest when its file is edited,
until it is reloaded or patched in place, as by IPython's `%autoreload`.
"""

from __future__ import annotations

import ast
import os
from collections.abc import Iterable, Iterator
from functools import lru_cache
from importlib.machinery import PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path

from gossipsim.spec.build import iter_specs
from gossipsim.spec.introspection.loaded_code import (
    describe_edited_modules,
    find_running_source,
)
from gossipsim.spec.introspection.module_source import (
    ModuleSource,
    hash_source,
)
from gossipsim.utils.import_path import is_project_file, list_own_folders

__all__ = ["OwnCode", "describe_edited_modules", "hash_source", "iter_class_paths", "list_own_folders"]

_DYNAMIC_NAMES = {"globals", "vars", "eval", "exec", "__import__", "import_module", "modules"}
"""Names through which code can use any definition of its module."""


def iter_class_paths(value: object) -> Iterator[str]:
    """The class paths of all specs in a value, at any depth."""
    return (spec["class"] for spec in iter_specs(value) if isinstance(spec["class"], str))


class OwnCode:
    """The parts of the user's own modules that some class paths need.

    Args:
        folders: Folders with own modules.

    Attributes:
        files: Dotted name -> file of each module that is needed.
        digests: Dotted name -> SHA-256 of the needed parts.
    """

    def __init__(self, paths: Iterable[str], folders: Iterable[str]) -> None:
        self._folders = [Path(folder).absolute() for folder in folders]
        self._needed: dict[str, set[int]] = {}
        self._module_files: dict[str, Path | None] = {}
        for path in sorted(set(paths)):
            self._add_path(path)
        used = {
            name: source for name in sorted(self._needed) if (source := self._find_source(name)) and source.has_content
        }
        self.digests = {name: source.hash_statements(self._needed[name]) for name, source in used.items()}
        self.files = {name: file for name in used if (file := self._module_files[name]) is not None}

    def _add_path(self, path: str) -> None:
        """Adds the module, or the definition in a module, that a dotted path names."""
        parts = path.split(".")
        for length in range(1, len(parts) + 1):
            if not self._add_import_effects(".".join(parts[:length])):
                if length > 1:
                    self._add_names(".".join(parts[: length - 1]), [parts[length - 1]])
                return
        self._add_names(path, None)

    def _add_import_effects(self, module: str) -> bool:
        """Adds the statements that run when a module is imported. Returns False for other people's modules."""
        source = self._find_source(module)
        if source is None:
            return False
        if module not in self._needed:
            self._needed[module] = set()
            self._add_statements(module, source.side_effects)
            for statement in source.statements:
                if isinstance(statement, ast.Import | ast.ImportFrom):
                    for path in self._list_imported_paths(module, statement):
                        parts = path.split(".")
                        all(self._add_import_effects(".".join(parts[:length])) for length in range(1, len(parts) + 1))
        return True

    def _add_names(self, module: str, names: Iterable[str] | None) -> None:
        """Adds definitions of an own module; None: all."""
        if (source := self._find_source(module)) is not None:
            self._add_statements(module, source.find_statements(names))

    def _add_statements(self, module: str, indices: Iterable[int]) -> None:
        """Adds statements of an own module, and everything that they depend on."""
        source, needed, waiting = self._find_source(module), self._needed[module], [*indices]
        assert source is not None
        while waiting:
            index = waiting.pop()
            if index in needed:
                continue
            needed.add(index)
            names, imports = _find_dependencies(source.statements[index])
            waiting += source.find_statements(None if names is None else names & source.defined.keys())
            for imported in imports:
                for path in self._list_imported_paths(module, imported):
                    self._add_path(path)

    def _list_imported_paths(self, module: str, statement: ast.Import | ast.ImportFrom) -> list[str]:
        """The dotted paths that an import in an own module names."""
        if isinstance(statement, ast.Import):
            return [alias.name for alias in statement.names]
        file = self._module_files[module]
        package = module if file is not None and file.stem == "__init__" else module.rpartition(".")[0]
        try:
            base = resolve_name("." * statement.level + (statement.module or ""), package)
        except ImportError:  # beyond the top-level package: importing it fails, too
            return []
        return [base if alias.name == "*" else f"{base}.{alias.name}" for alias in statement.names]

    def _find_source(self, module: str) -> ModuleSource | None:
        """The source of an own module; None for other, missing and unreadable modules."""
        if module not in self._module_files:
            file = _find_module_file(module)
            is_user_code = file is not None and is_project_file(file, self._folders) and os.access(file, os.R_OK)
            self._module_files[module] = file if is_user_code else None
        own_file = self._module_files[module]
        return None if own_file is None else find_running_source(module, own_file)


@lru_cache(maxsize=4096)
def _find_dependencies(statement: ast.stmt) -> tuple[set[str] | None, list[ast.Import | ast.ImportFrom]]:
    """The names that a statement uses, None if it can use any; and its imports."""
    nodes = list(ast.walk(statement))
    names = {node.id for node in nodes if isinstance(node, ast.Name)}
    dynamic = _DYNAMIC_NAMES & (names | {node.attr for node in nodes if isinstance(node, ast.Attribute)})
    return None if dynamic else names, [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]


def _find_module_file(module: str) -> Path | None:
    """The file of a module, found without importing it; the folder of a package without `__init__.py`."""
    top, *inner = module.split(".")
    try:
        spec = find_spec(top)
        for depth, _ in enumerate(inner, start=2):
            if spec is None or spec.submodule_search_locations is None:
                return None
            spec = PathFinder.find_spec(".".join([top, *inner][:depth]), list(spec.submodule_search_locations))
    except ImportError, ValueError, AttributeError:
        return None
    if spec is None:
        return None
    locations = [spec.origin] if spec.has_location and spec.origin else list(spec.submodule_search_locations or ())
    return Path(locations[0]).absolute() if locations else None
