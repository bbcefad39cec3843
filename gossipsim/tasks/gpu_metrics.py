"""The built-in `metrics_fn` with results that stay on a GPU, so that an evaluation need not wait for each model."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossipsim.data.problem import Problem
from gossipsim.tasks.classification import Classification
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.outputs import move_classes_last, reshape_as_target
from gossipsim.tasks.text import LanguageModeling


def select_gpu_metrics(task: Any) -> Callable[[Any, Tensor], dict[str, Any]]:
    """A function with the results of a task's unedited `metrics_fn`, as tensors if the method is a built-in one."""
    method = getattr(Problem(task).metrics_fn, "__func__", None)
    if method is DatasetTask.metrics_fn:
        return partial(_measure_dataset_task, task)
    if method is Classification.metrics_fn:
        return lambda output, target: {"accuracy": (output.argmax(1) == target).double().mean()}
    if method is LanguageModeling.metrics_fn:
        return lambda output, target: {}  # the evaluation derives them from the loss
    return Problem(task).compute_metrics


def _measure_dataset_task(task: DatasetTask, output: Any, target: Tensor) -> dict[str, Any]:
    """Without any labels, the accuracy is NaN, which the evaluation records as undefined."""
    user_metrics = {name: function(output, target) for name, function in task.conventions.functions.items()}
    default = task.conventions.recorded_default
    if default is None:
        return user_metrics
    if default == "rmse":
        return {"rmse": (reshape_as_target(output, target) - target).square().mean().sqrt()} | user_metrics
    if default == "accuracy":
        is_correct = move_classes_last(output, target, task.class_dim).argmax(-1) == target
    else:
        is_correct = (reshape_as_target(output, target) > 0) == (target > 0)
    has_label = target != task.reductions["loss"].ignore_index
    return {"accuracy": (is_correct & has_label).sum(dtype=torch.float64) / has_label.sum()} | user_metrics
