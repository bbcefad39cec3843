"""The objects that a value refers to: attributes, entries, closures and global variables."""

from __future__ import annotations

import dis
import functools
import sys
import types
import weakref
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from gossipsim.spec.imports import is_library

MAX_ENTRIES = 10_000
"""Larger lists and dicts are data, and are not searched for references to the model."""

ATOMIC_TYPES = (str, bytes, int, float, complex, type, types.NoneType, types.ModuleType, types.BuiltinFunctionType)
TENSOR_HOOKS = {
    "_backward_hooks": "register_hook",
    "_post_accumulate_grad_hooks": "register_post_accumulate_grad_hook",
}


class Opaque:
    """Base class of bookkeeping objects, whose references are not followed."""


def find_reachable(value: object) -> Mapping[int, Any]:
    """The objects that a value refers to, at any depth, by address."""
    return ReferenceGraph(value, ()).objects


class ReferenceGraph:
    """The graph of the objects that a value refers to, up to those at the addresses `ends`."""

    def __init__(self, root: object, ends: Container[int]) -> None:
        self.objects: dict[int, Any] = {id(root): root}
        self._children: dict[int, list[int]] = defaultdict(list)
        self._parents: dict[int, list[int]] = defaultdict(list)
        waiting = [root]
        while waiting:
            parent = waiting.pop()
            for child in () if id(parent) in ends else _list_referents(parent):
                if isinstance(child, ATOMIC_TYPES):
                    continue
                self._parents[id(child)].append(id(parent))
                if not isinstance(parent, types.FunctionType | weakref.ref):
                    self._children[id(parent)].append(id(child))
                if id(child) not in self.objects:
                    self.objects[id(child)] = child
                    waiting.append(child)

    def find_state(self, root: object) -> set[int]:
        """The mutable objects that a deep copy of `root` contains."""
        immutable = types.FunctionType, weakref.ref, tuple
        return {
            key for key in _traverse_graph([id(root)], self._children) if not isinstance(self.objects[key], immutable)
        }

    def find_referrers(self, addresses: Iterable[int]) -> set[int]:
        """These objects, and all that refer to one of them."""
        return _traverse_graph(addresses, self._parents)


def _traverse_graph(start: Iterable[int], edges: Mapping[int, list[int]]) -> set[int]:
    reached = set(start)
    waiting = list(reached)
    while waiting:
        new = set(edges.get(waiting.pop(), ())) - reached
        reached |= new
        waiting += new
    return reached


def _list_referents(value: Any) -> list[Any]:
    """The objects that a value refers to directly."""
    attributes = None if isinstance(value, (Opaque, *ATOMIC_TYPES)) else getattr(value, "__dict__", None)
    direct = list(attributes.values()) if isinstance(attributes, dict) else []
    if isinstance(value, dict | list | tuple | set | frozenset) and len(value) <= MAX_ENTRIES:
        direct += [*value, *value.values()] if isinstance(value, dict) else value
    elif isinstance(value, types.FunctionType):
        direct += [
            *read_closure(value).values(),
            *read_user_globals(value).values(),
            value.__defaults__,
            value.__kwdefaults__,
        ]
    elif isinstance(value, types.MethodType):
        direct = [value.__func__, value.__self__]
    elif isinstance(value, functools.partial):
        direct += [value.func, value.args, value.keywords]
    elif isinstance(value, weakref.ref):
        direct.append(value())
    elif isinstance(value, getattr(sys.modules.get("torch"), "Tensor", ())):
        direct += [getattr(value, name, None) for name in TENSOR_HOOKS]
    return direct


def read_user_globals(function: types.FunctionType) -> dict[str, Any]:
    return {} if is_library_code(function.__code__.co_filename) else read_globals(function)


def read_closure(function: types.FunctionType) -> dict[str, Any]:
    """The variables of enclosing functions that a function uses; None for those without a value yet."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: cell.cell_contents if _is_filled(cell) else None for name, cell in cells}


def read_globals(function: types.FunctionType) -> dict[str, Any]:
    """The global variables that a function and its inner functions read."""
    scope = function.__globals__
    return {name: scope[name] for name in _list_global_names(function.__code__) if name in scope}


@functools.lru_cache(maxsize=1024)
def is_library_code(file: str | None) -> bool:
    """Whether the file of a function or module, if it has one, belongs to Python, a package or gossipsim."""
    return file is None or file.startswith("<frozen") or is_library(Path(file))


@functools.lru_cache(maxsize=1024)
def _list_global_names(code: types.CodeType) -> list[str]:
    instructions = (instruction for block in walk_code(code) for instruction in dis.get_instructions(block))
    return sorted({step.argval for step in instructions if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")})


def walk_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """The code of a function and of its inner functions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from walk_code(constant)


def _is_filled(cell: types.CellType) -> bool:
    try:
        cell.cell_contents  # noqa: B018  raises where the variable has no value yet
    except ValueError:
        return False
    return True
