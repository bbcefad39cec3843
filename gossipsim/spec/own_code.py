"""Digests of the user's own code that a run needs, one SHA-256 per module.

Own modules are those below the folder of the experiment's file or the working directory, except installed packages, the
standard library and gossipsim.

A definition depends on itself, on the definitions of its module that it names, on what these import from other own
modules, and on all statements of these modules that do more than define a name, such as calls and decorators. The
digest is that of the syntax tree, without comments, docstrings and formatting. It misses indirect dependencies, such as
files that the code opens, or computed names in `getattr`.

Digests describe the code that runs: a module that is already imported keeps its digest when its file is edited.
"""

from __future__ import annotations

import ast
import copy
import hashlib
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from importlib.machinery import PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from gossipsim.spec.imports import is_known_current, is_own, own_folders
from gossipsim.spec.loaded_code import find_differences

__all__ = ["OwnCode", "class_paths", "describe_edited_modules", "own_folders"]

_DYNAMIC = {"globals", "vars", "eval", "exec", "__import__", "import_module", "modules"}
"""Names through which code can use any definition of its module."""

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def class_paths(value: Any) -> Iterator[str]:
    """The class paths of all specs in a value, at any depth."""
    if isinstance(value, Mapping):
        if isinstance(value.get("class"), str):
            yield value["class"]
        for item in value.values():
            yield from class_paths(item)
    elif isinstance(value, list):
        for item in value:
            yield from class_paths(item)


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
        self._found: dict[str, Path | None] = {}
        for path in sorted(set(paths)):
            self._need(path)
        used = {name: source for name in sorted(self._needed) if (source := self._source(name)) and source.matters}
        self.digests = {name: source.digest(self._needed[name]) for name, source in used.items()}
        self.files = {name: file for name in used if (file := self._found[name]) is not None}

    def _need(self, path: str) -> None:
        """Adds the module, or the definition in a module, that a dotted path names."""
        parts = path.split(".")
        for length in range(1, len(parts) + 1):
            if not self._run(".".join(parts[:length])):
                if length > 1:
                    self._need_names(".".join(parts[: length - 1]), [parts[length - 1]])
                return
        self._need_names(path, None)

    def _run(self, module: str) -> bool:
        """Adds the statements that run when a module is imported. Returns False for other people's modules."""
        source = self._source(module)
        if source is None:
            return False
        if module not in self._needed:
            self._needed[module] = set()
            self._need_places(module, source.always)
            for statement in source.statements:
                if isinstance(statement, ast.Import | ast.ImportFrom):
                    for path in self._imported(module, statement):
                        parts = path.split(".")
                        all(self._run(".".join(parts[:length])) for length in range(1, len(parts) + 1))
        return True

    def _need_names(self, module: str, names: Iterable[str] | None) -> None:
        """Adds definitions of an own module; None: all."""
        source = self._source(module)
        if source is not None:
            self._need_places(module, source.places(names))

    def _need_places(self, module: str, places: Iterable[int]) -> None:
        """Adds statements of an own module, and everything that they depend on."""
        source, needed, waiting = self._source(module), self._needed[module], [*places]
        assert source is not None
        while waiting:
            place = waiting.pop()
            if place in needed:
                continue
            needed.add(place)
            names, imports = _uses(source.statements[place])
            waiting += source.places(None if names is None else names & source.defined.keys())
            for imported in imports:
                for path in self._imported(module, imported):
                    self._need(path)

    def _imported(self, module: str, statement: ast.Import | ast.ImportFrom) -> list[str]:
        """The dotted paths that an import in an own module names."""
        if isinstance(statement, ast.Import):
            return [alias.name for alias in statement.names]
        file = self._found[module]
        package = module if file is not None and file.stem == "__init__" else module.rpartition(".")[0]
        try:
            base = resolve_name("." * statement.level + (statement.module or ""), package)
        except ImportError:  # beyond the top-level package: importing it fails, too
            return []
        return [base if alias.name == "*" else f"{base}.{alias.name}" for alias in statement.names]

    def _source(self, module: str) -> _Source | None:
        """The source of an own module; None for other, missing and unreadable modules."""
        if module not in self._found:
            file = _origin(module)
            own = file is not None and is_own(file, self._folders) and os.access(file, os.R_OK)
            self._found[module] = file if own else None
        found = self._found[module]
        return None if found is None else _find_running_source(module, found)


class _Source:
    """The source of one module.

    Attributes:
        statements: Statements at the top level.
        always: Indices of the statements that do more than define a name, and are always needed.
        defined: Name -> indices of the statements that define it.
        differences: Index of a statement -> the code that was imported instead of it.
    """

    def __init__(self, content: bytes, *, readable: bool) -> None:
        self._content, self._readable = content, readable
        self.statements: list[ast.stmt] = ast.parse(content).body if readable else []
        self.always: list[int] = []
        self.differences: dict[int, str] = {}
        self.defined: dict[str, list[int]] = {}
        for place, statement in enumerate(self.statements):
            if _acts(statement):
                self.always.append(place)
            for name in _defined(statement):
                self.defined.setdefault(name, []).append(place)

    @property
    def matters(self) -> bool:
        """False for an empty module."""
        return bool(self.statements) or not self._readable

    def places(self, names: Iterable[str] | None) -> list[int]:
        """Indices of the statements that define these names; all for None, or if a name is defined in another way."""
        names = None if names is None else list(names)
        if names is None or any(name not in self.defined for name in names):
            return list(range(len(self.statements)))
        return [place for name in names for place in self.defined[name]]

    def digest(self, places: Iterable[int]) -> str:
        """The SHA-256 of some statements, or of the file for a compiled module."""
        if not self._readable:
            return hashlib.sha256(self._content).hexdigest()
        places = sorted(places)
        digest = _digest(*(self.statements[place] for place in places))
        loaded = [self.differences[place] for place in places if place in self.differences]
        return hashlib.sha256(repr([digest, loaded]).encode()).hexdigest() if loaded else digest


