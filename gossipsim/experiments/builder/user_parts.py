"""What the user's parts of a run can do besides their job, judging by their code."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType

import numpy as np
from torch import Tensor, nn

from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.runs import SECTIONS
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.own_code import iter_class_paths
from gossipsim.spec.introspection.python_code import (
    PURE_PACKAGES,
    CodeReport,
    get_package,
    list_attributes_set_on_locals,
    may_call,
    may_construct,
    read_code,
)
from gossipsim.spec.introspection.references import (
    list_assigned_variables,
    read_closure,
    read_globals,
)
from gossipsim.spec.locate import locate_or_none
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.tasks.functions import FunctionTask, list_arrays

_LIBRARIES = PURE_PACKAGES | {"builtins", "gossipsim", "abc", "networkx"}


def list_user_parts(specs: object) -> list[object]:
    """The objects, classes and functions of the user's that specs name, and their methods except constructors."""
    parts = [path.value for path in find_object_paths(specs)]
    for path in iter_class_paths(specs):
        if not path.startswith(GIVEN) and has_user_code({"class": path}):
            parts.append(locate_or_none(path))
    return [*parts, *(method for part in parts for method in _iter_methods(part))]


def _iter_methods(part: object) -> Iterator[object]:
    for cls in (part if isinstance(part, type) else type(part)).__mro__:
        if get_package(cls) not in _LIBRARIES:
            for name, member in vars(cls).items():
                # A dict of claims would count as a possible target of every `nodes.X[:] = ...`.
                if name == "__call__" or not (name.startswith("__") or name == "claims"):
                    yield member


def is_free_of_effects(runs: Sequence[RunSpec]) -> bool:
    """Whether the user's parts of some runs do nothing but compute their results."""
    if any(run.trainer["params"].get("callbacks") for run in runs):  # they are there for their effects
        return False
    for name in (*SECTIONS, "metrics"):
        if name == "seed":
            continue
        parts = list_user_parts([getattr(run, name) for run in runs])
        models = [part for part in parts if name == "model" and isinstance(part, nn.Module)]
        if not _are_pure(parts, copied=[module for model in models for module in model.modules()]):
            return False
    return True


def _are_pure(parts: list[object], *, own_attributes: Collection[str] = (), copied: Iterable[nn.Module] = ()) -> bool:
    """Sections are read one by one: a strategy assigns to rows, but does not reach the arrays of the task."""
    parts = list({id(part): part for part in parts}.values())
    if not may_call(*parts, own_attributes=own_attributes, copied=copied):
        return False
    code = read_code(parts)
    classes = [value for value in code.objects.values() if isinstance(value, type)]
    return may_construct(classes)


def has_fixed_objectives(run: RunSpec, task: FunctionTask) -> bool:
    """Whether no other part can change what the functions of :func:`gossipsim.minimize` read.

    A callback, for example, may lower a weight that the functions look up.
    """
    callbacks = run.trainer["params"].get("callbacks")
    if _may_have_outside_effects(callbacks, task):
        return False
    others = _read_other_parts(run)
    if not (others.state or others.unknown or callbacks):
        return True
    data = [list_arrays(objective.data) for objective in task.objectives]
    own = read_code([data, *(objective.parts for objective in task.objectives)])
    return not (_share_objects(own, others) or _may_assign_variable(others, own))


def has_other_user_code(run: RunSpec) -> bool:
    """Whether a run of :func:`gossipsim.minimize` calls any code of the user's besides its functions."""
    return any(_iter_functions(_read_other_parts(run)))


def may_change_objectives(run: RunSpec, task: FunctionTask) -> bool:
    """Whether that other code has effects, by which it may change a function in a way that its text does not show."""
    return any(_may_have_outside_effects(specs, task) for specs in _list_other_specs(run))


def _may_have_outside_effects(specs: object, task: FunctionTask) -> bool:
    """Whether the user's parts may do more than compute, and set attributes of their own that no function names."""
    parts = list_user_parts(specs)
    functions = list(_iter_functions(read_code(parts)))
    if not functions:
        return False
    attributes = list_attributes_set_on_locals(functions)
    if attributes:
        objectives = read_code(objective.parts for objective in task.objectives)
        attributes -= objectives.custom_names | {name for name, _, _ in objectives.variables}
    return not _are_pure(parts, own_attributes=attributes)


def has_other_effects(run: RunSpec) -> bool:
    """Whether the user's parts besides the model, the loss and the data may do more than compute their results."""
    if run.trainer["params"].get("callbacks"):
        return True
    return not all(map(_are_pure, filter(None, map(list_user_parts, _list_other_specs(run)))))


def _read_other_parts(run: RunSpec) -> CodeReport:
    return read_code(list_user_parts(_list_other_specs(run)))


def _list_other_specs(run: RunSpec) -> list[object]:
    of_task = [run.task["params"].get(name) for name in ("constraint", "regularizer", "metrics")]
    return [run.optimizer, run.trainer, run.strategy, run.network, run.metrics, *of_task]


def _share_objects(first: CodeReport, second: CodeReport) -> bool:
    """Whether both reach an object that can change, or the same memory."""
    if any(_is_mutable(value) for key, value in first.objects.items() if key in second.objects):
        return True
    if any(isinstance(value, partial) and id(value.keywords) in second.objects for value in first.objects.values()):
        return True
    spans = list(_iter_memory(second.objects.values()))
    own_spans = _iter_memory(first.objects.values())
    return any(start < own_stop and own_start < stop for own_start, own_stop in own_spans for start, stop in spans)


def _is_mutable(value: object) -> bool:
    if isinstance(value, type | ModuleType):
        return get_package(value) not in _LIBRARIES
    return not isinstance(value, FunctionType | BuiltinFunctionType | MethodType | partial | tuple)


def _iter_memory(objects: Iterable[object]) -> Iterator[tuple[int, int]]:
    """The first and the last address of each array. Views are different objects with common memory."""
    for value in objects:
        if isinstance(value, np.ndarray):
            yield np.lib.array_utils.byte_bounds(value)
        elif type(value) is Tensor and not value.is_sparse and not value.is_sparse_csr:
            storage = value.untyped_storage()
            yield storage.data_ptr(), storage.data_ptr() + storage.nbytes()


def _may_assign_variable(writer: CodeReport, reader: CodeReport) -> bool:
    """Whether code names a variable that other code reads, in an assignment or as a text."""
    assigned = {name for function in _iter_functions(writer) for name in list_assigned_variables(function)}
    if not assigned.isdisjoint(reader.custom_names):  # as in `settings.weight`, a global variable of that module
        return True
    named = assigned | writer.custom_names
    return any(not named.isdisjoint(read_globals(f) | read_closure(f)) for f in _iter_functions(reader))


def _iter_functions(code: CodeReport) -> Iterator[FunctionType]:
    for value in code.objects.values():
        if isinstance(value, FunctionType) and get_package(value) not in _LIBRARIES:
            yield value
