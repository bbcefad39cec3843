"""Tries the model and the loss of a run on a few samples, before anything is written."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from gossipsim.builder.errors import config_errors_at
from gossipsim.builder.inspection import (
    check_loss,
)
from gossipsim.builder.interface import BuiltParts
from gossipsim.builder.models import (
    ModelProbe,
    Tensors,
    find_differing_tensor,
    find_loss_path,
    pick_trial_samples,
    try_model,
)
from gossipsim.config import ConfigError
from gossipsim.tasks.dataset import DatasetTask, bind_task, loads_batches
from gossipsim.utils.streams import seed_non_torch_rngs, seeded


def validate_model(parts: BuiltParts, independent: bool) -> ModelProbe:
    """Raises ConfigError unless the model fits its task. `independent`: whether nodes draw their own weights."""
    train, held_out = parts.tensors(torch.device("cpu"), parts.dtype)
    with seeded(parts.run.seed, 0, "init"):
        model = parts.new_model()
        unused = parts.load_initial_weights(model)
        try:
            with seed_non_torch_rngs(0) as other_rngs:
                sets = {} if loads_batches(parts.task) else {"train": train} | held_out
                outputs = try_model(model, bind_task(parts.task, model), sets, torch.cat(parts.shards))
                uses_non_torch_rng = other_rngs.drawn()
        except ValueError as error:
            origin, name = parts.run.origins.of("model"), parts.run.model["class"]
            raise ConfigError([f"{origin}: {name} does not fit {parts.run.task['class']} {error}"]) from error
        binds_loss, loss_warnings = bind_task(parts.task, model) is not parts.task, _validate_loss(parts, held_out)
    differing_tensor = (
        find_differing_tensor(*map(parts.recipe(tried=False).initial_model, (0, 1))) if independent else None
    )
    return ModelProbe(*outputs, differing_tensor, uses_non_torch_rng, tuple(unused), binds_loss, tuple(loss_warnings))


def _validate_loss(parts: BuiltParts, held_out: Mapping[str, Tensors]) -> list[str]:
    """Checks the user's loss in training mode, and on a loaded batch of each held-out set. Returns warnings."""
    task = parts.task
    if not isinstance(task, DatasetTask) or (task.own_loss is None and task.batches is None):
        return []
    model = parts.new_model()
    with config_errors_at(parts, find_loss_path(task)):
        warnings = check_loss(task, model, pick_trial_samples(task, parts.dtype, parts.config.batch_size))
    for name, (index, _) in held_out.items():
        if task.batches is not None:
            with config_errors_at(parts, f"task.params.{name}"), torch.set_grad_enabled(task.needs_grad):
                task.bound_to(model).batch_loss(
                    model.eval(), task.batches.split(index, None, parts.config.batch_size)[0], 0
                )
    return warnings