@lru_cache(maxsize=4096)
def _uses(statement: ast.stmt) -> tuple[set[str] | None, list[ast.Import | ast.ImportFrom]]:
    """The names that a statement uses, None if it can use any; and its imports."""
    nodes = list(ast.walk(statement))
    names = {node.id for node in nodes if isinstance(node, ast.Name)}
    dynamic = _DYNAMIC & (names | {node.attr for node in nodes if isinstance(node, ast.Attribute)})
    return None if dynamic else names, [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]


@lru_cache(maxsize=256)
def _digest(*statements: ast.stmt) -> str:
    return hashlib.sha256(repr(_plain(list(statements))).encode()).hexdigest()


def _acts(statement: ast.stmt) -> bool:
    """Whether a top-level statement does more than define names: it calls, modifies or decorates something."""
    if isinstance(statement, Definition):
        return bool(statement.decorator_list)
    if isinstance(statement, ast.Import):
        return False
    if isinstance(statement, ast.ImportFrom):
        return any(alias.name == "*" for alias in statement.names)
    if isinstance(statement, ast.Expr):
        return not isinstance(statement.value, ast.Constant)
    if isinstance(statement, ast.Assign | ast.AnnAssign):
        return any(
            isinstance(node, ast.Call) or (isinstance(node, ast.Attribute | ast.Subscript) and _is_stored(node))
            for node in ast.walk(statement)
        )
    return not (isinstance(statement, ast.If) and ast.unparse(statement.test).startswith("__name__ =="))


def _is_stored(node: ast.Attribute | ast.Subscript) -> bool:
    return isinstance(node.ctx, ast.Store)


def _defined(statement: ast.stmt) -> Iterator[str]:
    """The names that a top-level statement can define."""
    if isinstance(statement, Definition):
        yield statement.name
        yield from (name for node in ast.walk(statement) if isinstance(node, ast.Global) for name in node.names)
        return
    for node in ast.walk(statement):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, Definition):
            yield node.name
        elif isinstance(node, ast.alias):
            yield (node.asname or node.name).partition(".")[0]


def _plain(node: Any) -> Any:
    """A syntax tree as tuples, equal in all versions of Python: without docstrings and empty fields."""
    if isinstance(node, list):
        return [_plain(item) for item in node]
    if not isinstance(node, ast.AST):
        return repr(node)
    fields = {name: value for name, value in ast.iter_fields(node) if name not in ("ctx", "kind", "type_comment")}
    if isinstance(node, Definition) and ast.get_docstring(node, clean=False) is not None:
        fields["body"] = node.body[1:]
    return type(node).__name__, [(name, _plain(value)) for name, value in fields.items() if value not in (None, [])]


def _origin(module: str) -> Path | None:
    """The file of a module, found without importing it; the folder of a package without `__init__.py`."""
    top, *inner = module.split(".")
    try:
        found = find_spec(top)
        for depth, _ in enumerate(inner, start=2):
            if found is None or found.submodule_search_locations is None:
                return None
            found = PathFinder.find_spec(".".join([top, *inner][:depth]), list(found.submodule_search_locations))
    except (ImportError, ValueError, AttributeError):
        return None
    if found is None:
        return None
    places = [found.origin] if found.has_location and found.origin else list(found.submodule_search_locations or ())
    return Path(places[0]).absolute() if places else None


_imported_sources: WeakKeyDictionary[ModuleType, tuple[object, _Source]] = WeakKeyDictionary()
"""The `__spec__` of each imported module, which a reload replaces, and its source when it was first needed."""


def _find_running_source(name: str, file: Path) -> _Source:
    """The source of a module as this process has imported it, or would import it."""
    module = sys.modules.get(name)
    if not isinstance(module, ModuleType) or getattr(module, "__file__", None) is None:
        return _source(file)
    if module not in _imported_sources or _imported_sources[module][0] is not module.__spec__:
        source = copy.copy(_source(file))
        source.differences = {} if is_known_current(module) else find_differences(module, file, source.statements)
        _imported_sources[module] = module.__spec__, source
    return _imported_sources[module][1]


def describe_edited_modules() -> list[str]:
    """Warnings about own modules whose imported code is not the code in their files."""
    folders = [Path(folder) for folder in own_folders()]
    return [
        f"{file} differs from the module that this process has imported, and the imported code is used; "
        f"to use the file, call importlib.reload({module.__name__}) or restart Python"
        for module, (spec, source) in list(_imported_sources.items())
        if sys.modules.get(module.__name__) is module and module.__spec__ is spec
        if is_own(file := Path(str(module.__file__)), folders) and _differs_from_file(source, file)
    ]


def _differs_from_file(source: _Source, file: Path) -> bool:
    try:
        stored = _source(file)
    except (OSError, SyntaxError) as error:
        return isinstance(error, SyntaxError)
    return source.digest(source.places(None)) != stored.digest(stored.places(None))


def _source(file: Path) -> _Source:
    found = file.stat()
    return _read(file, found.st_ino, found.st_size, found.st_mtime_ns)


@lru_cache(maxsize=256)
def _read(file: Path, *_: int) -> _Source:
    return _Source(b"" if file.is_dir() else file.read_bytes(), readable=file.is_dir() or file.suffix == ".py")
