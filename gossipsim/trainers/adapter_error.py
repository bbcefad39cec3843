"""`lora_error`: the error of averaging the two factors of low-rank adapters separately.

    lora_error = ||mean(B_i A_i) - mean(B_i) mean(A_i)|| / ||mean(B_i A_i)||

The means are over the nodes, and the norm is the Frobenius norm over all adapted layers. The averaged model has the
product of the means. The error is 0 if the nodes agree on one of the factors, and undefined while all products are 0.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.models.lora import iter_factors
from gossipsim.network import Mask
from gossipsim.nodes import Nodes
from gossipsim.trainers.callbacks import Callback, Training
from gossipsim.trainers.metrics import all_gather_json
from gossipsim.utils.trees import view_bytes
from gossipsim.world import World
from gossipsim.world.byte_transfer import collect_bytes, regroup_bytes

BLOCK_NUMBERS = 1 << 20
"""Rank 0 takes the factors of a layer from as many nodes at a time as have this many numbers, or more."""


class AdapterError(Callback):
    """Adds `lora_error` to the evaluations."""

    @staticmethod
    def applies_to(nodes: Nodes) -> bool:
        """Whether there are several nodes with adapters, whose frozen factors are the same on all of them."""
        trains = [p.requires_grad for A, B, _ in iter_factors(nodes.template) for p in (A, B)]
        return nodes.world.nodes > 1 and any(trains) and (all(trains) or nodes.config.init == "same")

    def metrics(self, run: Training) -> Mapping[str, Any]:
        error = _compute_error(run.nodes, run.evaluator.reported.mask)
        return {"lora_error": all_gather_json(run.nodes.world, [error])[0]}


def _compute_error(nodes: Nodes, reported: Mask | None) -> float | None:
    """The error over the nodes in a mask (N,), or over all, on rank 0. Collective."""
    world = nodes.world
    world.finish_background()
    if reported is None:
        reported = np.ones(world.nodes, dtype=bool)
    count = int(reported.sum())
    views = dict(zip(list_trainable_parameters(nodes.template), nodes.layout.stacked_views(nodes.X), strict=True))
    error = total = 0.0
    for *factors, scale in iter_factors(nodes.template):
        A, B = (views[p] if p in views else p.detach().expand(len(nodes.X), *p.shape) for p in factors)
        A, B = A.flatten(2), B.flatten(2)
        if B.shape[2] == A.shape[1]:  # not so in grouped convolutions
            layer_error, layer_total = _measure_layer(_collect_factors(world, B, A, reported), count)
            error += scale**2 * layer_error
            total += scale**2 * layer_total
    return math.sqrt(max(error, 0.0) / total) if total > 0 else None


def _collect_factors(world: World, B: Tensor, A: Tensor, reported: Mask) -> Iterator[tuple[Tensor, Tensor]]:
    """Yields the reported nodes' factors in float64 on rank 0, in blocks that do not depend on the layout."""
    rows = torch.cat([B.flatten(1), A.flatten(1)], dim=1)[world.hosting(reported)[:, 0]]
    width = rows.shape[1]
    row_bytes = width * rows.element_size()
    sizes = [count * row_bytes for count in world.count_by_rank(reported)]
    pieces = collect_bytes(world.transport, [view_bytes(rows)], sizes)
    # Several blocks need the product B A. So a block may be as large as that, and a single one avoids it.
    block_numbers = max(BLOCK_NUMBERS, B.shape[1] * A.shape[2])
    for piece in regroup_bytes(pieces, max(1, block_numbers // width) * row_bytes):
        block = torch.from_numpy(piece).view(rows.dtype).view(-1, width)
        left, right = block.tensor_split([B.shape[1:].numel()], dim=1)
        yield left.double().reshape(-1, *B.shape[1:]), right.double().reshape(-1, *A.shape[1:])


def _measure_layer(blocks: Iterable[tuple[Tensor, Tensor]], count: int) -> tuple[float, float]:
    """||sum_i (B_i - mean B)(A_i - mean A)||^2, which is the error, and ||sum_i B_i A_i||^2, over `count` nodes."""
    sums: list[Tensor] = []
    for B, A in blocks:
        if len(B) == count:  # few nodes: the Gram matrices can be much smaller than the product
            return _sum_squares(B - B.mean(0), A - A.mean(0)), _sum_squares(B, A)
        terms = [torch.einsum("kmr,krn->mn", B, A), B.sum(0), A.sum(0)]
        sums = [total.add_(term) for total, term in zip(sums, terms, strict=True)] if sums else terms
    if not sums:
        return 0.0, 0.0
    products, sum_B, sum_A = sums
    return float((products - sum_B @ sum_A / count).square().sum()), float(products.square().sum())


def _sum_squares(B: Tensor, A: Tensor) -> float:
    """||sum_i B_i A_i||^2 for (N, m, r) and (N, r, n), by the smaller of the product and the Gram matrices."""
    left, right = B.transpose(0, 1).flatten(1), A.flatten(0, 1)
    if len(right) ** 2 > len(left) * right.shape[1]:
        return float((left @ right).square().sum())
    return float(torch.sum((left.T @ left) * (right @ right.T)))
