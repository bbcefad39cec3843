"""The device on which the user's code is tried before a run, and losses that follow the model to its device.

The checks use the CPU if they can: a process that has used CUDA cannot fork ranks, and one without a GPU can still plan
and submit a run. Code that only works on the run's GPU, such as a step with `x.to(device)`, is tried there.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

import torch
from torch import nn

from gossipsim.builder.inspection import has_user_code
from gossipsim.config import Issue, RunSpec
from gossipsim.given import find_object_paths
from gossipsim.objects.replicas import forget_original, replace_references, replicate_model
from gossipsim.world import list_gpus, resolve_device

T = TypeVar("T")


def find_other_device(run: RunSpec, errors: Iterable[Issue]) -> torch.device | None:
    """The GPU of a run, if its errors on the CPU may come from code that needs it; otherwise None."""
    concerns_code = any(issue.path[:1] in (("model",), ("task",), ("optimizer",)) for issue in errors)
    if not concerns_code or not has_user_code([run.task, run.model, run.optimizer]):
        return None
    requested = run.trainer["params"].get("device")
    gpus = list_gpus("cuda") if isinstance(requested, str) and requested != "cpu" else []
    if not gpus or resolve_device(str(requested)) not in ("cuda", *(f"cuda:{index}" for index in gpus)):
        return None
    return torch.device(resolve_device(str(requested)))


def move_loss(run: RunSpec, task: T, device: torch.device) -> T:
    """The task whose loss module, with its class weights or its teacher, is on a device. The user's one stays."""
    loss = getattr(task, "own_loss", None)
    if loss is None:
        loss = getattr(task, "loss_fn", None)
    if not isinstance(loss, nn.Module):
        return task
    places = {tensor.device for tensor in (*loss.parameters(), *loss.buffers())}
    if all(place.type == device.type and device.index in (None, place.index) for place in places):
        return task
    given_models = [path.value for path in find_object_paths(run.model) if isinstance(path.value, nn.Module)]
    if not set(loss.modules()).isdisjoint(module for model in given_models for module in model.modules()):
        return task  # a penalty on the model, which is bound to the model of each node
    moved = replicate_model(loss).to(device)
    forget_original(moved)
    return replace_references(task, {id(loss): moved})
