"""Keeps the references between the user's callbacks, loss, training step, metrics, model, objectives and oracles.

Runs and nodes work on copies of the user's objects. A copy of something that two of them share would cut their link,
and methods that find it in a global variable cannot be redirected at all. So what is shared is not copied. Its state is
noted instead, and put back before each run and after the last one. :mod:`~gossipsim.spec.objects.handles` of other
libraries are not copied either. The noise of a problem is not put back; see :mod:`~gossipsim.spec.objects.generators`.
"""

from __future__ import annotations

import inspect
import types
from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from gossipsim.spec.given import is_scheduler, linked_objects, model_constants
from gossipsim.spec.introspection.references import (
    ATOMIC_TYPES,
    CONTAINERS,
    ReferenceGraph,
    Snapshot,
    find_objects,
    list_assigned_variables,
    list_referents,
    read_closure,
    read_globals,
)
from gossipsim.spec.objects.generators import (
    forget_generators,
    is_generator,
    note_generator,
    watch_generator,
)
from gossipsim.spec.objects.handles import is_handle, works_across_forks
from gossipsim.spec.objects.model_constants import is_constant, name_parts
from gossipsim.spec.objects.replicas import list_model_parts
from gossipsim.spec.objects.state import GENERATORS
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.user_code import is_user_file, is_user_object

_LINKS = (tuple, types.FunctionType, types.MethodType, partial)
"""Types that lead to state, but have none."""

_ARRAYS = (Tensor, np.ndarray)
_STATE = (*CONTAINERS, *_ARRAYS, *GENERATORS, nn.Module, torch.optim.Optimizer, types.SimpleNamespace)
"""Types of libraries whose state can be put back. Others, such as loggers, may have files and threads."""


class Group(NamedTuple):
    """How the callbacks of a run relate to its other objects.

    Attributes:
        steers_training: Whether the model or a function of the task shares one of the passed objects with them.
        trained_part: The name of a part of the passed model that they refer to, although training changes only its
            copies; None without one.
        local_handle: The class of a handle of theirs that only works in this process; None without one.
    """

    steers_training: bool = False
    trained_part: str | None = None
    local_handle: str | None = None


class _Reach(NamedTuple):
    """The objects that the callbacks, the task's functions, the models and the problem of a run can use, by id.

    Attributes:
        users: The number of callbacks and functions that can use each object.
    """

    callbacks: dict[int, Any]
    functions: dict[int, Any]
    models: dict[int, Any]
    problem: dict[int, Any]
    users: Counter[int]

    @property
    def training(self) -> dict[int, Any]:
        """The objects that the training can use."""
        return self.functions | self.problem | self.models

    @property
    def steering(self) -> set[int]:
        """The objects through which a callback can change the training."""
        return self.callbacks.keys() & self.training.keys()


_groups: dict[tuple[tuple[int, ...], ...], Group] = {}
_before_each_run: list[Callable[[], object]] = []
_after_last_run: list[Callable[[], object]] = []


def link_objects(
    callbacks: Sequence[Any], functions: Sequence[Any], models: Sequence[Any], problem: Sequence[Any] = ()
) -> Group:
    """Exempts what the objects of a run share from being copied. Call it before any of them is copied or used.

    Args:
        problem: The functions and oracles of `gs.minimize`. They are never copied, so only their links to callbacks
            need care.
    """
    key = tuple(tuple(map(id, members)) for members in (callbacks, functions, models, problem))
    if key not in _groups:
        _groups[key] = _link(callbacks, functions, models, problem) if callbacks or len(functions) > 1 else Group()
    return _groups[key]


def reset_objects() -> None:
    """Gives the shared objects the state that they had before the call."""
    for restore in reversed(_before_each_run):  # of two notes of an object, the first one is untouched
        restore()


def release_objects() -> None:
    """Resets the shared objects and forgets them. Logs and variables keep the values of the last run."""
    for restore in reversed(_after_last_run):
        restore()
    for registry in (_groups, _before_each_run, _after_last_run, linked_objects, model_constants):
        registry.clear()
    forget_generators()


