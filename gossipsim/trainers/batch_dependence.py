"""Finds the metrics whose values depend on the batch size of the evaluation, such as a contrastive or a summed loss.

When a run has ended, a few samples are evaluated in its own batches, and again in smaller ones. An ordinary mean gives
the same value. A step, a loss or a metric that may have effects is not called, so its dependence stays unknown.
:mod:`gossipsim.results.batch_sizes` reads the outcome.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossipsim.data.splits import Split
from gossipsim.nodes import Nodes
from gossipsim.results.metrics import get_base_metric
from gossipsim.results.statistics import compare_values
from gossipsim.spec.introspection.python_code import may_call
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.purity import may_call_loss
from gossipsim.trainers.batch_metrics import BatchMetrics
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.metrics import EvaluationModel, all_gather_json
from gossipsim.utils.trials import trial_mode

MAX_SAMPLES = 64
MAX_BATCHES = 4

TOLERANCE = 0.01
"""Relative difference that rounding in bfloat16 can explain."""

DRAWS = 8
NOISE_LEVEL = 1e-4
"""A loss may draw noise, as in a VAE. Its difference must then have this p-value, low enough for a large sweep."""


def describe_evaluation_batches(evaluator: Evaluator, recorded: Collection[str]) -> dict[str, Any]:
    """The batch "sizes" by set, and the metrics that are "dependent" on them or "unchecked". Collective.

    Only for tasks that load their batches.

    Args:
        recorded: The fields of the last evaluation.
    """
    nodes = evaluator.nodes
    reported = evaluator.reported
    row = reported.select_model(reported.mean(nodes.X))
    reported.model_at(row)

    # The largest shard stands for the training set. Only its own process may have the samples.
    shards = evaluator.plan.shards
    sizes = all_gather_json(nodes.world, list(map(len, shards)))
    largest = sizes.index(max(sizes))
    described = []
    if largest in nodes.ids:
        described.append(_describe_batches(evaluator, row, shards[largest - nodes.ids.start], recorded))
    return all_gather_json(nodes.world, described)[0]


def _describe_batches(evaluator: Evaluator, row: Tensor, shard: Tensor, recorded: Collection[str]) -> dict[str, Any]:
    nodes = evaluator.nodes
    task = evaluator.task
    sets = {name: torch.as_tensor(pair[0]).cpu() for name, pair in evaluator.plan.held_out.items()}
    sets["train"] = shard.cpu()
    sizes = {}
    for name, index in sets.items():
        batches = task.batches.split(index, evaluator.plan.batch_size, nodes.config.batch_size)
        sizes[name] = max(map(len, batches), default=0)

    # Held-out data come first, since augmentation adds noise. A batch of one sample cannot be divided.
    tried = next((name for name, size in sizes.items() if size > 1), None)
    if tried is None:
        return {"sizes": sizes, "dependent": [], "unchecked": []}

    if may_call_loss(task, nodes.template):
        functions = task.conventions.functions
        pure = {name: call for name, call in functions.items() if may_call(call.function, may_print=True)}
        measure = partial(_measure, nodes, task.with_conventions(functions=pure), row)
        with suppress(Exception), trial_mode():  # the user's code may work with only one batch size
            dependent = _find_dependent_metrics(measure, sets[tried], min(sizes[tried], MAX_SAMPLES))
            return {"sizes": sizes, "dependent": dependent, "unchecked": sorted(functions.keys() - pure.keys())}
    return {"sizes": sizes, "dependent": [], "unchecked": _list_batch_metrics(evaluator, recorded)}


def _list_batch_metrics(evaluator: Evaluator, recorded: Collection[str]) -> list[str]:
    """The recorded metrics, except those that always see a whole set: metric objects and the default metric."""
    task = evaluator.task
    names = {get_base_metric(field) for field in recorded if field.startswith(("train_", "val_", "test_"))}
    names -= {*task.metrics, *evaluator.plan.metrics}
    if task.predicts:
        names.discard(task.conventions.recorded_default)
    return sorted(names)


def _find_dependent_metrics(
    measure: Callable[[Tensor, int, int], dict[str, float]], index: Tensor, size: int
) -> list[str]:
    count = min(len(index), MAX_SAMPLES, MAX_BATCHES * size)
    count -= count % size
    order = torch.randperm(len(index), generator=torch.Generator().manual_seed(0))  # a set may be sorted by class
    index = index[order[:count]]
    smaller = 1 if size == 2 else max(2, size // 4)  # a loss over pairs may be undefined for one sample

    large = [measure(index, size, 0)]
    small = [measure(index, smaller, 0)]
    names = sorted(large[0].keys() & small[0].keys())
    differing = [name for name in names if not _are_close(large[0][name], small[0][name])]
    if not differing:
        return []
    for seed in range(1, DRAWS):
        large.append(measure(index, size, seed))
        if large[1] == large[0]:  # nothing is random
            return differing
        small.append(measure(index, smaller, seed))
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


def _measure(nodes: Nodes, task: DatasetTask, row: Tensor, index: Tensor, size: int, seed: int) -> dict[str, float]:
    """The finite metrics of some samples, as a run with this seed and `eval_batch_size` would record them."""
    config = nodes.config
    nodes.config = replace(config, seed=seed)
    try:
        model = EvaluationModel(nodes)
        model.move_to(row)
        with model.keeping_buffers():
            metrics = BatchMetrics(model, task, {}, size).measure_locally(Split(index, index))
    finally:
        nodes.config = config
    return {name: value for name, value in metrics.items() if value is not None and math.isfinite(value)}
