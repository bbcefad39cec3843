"""Checks the data sets of a task and splits them among the nodes."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

import torch

from gossipsim.data.groups import Groups, split_like_train_set
from gossipsim.data.in_memory import to_tensor_dataset
from gossipsim.data.partition import run_partition, targets_to_classes
from gossipsim.spec.kinds import TASK_ATTRIBUTES
from gossipsim.tasks.dataset import DatasetTask, loads_batches
from gossipsim.tasks.task import Task


def get_groups(task: Task, name: str = "groups") -> Groups | None:
    """The groups of the training samples, or with "test_groups" of the test samples."""
    groups = getattr(task, name, None)
    return None if groups is None else Groups.of(groups)


def needs_groups(partition: Any) -> bool:
    """Whether a partition, or the one that it is based on, requires the groups of the samples."""
    if partition is None:
        return False
    param = inspect.signature(partition).parameters.get("groups")
    return (param is not None and param.default is param.empty) or needs_groups(getattr(partition, "base", None))


def partition_train_set(partition: Any, task: Task, nodes: int, generator: torch.Generator) -> list[torch.Tensor]:
    """Splits the training set of a task by a partition."""
    inputs, labels = task.train.tensors
    groups = get_groups(task)
    if groups is None and needs_groups(partition):
        raise ValueError(
            f"{type(task).__name__} has no groups: give it an attribute `groups` with a number or string for each "
            "sample"
        )
    if loads_batches(task) and "inputs" in inspect.signature(partition).parameters:
        raise ValueError("it needs the inputs as one tensor, which training_step and collate rule out; use per_node")
    selected = task.selected if isinstance(task, DatasetTask) else None
    if selected is None or len(selected) == len(labels):
        return run_partition(partition, labels, inputs, nodes, generator, groups)
    groups = groups and Groups(groups.index[selected], groups.names)
    inputs = inputs[selected] if "inputs" in inspect.signature(partition).parameters else inputs
    return [selected[shard] for shard in run_partition(partition, labels[selected], inputs, nodes, generator, groups)]


def partition_test_set(
    partition: Any, task: Task, shards: Sequence[torch.Tensor], generator: torch.Generator
) -> list[torch.Tensor] | None:
    """The test samples of each node, in the same proportions of groups or classes as its training samples.

    None if the nodes have the same distribution, or if there are neither groups nor classes.
    """
    task_shards = getattr(task, "test_shards", None)
    if (partition is None or isinstance(task, DatasetTask)) and task_shards is not None and len(shards) > 1:
        return list(task_shards)
    if getattr(task, "test", None) is None or getattr(partition or task, "homogeneous", False) or len(shards) == 1:
        return None
    assert task.test is not None
    groups, test_groups = get_groups(task), get_groups(task, "test_groups")
    if needs_groups(partition) and groups is not None and test_groups is not None:
        return split_like_train_set(groups.index, shards, test_groups.among(groups.names), generator)
    classes, test_classes = (targets_to_classes(data.tensors[1], task.num_classes) for data in (task.train, task.test))
    if classes is None or test_classes is None:
        return None
    return split_like_train_set(classes.cpu(), shards, test_classes.cpu(), generator)


def check_task(task: Any) -> None:
    """Checks that a task has all its parts, and loads its data sets into memory.

    Raises:
        ValueError: if a part is missing or invalid.
    """
    missing = [name for name in TASK_ATTRIBUTES if not hasattr(task, name)]
    if missing:
        raise ValueError(f"{type(task).__name__} is not a task: it lacks {', '.join(missing)}")
    for name in ("train", "val", "test"):
        _hold_in_memory(task, name)
    if not len(task.train.tensors[0]):
        raise ValueError(f"{type(task).__name__}.train must be a TensorDataset with at least one sample")


def _hold_in_memory(task: Any, name: str) -> None:
    """Converts another kind of data set to a TensorDataset."""
    data = getattr(task, name, None)
    if data is None and name != "train":
        return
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


def check_shards(shards: list[torch.Tensor], nodes: int, source: str) -> list[torch.Tensor]:
    if len(shards) != nodes:
        raise ValueError(f"{source}: {len(shards)} shards for {nodes} nodes")
    for node, shard in enumerate(shards):
        if not len(shard):
            raise ValueError(
                f"{source}: node {node} has an empty shard ({sum(map(len, shards))} samples over {nodes} nodes); "
                "set min_samples to 1 or more where the partition has it, raise alpha, or use fewer nodes"
            )
    return [torch.as_tensor(shard, dtype=torch.int64) for shard in shards]
