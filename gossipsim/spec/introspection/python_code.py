"""Reads the Python code of models, losses and schedulers, without running it.

A trial shows what code does now. Only its text shows that it counts its calls, and may do something else later.
:func:`read_code` follows the names that a function uses to other functions and objects. It does not enter PyTorch.

Its :class:`CodeReport` has three grades, and engines differ in those that they accept:

    state          the code changes objects that outlive a call, so nodes cannot share it
    unknown        it calls something that is not known to be free of effects
    untraceable    a forward pass does more than call PyTorch, so machine code cannot replace it

Code without the first two is *pure*. Checks call only pure losses, steps, metrics, objectives and oracles; see
:func:`may_call`.
"""

from __future__ import annotations

import builtins
import gc
import io
import sys
import weakref
from collections import ChainMap, UserDict, UserList, deque
from collections.abc import Callable, Collection, Iterable, Iterator, MappingView
from dataclasses import dataclass, field
from functools import partial
from types import (
    BuiltinFunctionType,
    FunctionType,
    MappingProxyType,
    MethodDescriptorType,
    ModuleType,
    WrapperDescriptorType,
)
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.spec.introspection.bytecode import (
    Action,
    Operation,
    list_dotted_reads,
    list_operations,
    may_change_alias,
    passes_keyword,
)
from gossipsim.spec.introspection.references import CONTAINERS, list_call_parts, list_defaults, read_closure
from gossipsim.spec.introspection.traceable import TRACEABLE_BUILTINS, check_forward
from gossipsim.utils.attributes import get_attributes, iter_slots
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.torch_private import get_buffer_slots, get_forward_hooks
from gossipsim.utils.trials import is_trial
from gossipsim.utils.user_code import is_user_file

CONSTANT_TYPES = (type(None), int, float, complex, str, bytes, torch.dtype, torch.device, np.generic)
"""Values that cannot change, and lead to no code."""

CONTAINER_WRAPPERS = (UserDict, UserList, ChainMap, MappingProxyType, MappingView)
"""They keep their entries in other containers, and no code that is read names these."""

PURE_PACKAGES = frozenset(
    {"torch", "numpy", "scipy", "math", "operator", "_operator", "functools", "_functools", "itertools", "typing"}
    | {"collections"}
)
"""Packages whose functions change only their arguments, so their code is not read. The exceptions are found by name."""

IMPURE_MODULES = (
    *("torch.distributed", "torch.hub", "torch.multiprocessing", "torch.onnx", "torch.profiler", "torch.random"),
    *("torch.utils.tensorboard", "torch.utils.data.dataloader", "torch.quasirandom", "scipy.io"),
)
"""The parts of pure packages that write files, reach other processes, or seed or advance generators."""

WRITING_NAMES = frozenset(
    {"save", "savez", "savez_compressed", "savetxt", "savemat", "save_npz", "mmwrite", "tofile", "dump", "memmap"}
    | {"open_memmap", "from_file", "distributed", "hub", "tensorboard"}
)
"""The members of pure packages that lead to files or to other processes."""

PURE_BUILTINS = (
    TRACEABLE_BUILTINS
    | {"abs", "all", "any", "callable", "divmod", "getattr", "hasattr", "issubclass", "iter"}
    | {"max", "min", "next", "pow", "repr", "round", "sorted", "sum"}
)
"""The builtins without effects. Others, such as `print` or `open`, must run once per node."""

GLOBAL_STATE_NAMES = ("random", "rvs", "manual_seed", "set_rng_state", "fork_rng", "autocast", "register_hook")
"""Members of pure packages that do have a hidden state: a generator, the precision, or the hooks of a tensor."""

IMPLICIT_METHODS = ("forward", "__call__", "__getattr__", "__getitem__", "__iter__", "__enter__", "__exit__")
"""Methods that run although no code names them."""

MUTATING_METHODS = frozenset(
    {"append", "appendleft", "extend", "insert", "add", "update", "setdefault"}
    | {"pop", "popleft", "popitem", "remove", "discard", "clear", "reverse", "rotate"}
)
"""Methods that change a container. Those that change a tensor end with an underscore."""

