"""Copies a model together with the objects that refer to it.

`copy.deepcopy` is not enough. It drops hooks of tensors and most attributes of optimizers, and a copied hook or loss
would still refer to the original model through its closure and globals. A :class:`Replica` remembers which object
corresponds to which, so an optimizer, a scheduler and a loss can follow their model later.

Objects that do not refer to the model, such as a teacher or a list for logging, are shared by all copies.
"""

from __future__ import annotations

import copy
import types
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gossipsim.spec.given import linked_objects
from gossipsim.spec.introspection.references import (
    ATOMIC_TYPES,
    TENSOR_HOOKS,
    Opaque,
    ReferenceGraph,
    read_closure,
    read_user_globals,
)

Memo = dict[int, Any]
"""Address of an object -> its copy, as for `copy.deepcopy`."""

REPLICA_ATTRIBUTE = "_replica"
"""The attribute of a copied model that holds its :class:`Replica`."""


class Replica(Opaque):
    """The pairs (original, copy) of one copied model.

    The copy of the root module is left out: a reference cycle would keep large models in memory.
    """

    def __init__(self, original: nn.Module, pairs: Iterable[tuple[Any, Any]]) -> None:
        self.original = original
        self.pairs = [pair for pair in pairs if pair[0] is not original]

    def __deepcopy__(self, memo: Memo) -> Replica:
        """The pairs for a deep copy of the model, whose other attributes have been copied before this one."""
        return Replica(self.original, ((old, memo[id(new)]) for old, new in self.pairs if id(new) in memo))


def replicate_model(model: nn.Module) -> nn.Module:
    """A copy of a model whose hooks refer to the copy.

    >>> model = nn.Linear(2, 1)
    >>> other = replicate_model(model)
    >>> rebind_to_model(lambda original=model: original.weight, other)() is other.weight
    True
    """
    with torch.no_grad():
        replica, pairs = _copy_referrers(model, linked_objects, owned=True)
    for old, new in zip(model.parameters(), replica.parameters(), strict=True):  # TorchScript hides and clones them
        new.requires_grad = old.requires_grad
        pairs.append((old, new))
    vars(replica)[REPLICA_ATTRIBUTE] = Replica(model, pairs)
    return replica


def copy_for_model[T](value: T, model: nn.Module, known: Mapping[int, Any] | None = None) -> T:
    """A copy of an optimizer or a scheduler, with its state, that refers to `model` instead of its original.

    Args:
        known: Further copies by the address of their originals.
    """
    result, pairs = _copy_referrers(value, find_counterparts(model) | dict(known or {}), owned=True)
    if (replica := vars(model).get(REPLICA_ATTRIBUTE)) is not None:
        replica.pairs += pairs
    return result


def rebind_to_model[T](function: T, model: nn.Module) -> T:
    """A function or callable that refers to `model` instead of its original; itself if it does not refer to that."""
    memo = find_counterparts(model)
    return _copy_referrers(function, memo, owned=False)[0] if memo else function


def replace_references[T](value: T, replacements: Memo) -> T:
    """A value that refers to other objects, given by the addresses of the old ones. Only their referrers are copied."""
    return _copy_referrers(value, replacements, owned=False)[0]


def find_counterparts(model: nn.Module) -> Memo:
    """The parts of a model by the address of their originals; empty if it is not a copy."""
    memo: Memo = {}
    for module in model.modules():  # wrappers such as LoRA contain a copy
        if (replica := vars(module).get(REPLICA_ATTRIBUTE)) is not None:
            memo |= {id(old): new for old, new in replica.pairs} | {id(replica.original): module}
            buffers = dict(module.named_buffers())  # a change of dtype or device replaces them
            memo |= {id(old): buffers[name] for name, old in replica.original.named_buffers() if name in buffers}
    return memo


def forget_original(model: nn.Module) -> None:
    """Removes the references of a copy to its original."""
    for module in model.modules():
        vars(module).pop(REPLICA_ATTRIBUTE, None)


def list_model_parts(model: nn.Module) -> list[nn.Module | Tensor]:
    return [*model.modules(), *model.parameters(), *model.buffers()]


@contextmanager
def _look_up_functions_in_memo() -> Iterator[None]:
    """A context in which `copy.deepcopy` takes functions and weak references from its memo."""
    internals = vars(copy)
    copiers = dict.fromkeys((types.FunctionType, weakref.ref), lambda value, _: value)
    with (
        mock.patch.dict(internals["_deepcopy_dispatch"], copiers),
        mock.patch.object(copy, "_atomic_types", internals["_atomic_types"].difference(copiers)),
    ):
        yield


