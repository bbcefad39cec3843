"""Finds the changes that a run cannot follow: of tensors that are not buffers, and of numbers outside of the model."""

from __future__ import annotations

import inspect
import itertools
import math
import random
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from functools import partial
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.spec.introspection.identity import identify_object
from gossipsim.spec.introspection.log_variables import UNTRACKED, Variable, find_user_functions
from gossipsim.spec.introspection.references import (
    ATOMIC_TYPES,
    MAX_ENTRIES,
    find_reachable,
    list_referents,
    read_closure,
    read_user_globals,
)
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.tensor_changes import is_sparse, read_state, read_values
from gossipsim.utils.torch_private import get_forward_hooks, list_non_persistent_buffers
from gossipsim.utils.user_code import is_user_file, is_user_object

MAX_NUMBERS = 64
"""A longer list or dict is data or a log, and is not searched for counters."""

MAX_DEPTH = 2
"""The search for counters goes as deep as `state.counts["step"]`."""

_OF_EVERY_MODULE = frozenset(vars(nn.Module()))

_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)


class ModelTensors:
    """Notes the parameters of a model, and its sparse tensors, which checkpoints omit."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._parameters = dict(model.named_parameters())
        self._before = self._read_sparse_tensors()

    def list_replaced(self) -> list[str]:
        """The names that now belong to another parameter. Frozen ones are read by name, so they may be replaced."""
        replaced = []
        for name, parameter in self._model.named_parameters():
            original = self._parameters.get(name, parameter)
            if original is not parameter and (original.requires_grad or parameter.requires_grad):
                replaced.append(name)
        return replaced

    def list_changed(self) -> list[str]:
        """The sparse tensors that have changed since. New ones, such as a kept output, do not count."""
        if not self._before:
            return []
        return [name for name, state in self._read_sparse_tensors().items() if self._before.get(name, state) != state]

    def _read_sparse_tensors(self) -> dict[str, object]:
        states = {}
        for path, module in self._model.named_modules():
            for name, value in (vars(module) | dict(module.named_buffers(recurse=False))).items():
                if type(value) is Tensor and value.is_leaf and is_sparse(value):
                    states[f"{path}.{name}".lstrip(".")] = read_values(value)
        return states


class _Found(NamedTuple):
    """A tensor, and all variables that hold it."""

    tensor: Tensor
    variables: set[Variable]


class OutsideTensors:
    """Notes the tensors that a loss or a training step and the nodes' models can reach, except the models' own."""

    def __init__(self, loss: object, models: Sequence[nn.Module]) -> None:
        self._loss = loss
        self._models = models
        self._before = {path: read_state(found.tensor) for path, found in self._find_tensors().items()}

    def find_changed(self) -> dict[str, set[Variable]]:
        """The names whose tensors have changed since, each with the variables that hold these tensors.

        New tensors, such as the entries of a log, do not count.
        """
        changed: dict[str, set[Variable]] = {}
        for path, (tensor, variables) in self._find_tensors().items():
            if path in self._before and self._before[path] != read_state(tensor):
                changed.setdefault(path[0], set()).update(variables)
        return changed

    def list_new(self) -> list[str]:
        """The names that have gained a tensor since."""
        return sorted({path[0] for path in self._find_tensors() if path not in self._before})

    def _find_tensors(self) -> dict[tuple[str, ...], _Found]:
        """Each tensor by its path, which begins with the name of a variable."""
        classes = dict.fromkeys(type(module) for module in self._models[0].modules())
        methods = [list(vars(cls).values()) for cls in (*classes, type(self._loss)) if is_user_object(cls)]
        reachable = list(find_reachable([self._loss, methods]).values())

        modules = [module for model in self._models for module in model.modules()]
        skipped = [*modules, *_list_hook_outputs([*reachable, *modules])]
        for model in self._models:
            skipped += [*model.parameters(), *model.buffers()]
        visited = set(map(id, skipped))

        owner = getattr(self._loss, "__self__", self._loss)
        members = _list_members(owner)
        if isinstance(self._loss, nn.Module):  # in other modules, plain attributes are mostly outputs and caches
            members += [(name, value) for name, value in vars(self._loss).items() if isinstance(value, Tensor)]
        waiting: deque[tuple[tuple[str, ...], Variable, Any]] = deque()
        waiting.extend(((name,), _spell_member(owner, UNTRACKED, name), value) for name, value in members)
        for holder in reachable:
            waiting.extend(((name,), Variable(name), value) for name, value in _list_variables(holder))
        tensors = {}
        aliases: dict[int, set[Variable]] = defaultdict(set)
        while waiting:
            path, variable, value = waiting.popleft()
            if isinstance(value, Tensor):  # a teacher reads its parameters without naming them
                aliases[id(value)].add(UNTRACKED if isinstance(value, nn.Parameter) else variable)
            if isinstance(value, ATOMIC_TYPES) or id(value) in visited:
                continue
            visited.add(id(value))
            if not isinstance(value, Tensor):
                for name, member in _list_members(value):
                    waiting.append(((*path, name), _spell_member(value, variable, name), member))
            elif value.grad_fn is None or value.ndim > 0:  # a scalar with a gradient is a loss that is kept for a log
                tensors[path] = _Found(value, aliases[id(value)])
        return tensors


def _spell_member(holder: object, variable: Variable, name: str) -> Variable:
    """How the source refers to an entry or an attribute of the object in a variable."""
    if isinstance(holder, dict) and variable.key is None and name in holder:
        return Variable(variable.name, name)
    if isinstance(holder, dict | list | tuple):
        return variable
    if isinstance(holder, nn.Module) and not is_user_object(type(holder)):
        return UNTRACKED
    return Variable(f".{name}")


def _list_variables(value: object) -> list[tuple[str, Any]]:
    """The outer variables and the defaults of a user's function, or the arguments of a partial."""
    if isinstance(value, partial):
        positional = [(type(argument).__name__, argument) for argument in value.args]
        return [*positional, *value.keywords.items()]
    if not inspect.isfunction(value) or not is_user_file(value.__code__.co_filename):
        return []
    parameters = get_signature(value, follow_wrapped=False).parameters
    defaults = {name: parameter.default for name, parameter in parameters.items()}
    return list((read_user_globals(value) | read_closure(value) | defaults).items())


