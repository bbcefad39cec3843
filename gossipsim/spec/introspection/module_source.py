"""The text of a module as statements, with the names that they define and their digests."""

from __future__ import annotations

import ast
import hashlib
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def hash_source(file: Path) -> str:
    """The SHA-256 of all statements of a file on disk, without comments and docstrings.

    A compiled module, or a file with a syntax error, is hashed by its bytes.

    Raises:
        OSError: If the file cannot be read.
    """
    return hash_text(file.read_bytes(), file)


def hash_text(content: bytes, file: Path) -> str:
    """The :func:`hash_source` that a file has with this content."""
    try:
        return parse_source(content, readable=file.suffix == ".py").hash_code()
    except SyntaxError, ValueError:
        return hashlib.sha256(content).hexdigest()


class ModuleSource:
    """The source of one module.

    Attributes:
        statements: Statements at the top level.
        side_effects: Indices of the statements that do more than define a name, and are always needed.
        defined: Name -> indices of the statements that define it.
    """

    def __init__(self, content: bytes, *, readable: bool) -> None:
        self.content = content
        self._readable = readable
        self.statements: list[ast.stmt] = ast.parse(content).body if readable else []
        self.has_content = bool(self.statements) or not readable
        self.side_effects: list[int] = []
        self.defined: dict[str, list[int]] = {}
        for index, statement in enumerate(self.statements):
            if _has_side_effects(statement):
                self.side_effects.append(index)
            for name in _iter_defined_names(statement):
                self.defined.setdefault(name, []).append(index)

    def find_statements(self, names: Iterable[str] | None) -> list[int]:
        """Indices of the statements that define these names; all for None, or if a name is defined in another way."""
        names = None if names is None else list(names)
        if names is None or any(name not in self.defined for name in names):
            return list(range(len(self.statements)))
        return [index for name in names for index in self.defined[name]]

    def hash_code(self) -> str:
        """The SHA-256 of all statements but the docstrings of the module and of its variables."""
        return self.hash_statements(
            index
            for index, statement in enumerate(self.statements)
            if not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))
        )

    def hash_statements(self, indices: Iterable[int]) -> str:
        """The SHA-256 of some statements, or of the file for a compiled module."""
        if not self._readable:
            return hashlib.sha256(self.content).hexdigest()
        return _hash_statements(*(self.statements[index] for index in sorted(indices)))


@lru_cache(maxsize=4096)
def _hash_statements(*statements: ast.stmt) -> str:
    return hashlib.sha256(repr(_ast_to_tuples(list(statements))).encode()).hexdigest()


def _has_side_effects(statement: ast.stmt) -> bool:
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
        nodes = list(ast.walk(statement))
        members = [node for node in nodes if isinstance(node, ast.Attribute | ast.Subscript)]
        return any(isinstance(node, ast.Call) for node in nodes) or any(isinstance(m.ctx, ast.Store) for m in members)
    return not (isinstance(statement, ast.If) and ast.unparse(statement.test).startswith("__name__ =="))


def _iter_defined_names(statement: ast.stmt) -> Iterator[str]:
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


def _ast_to_tuples(node: Any) -> Any:
    """A syntax tree as tuples, equal in all versions of Python: without docstrings and empty fields."""
    if isinstance(node, list):
        return [_ast_to_tuples(item) for item in node]
    if not isinstance(node, ast.AST):
        return repr(node)
    fields = {name: value for name, value in ast.iter_fields(node) if name not in ("ctx", "kind", "type_comment")}
    if not fields.get("is_lazy"):  # Python 3.15 adds this field to every import
        fields.pop("is_lazy", None)
    if isinstance(node, Definition) and ast.get_docstring(node, clean=False) is not None:
        fields["body"] = node.body[1:]
    return type(node).__name__, [
        (name, _ast_to_tuples(value)) for name, value in fields.items() if value not in (None, [])
    ]


def load_source(file: Path) -> ModuleSource:
    return parse_source(b"" if file.is_dir() else file.read_bytes(), readable=file.is_dir() or file.suffix == ".py")


@lru_cache(maxsize=4096)
def parse_source(content: bytes, *, readable: bool) -> ModuleSource:
    return ModuleSource(content, readable=readable)