@_look_up_functions_in_memo()
def _copy_referrers[T](root: T, known: Memo, *, owned: bool) -> tuple[T, list[tuple[Any, Any]]]:
    """Copies the objects below `root` that refer to `known` ones. Returns the result, and the new pairs.

    Args:
        owned: Whether to copy the whole state of `root`, too.
    """
    graph = ReferenceGraph(root, known)
    anchors = (graph.objects.keys() & known.keys()) | (graph.find_state(root) if owned else set())
    affected = graph.find_referrers(anchors) - known.keys()
    originals = [value for key, value in graph.objects.items() if key in affected]
    memo = {key: value for key, value in graph.objects.items() if key not in affected} | known
    shells = _create_shells(originals, memo)
    result = copy.deepcopy(root, memo)
    for value in shells:
        vars(memo[id(value)]).update(copy.deepcopy(dict(vars(value)), memo))
        if isinstance(value, types.FunctionType):
            _fill_function(value, memo)
    copied = [(value, memo[id(value)]) for value in originals if memo.get(id(value), value) is not value]
    for old, new in copied:
        if isinstance(old, Tensor):
            _copy_hooks(old, new, memo)
    return result, copied


def _create_shells(originals: list[Any], memo: Memo) -> list[Any]:
    """Enters the objects that `copy.deepcopy` would not copy correctly. Returns those whose copies are still empty."""
    functions = [value for value in originals if isinstance(value, types.FunctionType)]
    for function in functions:
        memo[id(function)] = _create_function_shell(function, memo)
    methods = [value for value in originals if isinstance(value, types.MethodType) and value.__func__ in functions]
    references = [value for value in originals if isinstance(value, weakref.ref)]
    owners = [*(method.__self__ for method in methods), *(reference() for reference in references)]
    shells: list[Any] = [*functions]
    for value in (*(value for value in originals if isinstance(value, Optimizer)), *owners):
        if isinstance(value, Optimizer | nn.Module) and id(value) not in memo:
            memo[id(value)] = object.__new__(type(value))
            shells.append(value)
    storages: Memo = {}  # views stay views of each other
    for value in originals:
        if type(value) is Tensor:  # pruning and forward passes leave tensors with a graph
            memo[id(value)] = copy.deepcopy(value if value.is_leaf else value.detach(), storages)
    for reference in references:
        memo[id(reference)] = weakref.ref(copy.deepcopy(reference(), memo))
    for method in methods:
        memo[id(method)] = types.MethodType(memo[id(method.__func__)], copy.deepcopy(method.__self__, memo))
    return shells


class _CopiedGlobals(dict[str, Any]):
    """The global variables of a copied function: its own ones, and the current values of all others."""

    def __init__(self, original: dict[str, Any]) -> None:
        super().__init__({name: value for name, value in original.items() if name.startswith("__")})
        self._original = original

    def __missing__(self, name: str) -> Any:
        return self._original[name]

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or name in self._original  # a copy can be copied again


def _is_copied(value: object, memo: Memo) -> bool:
    return not isinstance(value, ATOMIC_TYPES) and memo.get(id(value)) is not value


def _create_function_shell(function: types.FunctionType, memo: Memo) -> types.FunctionType:
    """A function with the same code. It has its own variables for copied objects, and shares the others."""
    variables = zip(function.__closure__ or (), read_closure(function).values(), strict=True)
    cells = tuple(types.CellType() if _is_copied(value, memo) else cell for cell, value in variables)
    scope = function.__globals__
    if any(_is_copied(value, memo) for value in read_user_globals(function).values()):
        scope = _CopiedGlobals(scope)
    return types.FunctionType(function.__code__, scope, function.__name__, None, cells or None)


def _fill_function(function: types.FunctionType, memo: Memo) -> None:
    new = memo[id(function)]
    new.__defaults__, new.__kwdefaults__ = copy.deepcopy((function.__defaults__, function.__kwdefaults__), memo)
    for cell, value in zip(new.__closure__ or (), read_closure(function).values(), strict=True):
        if _is_copied(value, memo):
            cell.cell_contents = copy.deepcopy(value, memo)
    for name, value in read_user_globals(function).items():
        if _is_copied(value, memo):
            new.__globals__[name] = copy.deepcopy(value, memo)


def _copy_hooks(old: Tensor, new: Tensor, memo: Memo) -> None:
    """Copies the hooks of a tensor, and the attributes of a parameter."""
    if isinstance(old, nn.Parameter):
        vars(new).update(copy.deepcopy(dict(vars(old)), memo))
    if not new.requires_grad:
        return
    for attribute, register in TENSOR_HOOKS.items():
        for hook in (getattr(old, attribute, None) or {}).values():
            getattr(new, register)(copy.deepcopy(hook, memo))
