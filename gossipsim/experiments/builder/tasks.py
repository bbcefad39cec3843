"""Loads and checks the task of a run. Runs on the same data share it."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from gossipsim.data.in_memory import to_tensor_dataset
from gossipsim.data.problem import Problem
from gossipsim.data.ratings import check_ratings, read_as_ratings
from gossipsim.data.sources import LoaderOrder
from gossipsim.data.untouched import forget_unopened_datasets
from gossipsim.experiments.builder.cache import MIB, cache_key, cached, select_specs
from gossipsim.models.observed_entries import is_observed_entries
from gossipsim.spec.build import build
from gossipsim.spec.config import RunSpec
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.loaders import adapt_loader_task
from gossipsim.tasks.task import Optimum, Task
from gossipsim.trainers.algorithm.building import seeded_build
from gossipsim.world.hosting import Hosting


def task_key(run: RunSpec) -> str:
    """A text that is equal for runs on the same data."""
    return cache_key(select_specs(run))


def get_hosting(run: RunSpec) -> Hosting:
    """The nodes of this rank, and what the ranks have exchanged about the task."""
    if isinstance(run.hosting, Hosting):
        return run.hosting
    # Loading the task fills it, so it must stay in the cache for at least as long.
    return cached("hosting", select_specs(run), lambda: Hosting(run.network["nodes"]), nbytes=lambda _: 0)


def load_task(run: RunSpec) -> Task:
    """The task as its spec builds it, which is the same for all models."""

    def build_task() -> Task:
        forget_unopened_datasets()  # those of tasks that have left the cache
        with seeded_build("task"), get_hosting(run).activate(), read_as_ratings(is_observed_entries(run.model)):
            task: Task = build(run.task, nodes=run.network["nodes"])
            if Problem(task).loaders:
                task = adapt_loader_task(task, run.network["nodes"])
            check_task(task)
            check_ratings(task)
            return task

    return cached("task", select_specs(run), build_task, estimate_task_bytes)


def estimate_task_bytes(task: Task) -> int:
    tensors: list[torch.Tensor] = [tensor for data in Problem(task).datasets.values() for tensor in data.tensors]
    return MIB // 16 + sum(tensor.nbytes for tensor in tensors)


def get_loader_order(task: Task) -> LoaderOrder | None:
    """The data order if DataLoaders define it."""
    return task.order if isinstance(task, DatasetTask) else None


def to_optimum(result: Any) -> Optimum | None:
    """The result of a task's `optimum`. A minimizer alone has the value NaN, which the evaluation computes.

    Raises:
        ValueError: It is neither an Optimum, an array nor None.
    """
    if result is None or (hasattr(result, "x") and hasattr(result, "value")):
        optimum: Optimum | None = result
        return optimum
    if isinstance(result, torch.Tensor | np.ndarray):
        return Optimum(torch.as_tensor(result).detach().double().reshape(-1), float("nan"))
    raise ValueError(f"optimum must return a gossipsim.tasks.Optimum(x, value), the minimizer or None, got {result!r}")


def check_task(task: Any) -> None:
    """Checks that a task has all its parts, and loads its data sets into memory.

    Raises:
        ValueError: if a part is missing or invalid.
    """
    if missing := Problem(task).missing_members:
        raise ValueError(f"{type(task).__name__} is not a task: it lacks {', '.join(missing)}")
    for name, data in ({"train": None} | Problem(task).datasets).items():
        _hold_in_memory(task, name, data)
    if not len(task.train.tensors[0]):
        raise ValueError(f"{type(task).__name__}.train must be a TensorDataset with at least one sample")


def _hold_in_memory(task: Any, name: str, data: Any) -> None:
    """Converts another kind of data set to a TensorDataset."""
    try:
        loaded = to_tensor_dataset(data)
        if loaded is not data and (classes := getattr(loaded, "classes", ())):  # each set would number its own
            raise ValueError(f"has texts as targets, such as {classes[0]!r}: number them, or use DatasetTask")
    except ValueError as error:
        raise ValueError(f"{type(task).__name__}.{name} {error}") from error
    if loaded is not data:
        try:
            setattr(task, name, loaded)
        except AttributeError as error:  # a property, or a frozen dataclass
            raise ValueError(
                f"{type(task).__name__}.{name} is a {type(data).__name__} that nothing can replace by its tensors: "
                "make it a plain attribute, or a TensorDataset"
            ) from error