ARRAY_WRITERS = frozenset({"fill", "put", "copyto", "putmask", "place", "at"})
"""Functions and methods of numpy that change an array, like the keyword `out`."""

_FILE_METHODS = frozenset({"write", "writelines", "close", "seek", "truncate", "buffer", "fileno"})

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


@dataclass(eq=False)
class CodeReport:
    """Properties of all code that calls of some objects can reach. Each text names the first finding of its kind.

    Attributes:
        state: How the code changes Python objects that outlive a call, or None.
        unknown: Something that is not known to be free of effects, or None.
        python_effect: The first of these two that is not just a change to a tensor, which a trace can see; or None.
        untraceable: What the forward pass of a module among the roots does that a trace would miss, or None.
        autograd_function: The name of a custom autograd function that it uses, or None.
        checkpoints: Whether it uses activation checkpointing.
        objects: The objects that it can reach, by their id.
        custom_names: The attributes and strings in code that is not built in.
        variables: Name, getter and value of each global, enclosing and class variable that it reads as a constant.
        lookups: The getters of all such variables, whatever their values, and of attributes in `__slots__`.
    """

    state: str | None = None
    unknown: str | None = None
    python_effect: str | None = None
    untraceable: str | None = None
    autograd_function: str | None = None
    checkpoints: bool = False
    objects: dict[int, object] = field(default_factory=dict)
    custom_names: set[str] = field(default_factory=set)
    variables: list[tuple[str, Callable[[], object], object]] = field(default_factory=list)
    lookups: list[Callable[[], object]] = field(default_factory=list)

    def describe_variables(self) -> tuple[str, ...]:
        """The values of the variables when the code was read."""
        return tuple(repr(value) for _, _, value in self.variables)

    def find_changed_variable(self) -> str | None:
        """The name of a variable that has another value by now, or None."""
        for name, read, value in self.variables:
            if (current := read()) is not value and repr(current) != repr(value):
                return name
        return None


def read_code(roots: Iterable[object], buffers: Iterable[str] = (), *, may_print: bool = False) -> CodeReport:
    """The report on some modules, functions or other callables.

    Args:
        buffers: Names of attributes that may change, because engines keep track of them.
        may_print: Whether `print` counts as free of effects.
    """
    roots = list(roots)
    report = _CodeReader(buffers, may_print=may_print).read(roots)
    for model in roots:
        if isinstance(model, nn.Module):
            for obstacle in map(check_forward, model.modules()):
                report.untraceable = report.untraceable or obstacle
    return report


def may_call(
    *functions: object, own_attributes: Collection[str] = (), copied: Iterable[nn.Module] = (), may_print: bool = False
) -> bool:
    """Whether a check may call these losses, steps, metrics, objectives or oracles: their code shows no effects.

    An object stands for its call. Pass its other methods one by one. None is ignored.

    Args:
        own_attributes: Names of attributes that the code may assign to.
        copied: Modules of which only copies run, so BatchNorm may update its statistics.
        may_print: Whether the check uses :func:`~gossipsim.utils.trials.call_muted`.

    >>> may_call(torch.nn.functional.mse_loss), may_call(torch.save), may_call(print)
    (True, False, False)
    """
    code = _CodeReader(own_attributes, may_print=may_print).read(functions, stops_at_effect=True)
    modules = [value for value in code.objects.values() if isinstance(value, nn.Module)]
    if hooks := [hook for module in modules for hook in get_forward_hooks(module)]:
        code = _CodeReader(own_attributes, may_print=may_print).read([*functions, *hooks], stops_at_effect=True)
    if code.state or code.unknown or code.autograd_function:  # the code of an autograd function is not read
        return False
    if any(map(_updates_statistics, set(modules).difference(copied))):
        return False
    return not any(_changes_in_call(value, code.custom_names) for value in code.objects.values())


