"""`lora_error`: the error of averaging the two factors of low-rank adapters separately.

    lora_error = ||mean(B_i A_i) - mean(B_i) mean(A_i)|| / ||mean(B_i A_i)||

The means are over the nodes, and the norm is the Frobenius norm over all adapted layers. The mean model has the product
of the means. The error is 0 if the nodes agree on one of the factors, and undefined as long as all products are 0.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.models.lora import iter_factors
from gossipsim.nodes import Nodes
from gossipsim.trainers.callbacks import Callback, Training
from gossipsim.trainers.metrics import all_gather_json


class AdapterError(Callback):
    """Adds `lora_error` to the evaluations."""

    @staticmethod
    def applies_to(nodes: Nodes) -> bool:
        """Whether there are several nodes with adapters, whose frozen factors are the same on all of them."""
        trains = [p.requires_grad for A, B, _ in iter_factors(nodes.template) for p in (A, B)]
        return nodes.world.nodes > 1 and any(trains) and (all(trains) or nodes.recipe.init == "same")

    def metrics(self, run: Training) -> Mapping[str, Any]:
        rows = run.nodes.world.gather(run.nodes.X)
        errors = [] if rows is None else [_compute_error(run.nodes, run.evaluator.select_reported(rows.cpu()))]
        return {"lora_error": all_gather_json(run.nodes.world, errors)[0]}


def _compute_error(nodes: Nodes, rows: Tensor) -> float | None:
    """The error for the rows (N, d) of all nodes."""
    views = dict(zip(list_trainable_parameters(nodes.template), nodes.layout.stacked_views(rows), strict=True))
    error = total = 0.0
    for *factors, scale in iter_factors(nodes.template):
        A, B = (views[p] if p in views else p.cpu().expand(len(rows), *p.shape) for p in factors)
        A, B = A.double().flatten(2), B.double().flatten(2)
        if B.shape[2] == A.shape[1]:  # not so in grouped convolutions
            error += scale**2 * _sum_squares(B - B.mean(0), A - A.mean(0))  # the error is the covariance of the factors
            total += scale**2 * _sum_squares(B, A)
    return math.sqrt(max(error, 0.0) / total) if total > 0 else None


def _sum_squares(B: Tensor, A: Tensor) -> float:
    """||sum_i B_i A_i||^2 for (N, m, r) and (N, r, n), by the smaller of the product and the Gram matrices."""
    left, right = B.transpose(0, 1).flatten(1), A.flatten(0, 1)
    if len(right) ** 2 > len(left) * right.shape[1]:
        return float((left @ right).square().sum())
    return float(torch.sum((left.T @ left) * (right @ right.T)))
