"""A task of the user that has `train_loader`, `val_loader` and `test_loader` instead of tensors."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from gossipsim.data.problem import Problem
from gossipsim.tasks.dataset import DatasetTask

_FORWARDED = (
    *("input_shape", "regularizer", "gradient_noise", "constraint", "proximal", "optimum", "homogeneous"),
    *("metrics", "metric_modes", "derive_metrics", "parameter_metrics", "shards", "groups", "test_groups"),
)
"""The optional members of a task that do not depend on the form of its data."""


class LoaderTask(DatasetTask):
    """A :class:`DatasetTask` whose metrics are those of the user's task."""

    original: Any

    def metrics_fn(self, output: object, target: Tensor) -> dict[str, float]:
        metrics: dict[str, float] = self.original.metrics_fn(output, target)
        return metrics


def adapt_loader_task(task: Any, nodes: int) -> DatasetTask:
    """The task that `gs.train` makes of these loaders and this loss."""
    problem = Problem(task)
    kind = DatasetTask if problem.metrics_fn is None else LoaderTask
    adapted = kind(
        **problem.loaders, loss=task.loss_fn, num_classes=problem.num_classes, class_dim=problem.class_dim, nodes=nodes
    )
    members = {name: getattr(task, name) for name in _FORWARDED if hasattr(task, name)}
    return adapted.with_changes(original=task, **members)