def list_attributes_set_on_locals(functions: Iterable[FunctionType]) -> set[str]:
    """The names of the attributes that functions assign on their local variables, such as `self`."""
    operations = [operation for function in functions for operation in list_operations(function.__code__)]
    return {name for action, name, on_local, _ in operations if action is Action.SET_ATTRIBUTE and on_local}


def may_construct(classes: Iterable[type]) -> bool:
    """Whether the user's constructors of these classes show no effects, besides setting their own attributes."""
    bases = {base for cls in classes for base in cls.__mro__}
    constructors = [f for base in bases if isinstance(f := vars(base).get("__init__"), FunctionType)]
    constructors = [f for f in constructors if is_user_file(f.__code__.co_filename)]
    code = _CodeReader(list_attributes_set_on_locals(constructors)).read(constructors, stops_at_effect=True)
    return not (code.state or code.unknown)


def list_used_names(*functions: object) -> set[str]:
    """The names in the user's code that some functions reach, and those of the parts of PyTorch that they reach.

    They hint at what a function does that no check may call.

    >>> {"BCEWithLogitsLoss", "autograd"} <= list_used_names(nn.BCEWithLogitsLoss(), torch.autograd.grad)
    True
    """
    names: set[str] = set()
    for value in _CodeReader(()).read(functions).objects.values():
        if isinstance(value, FunctionType) and is_user_file(value.__code__.co_filename):
            names.update(operation.name for operation in list_operations(value.__code__))
        elif isinstance(value, FunctionType | type) and get_package(value) == "torch":
            names |= {value.__name__, value.__module__.rpartition(".")[2]}
    return names


def _updates_statistics(module: nn.Module) -> bool:
    return module.training and bool(getattr(module, "track_running_stats", False))


def _changes_in_call(value: object, names: set[str]) -> bool:
    """Whether PyTorch changes an object that the code reaches, such as a discriminator and its optimizer."""
    if isinstance(value, torch.optim.Optimizer | torch.optim.lr_scheduler.LRScheduler):
        return not names.isdisjoint({"step", "zero_grad"})
    if isinstance(value, nn.Module):
        return not names.isdisjoint({"backward", "load_state_dict", "train"})
    return isinstance(value, Tensor) and value.requires_grad and "backward" in names


class _Mutation(NamedTuple):
    """A call such as `x.append(...)`. Bytecode shows the method, but not the object."""

    method: str
    function: FunctionType
    on_local: bool


