"""Reads the Python code of models, losses and schedulers, without running it.

A trial shows what code does now. Only its text shows that it counts its calls, and may do something else later. The
reader follows the names that a function uses to other functions and objects. It does not enter PyTorch.

:class:`CodeReport` is the verdict on purity. It has three grades, and engines differ in those that they accept:

    state          the code changes objects that outlive a call, so nodes cannot share it
    unknown        it calls something that is not known to be free of effects
    untraceable    a forward pass does more than call PyTorch, so machine code cannot replace it
"""

from __future__ import annotations

import builtins
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from types import BuiltinFunctionType, FunctionType, ModuleType

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.introspection.bytecode import Action, Operation, list_operations
from gossipsim.introspection.references import list_call_parts, list_defaults, read_closure
from gossipsim.utils.torch_private import get_buffer_slots

CONSTANT_TYPES = (type(None), int, float, complex, str, bytes, torch.dtype, torch.device, np.generic)
CONTAINER_TYPES = (list, dict, set, deque)

PURE_PACKAGES = frozenset(
    {"torch", "numpy", "math", "operator", "_operator", "functools", "_functools", "itertools", "typing", "collections"}
)
TRACEABLE_BUILTINS = frozenset(
    {"len", "range", "zip", "enumerate", "reversed", "super", "isinstance", "int", "tuple"}
    | {"AssertionError", "NotImplementedError", "RuntimeError", "TypeError", "ValueError"}
)
"""The builtins that a compiled forward pass may use. The last bits of stored results depend on this set."""

PURE_BUILTINS = (
    TRACEABLE_BUILTINS
    | {"abs", "all", "any", "callable", "divmod", "getattr", "hasattr", "issubclass", "iter"}
    | {"max", "min", "next", "pow", "repr", "round", "sorted", "sum"}
)

UNTRACEABLE_ACTIONS = {
    **dict.fromkeys((Action.SET_ATTRIBUTE, Action.SET_VARIABLE, Action.SET_CELL), "an assignment to a shared variable"),
    Action.SET_ITEM: "an assignment to an item",
    Action.IMPORT: "an import",
}
"""The actions by which a forward pass may do more than compute its output."""

IMPLICIT_METHODS = ("forward", "__call__", "__getattr__", "__getitem__", "__iter__", "__enter__", "__exit__")
"""Methods that run although no code names them."""

MUTATING_METHODS = frozenset(
    {"append", "appendleft", "extend", "insert", "add", "update", "setdefault"}
    | {"pop", "popleft", "popitem", "remove", "discard", "clear", "reverse", "rotate"}
)

IGNORED_ATTRIBUTES = frozenset({"_replica", "_initial_norm"})
"""Attributes that this package gives to models, and that no forward pass reads."""

MAX_FUNCTIONS = 300
"""Number of functions after which the remaining code counts as unknown."""


def get_package(value: object) -> str:
    """The top-level package that defines a value. For a wrapper, that of its own code."""
    return _get_module_name(value).partition(".")[0]


def _get_module_name(value: object) -> str:
    if isinstance(value, FunctionType):
        return str(value.__globals__.get("__name__"))
    if isinstance(value, ModuleType):
        return value.__name__
    return str((value if isinstance(value, type | BuiltinFunctionType) else type(value)).__module__)


def is_built_in(value: object) -> bool:
    """Whether a function or class, and all that it wraps, belongs to PyTorch or to this package."""
    wrapped = getattr(value, "__wrapped__", None)
    return get_package(value) in ("torch", "gossipsim") and (wrapped is None or is_built_in(wrapped))


