"""The objects that a value refers to: attributes, entries, closures and global variables.

All readers of code take functions, methods and partials apart with the functions here.
"""

from __future__ import annotations

import functools
import sys
import types
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any

from gossipsim.spec.introspection.bytecode import iter_instructions
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.user_code import is_user_file

MAX_ENTRIES = 10_000
"""Larger lists and dicts are data, and are not searched for references to the model."""

ATOMIC_TYPES = (str, bytes, int, float, complex, type, types.NoneType, types.ModuleType, types.BuiltinFunctionType)
CONTAINERS = (dict, list, set, deque)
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
            if id(parent) in ends:
                continue
            for child in list_referents(parent):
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
        contained = _traverse_graph([id(root)], self._children)
        return {key for key in contained if not isinstance(self.objects[key], immutable)}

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


def list_referents(value: Any) -> list[Any]:
    """The objects that a value refers to directly."""
    # The attributes of a method are those of its function.
    has_attributes = not isinstance(value, (Opaque, types.MethodType, *ATOMIC_TYPES))
    attributes = get_attributes(value) if has_attributes else None
    direct = list(attributes.values()) if isinstance(attributes, dict) else []
    if isinstance(value, dict | list | tuple | set | frozenset) and len(value) <= MAX_ENTRIES:
        direct += [*value, *value.values()] if isinstance(value, dict) else value
    elif isinstance(value, types.FunctionType):
        direct += [*read_closure(value).values(), *read_user_globals(value).values()]
        direct += [value.__defaults__, value.__kwdefaults__]
    elif (parts := split_wrapper(value)) is not None:
        direct += parts
    elif isinstance(value, getattr(sys.modules.get("torch"), "Tensor", ())):
        direct += list_hook_tables(value)
    return direct


def split_wrapper(value: object) -> tuple[Any, ...] | None:
    """The parts of a method, a partial, a property or a weak reference; None for other values.

    The digests of :mod:`~gossipsim.spec.introspection.identity` depend on these cases and on the order of the parts.
    """
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if isinstance(value, types.MethodType):
        return value.__func__, value.__self__
    if isinstance(value, staticmethod | classmethod):
        return (value.__func__,)
    if isinstance(value, property):
        return value.fget, value.fset, value.fdel
    return (value(),) if isinstance(value, weakref.ref) else None


def list_call_parts(value: object) -> list[Any] | None:
    """The function that a wrapper calls, and the arguments that it adds; None if the value is not such a wrapper.

    >>> list_call_parts(functools.partial(max, 1, key=abs))
    [<built-in function max>, 1, <built-in function abs>]
    """
    if isinstance(value, functools.cached_property):
        return [value.func]
    if isinstance(value, weakref.ref) or (parts := split_wrapper(value)) is None:
        return None
    if isinstance(value, functools.partial):
        return [value.func, *value.args, *value.keywords.values()]
    return [value.fget] if isinstance(value, property) else list(parts)


def list_defaults(function: types.FunctionType) -> list[Any]:
    """The default values of a function's arguments, in their order."""
    return [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]


def list_hook_tables(tensor: object) -> list[Any]:
    """For each of TENSOR_HOOKS, a tensor's hooks by their number, or None."""
    return [getattr(tensor, name, None) for name in TENSOR_HOOKS]


def read_user_globals(function: types.FunctionType) -> dict[str, Any]:
    """Like :func:`read_globals`, but empty for the functions of libraries."""
    return read_globals(function) if is_user_file(function.__code__.co_filename) else {}


def read_closure(function: types.FunctionType) -> dict[str, Any]:
    """The variables of enclosing functions that a function uses; None for those without a value yet."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: _read_cell(cell) for name, cell in cells}


def read_globals(function: types.FunctionType) -> dict[str, Any]:
    """The global variables that a function and its inner functions read."""
    scope = function.__globals__
    return {name: scope[name] for name in _list_global_names(function.__code__) if name in scope}


def list_assigned_variables(function: types.FunctionType) -> list[str]:
    """The global and enclosing variables that a function assigns."""
    code = function.__code__
    stores = (step for step in iter_instructions(code) if step.opname in ("STORE_GLOBAL", "STORE_DEREF"))
    return [step.argval for step in stores if step.opname == "STORE_GLOBAL" or step.argval in code.co_freevars]


@functools.lru_cache(maxsize=1024)
def _list_global_names(code: types.CodeType) -> list[str]:
    return sorted({step.argval for step in iter_instructions(code) if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")})


def _read_cell(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # the variable has no value yet
        return None


def find_objects(roots: Iterable[Any], enters: Callable[[Any], bool]) -> dict[int, Any]:
    """The objects that can be reached through those for which `enters` holds, by address."""
    objects: dict[int, Any] = {}
    waiting = list(roots)
    while waiting:
        value = waiting.pop()
        if not isinstance(value, ATOMIC_TYPES) and id(value) not in objects and enters(value):
            objects[id(value)] = value
            waiting += list_referents(value)
    return objects


class Snapshot:
    """What some objects contain directly, to put it back later.

    Unlike copies, restored objects keep their identity, so every reference to them stays valid.

    >>> settings = {"file": None}
    >>> snapshot = Snapshot([settings])
    >>> settings["file"] = "open"
    >>> snapshot.list_additions(), snapshot.restore(), settings
    (['open'], None, {'file': None})
    """

    def __init__(self, objects: Iterable[Any]) -> None:
        self.objects = list(objects)
        holders = [*self.objects, *map(get_attributes, self.objects)]
        self._saved: list[tuple[Any, list[Any]]] = [
            (holder, _list_entries(holder))
            for holder in holders
            if isinstance(holder, CONTAINERS) and len(holder) <= MAX_ENTRIES
        ]

    def list_additions(self) -> list[Any]:
        """The values that the objects have gained."""
        additions = []
        for holder, entries in self._saved:
            known = set(map(id, entries))
            additions += [entry for entry in _list_entries(holder) if id(entry) not in known]
        return additions

    def restore(self) -> None:
        """Undoes all changes."""
        for holder, entries in self._saved:
            if list(map(id, _list_entries(holder))) == list(map(id, entries)):
                continue
            holder.clear()
            if isinstance(holder, dict):
                for key, value in zip(entries[: len(entries) // 2], entries[len(entries) // 2 :], strict=True):
                    holder[key] = value
            elif isinstance(holder, set):
                holder.update(entries)
            else:
                holder.extend(entries)


def _list_entries(holder: Any) -> list[Any]:
    """For a dict, its keys and then its values."""
    return [*holder, *holder.values()] if isinstance(holder, dict) else list(holder)
