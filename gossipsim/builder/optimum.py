"""Asks a task for the optimum of the honest nodes' objective, over the feasible set of the optimizer."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch import nn

from gossipsim.builder.errors import config_errors_at
from gossipsim.builder.interface import BuiltParts
from gossipsim.nodes import RowLayout, list_trainable_parameters
from gossipsim.tasks.least_squares import LeastSquares
from gossipsim.tasks.task import Optimum, Project
from gossipsim.utils.streams import seeded


def find_optimum(parts: BuiltParts, optimum: Callable[..., Optimum | None]) -> Optimum | None:
    """Calls the task's `optimum` with the arguments that it names."""
    with config_errors_at(parts, "task"), seeded(parts.run.seed, 0, "init"):
        model = parts.model().double()
        arguments = {"model": model, "shards": parts.shards, "project": _build_projection(parts, model)}
        if parts.byzantine is not None:
            task, honest = parts.task, np.flatnonzero(parts.byzantine.honest).tolist()
            arguments["shards"] = [parts.shards[i] for i in honest]
            if isinstance(task, LeastSquares) and type(task).optimum is LeastSquares.optimum:
                optimum = LeastSquares(task.A[honest], task.b[honest]).optimum
            elif "shards" not in inspect.signature(optimum).parameters:
                return None
        result: Optimum | None = call_with_accepted(optimum, arguments)
        return result


def _build_projection(parts: BuiltParts, model: nn.Module) -> Project | None:
    """The Euclidean projection of a row onto the feasible sets of the optimizer; None without any."""
    optimizer, _ = parts.optimizer(model)
    constraints = {id(p): constraint for p, constraint in getattr(optimizer, "constraints", list)()}
    if not constraints:
        return None
    layout, parameters = RowLayout(model), list_trainable_parameters(model)

    def project(x: torch.Tensor) -> torch.Tensor:
        nearest = x.clone()
        for p, view in zip(parameters, layout.views(nearest), strict=True):
            if id(p) in constraints:
                view.copy_(constraints[id(p)].project(view))
        return nearest

    return project


def call_with_accepted(function: Callable[..., Any], offered: Mapping[str, Any]) -> Any:
    names = inspect.signature(function).parameters
    return function(**{name: value for name, value in offered.items() if name in names})
