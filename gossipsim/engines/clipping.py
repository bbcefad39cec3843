"""Two shortcuts to the sum of clipped gradients of DP-SGD, and their comparison with a loop over the samples."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.func import grad_and_value, vmap

from gossipsim.engines.ghost_clipping import differentiate_layers, list_linear_layers, sum_clipped_gradients
from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.engines.tolerances import choose_tolerance
from gossipsim.utils.functional import call_with_parameters
from gossipsim.utils.streams import has_drawn, seeded
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode

TINY_NORM = 1e-6
"""Clips nearly every gradient. A comparison then tests their norms, and one without clipping tests their sizes."""

Loss = Callable[[Any, Tensor], Tensor]


class ClippedSum(NamedTuple):
    """The sum (d,) of the clipped gradients of some samples, and the sum of their finite losses."""

    gradient: Tensor
    loss: Tensor


Shortcut = Callable[[nn.Module, Loss, float, Tensor, Tensor], ClippedSum]
"""(model, loss, max_norm, inputs, targets) -> the sum. It raises an error for a model that it does not support."""


def clip_by_layers(
    model: nn.Module, loss_fn: Loss, max_norm: float, inputs: Tensor, targets: Tensor, weights: Tensor | float = 1.0
) -> ClippedSum:
    """The sum by :mod:`~gossipsim.engines.ghost_clipping`, with these weights of the samples."""

    def compute_loss(x: Tensor, y: Tensor) -> Tensor:
        return loss_fn(model(x), y)

    terms, losses = differentiate_layers(list_linear_layers(model), compute_loss, inputs, targets)
    return ClippedSum(sum_clipped_gradients(terms, max_norm, weights), _sum_finite(losses.flatten() * weights))


@torch.no_grad()  # `grad_and_value` has its own mode
def clip_vectorized(model: nn.Module, loss_fn: Loss, max_norm: float, inputs: Tensor, targets: Tensor) -> ClippedSum:
    """The sum from one pass under `vmap`, which stores the gradient of each sample."""

    def compute_loss(weights: list[Tensor], x: Tensor, y: Tensor) -> Tensor:
        return loss_fn(call_with_parameters(model, weights, x[None]), y[None])

    weights = [p.detach() for p in list_trainable_parameters(model)]
    per_sample = vmap(grad_and_value(compute_loss), (None, 0, 0), randomness="different")
    gradients, losses = per_sample(weights, inputs, targets)
    G = torch.cat([gradient.reshape(len(inputs), -1) for gradient in gradients], dim=1)
    return ClippedSum(clip_rows(G, max_norm), _sum_finite(losses))


def clip_rows(G: Tensor, max_norm: float) -> Tensor:
    """The sum of the clipped rows of G (samples, d). A row that is not finite adds nothing."""
    norms = torch.linalg.vector_norm(G, dim=1, keepdim=True)
    factors = (max_norm / norms).clamp(max=1)
    total: Tensor = (G * factors).masked_fill_(~norms.isfinite(), 0).sum(0)
    return total


@trial_mode()
@torch.enable_grad()
def matches_plain_loop(shortcut: Shortcut, model: nn.Module, loss_fn: Loss, inputs: Tensor, targets: Tensor) -> bool:
    """Whether a shortcut has the sums of one backward pass per sample, up to rounding. It changes the model."""
    try:
        with seeded(0, None, "clipping"), torch.no_grad():
            for p in list_trainable_parameters(model):  # a layer of zeros would hide the gradients before it
                p.add_(torch.randn_like(p), alpha=0.01)
        samples = list(zip(torch.split(inputs, 1), torch.split(targets, 1), strict=True))
        rows, draws = zip(*(_differentiate_sample(model, loss_fn, *sample) for sample in samples), strict=True)
        G = torch.stack(rows)
        # A model with dropout draws the same numbers in both ways only for a single sample.
        batches = zip(samples, torch.split(G, 1), strict=True) if any(draws) else [((inputs, targets), G)]
        return all(_has_sums(shortcut, model, loss_fn, batch, expected) for batch, expected in batches)
    except TRIAL_ERRORS:  # if it is a bug in the user's code, the loop will raise it with its location
        return False


def _differentiate_sample(model: nn.Module, loss_fn: Loss, x: Tensor, y: Tensor) -> tuple[Tensor, bool]:
    """The gradient (d,) of a sample, and whether the pass has drawn random numbers."""
    model.zero_grad()
    with seeded(0, None, "clipping"):
        torch.autograd.backward(loss_fn(model(x.clone()), y.clone()))
        draws = x.is_cuda or has_drawn(0, None, "clipping")  # which does not see the generator of a GPU
    parameters = list_trainable_parameters(model)
    return _join(torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for p in parameters), draws


def _has_sums(shortcut: Shortcut, model: nn.Module, loss_fn: Loss, batch: Iterable[Tensor], G: Tensor) -> bool:
    inputs, targets = batch
    for max_norm in (math.inf, TINY_NORM):
        with seeded(0, None, "clipping"):
            total = shortcut(model, loss_fn, max_norm, inputs.clone(), targets.clone()).gradient
        scale = G.norm(dim=1).nan_to_num(0.0, 0.0).clamp(max=max_norm).sum()  # the gradients may cancel in their sum
        if not (total - clip_rows(G, max_norm)).norm() <= choose_tolerance(G) * scale:
            return False
    return True


def _join(gradients: Iterable[Tensor]) -> Tensor:
    return torch.cat([gradient.flatten() for gradient in gradients])


def _sum_finite(losses: Tensor) -> Tensor:
    return losses.nan_to_num(0.0, 0.0, 0.0).sum()