class CodeReport:
    """Properties of all code that calls of some objects can reach.

    Args:
        roots: Modules, functions or other callables.
        buffers: Names of attributes that may change, because engines keep track of them.

    Attributes:
        state: How the code changes Python objects that outlive a call, or None.
        unknown: Something that is not known to be free of effects, or None.
        untraceable: What the forward pass of a module among the roots does that a trace would miss, or None.
        raises: Whether such a forward pass has assertions or raises errors. Complete only if it is traceable.
        autograd_function: The name of a custom autograd function that it uses, or None.
        checkpoints: Whether it uses activation checkpointing.
        objects: The objects that it can reach, by their id.
        custom_names: The attributes and strings in code that is not built in.
    """

    def __init__(self, roots: Iterable[object], buffers: Iterable[str] = ()) -> None:
        self.state: str | None = None
        self.unknown: str | None = None
        self.untraceable: str | None = None
        self.raises = False
        self.autograd_function: str | None = None
        self.checkpoints = False
        self.objects: dict[int, object] = {}
        self.custom_names: set[str] = set()
        self._buffers, self._names, self._function_count = set(buffers), set(IMPLICIT_METHODS), 0
        self._owners: list[tuple[object, set[str]]] = []
        self._mutations: list[tuple[str, FunctionType, bool]] = []
        self._variables: list[tuple[str, Callable[[], object], object]] = []
        pending = deque(roots)
        for model in (root for root in pending if isinstance(root, nn.Module)):
            self.untraceable = self.untraceable or next(filter(None, map(self._check_forward, model.modules())), None)
        while pending:
            while pending:
                value = pending.popleft()
                if not isinstance(value, CONSTANT_TYPES) and id(value) not in self.objects:
                    self.objects[id(value)] = value
                    pending.extend(self._visit_value(value))
            pending.extend(self._read_attributes())
        self._check_mutations()

    def release_objects(self) -> None:
        """Drops the references to the examined objects, which can be large."""
        self.objects, self._owners, self._mutations = {}, [], []

    def describe_variables(self) -> tuple[str, ...]:
        """The values of the global, enclosing and class variables that the code reads as constants."""
        return tuple(repr(value) for _, _, value in self._variables)

    def find_changed_variable(self) -> str | None:
        """The name of one of these variables that has another value by now, or None."""
        for name, read, value in self._variables:
            if (current := read()) is not value and repr(current) != repr(value):
                return name
        return None

    def _visit_value(self, value: object) -> Iterable[object]:
        """Examines a value, and returns those that it leads to."""
        if isinstance(value, FunctionType):
            return self._visit_function(value)
        if isinstance(value, (*CONTAINER_TYPES, tuple)):
            return value.values() if isinstance(value, dict) else value
        if (parts := list_call_parts(value)) is not None:
            return parts
        if isinstance(value, Iterator | torch.Generator):
            self.state = self.state or f"advances a {type(value).__name__} object"
        elif isinstance(value, type) and issubclass(value, torch.autograd.Function):
            self.autograd_function = value.__name__
        elif not isinstance(value, Tensor | np.ndarray | torch.optim.Optimizer):
            return self._visit_object(value)
        return ()

    def _visit_object(self, value: object) -> Iterator[object]:
        package = get_package(value)
        if "random" in _get_module_name(value).split(".") and package != "torch":
            self.unknown = self.unknown or "uses numpy.random or random"
        elif isinstance(value, BuiltinFunctionType):
            if not isinstance(value.__self__, ModuleType):
                yield value.__self__
            if package not in PURE_PACKAGES and not (package == "builtins" and value.__name__ in PURE_BUILTINS):
                self.unknown = self.unknown or f"calls {value.__name__}"
        elif not isinstance(value, type | ModuleType):
            self._owners.append((value, set()))
            yield type(value)
            if isinstance(value, nn.Module):
                yield from value.children()
                yield from (buffer for name, buffer in get_buffer_slots(value).items() if name not in self._buffers)
            if package == "torch":
                yield from _list_callbacks(value)
        elif package not in PURE_PACKAGES and package != "builtins":
            self._owners.append((value, set()))
            yield from value.__bases__ if isinstance(value, type) else ()

    def _read_attributes(self) -> Iterator[object]:
        """The attributes of all objects so far that any code so far names."""
        for owner, visited in self._owners:
            attributes = getattr(owner, "__dict__", None)
            if not isinstance(attributes, Mapping):  # a proxy can answer any name
                continue
            for name in sorted((attributes.keys() & self._names) - visited):
                visited.add(name)
                if isinstance(owner, type | ModuleType):
                    self._watch_variable(name, partial(attributes.get, name))
                yield attributes[name]

    def _visit_function(self, function: FunctionType) -> Iterator[object]:
        package = get_package(function)
        yield getattr(function, "__wrapped__", None)
        if package == "gossipsim":
            self._names.update(function.__code__.co_names)
            yield from filter(callable, read_closure(function).values())
        elif package not in PURE_PACKAGES:
            self._function_count += 1
            if package in sys.stdlib_module_names or self._function_count > MAX_FUNCTIONS:
                self.unknown = self.unknown or f"calls {package}.{function.__qualname__}"
                return
            yield from list_defaults(function)
            for operation in list_operations(function.__code__):
                if operation.action is Action.READ_VARIABLE:
                    yield self._read_variable(function, operation.name)
                else:
                    self._check_operation(function, operation)

    def _read_variable(self, function: FunctionType, name: str) -> object:
        """The value of a global or enclosing variable."""
        if name in function.__code__.co_freevars:
            value = self._watch_variable(name, lambda: read_closure(function).get(name))
        else:
            value = self._watch_variable(name, partial(function.__globals__.get, name, vars(builtins).get(name)))
        if isinstance(value, FunctionType) and value.__module__ == "torch.utils.checkpoint":
            self._record_checkpointing(function)
        elif value is setattr:
            self._record_state_change(function, "calls setattr")
        return value

    def _watch_variable(self, name: str, read: Callable[[], object]) -> object:
        value = read()
        if isinstance(value, (*CONSTANT_TYPES, tuple)):
            self._variables.append((name, read, value))
        return value

    def _check_operation(self, function: FunctionType, operation: Operation) -> None:
        action, name, on_local = operation
        if action is Action.SET_VARIABLE or (action is Action.SET_ATTRIBUTE and name not in self._buffers):
            self._record_state_change(function, f"assigns to {name}")
        elif action in (Action.SET_ITEM, Action.DELETE_ITEM):
            self._mutations.append(("__setitem__", function, False))
        elif action is Action.IMPORT and name.partition(".")[0] not in ("torch", "math"):
            self.unknown = self.unknown or f"imports {name}"
        elif action in (Action.READ_ATTRIBUTE, Action.READ_TEXT):
            self._names.add(name)
            self.custom_names.add(name)
            if action is Action.READ_TEXT:
                return
            if name in MUTATING_METHODS or (name.endswith("_") and not name.endswith("__")):
                self._mutations.append((name, function, on_local))
            elif name in ("checkpoint", "checkpoint_sequential"):
                self._record_checkpointing(function)
            elif name in ("random", "manual_seed", "fork_rng", "autocast", "register_hook"):
                self.unknown = self.unknown or f"uses {name}"

    def _check_forward(self, module: nn.Module) -> str | None:
        """What the forward pass of one module does that a trace would miss, or None.

        Only the names in this module's own methods count: an attribute that no forward pass reads may hold anything.
        """
        names = ["forward", "__call__"]
        for name in names:  # grows during the loop
            if not _is_inert(vars(module).get(name)):
                return f"uses self.{name}"
            for method in (vars(cls).get(name) for cls in type(module).__mro__):
                if _is_inert(method):
                    continue
                if not isinstance(method, FunctionType):
                    return f"uses self.{name}"
                if (obstacle := _find_untraceable_operation(method)) is not None:
                    return obstacle
                operations = list_operations(method.__code__)
                names += sorted({step.name for step in operations if step.action is Action.READ_ATTRIBUTE} - set(names))
                self.raises |= any(step.action is Action.RAISE for step in operations)
        return None

    def _check_mutations(self) -> None:
        """Looks for lasting objects that the mutating methods in the code apply to."""
        by_type = {type(value): value for value in self.objects.values()}  # a library reaches thousands of objects
        candidates = [value for value in by_type.values() if isinstance(value, (*CONTAINER_TYPES, Tensor, np.ndarray))]
        for method, function, on_local in dict.fromkeys(self._mutations):
            mutable = CONTAINER_TYPES if method in MUTATING_METHODS else (*CONTAINER_TYPES, Tensor, np.ndarray)
            for value in candidates:
                if isinstance(value, mutable) and hasattr(value, method):
                    change = f"may change a {type(value).__name__} with {method}"
                    if on_local or (method == "__setitem__" and not isinstance(value, CONTAINER_TYPES)):
                        self.unknown = self.unknown or change  # usually a temporary object
                    else:
                        self._record_state_change(function, change)

    def _record_state_change(self, function: FunctionType, change: str) -> None:
        if _is_installed(function):
            self.unknown = self.unknown or f"{change} in {function.__name__}"
        else:
            self.state = self.state or f"{change} in {function.__name__}"

    def _record_checkpointing(self, function: FunctionType) -> None:
        if _is_installed(function):
            self.unknown = self.unknown or "may use activation checkpointing"
        else:
            self.checkpoints = True