class _CodeReader:
    """Fills one report.

    Bytecode does not show the owner of an attribute. So every name that any function uses is looked up on every object
    that has been reached, until neither adds anything.

    Each `_visit` and `_read` method examines a value, and returns the values that it leads to. The `_check` methods
    judge what the code does, and the `_record` methods write the findings into the report.
    """

    def __init__(self, buffers: Iterable[str], *, may_print: bool = False) -> None:
        self._may_print = may_print
        self._has_output = False
        self._roots: set[int] = set()
        self._report = CodeReport()
        self._buffers = set(buffers)
        self._names = set(IMPLICIT_METHODS)
        self._owners: list[object] = []
        self._read_owners = 0  # on this many owners, the `_read_names` have been looked up
        self._read_names: set[str] = set()
        self._mutations: list[_Mutation] = []
        self._function_count = 0

    def read(self, roots: Iterable[object], *, stops_at_effect: bool = False) -> CodeReport:
        """With `stops_at_effect`, the report is complete only for pure code. A whole library takes a second to read."""
        objects = self._report.objects
        pending = deque(roots)
        self._roots = set(map(id, pending))
        while pending:
            if stops_at_effect and (self._report.state or self._report.unknown):
                return self._report
            value = pending.popleft()
            if not isinstance(value, CONSTANT_TYPES) and id(value) not in objects:
                objects[id(value)] = value
                pending.extend(self._visit_value(value))
            if not pending:
                pending.extend(self._read_attributes())
        self._check_mutations()
        if self._has_output and not self._report.custom_names.isdisjoint(_FILE_METHODS):
            self._record_unknown("uses a file")
        return self._report

    def _visit_value(self, value: object) -> Iterable[object]:
        if (name := _find_impure_member(value)) is not None:
            self._record_unknown(f"uses {name}")
        if isinstance(value, FunctionType):
            return self._visit_function(value)
        if isinstance(value, (*CONTAINERS, tuple)):
            return self._visit_container(value)
        if isinstance(value, partial):  # code may name its `keywords`
            self._owners.append(value)
        if (parts := list_call_parts(value)) is not None:
            return parts
        if isinstance(value, weakref.ref):  # recurrent layers refer to their weights in this way
            return [value()]
        if self._may_print and _is_output(value):  # for `print(..., file=log)`; its own methods have effects
            self._has_output = True
        elif isinstance(value, Iterator | torch.Generator):
            self._record_state(f"advances a {type(value).__name__} object")
        elif isinstance(value, type) and issubclass(value, torch.autograd.Function):
            self._report.autograd_function = value.__name__
        elif not isinstance(value, Tensor | np.ndarray | torch.optim.Optimizer):
            return self._visit_object(value)
        return ()

    def _visit_container(self, container: Iterable[object]) -> Iterator[object]:
        yield from container.values() if isinstance(container, dict) else container
        if get_package(container) not in ("builtins", "collections", "torch"):  # a subclass has attributes and methods
            yield from self._visit_object(container)

    def _visit_object(self, value: object) -> Iterator[object]:
        package = get_package(value)
        if isinstance(value, CONTAINER_WRAPPERS):
            yield from gc.get_referents(value)
        if "random" in _get_module_name(value).split(".") and package != "torch":
            self._record_unknown("uses numpy.random or random")
        elif isinstance(value, BuiltinFunctionType):
            if not isinstance(value.__self__, ModuleType):
                yield value.__self__
            if package not in PURE_PACKAGES and not (package == "builtins" and value.__name__ in PURE_BUILTINS):
                self._record_unknown(f"calls {value.__name__}")
        elif isinstance(value, MethodDescriptorType | WrapperDescriptorType):  # of a compiled class, as in SQLite
            if get_package(value.__objclass__) not in PURE_PACKAGES | {"builtins"}:
                self._record_unknown(f"calls {value.__qualname__}")
        elif not isinstance(value, type | ModuleType):
            self._owners.append(value)
            yield type(value)
            if isinstance(value, nn.Module):
                yield from value.children()
                yield from (buffer for name, buffer in get_buffer_slots(value).items() if name not in self._buffers)
            if package in PURE_PACKAGES:  # its code is not read, so no name leads to these
                yield from _list_callbacks(value)
        elif package not in PURE_PACKAGES and package != "builtins":
            self._owners.append(value)
            yield from value.__bases__ if isinstance(value, type) else ()

    def _read_attributes(self) -> Iterator[object]:
        """The attributes of all objects so far that any code so far names, except those that were already read."""
        new_names = self._names - self._read_names
        for index, owner in enumerate(self._owners):
            names = new_names if index < self._read_owners else self._names
            for name, _ in iter_slots(owner):
                if name in names:
                    self._report.lookups.append(partial(getattr, owner, name, None))
                    yield getattr(owner, name, None)
            if isinstance(owner, partial) and "keywords" in names:
                yield owner.keywords
            attributes = get_attributes(owner)
            for name in sorted(attributes.keys() & names):
                if isinstance(owner, type | ModuleType):
                    self._watch_variable(name, partial(attributes.get, name))
                yield attributes[name]
            if isinstance(owner, type):  # it may get its own value for a name that it inherits
                inherited = {name for base in owner.__mro__[1:] for name in vars(base).keys() & names}
                self._report.lookups += [partial(attributes.get, name) for name in inherited - attributes.keys()]
        self._read_names |= new_names
        self._read_owners = len(self._owners)

    def _visit_function(self, function: FunctionType) -> Iterator[object]:
        package = get_package(function)
        yield getattr(function, "__wrapped__", None)
        if function is is_trial and not self._may_print:  # it guards effects, which a trace would miss
            self._record_unknown("calls is_trial")
        elif package == "gossipsim":  # our code is pure, but it calls methods and functions of the user
            self._names.update(function.__code__.co_names)
            yield from filter(callable, read_closure(function).values())
        elif package not in PURE_PACKAGES:
            self._function_count += 1
            if package in sys.stdlib_module_names or self._function_count > MAX_FUNCTIONS:
                self._record_unknown(f"calls {package}.{function.__qualname__}")
                return
            yield from list_defaults(function)
            if passes_keyword(function.__code__, "out"):
                self._mutations.append(_Mutation("out", function, on_local=True))
            if may_change_alias(function.__code__, self._list_lasting_parameters(function)):
                self._mutations.append(_Mutation("__iadd__", function, on_local=True))
            for operation in list_operations(function.__code__):
                if operation.action is Action.READ_VARIABLE:
                    yield self._read_variable(function, operation.name)
                else:
                    self._check_operation(function, operation)

    def _list_lasting_parameters(self, function: FunctionType) -> frozenset[str]:
        """A batch does not last, unlike the object of a method, a default, or what a helper gets."""
        is_entry = function.__name__ in ("forward", "__call__") or id(function) in self._roots
        parameters = get_signature(function, follow_wrapped=False).parameters.values()
        return frozenset(p.name for p in parameters if not is_entry or p.name == "self" or p.default is not p.empty)

    def _read_variable(self, function: FunctionType, name: str) -> object:
        """The value of a global or enclosing variable."""
        if name in function.__code__.co_freevars:
            value = self._watch_variable(name, lambda: read_closure(function).get(name))
        else:
            value = self._watch_variable(name, partial(function.__globals__.get, name, vars(builtins).get(name)))
        if self._may_print and name == "print" and value is builtins.print and name not in function.__globals__:
            return None
        if value is sys.modules["gossipsim"]:
            return self._read_exports(function, name)
        if isinstance(value, FunctionType) and value.__module__ == "torch.utils.checkpoint":
            self._record_checkpointing(function)
        elif value is setattr:
            self._record_state_change(function, "calls setattr")
        return value

    def _read_exports(self, function: FunctionType, alias: str) -> tuple[object, ...]:
        """What a function names through our package, as in `gs.compression.TopK`.

        The package itself would lead, through its lazy imports, to every module in the process. That takes seconds.
        """
        paths = [path[1:] for path in list_dotted_reads(function.__code__) if path[0] == alias] or [()]
        if self._may_print:  # the user's guard of a print
            paths = [path for path in paths if path != ("is_trial",)]
        for path in paths:
            self._record_unknown(f"uses {'.'.join(('gossipsim', *path))}")  # it may be a call that trains and writes
        return tuple(export for path in paths for export in _list_exports(path))

    def _watch_variable(self, name: str, read: Callable[[], object]) -> object:
        value = read()
        self._report.lookups.append(read)
        if isinstance(value, (*CONSTANT_TYPES, tuple)):
            self._report.variables.append((name, read, value))
        return value

    def _check_operation(self, function: FunctionType, operation: Operation) -> None:
        action, name, _, on_new = operation
        if action is Action.SET_VARIABLE or (action is Action.SET_ATTRIBUTE and name not in self._buffers):
            self._record_state_change(function, f"assigns to {name}")
        elif action in (Action.SET_ITEM, Action.DELETE_ITEM):
            if not on_new:
                self._mutations.append(_Mutation("__setitem__", function, on_local=False))
        elif action is Action.IMPORT and name.partition(".")[0] not in ("torch", "math"):
            self._record_unknown(f"imports {name}")
        elif action in (Action.READ_ATTRIBUTE, Action.READ_TEXT):  # a text may be the argument of `getattr`
            self._names.add(name)
            self._report.custom_names.add(name)
            if action is Action.READ_ATTRIBUTE:
                self._check_attribute(function, operation)

    def _check_attribute(self, function: FunctionType, operation: Operation) -> None:
        name = operation.name
        is_in_place = name.endswith("_") and not name.endswith("__")
        if name in ARRAY_WRITERS:
            self._mutations.append(_Mutation("out", function, on_local=True))
        elif is_in_place or name in MUTATING_METHODS:
            if not operation.on_new:
                self._mutations.append(_Mutation(name, function, operation.on_local))
        elif name in ("checkpoint", "checkpoint_sequential"):
            self._record_checkpointing(function)
        elif name in GLOBAL_STATE_NAMES or name in WRITING_NAMES:
            self._record_unknown(f"uses {name}")

    def _check_mutations(self) -> None:
        """Looks for lasting objects that the mutating methods in the code apply to."""
        by_type = {type(value): value for value in self._report.objects.values()}  # a library reaches thousands
        for method, function, on_local in dict.fromkeys(self._mutations):
            mutable = CONTAINERS if method in MUTATING_METHODS else (*CONTAINERS, Tensor, np.ndarray)
            for value in by_type.values():
                if not isinstance(value, mutable):
                    continue
                applies = not isinstance(value, CONTAINERS) if method == "out" else hasattr(value, method)
                if not applies:
                    continue
                change = f"may change a {type(value).__name__} with {method}"
                python_effect = self._report.python_effect
                if on_local or (method == "__setitem__" and not isinstance(value, CONTAINERS)):
                    self._record_unknown(change)  # usually a temporary object
                else:
                    self._record_state_change(function, change)
                if isinstance(value, Tensor):
                    self._report.python_effect = python_effect

    def _record_state(self, finding: str) -> None:
        self._report.state = self._report.state or finding
        self._report.python_effect = self._report.python_effect or finding

    def _record_unknown(self, finding: str) -> None:
        self._report.unknown = self._report.unknown or finding
        self._report.python_effect = self._report.python_effect or finding

    def _record_state_change(self, function: FunctionType, change: str) -> None:
        finding = f"{change} in {function.__name__}"
        if is_user_file(function.__code__.co_filename):
            self._record_state(finding)
        else:  # a library has caches and unused branches, so its text proves little
            self._record_unknown(finding)

    def _record_checkpointing(self, function: FunctionType) -> None:
        if is_user_file(function.__code__.co_filename):
            self._report.checkpoints = True
        else:
            self._record_unknown("may use activation checkpointing")


