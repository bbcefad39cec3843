"""Compares gradients computed without autograd with those of PyTorch, before an engine relies on them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.data.augment import Augmentation
from gossipsim.nodes.layout import trainable
from gossipsim.nodes.node import Recipe
from gossipsim.streams import generator, seeded

SAMPLES = 6
"""Number of training samples in the comparison."""

ROUNDING = {torch.float32: 1e-4, torch.float64: 1e-10}
"""Allowed difference relative to the norm of the gradient. Another loss or model would differ by far more."""


def trial_model(recipe: Recipe) -> nn.Module:
    """A model that is the same for all seeds, which share the results of trials.

    Models with frozen parameters are an exception: another copy of them would double the memory of the run.
    """
    model = recipe.initial_model(0)
    if recipe.seed == 0 or not all(p.requires_grad for p in model.parameters()):
        return model
    return Recipe(recipe.model, recipe.optimizer, seed=0).initial_model(0)


def trial_batch(recipe: Recipe, task: Any, train: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor]:
    """A copy of the first training samples, augmented in the same way each time."""
    index = torch.arange(min(SAMPLES, len(train[0])))
    with seeded(0, None, "trial batch"):
        inputs, targets = (values.index_select(0, index) for values in train)
        return Augmentation.of(recipe.augment)(inputs, targets, task.num_classes, generator(0, None, "augment"))


def failed_trial(error: Exception) -> str:
    """An exception as the reason against an engine."""
    return f"{type(error).__name__} in a trial: {' '.join(str(error).split())}"


def agrees_with_autograd(
    gradient: Callable[[Tensor, Tensor, Tensor], Tensor],
    model: nn.Module,
    task: Any,
    train: tuple[Tensor, Tensor],
    loss_fn: Callable[[Any, Tensor], Tensor] | None = None,
) -> bool:
    """Whether `gradient(row, inputs, targets)` equals PyTorch's at the parameters of the model, up to rounding."""
    inputs, targets = (values[:SAMPLES] for values in train)
    parameters, regularizer = trainable(model), getattr(task, "regularizer", None)
    try:
        loss = (loss_fn or task.loss_fn)(model(inputs), targets)
        gradients = torch.autograd.grad(loss if regularizer is None else loss + regularizer(model), parameters)
    except Exception:  # from custom code; if it is a bug, the run will raise it with its location
        return False
    row, expected = (torch.cat([each.detach().reshape(-1) for each in some]) for some in (parameters, gradients))
    return float((gradient(row, inputs, targets) - expected).norm()) <= ROUNDING[row.dtype] * float(expected.norm())
