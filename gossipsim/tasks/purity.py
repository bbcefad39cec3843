"""Whether a check may call the loss or the step of a task. Their effects must be those of a plain loop.

A `print` does not count, since checks mute it. So debugging a loss changes nothing that they find out.

If it may not, their code has to answer the questions that cannot wait for the run.
"""

from __future__ import annotations

from types import FunctionType
from typing import Any

from torch import Tensor, nn

from gossipsim.data.problem import Problem
from gossipsim.spec.introspection.bytecode import list_dotted_reads
from gossipsim.spec.introspection.python_code import CONSTANT_TYPES, is_built_in, list_used_names, may_call, read_code
from gossipsim.tasks.functions import FunctionTask
from gossipsim.utils.user_code import is_user_file

_AUTOGRAD_NAMES = frozenset({"autograd", "backward", "requires_grad_"})
_OWN_GENERATORS = ("default_rng", "Generator", "RandomState", "Random")


def may_call_loss(task: Any, model: nn.Module | None = None) -> bool:
    """:func:`~gossipsim.spec.introspection.python_code.may_call` for the loss, the step or the objectives of a task.

    Args:
        model: What a `training_step` gets. Checks may call its `forward` in any case, but not its other members.
    """
    if not may_call(*list_loss_code(task), may_print=_can_be_muted(task)):
        return False
    step = Problem(task).training_step
    if step is None or model is None:
        return True
    names = read_code([step]).custom_names - {"forward"}
    members = [
        vars(module).get(name, getattr(type(module), name, None)) for module in model.modules() for name in names
    ]
    if all(isinstance(member, (*CONSTANT_TYPES, Tensor)) or _is_built_in_function(member) for member in members):
        return True
    code = read_code([step, model], may_print=True)
    return not (code.state or code.unknown)


def seems_to_differentiate(task: Any, model: nn.Module) -> bool:
    """Whether the code of the loss or of the model uses autograd itself, as for the residual of a PDE."""
    return not _AUTOGRAD_NAMES.isdisjoint(list_used_names(*list_loss_code(task), model))


def seems_to_draw_outside_torch(task: Any) -> bool:
    """Whether the code of the loss uses the global generator of numpy.random or of random."""
    functions = list_loss_code(task)
    if isinstance(task, FunctionTask):  # the gradients get their random numbers like any late draw
        functions = [task.objectives[0].parts[0]]
    for function in read_code(functions).objects.values():
        if isinstance(function, FunctionType) and is_user_file(function.__code__.co_filename):
            for path in list_dotted_reads(function.__code__):
                if path[-2:-1] == ("random",) and path[-1] not in _OWN_GENERATORS:
                    return True
    return False


def list_loss_code(task: Any) -> list[object]:
    """The user's functions that compute the objective of a task."""
    problem = Problem(task)
    functions: list[object] = [problem.own_loss, problem.training_step]
    for method in (problem.loss_fn, problem.regularizer):
        if not _is_built_in_function(getattr(method, "__func__", method)):
            functions.append(method)
    if isinstance(task, FunctionTask):
        functions += [part for objective in task.objectives for part in objective.parts]
    return [function for function in functions if function is not None]


def _can_be_muted(task: Any) -> bool:
    """Whether all code of the objective was passed to a :class:`DatasetTask`, which mutes it in checks."""
    problem = Problem(task)
    return all(code is problem.own_loss or code is problem.training_step for code in list_loss_code(task))


def _is_built_in_function(value: object) -> bool:
    return isinstance(value, FunctionType) and is_built_in(value)
