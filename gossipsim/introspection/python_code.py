"""Reads the Python code of models, losses and schedulers, without running it.

A trial shows what code does now. Only its text shows that it counts its calls, and may do something else later. The
reader follows the names that a function uses to other functions and objects. It does not enter PyTorch.
"""

from __future__ import annotations

import builtins
import dis
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, lru_cache, partial
from itertools import pairwise
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.introspection.references import read_closure
from gossipsim.utils.torch_private import get_buffer_slots

CONSTANT_TYPES = (type(None), int, float, complex, str, bytes, torch.dtype, torch.device, np.generic)
CONTAINER_TYPES = (list, dict, set, deque)

PURE_PACKAGES = frozenset(
    {"torch", "numpy", "math", "operator", "_operator", "functools", "_functools", "itertools", "typing", "collections"}
)
PURE_BUILTINS = frozenset(
    {"abs", "all", "any", "callable", "divmod", "getattr", "hasattr", "isinstance", "issubclass", "iter", "len"}
    | {"max", "min", "next", "pow", "repr", "round", "sorted", "sum"}
)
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


@lru_cache(maxsize=1024)
def list_instructions(code: CodeType) -> tuple[dis.Instruction, ...]:
    """The instructions of a function and of those defined within it."""
    nested = [list_instructions(constant) for constant in code.co_consts if isinstance(constant, CodeType)]
    return sum(nested, tuple(dis.get_instructions(code)))


class CodeReport:
    """Properties of all code that calls of some objects can reach.

    Args:
        roots: Modules, functions or other callables.
        buffers: Names of attributes that may change, because engines keep track of them.

    Attributes:
        state: How the code changes Python objects that outlive a call, or None.
        unknown: Something that is not known to be free of effects, or None.
        autograd_function: The name of a custom autograd function that it uses, or None.
        checkpoints: Whether it uses activation checkpointing.
        objects: The objects that it can reach, by their id.
        custom_names: The attributes and strings in code that is not built in.
    """

    def __init__(self, roots: Iterable[object], buffers: Iterable[str] = ()) -> None:
        self.state: str | None = None
        self.unknown: str | None = None
        self.autograd_function: str | None = None
        self.checkpoints = False
        self.objects: dict[int, object] = {}
        self.custom_names: set[str] = set()
        self._buffers, self._names, self._function_count = set(buffers), set(IMPLICIT_METHODS), 0
        self._owners: list[tuple[object, set[str]]] = []
        self._mutations: list[tuple[str, FunctionType, bool]] = []
        self._variables: list[tuple[str, Callable[[], object], object]] = []
        pending = deque(roots)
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
        if (parts := _unwrap_callable(value)) is not None:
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
            yield from (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
            for previous, instruction in pairwise(list_instructions(function.__code__)):
                on_local = any(source in previous.opname for source in ("LOAD_FAST", "CALL", "BINARY_OP"))
                self._check_instruction(function, instruction, on_local=on_local)
                yield self._read_variable(function, instruction)

    def _read_variable(self, function: FunctionType, instruction: dis.Instruction) -> object:
        """The global or enclosing variable that an instruction loads, or None."""
        name = instruction.argval
        if instruction.opname == "LOAD_GLOBAL":
            value = self._watch_variable(name, partial(function.__globals__.get, name, vars(builtins).get(name)))
        elif instruction.opname == "LOAD_DEREF" and name in function.__code__.co_freevars:
            value = self._watch_variable(name, lambda: read_closure(function).get(name))
        else:
            return None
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

    def _check_instruction(self, function: FunctionType, instruction: dis.Instruction, *, on_local: bool) -> None:
        name, (action, _, target) = instruction.argval, instruction.opname.partition("_")
        if action in ("STORE", "DELETE"):
            is_outer = target == "GLOBAL" or (target == "DEREF" and name in function.__code__.co_freevars)
            if is_outer or (target == "ATTR" and name not in self._buffers):
                self._record_state_change(function, f"assigns to {name}")
            elif target in ("SUBSCR", "SLICE"):
                self._mutations.append(("__setitem__", function, False))
        elif instruction.opname == "IMPORT_NAME" and name.partition(".")[0] not in ("torch", "math"):
            self.unknown = self.unknown or f"imports {name}"
        elif target in ("ATTR", "SUPER_ATTR", "METHOD", "FROM", "CONST") and isinstance(name, str):
            self._names.add(name)
            self.custom_names.add(name)
            if target == "CONST":
                return
            if name in MUTATING_METHODS or (name.endswith("_") and not name.endswith("__")):
                self._mutations.append((name, function, on_local))
            elif name in ("checkpoint", "checkpoint_sequential"):
                self._record_checkpointing(function)
            elif name in ("random", "manual_seed", "fork_rng", "autocast", "register_hook"):
                self.unknown = self.unknown or f"uses {name}"

    def _check_mutations(self) -> None:
        """Looks for lasting objects that the mutating methods in the code apply to."""
        for method, function, on_local in self._mutations:
            mutable = CONTAINER_TYPES if method in MUTATING_METHODS else (*CONTAINER_TYPES, Tensor, np.ndarray)
            for value in self.objects.values():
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


def _unwrap_callable(value: object) -> list[object] | None:
    """The function and the bound arguments of a method, a partial or a property; None for other values."""
    if isinstance(value, MethodType | staticmethod | classmethod):
        return [value.__func__, getattr(value, "__self__", None)]
    if isinstance(value, partial):
        return [value.func, *value.args, *value.keywords.values()]
    if isinstance(value, property):
        return [value.fget]
    return [value.func] if isinstance(value, cached_property) else None