def _link(callbacks: Sequence[Any], functions: Sequence[Any], models: Sequence[Any], problem: Sequence[Any]) -> Group:
    """Finds the shared objects, and notes how to reset them. All sets and dicts hold objects by id."""
    members = [*callbacks, *functions, *models]
    model_parts = {id(part) for model in models if isinstance(model, nn.Module) for part in _list_parts(model)}
    reach = _find_reach(callbacks, functions, models, problem, model_parts)
    copied = _find_copied(members)

    # 1. Shared objects and handles are not copied.
    shared = _select_shared(reach, copied, members, model_parts)
    referents = [referent for value in reach.callbacks.values() for referent in list_referents(value)]
    handles = _find_handles([*callbacks, *referents])
    linked_objects.update(shared | handles)

    # 2. Each run starts from the present state of the shared objects and variables.
    variables = _note_variables(reach.callbacks.values(), reach.training.values())
    _before_each_run.extend([*_note_state(shared.values()), *variables])

    # 3. The passed objects get that state back after the last run.
    _after_last_run.extend(_note_state(_select_restored(shared, copied)))

    # 4. Rules 2 and 3 skip a generator once the problem has drawn from it, whoever holds it.
    generators = list(filter(is_generator, shared.values())) if problem else []
    for generator in generators:
        watch_generator(generator)

    state = _select_state(shared, reach, copied)
    problem_variables = _note_variables(reach.callbacks.values(), reach.problem.values())
    shares_with_problem = bool(state & reach.problem.keys() or problem_variables)
    return Group(
        steers_training=shares_with_problem or bool(state & reach.steering & copied),
        trained_part=_link_model_parts(referents, models),
        local_handle=_name_local_handle(handles.values()),
    )


def _link_model_parts(referents: Sequence[Any], models: Sequence[Any]) -> str | None:
    """Notes the constants of the models among the referents. Returns the name of another part, or None."""
    for model in models:
        if not isinstance(model, nn.Module):
            continue
        parts = set(map(id, _list_parts(model)))
        names = name_parts(model)
        for key, part in {id(referent): referent for referent in referents if id(referent) in parts}.items():
            if not is_constant(part, model):
                return names.get(key, "model")
            model_constants[key] = names[key], part
            if isinstance(part, nn.Module):  # a callback may change its mode
                restore = Snapshot(part.modules()).restore
                _before_each_run.append(restore)
                _after_last_run.append(restore)
    return None


def find_local_handle(callbacks: Sequence[Any]) -> str | None:
    """:attr:`Group.local_handle` for callbacks that are named by their paths: classes and functions."""
    reachable = [value for callback in callbacks for value in _find_reachable(callback, ()).values()]
    referents = [referent for value in reachable for referent in list_referents(value)]
    return _name_local_handle(_find_handles(referents).values())


def _name_local_handle(handles: Iterable[Any]) -> str | None:
    return next((type(handle).__name__ for handle in handles if not works_across_forks(handle)), None)


def _select_state(shared: dict[int, Any], reach: _Reach, copied: set[int]) -> set[int]:
    """The objects that callbacks share, except the data and the noise that only functions refer to."""
    state = set()
    for key in shared.keys() & reach.callbacks.keys():
        is_data = isinstance(shared[key], _ARRAYS)
        may_be_noise = key in reach.problem and isinstance(shared[key], GENERATORS)
        if key in copied or not (is_data or may_be_noise):
            state.add(key)
    return state


def _find_handles(values: Iterable[Any]) -> dict[int, Any]:
    """The handles among the objects at which the search from the callbacks has ended."""
    ends = {id(value): value for value in values if not (isinstance(value, ATOMIC_TYPES) or _is_searched(value))}
    return {key: value for key, value in ends.items() if not isinstance(value, Dataset) and is_handle(value)}


def _find_reach(
    callbacks: Sequence[Any],
    functions: Sequence[Any],
    models: Sequence[Any],
    problem: Sequence[Any],
    model_parts: set[int],
) -> _Reach:
    """Searches from each member. Searches from callbacks and functions end at the model, which is always copied."""
    of_problem = _find_reachable(tuple(problem), model_parts)
    reach = _Reach(callbacks={}, functions={}, models={}, problem=of_problem, users=Counter())
    for members, objects in ((callbacks, reach.callbacks), (functions, reach.functions)):
        for member in members:
            reachable = _find_reachable(member, model_parts)
            objects.update(reachable)
            reach.users.update(reachable.keys())
    for model in models:
        reach.models.update(_find_reachable(model, ()))
    return reach


def _find_copied(members: Sequence[Any]) -> set[int]:
    """The objects that copies of the members would duplicate. Copying stops at functions and classes."""
    instances = [member for member in members if not (inspect.isroutine(member) or inspect.isclass(member))]
    return set(find_objects(instances, lambda value: _is_searched(value) and not inspect.isfunction(value)))


