"""Which runs share the answers of the checks in :mod:`gossipsim.world.forked_checks`."""

from __future__ import annotations

from gossipsim.builder.cache import cache_key, select_specs
from gossipsim.config import RunSpec
from gossipsim.data.problem import Problem
from gossipsim.introspection.python_code import is_built_in
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.functions import FunctionTask

_TIMING = ("steps", "epochs", "budget", "eval_every")
_RATES = ("lr", "step_size")


def has_user_functions(task: object) -> bool:
    """Whether the loss, the training step, a metric function or an objective of a task is the user's code."""
    if isinstance(task, FunctionTask) or not is_built_in(type(task)):
        return True
    functions = [Problem(task).own_loss, Problem(task).training_step]
    if isinstance(task, DatasetTask):
        functions += [call.function for call in task.conventions.functions.values()]
    return any(function is not None and not is_built_in(function) for function in functions)


def make_task_key(run: RunSpec, task: object, *details: object) -> str | None:
    """The key of a check that calls the functions of a task; None if they are built in, and so need no fork."""
    if not has_user_functions(task):
        return None
    return describe_task_checks(run) + cache_key(details)


def describe_task_checks(run: RunSpec) -> str:
    """A text that is equal for the runs that share the checks of their task."""
    settings = {name: value for name, value in run.trainer["params"].items() if name not in _TIMING}
    if run.task["params"].get("training_step") is None:  # only a step can rely on the size of its batch
        settings.pop("batch_size", None)
    # Other tasks may build another problem for each number of nodes.
    nodes = None if run.task["class"].endswith(".DatasetTask") else run.network["nodes"]
    return cache_key([run.task, nodes, run.model, run.metrics, run.trainer["class"], settings])


def make_oracle_key(run: RunSpec) -> str:
    """The key of a check that calls the oracles of a run."""
    settings = {name: value for name, value in run.optimizer["params"].items() if name not in _RATES}
    return cache_key([select_specs(run, "model"), run.optimizer["class"], settings])
