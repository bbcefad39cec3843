"""The numbers outside of the model that the nodes of a process share, and the code that can change them."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

from gossipsim.config import RunSpec
from gossipsim.given import find_object_paths
from gossipsim.introspection.bytecode import list_operands
from gossipsim.introspection.log_variables import Variable, find_user_functions, is_user_function
from gossipsim.introspection.references import find_reachable, read_closure, read_globals


def find_shared_numbers(run: RunSpec) -> dict[Variable, float]:
    """The numbers in the variables of the user's functions, and in the attributes of a loss: all nodes share them."""
    variables = _read_variables(run, list_training_code(run))
    return {variable: value for variable, value in variables.items() if isinstance(value, int | float)}


def reads_own_counter(run: RunSpec, step: Callable[[], object]) -> bool:
    """Whether a step advances a counter with which the user's code decides or calculates."""
    of_problem = [run.task["params"].get(name) for name in ("functions", "grad", "constraint", "regularizer")]
    code = [*list_training_code(run), *(path.value for path in find_object_paths(of_problem))]
    before = {variable: _read_counts(value) for variable, value in _read_variables(run, code).items()}
    step()
    functions, _ = find_user_functions(code)
    operands = {name for function in functions for name in list_operands(function.__code__)}
    for variable, value in _read_variables(run, code).items():
        has_advanced = before.get(variable) and before[variable] != _read_counts(value)
        if has_advanced and variable.name.removeprefix(".") in operands:
            return True
    return False


def _read_counts(value: object) -> list[str]:
    """The integers in a counter: `calls`, `calls[0]`, `state["calls"]` or an `itertools.count`."""
    entries = [value]
    if isinstance(value, list | dict):
        entries = list(value.values() if isinstance(value, dict) else value)
    return [repr(entry) for entry in entries if type(entry) in (int, itertools.count)]


def _read_variables(run: RunSpec, code: Sequence[object]) -> dict[Variable, Any]:
    """The attributes of a run's loss, and the outer variables of the user's functions that some code can reach."""
    variables = {}
    for path in find_object_paths([run.task["params"].get(name) for name in ("loss", "training_step")]):
        for name, value in getattr(path.value, "__dict__", {}).items():
            variables[Variable(f".{name}")] = value
    for function in filter(is_user_function, find_reachable(code).values()):
        for name, value in (read_closure(function) | read_globals(function)).items():
            variables[Variable(name)] = value
    return variables


def list_training_code(run: RunSpec) -> list[Any]:
    """The Python objects in the loss, the step, the model and the optimizer of a run."""
    functions = [run.task["params"].get(name) for name in ("loss", "training_step")]
    return [path.value for path in find_object_paths([*functions, run.model, run.optimizer])]