def _select_shared(reach: _Reach, copied: set[int], members: list[Any], model_parts: set[int]) -> dict[int, Any]:
    """The objects that must not be copied."""
    # What only the model and functions share, such as the outputs of a hook, is copied for each node.
    keys = reach.steering | {key for key in copied if reach.users[key] > 1 and key not in reach.models}
    if model_parts:  # each node needs its own copy of an object that refers to the model
        keys -= ReferenceGraph(members, model_parts).find_referrers(model_parts)
    reachable = reach.callbacks | reach.functions
    return {key: reachable[key] for key in keys if not isinstance(reachable[key], _LINKS)}


def _select_restored(shared: dict[int, Any], copied: set[int]) -> Iterable[Any]:
    """The shared objects that get their first state back after the last run."""
    # Lists, dicts and objects that only functions refer to may be logs, which the script reads afterwards.
    restored = [
        value
        for key, value in shared.items()
        if isinstance(value, nn.Module) or (key in copied and not isinstance(value, CONTAINERS))
    ]
    return find_objects(restored, lambda value: id(value) in shared).values()


def _list_parts(model: nn.Module) -> list[Any]:
    """The modules and tensors of a model, and the dicts in which torch keeps them and their hooks."""
    tables = [table for module in model.modules() for name, table in vars(module).items() if name.startswith("_")]
    return [*list_model_parts(model), *(t for t in tables if isinstance(t, dict))]


def is_adapter(value: object) -> bool:
    """Whether a value is one of gossipsim's wrappers around a function or an oracle of the user."""
    is_built_in = type(value).__module__.startswith("gossipsim.")
    return is_built_in and not {"__wrapped__", "oracle", "operator"}.isdisjoint(get_attributes(value))


def _is_searched(value: Any) -> bool:
    if inspect.isfunction(value):
        return is_user_file(value.__code__.co_filename)
    is_known = isinstance(value, (*_LINKS, *_STATE)) or is_user_object(type(value))
    return not isinstance(value, Dataset) and (is_known or is_adapter(value) or is_scheduler(value))


def _find_reachable(member: Any, ends: Container[int]) -> dict[int, Any]:
    """The objects that a member can use, also through the global variables of methods."""
    found: dict[int, Any] = {}

    def enters(value: Any) -> bool:
        # Evaluations copy a metric of torchmetrics, so it has no link to its other users.
        is_metric = isinstance(value, nn.Module) and hasattr(value, "compute") and hasattr(value, "update")
        is_new = id(value) not in found and id(value) not in ends
        return is_new and _is_searched(value) and (value is member or not is_metric)

    roots = [member, *(_list_methods(member, with_constructor=True) if inspect.isclass(member) else ())]
    while new := find_objects(roots, enters):
        found |= new
        roots = [method for cls in set(map(type, new.values())) for method in _list_methods(cls)]
    return found


def _list_methods(cls: type, *, with_constructor: bool = False) -> list[Any]:
    attributes = (item for base in cls.__mro__ if is_user_object(base) for item in vars(base).items())
    methods = [(name, value) for name, value in attributes if inspect.isfunction(value)]
    return [method for name, method in methods if with_constructor or name != "__init__"]


def _note_state(objects: Iterable[Any]) -> list[Callable[[], object]]:
    """Functions that put back the present state of these objects."""
    objects = list(objects)
    snapshot = Snapshot(value for value in objects if not is_generator(value))
    steps: list[Callable[[], object]] = [snapshot.restore]
    for value in objects:
        if type(value) in (Tensor, nn.Parameter) and value.is_leaf and value.layout == torch.strided:
            steps.append(partial(_restore_tensor, value, value.data, value.detach().clone()))
        elif isinstance(value, np.ndarray) and value.flags.writeable and not isinstance(value, np.memmap):
            steps.append(partial(np.copyto, value, value.copy()))
        elif is_generator(value):
            steps.append(note_generator(value))
    return steps


def _restore_tensor(tensor: Tensor, memory: Tensor, values: Tensor) -> None:
    if not torch.equal(memory, values):
        memory.copy_(values)
    tensor.data = memory  # a change of the device replaces it


def _note_variables(writers: Iterable[Any], readers: Iterable[Any]) -> list[Callable[[], object]]:
    """Functions that put back the global and enclosing variables that one function assigns and another one reads."""
    names = {name for value in writers if inspect.isfunction(value) for name in list_assigned_variables(value)}
    steps: list[Callable[[], object]] = []
    for function in filter(inspect.isfunction, readers):
        for name in names & read_globals(function).keys():
            steps.append(partial(function.__globals__.update, {name: function.__globals__[name]}))
        for (name, value), cell in zip(read_closure(function).items(), function.__closure__ or (), strict=True):
            if name in names:
                steps.append(partial(setattr, cell, "cell_contents", value))
    return steps