def _is_output(value: object) -> bool:
    if value is sys.stdout or value is sys.stderr:
        return True
    return isinstance(value, io.TextIOBase) and not value.closed and not value.readable()


def _list_exports(path: tuple[str, ...]) -> list[object]:
    """The objects that a dotted name in our package refers to.

    The search stops at the first class, function or other value, so `strategies.FedAvg.round` gives `FedAvg`. An empty
    path, as in `getattr(gs, name)`, gives all imported subpackages.
    """
    value: object = sys.modules["gossipsim"]
    if not path:
        return [part for part in vars(value).values() if isinstance(part, ModuleType) and is_built_in(part)]
    for name in path:
        if isinstance(value, ModuleType):
            value = getattr(value, name, None)
    return [value]


def _find_impure_member(value: object) -> str | None:
    """The name of a function, class, object or module of a pure package that has effects; None for other values."""
    if get_package(value) not in PURE_PACKAGES:
        return None
    module = _get_module_name(value)
    if module.startswith(IMPURE_MODULES):
        return module
    name = getattr(value, "__name__", None) if callable(value) else None
    return name if isinstance(name, str) and name in WRITING_NAMES else None


def _list_callbacks(instance: object) -> Iterator[object]:
    """What an object of a pure package may call, such as a cached function or the parts of a schedule."""
    for name, attribute in get_attributes(instance).items():
        for entry in attribute if isinstance(attribute, list) else [attribute]:
            if isinstance(entry, torch.optim.lr_scheduler.LRScheduler):
                yield from (entry.step, entry.get_lr)
            elif callable(entry) and name not in IGNORED_ATTRIBUTES:
                yield entry
