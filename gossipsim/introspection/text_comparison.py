"""Compares a text with a module in memory.

Python does not keep the source of a module, so the text is compared with what the import has left: the bytecode of
functions and methods, and literal defaults and constants. Values that the import computes are not compared.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from importlib.machinery import SourceFileLoader
from types import CodeType, FunctionType
from typing import Any

from gossipsim.introspection.bytecode import walk_code
from gossipsim.introspection.module_source import (
    Definition,
)
from gossipsim.introspection.references import list_defaults

_LITERALS = (bool, int, float, str, bytes, tuple, list, dict, type(None))


@lru_cache(maxsize=256)
def prepare_comparison(content: bytes, filename: str) -> _Comparison:
    return _Comparison(ast.parse(content), compile_text(content, filename))


def compile_text(text: bytes | str, filename: str) -> CodeType:
    loader = SourceFileLoader("", filename)
    return loader.source_to_code(text, filename)  # never executed


class _Comparison:
    """Compares the definitions in a file with loaded objects. Skips names that the file itself modifies."""

    def __init__(self, tree: ast.Module, code: CodeType) -> None:
        self._tree = tree
        self._filename = code.co_filename
        self._compiled = set(map(describe_code, walk_code(code)))
        self._modified = {name for node in ast.walk(tree) for name in _list_modified_names(node)}

    @cached_property
    def _compiled_alone(self) -> set[str]:
        """The functions as `%autoreload` compiles them: without their module, which changes their bytecode."""
        descriptions: set[str] = set()
        for node in ast.walk(self._tree):
            if isinstance(node, Definition):
                alone = textwrap.dedent(ast.unparse(node))
                for text in (alone, f"class __autoreload_class__:\n{textwrap.indent(alone, '    ')}"):
                    with suppress(SyntaxError):  # an inner function with `nonlocal`
                        descriptions.update(map(describe_code, walk_code(compile_text(text, self._filename))))
        return descriptions

    def has_other_code(self, value: Any) -> bool:
        """Whether a function, a partial, a class or an instance has code of this file that the text lacks."""
        if type(value) is partial:
            value = value.func
        cls = value if issubclass(type(value), type) else type(value)
        members = [value, *(member for base in cls.__mro__ for member in vars(base).values())]
        # By type, since isinstance() would evaluate lazy objects.
        routines = [member for member in members if type(member) in (FunctionType, staticmethod, classmethod, property)]
        return any(any(self._compare_code(function)) for function in map(self._unwrap_function, routines) if function)

    def compare_block(self, statements: Sequence[ast.stmt], namespace: Mapping[str, Any]) -> dict[int, str]:
        """The differences in the body of a module, by index of the statement."""
        return {index: " ".join(texts) for index, texts in self._compare_body(statements, namespace).items() if texts}

    def list_differences(self, statements: Sequence[ast.stmt], namespace: Mapping[str, Any]) -> set[str]:
        """The differences in the body of a module, one by one."""
        return {text for texts in self._compare_body(statements, namespace).values() for text in texts}

    def _compare_body(self, statements: Sequence[ast.stmt], namespace: Mapping[str, Any]) -> dict[int, list[str]]:
        bindings = Counter(name for statement in statements for name in _list_bound_names(statement))
        return {
            index: list(self._compare_statement(statement, name, namespace))
            for index, statement in enumerate(statements)
            for name in _list_bound_names(statement)
            if bindings[name] == 1 and (name.endswith("__") or not name.startswith("__"))
        }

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
                for texts in self._compare_body(body, vars(loaded)).values():
                    yield from texts
                for method in filter(None, map(self._unwrap_function, vars(loaded).values())):
                    yield from self._compare_code(method)  # the file may no longer have it
            case ast.Assign(targets=[ast.Name()], value=value) | ast.AnnAssign(value=ast.expr() as value):
                if name in namespace and name not in self._modified:
                    yield from _compare_literal(value, loaded)

    def _compare_code(self, function: FunctionType) -> Iterator[str]:
        description = describe_code(function.__code__)
        if description not in self._compiled and description not in self._compiled_alone:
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


def describe_code(code: object) -> str:
    """Bytecode or one of its constants as text, without line numbers."""
    if not isinstance(code, CodeType):
        return repr(sorted(map(repr, code)) if isinstance(code, frozenset) else code)
    constants = ", ".join(map(describe_code, code.co_consts))
    return f"{code.co_qualname} {code.co_code.hex()} {code.co_names} {code.co_varnames} ({constants})"