def _list_members(value: Any) -> list[tuple[str, Any]]:
    """The entries or attributes of an object that may hold state of the training."""
    cls = type(value)
    if hasattr(cls, "update") and (hasattr(cls, "compute") or hasattr(cls, "reset")):  # a metric only observes
        return []
    if isinstance(value, nn.Module):
        return _list_module_members(value)
    if isinstance(value, dict | list | tuple):
        if len(value) > MAX_ENTRIES:
            return []
        entries = value.items() if isinstance(value, dict) else enumerate(value)
        return [(str(key), entry) for key, entry in entries]
    if isinstance(value, SimpleNamespace) or is_user_object(cls):
        return list(get_attributes(value).items())
    return []


def _list_module_members(module: nn.Module) -> list[tuple[str, Any]]:
    """The children and tensors of a module, except those that the forward pass of a constant teacher writes."""
    members: list[tuple[str, Any]] = list(module.named_children())
    clips_weights = isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None
    if not clips_weights:
        members += module.named_parameters(recurse=False)
    buffers = module.named_buffers(recurse=False)
    if not getattr(module, "training", False):  # a frozen TorchScript module has no mode
        caches = list_non_persistent_buffers(module)  # such as positions, which grow with the longest input
        members += [(name, buffer) for name, buffer in buffers if name not in caches]
    elif not getattr(module, "track_running_stats", False):  # in training mode, BatchNorm reads no statistics
        members += buffers
    return members


def _list_hook_outputs(objects: Sequence[object]) -> Iterator[object]:
    """The objects in which forward hooks may leave a layer's output, as in distillation. Each step overwrites it."""
    for module in objects:
        if isinstance(module, nn.Module):
            for hook in get_forward_hooks(module):
                yield from (part for part in (hook, *list_referents(hook)) if not isinstance(part, nn.Module))


class Number(NamedTuple):
    """A number outside of the model.

    Attributes:
        name: For messages, such as `stats["loss"]`.
        is_member: Whether it lies within an object that a variable refers to.
    """

    name: str
    variable: Variable
    is_member: bool


class SharedNumbers:
    """Reads the numbers in the attributes of some losses, and in the variables of the user's functions in some code.

    All nodes of a process share these numbers and random generators, because they lie outside of the model.
    """

    def __init__(self, losses: Sequence[object], code: Sequence[object]) -> None:
        self._losses = losses
        self._functions = find_user_functions(code)[0]

    def read(self) -> dict[Number, float | str]:
        """The present values. The state of a generator is a digest, and NaN is a text, so that it equals itself."""
        waiting: deque[tuple[Number, Any, int]] = deque()
        for loss in self._losses:
            for name, value in get_attributes(loss).items():
                if not isinstance(loss, nn.Module) or name not in _OF_EVERY_MODULE:
                    waiting.append((Number(name, _spell_attribute(loss, name), False), value, 0))
        for function in self._functions:
            for name, value in _list_variables(function):
                waiting.append((Number(name, Variable(name), False), value, 0))

        numbers = {}
        while waiting:
            number, value, depth = waiting.popleft()
            if (reading := _read_number(value)) is not None:
                numbers[number] = reading
            elif depth < MAX_DEPTH:
                waiting.extend((*entry, depth + 1) for entry in _list_entries(number, value))
        return numbers


def _spell_attribute(holder: object, name: str) -> Variable:
    owners = [] if isinstance(holder, type) else [type(holder)]  # all subclasses see the attribute of a class
    return Variable(f".{name}", owners=frozenset(owners))


def _read_number(value: Any) -> float | str | None:
    if isinstance(value, _GENERATORS):
        return identify_object(value).digest
    if isinstance(value, itertools.count):
        return str(value)
    is_scalar = (type(value) is Tensor and value.is_cpu and not is_sparse(value)) or type(value) is np.ndarray
    if isinstance(value, np.number) or (is_scalar and math.prod(value.shape) == 1):
        value = value.item()
    if not isinstance(value, int | float):
        return None
    return "nan" if value != value else value  # noqa: PLR0124  a large integer cannot be passed to `isnan`


def _list_entries(holder: Number, value: Any) -> Iterator[tuple[Number, object]]:
    """What a small container, or an object, class or module of the user holds."""
    if isinstance(value, dict | list) and len(value) <= MAX_NUMBERS:
        # Other keys are often the nodes' models, each with a count of its own.
        entries = enumerate(value) if isinstance(value, list) else [(k, v) for k, v in value.items() if type(k) is str]
        for key, entry in entries:
            variable = holder.variable._replace(key=holder.variable.key or str(key))
            yield Number(f"{holder.name}[{key!r}]", variable, True), entry
    is_namespace = isinstance(value, SimpleNamespace | Namespace)
    is_own = is_user_object(value if isinstance(value, type | ModuleType | FunctionType) else type(value))
    if (is_namespace or is_own) and not isinstance(value, nn.Module):
        for name, member in get_attributes(value).items():
            if not name.startswith("__"):
                yield Number(f"{holder.name}.{name}", _spell_attribute(value, name), True), member
