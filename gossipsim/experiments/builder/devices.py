"""The device on which the user's code is tried before a run, and losses that follow the model to its device.

The checks use the CPU if they can: a process that has used CUDA cannot fork ranks, and one without a GPU can still plan
and submit a run. Code that only works on the run's GPU, such as a step with `x.to(device)`, is tried there.

A loss module follows the model. The tensors that a loss function or a training step refers to do so only if it fails
otherwise; see :mod:`gossipsim.spec.objects.devices`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from gossipsim.data.problem import Problem
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.tasks import load_task
from gossipsim.spec.config import ConfigError, Issue, RunSpec
from gossipsim.spec.given import find_object_paths, linked_objects
from gossipsim.spec.objects.devices import FollowsDevice, find_misplaced, is_on_device, move_references
from gossipsim.spec.objects.replicas import forget_original, replace_references, replicate_model
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.purity import may_call_loss
from gossipsim.world.failure import add_device_remedy
from gossipsim.world.gpus import list_gpus
from gossipsim.world.rank_devices import choose_rank_device


def find_other_device(run: RunSpec, errors: Iterable[Issue]) -> torch.device | None:
    """The GPU of a run, if its errors on the CPU may come from code that needs it; otherwise None."""
    concerns_code = any(issue.path[:1] in (("model",), ("task",), ("optimizer",)) for issue in errors)
    if not concerns_code or not has_user_code([run.task, run.model, run.optimizer]):
        return None
    return _find_gpu(run)


def _find_gpu(run: RunSpec) -> torch.device | None:
    requested = run.trainer["params"].get("device")
    gpus = list_gpus("cuda") if isinstance(requested, str) and requested != "cpu" else []
    if not gpus or choose_rank_device(str(requested)) not in ("cuda", *(f"cuda:{index}" for index in gpus)):
        return None
    return torch.device(choose_rank_device(str(requested)))


@contextmanager
def explain_device_errors() -> Iterator[None]:
    """A context that adds the remedy to the issues that are about tensors on different devices."""
    try:
        yield
    except ConfigError as error:
        issues = [replace(issue, message=add_device_remedy(issue.message)) for issue in error.issues]
        if issues == list(error.issues):
            raise
        raise ConfigError(issues) from error.__cause__


@contextmanager
def explain_memory_errors(run: RunSpec) -> Iterator[None]:
    """A context that adds the remedies to the error about a full GPU."""
    try:
        yield
    except torch.OutOfMemoryError as error:
        remedies = ["use fewer nodes per GPU, a smaller batch_size or eval_batch_size, or accumulate"]
        if run.trainer["params"].get("engine") != "loop":
            remedies.insert(0, 'set engine="loop", which needs the least memory')
        first_line, newline, details = str(error).partition("\n")  # a failed run shows only that line
        error.args = (f"{first_line.rstrip('. ')}; {', or '.join(remedies)}{newline}{details}",)
        raise


def choose_probe_device(run: RunSpec, device: torch.device) -> torch.device | None:
    """The GPU of a rank, if only a trial there shows whether the tensors of the user's functions must follow."""
    with suppress(ConfigError):  # the probe reports it
        if device.type != "cpu" and _find_misplaced(run, load_task(run), device):
            return device
    return None


def fit_on_device[T](
    run: RunSpec, task: T, device: torch.device, fit: Callable[[T], T], check: Callable[[T], object]
) -> T:
    """`fit(task)`. If it or the `check` of its result fails, the tensors of the task's functions move to the device."""
    misplaced = _find_misplaced(run, task, device)
    if not misplaced or (device.type == "cpu" and _find_gpu(run) is not None):  # the probe goes on to that GPU
        return fit(task)
    functions = _list_functions(task)
    if not may_call_loss(task):  # their first real call decides
        return fit(replace_references(task, {id(function): FollowsDevice(function) for function in functions}))
    with suppress(Exception):
        fitted = fit(task)
        check(fitted)
        return fitted
    moved = move_references(functions, misplaced, device)
    return fit(replace_references(task, dict(zip(map(id, functions), moved, strict=True))))


def _list_functions(task: object) -> list[Any]:
    functions = [task.own_loss, task.training_step] if isinstance(task, DatasetTask) else []
    return [function for function in functions if function is not None]


def _find_misplaced(run: RunSpec, task: object, device: torch.device) -> list[Any]:
    return find_misplaced(_list_functions(task), device, _list_given_models(run))


def _list_given_models(run: RunSpec) -> list[nn.Module]:
    return [path.value for path in find_object_paths(run.model) if isinstance(path.value, nn.Module)]


def move_loss[T](run: RunSpec, task: T, device: torch.device) -> T:
    """The task whose loss module, with its class weights or its teacher, is on a device. The user's one stays."""
    loss = Problem(task).own_loss
    if loss is None:
        loss = Problem(task).loss_fn
    if not isinstance(loss, nn.Module):
        return task
    if all(is_on_device(tensor, device) for tensor in (*loss.parameters(), *loss.buffers())):
        return task
    if not set(loss.modules()).isdisjoint(module for model in _list_given_models(run) for module in model.modules()):
        return task  # a penalty on the model, which is bound to the model of each node
    if id(loss) in linked_objects:  # it is put back after the run
        loss.to(device)
        return task
    moved = replicate_model(loss).to(device)
    forget_original(moved)
    return replace_references(task, {id(loss): moved})
