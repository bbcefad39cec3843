"""Finds the metrics whose values depend on the batch size of the evaluation, such as a contrastive or a summed loss.

A few samples are evaluated in the run's own batches, and again in smaller ones. An ordinary mean gives the same value.
:mod:`gossipsim.results.batch_sizes` reads the outcome.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from gossipsim.data.problem import Problem
from gossipsim.data.splits import Split
from gossipsim.nodes import Nodes
from gossipsim.results.statistics import compare_values
from gossipsim.trainers.batch_metrics import BatchMetrics
from gossipsim.trainers.components import SampleSets
from gossipsim.trainers.metrics import EvaluationModel
from gossipsim.utils.trials import TRIAL_ERRORS

MAX_SAMPLES = 64
MAX_BATCHES = 4

TOLERANCE = 0.01
"""Relative difference that rounding in bfloat16 can explain."""

DRAWS = 8
NOISE_LEVEL = 1e-4
"""A loss may draw noise, as in a VAE. Its difference must then have this p-value, low enough for a large sweep."""


def describe_evaluation_batches(
    nodes: Nodes, shards: list[Tensor], samples: SampleSets, requested: int | None
) -> dict[str, Any]:
    """The batch "sizes" by set, and the "dependent" metrics of node 0. Only for tasks that load their batches.

    Args:
        requested: The run's `eval_batch_size`.
    """
    task: Any = nodes.task
    held_out = {name: torch.as_tensor(pair[0]).cpu() for name, pair in samples.held_out.items()}
    sets = held_out | {"train": max(shards, key=len).cpu()}
    sizes = {}
    for name, index in sets.items():
        batches = task.batches.split(index, requested, nodes.recipe.batch_size)
        sizes[name] = max(map(len, batches), default=0)

    # Held-out data come first, since augmentation adds noise. A batch of one sample cannot be divided.
    tried = next((name for name, size in sizes.items() if size > 1), None)
    dependent = []
    if tried is not None:
        with suppress(*TRIAL_ERRORS):  # the user's code may work with only one batch size
            dependent = _find_dependent_metrics(nodes, sets[tried], min(sizes[tried], MAX_SAMPLES))
    return {"sizes": sizes, "dependent": dependent}


def _find_dependent_metrics(nodes: Nodes, index: Tensor, size: int) -> list[str]:
    count = min(len(index), MAX_SAMPLES, MAX_BATCHES * size)
    count -= count % size
    order = torch.randperm(len(index), generator=torch.Generator().manual_seed(0))  # a set may be sorted by class
    index = index[order[:count]]
    smaller = 1 if size == 2 else max(2, size // 4)  # a loss over pairs may be undefined for one sample

    large = [_measure(nodes, index, size, seed=0)]
    small = [_measure(nodes, index, smaller, seed=0)]
    names = sorted(large[0].keys() & small[0].keys())
    differing = [name for name in names if not _are_close(large[0][name], small[0][name])]
    if not differing:
        return []
    for seed in range(1, DRAWS):
        large.append(_measure(nodes, index, size, seed))
        if large[1] == large[0]:  # nothing is random
            return differing
        small.append(_measure(nodes, index, smaller, seed))
    return [name for name in differing if _exceeds_noise(name, large, small)]


def _are_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=TOLERANCE, abs_tol=1e-6)


def _exceeds_noise(name: str, large: list[dict[str, float]], small: list[dict[str, float]]) -> bool:
    first = dict(enumerate(metrics.get(name, math.nan) for metrics in large))
    second = dict(enumerate(metrics.get(name, math.nan) for metrics in small))
    comparison = compare_values(first, second)
    if comparison is None:
        return False
    return comparison.p is None or comparison.p < NOISE_LEVEL  # without a p-value, this metric has no noise


def _measure(nodes: Nodes, index: Tensor, size: int, seed: int) -> dict[str, float]:
    """The finite metrics of some samples, as a run with this seed and `eval_batch_size` would record them."""
    recipe = nodes.recipe
    nodes.recipe = replace(recipe, seed=seed)
    try:
        model = EvaluationModel(nodes)
        model.move_to(nodes.X[0])
        task = Problem(nodes.task).bind_task(model.module)
        metrics = BatchMetrics(model, task, {}, size).measure_locally(Split(index, index))
    finally:
        nodes.recipe = recipe
    return {name: value for name, value in metrics.items() if value is not None and math.isfinite(value)}
