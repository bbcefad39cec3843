"""Detects that a file was edited after its module had been imported.

Python does not keep the source of a module, so the file is compared with what the import has left: the bytecode of
functions and methods, and literal defaults and constants. Edits of values that the import computes are not detected.
"""

from __future__ import annotations

import ast
import inspect
import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

from gossipsim.introspection.bytecode import walk_code
from gossipsim.introspection.references import list_defaults

_LITERALS = (bool, int, float, str, bytes, tuple, list, dict, type(None))


def find_differences(module: ModuleType, file: Path, statements: list[ast.stmt]) -> dict[int, str]:
    """Index of each top-level statement that does not match the loaded module -> description of the loaded code."""
    loader = module.__loader__  # other loaders, such as pytest's, rewrite code
    if type(loader) is not SourceFileLoader or file.stat().st_ctime < _read_process_start():
        return {}
    tree = ast.Module(statements, [])
    comparison = _Comparison(tree, loader.source_to_code(tree, str(module.__file__)))  # never executed
    return comparison.compare_block(statements, vars(module))


def _read_process_start() -> float:
    """The time at which this process started; 0 if the system does not report it."""
    try:
        ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    except OSError:
        return 0.0
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


class _Comparison:
    """Compares the definitions in a file with loaded objects. Skips names that the file itself modifies."""

    def __init__(self, tree: ast.Module, code: CodeType) -> None:
        self._filename = code.co_filename
        self._compiled = set(map(_describe_code, walk_code(code)))
        self._modified = {name for node in ast.walk(tree) for name in _list_modified_names(node)}

    def compare_block(self, statements: Sequence[ast.stmt], namespace: Mapping[str, Any]) -> dict[int, str]:
        """The differences in the body of a module or class, by index of the statement."""
        bindings = Counter(name for statement in statements for name in _list_bound_names(statement))
        differences = {
            index: " ".join(self._compare_statement(statement, name, namespace))
            for index, statement in enumerate(statements)
            for name in _list_bound_names(statement)
            if bindings[name] == 1 and (name.endswith("__") or not name.startswith("__"))
        }
        return {index: text for index, text in differences.items() if text}

    def _compare_statement(self, statement: ast.stmt, name: str, namespace: Mapping[str, Any]) -> Iterator[str]:
        loaded = namespace.get(name)
        match statement:
            case ast.FunctionDef(decorator_list=[]) | ast.ClassDef() if name not in namespace:
                yield f"no {name}"
            case ast.FunctionDef(args=arguments) if function := self._unwrap_function(loaded):
                yield from self._compare_code(function)
                written = [*arguments.defaults, *filter(None, arguments.kw_defaults)]
                for expression, default in zip(written, list_defaults(function), strict=False):
                    yield from _compare_literal(expression, default)
            case ast.ClassDef(body=body) if isinstance(loaded, type):
                yield from self.compare_block(body, vars(loaded)).values()
                for method in filter(None, map(self._unwrap_function, vars(loaded).values())):
                    yield from self._compare_code(method)  # the file may no longer have it
            case ast.Assign(targets=[ast.Name()], value=value) | ast.AnnAssign(value=ast.expr() as value):
                if name in namespace and name not in self._modified:
                    yield from _compare_literal(value, loaded)

    def _compare_code(self, function: FunctionType) -> Iterator[str]:
        if (description := _describe_code(function.__code__)) not in self._compiled:
            yield description

    def _unwrap_function(self, value: object) -> FunctionType | None:
        """The function inside decorators, if it was defined in this file."""
        value = value.fget if isinstance(value, property) else value
        if isinstance(value, FunctionType | staticmethod | classmethod):
            value = inspect.unwrap(getattr(value, "__func__", value))  # type: ignore[arg-type]
        return value if isinstance(value, FunctionType) and value.__code__.co_filename == self._filename else None


def _compare_literal(expression: ast.expr, loaded: object) -> Iterator[str]:
    try:
        written = ast.literal_eval(expression)
    except (ValueError, TypeError):
        return
    if type(loaded) in _LITERALS and written not in ([], {}) and repr(written) != repr(loaded):
        yield f"{loaded!r} for {written!r}"


def _list_bound_names(node: ast.AST) -> list[str]:
    """The names that a statement assigns or deletes in its own scope."""
    match node:
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.Name(id=name, ctx=ast.Store() | ast.Del()):
            return [name]
        case ast.alias():
            return [node.asname or node.name]
    return [name for child in ast.iter_child_nodes(node) for name in _list_bound_names(child)]


def _list_modified_names(node: ast.AST) -> list[str]:
    """The variables and attributes whose values a node may change."""
    match node:
        case ast.Global(names=names):
            return names
        case ast.Attribute(attr=name, ctx=ast.Store()):
            return [name]
        case ast.Subscript(value=owner, ctx=ast.Store() | ast.Del()) | ast.Call(func=ast.Attribute(value=owner)):
            return [getattr(part, "id", getattr(part, "attr", "")) for part in ast.walk(owner)]
    return []


def _describe_code(code: object) -> str:
    """Bytecode or one of its constants as text, without line numbers."""
    if not isinstance(code, CodeType):
        return repr(sorted(map(repr, code)) if isinstance(code, frozenset) else code)
    constants = ", ".join(map(_describe_code, code.co_consts))
    return f"{code.co_qualname} {code.co_code.hex()} {code.co_names} {code.co_varnames} ({constants})"