def _list_callbacks(instance: object) -> Iterator[object]:
    """What an object of PyTorch may call, such as the activation of a transformer or the parts of a schedule."""
    for name, attribute in getattr(instance, "__dict__", {}).items():
        for entry in attribute if isinstance(attribute, list) else [attribute]:
            if isinstance(entry, torch.optim.lr_scheduler.LRScheduler):
                yield from (entry.step, entry.get_lr)
            elif callable(entry) and name not in IGNORED_ATTRIBUTES:
                yield entry


def _is_installed(function: FunctionType) -> bool:
    """Whether it belongs to a library. Those have caches and unused branches, so their text proves little."""
    return "-packages" in function.__code__.co_filename


def _find_untraceable_operation(function: FunctionType) -> str | None:
    """The first effect of a method of a forward pass, or the first variable in it that is more than PyTorch."""
    closure = read_closure(function)
    for action, name, _ in list_operations(function.__code__):
        if action in UNTRACEABLE_ACTIONS:
            return f"has {UNTRACEABLE_ACTIONS[action]}"
        if action is Action.READ_VARIABLE:
            scope = closure if name in closure else function.__globals__
            is_traceable = _is_inert(scope[name]) if name in scope else name in TRACEABLE_BUILTINS
            if not is_traceable:
                return f"uses {name}"
    return None


def _is_inert(value: object) -> bool:
    """Whether a value is a constant, a class of modules, or part of PyTorch, whose functions a trace sees."""
    if value is None or isinstance(value, int | float | str | tuple | torch.device | torch.dtype):
        return True
    if isinstance(value, type) and issubclass(value, nn.Module):
        return True
    origin = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
    return str(origin).partition(".")[0] in ("torch", "math")
