"""Digests of the user's own code that a run needs, one SHA-256 per module.

Own modules are those below the folder of the experiment's file or the working directory, except installed packages, the
standard library and gossipsim.

A definition depends on itself, on the definitions of its module that it names, on what these import from other own
modules, and on all statements of these modules that do more than define a name, such as calls and decorators. The
digest is that of the syntax tree, without comments, docstrings and formatting. It misses indirect dependencies, such as
files that the code opens, or computed names in `getattr`.
"""

from __future__ import annotations

import ast
import hashlib
import os
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from importlib.machinery import PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from typing import Any

from gossipsim.spec.locate import import_path

_INSTALLED = {"site-packages", "dist-packages"}
_LIBRARIES = Path(__file__).parents[1], Path(sysconfig.get_path("stdlib"))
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


def own_folders() -> list[str]:
    """The folders of own modules: of the experiment's file, the working directory, and of the script."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    return [*(import_path() or [os.getcwd()]), *([] if script is None else [str(Path(script).absolute().parent)])]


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
            own = file is not None and _is_own(file, self._folders) and os.access(file, os.R_OK)
            self._found[module] = file if own else None
        found = self._found[module]
        return None if found is None else _source(found)


class _Source:
    """The source of one module.

    Attributes:
        statements: Statements at the top level.
        always: Indices of the statements that do more than define a name, and are always needed.
        defined: Name -> indices of the statements that define it.
    """

    def __init__(self, content: bytes, *, readable: bool) -> None:
        self._content, self._readable = content, readable
        self.statements: list[ast.stmt] = ast.parse(content).body if readable else []
        self.always: list[int] = []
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
        return _digest(*(self.statements[place] for place in sorted(places)))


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


def _is_own(file: Path, folders: Iterable[Path]) -> bool:
    """Whether a file is the user's own source code."""
    if _INSTALLED & set(file.parts) or any(map(file.is_relative_to, _LIBRARIES)):
        return False
    return any(file.is_relative_to(folder) for folder in folders)


def _source(file: Path) -> _Source:
    found = file.stat()
    return _read(file, found.st_ino, found.st_size, found.st_mtime_ns)


@lru_cache(maxsize=256)
def _read(file: Path, *_: int) -> _Source:
    return _Source(b"" if file.is_dir() else file.read_bytes(), readable=file.is_dir() or file.suffix == ".py")
