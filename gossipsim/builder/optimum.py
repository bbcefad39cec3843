"""Asks a task for the optimum of the honest nodes' objective, with the problem's feasible set and regularizer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeGuard

import numpy as np

from gossipsim.builder.cache import cached, select_specs
from gossipsim.builder.model_factory import build_node_optimizer
from gossipsim.builder.run_objects import RunObjects
from gossipsim.builder.tasks import to_optimum
from gossipsim.config.build_errors import config_errors_at
from gossipsim.data.problem import Problem
from gossipsim.nodes.oracles import Oracles
from gossipsim.tasks.least_squares import LeastSquares
from gossipsim.tasks.task import Optimum
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.streams import seeded
from gossipsim.utils.waiting import explain_wait


def find_optimum(objects: RunObjects) -> Optimum | None:
    """x* and f* of the honest nodes' mean objective; None if the task has none, or it does not apply to the run."""
    run = objects.run
    data = objects.data
    optimum = Problem(data.task).optimum
    if optimum is None:
        return None
    shards_key = None if data.partition is None else [run.partition, run.seed]
    key = [select_specs(run, "model", "optimizer"), shards_key, run.network.get("byzantine")]
    return cached("optimum", key, lambda: _ask_task(objects, optimum))


@explain_wait("computing the optimum, for the metric suboptimality")
def _ask_task(objects: RunObjects, optimum: Callable[..., Any]) -> Optimum | None:
    """Calls the task's `optimum` with the arguments that it names."""
    task = objects.data.task
    shards = objects.data.shards
    with config_errors_at("task"), seeded(objects.run.seed, 0, "init"):
        model = objects.models.build_model().double()
        oracles = Oracles(task, model, build_node_optimizer(objects.run.optimizer, model)[0])
        if explain_unused_optimum(objects, oracles):
            return None
        arguments = {"model": model, "shards": shards, "project": None, "regularizer": oracles.regularizer}
        if oracles.has_sets:
            arguments["project"] = oracles.project
        if (byzantine := objects.algorithm.byzantine) is not None:
            honest = np.flatnonzero(byzantine.honest).tolist()
            arguments["shards"] = [shards[i] for i in honest]
            if _is_least_squares(task):
                optimum = LeastSquares(task.A[honest], task.b[honest]).optimum
        accepted = get_signature(optimum).parameters
        return to_optimum(optimum(**{name: value for name, value in arguments.items() if name in accepted}))


def explain_unused_optimum(objects: RunObjects, oracles: Oracles) -> str | None:
    """The reason why the task's `optimum` does not apply to a run; None if it does, or if the task has none."""
    task = objects.data.task
    optimum = Problem(task).optimum
    if optimum is None:
        return None
    accepted = get_signature(optimum).parameters
    if hasattr(objects.data.partition, "transform"):
        return "the partition changes the inputs"
    if objects.algorithm.byzantine is not None and not ("shards" in accepted or _is_least_squares(task)):
        return "it includes the data of the attackers"
    if oracles.belong_to_task and "project" not in accepted:
        return None
    if not oracles.has_projection:
        return "the feasible set has no projection"
    if oracles.regularizer is not None and not ("regularizer" in accepted and oracles.regularizer.has_value):
        return "it does not account for the regularizer"
    return None


def _is_least_squares(task: object) -> TypeGuard[LeastSquares]:
    return isinstance(task, LeastSquares) and type(task).optimum is LeastSquares.optimum
