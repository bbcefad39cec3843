"""The final merge: one ring all-reduce of the parameters, and new BatchNorm statistics for the result.

The mean of the nodes' statistics describes other weights, and misses the variance between the nodes' data. The new ones
come from pooled training samples, whose traffic is not counted. Layers that train in evaluation mode keep theirs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from gossipsim.data.columns import Values
from gossipsim.data.problem import Problem
from gossipsim.mixing import Mix
from gossipsim.network import Collective, Mask
from gossipsim.nodes import Nodes
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.trainers.callbacks import Callback, Training
from gossipsim.trainers.metrics import EvaluationModel
from gossipsim.utils.streams import generator
from gossipsim.utils.torch_private import is_batch_norm

COLLECTIVE: Collective = "ring"

MAX_NORM_SAMPLES, NORM_BATCH_SIZE = 10_000, 250
"""Maximum number of samples for the statistics, in total and per batch."""


class FinalMerge(Callback):
    """Calls :func:`merge_nodes` after the last step, and counts its bytes as the algorithm's."""

    def __init__(self, mix: Mix, inputs: Values, shards: Sequence[torch.Tensor]) -> None:
        self._mix, self._inputs, self._shards = mix, inputs, shards

    def on_step(self, run: Training) -> None:
        if run.step >= run.total:
            self._mix.catch_up()
            with self._mix.world.transport.meter.charge("algorithm"):
                merge_nodes(run.nodes, self._mix, self._inputs, self._shards, run.evaluator.reported.mask)


def merge_nodes(nodes: Nodes, mix: Mix, inputs: Values, shards: Sequence[torch.Tensor], present: Mask | None) -> None:
    """Gives all nodes the mean of the present ones. Collective.

    Absent nodes contribute no parameters, samples or traffic. They get the result, so the run stores one model.

    Args:
        inputs: Inputs of the training set.
        shards: The samples of all N nodes.
        present: Mask (N,) of the nodes that take part. None: all.
    """
    mean = mix.merge(nodes.X, COLLECTIVE, present)
    nodes.X[:] = mean
    if not any(map(is_batch_norm, nodes.template.modules())):
        return
    initial = nodes.config.initial_model(0, nodes.world.device)
    names = list_batch_norms(initial)
    if not names.updated:
        return

    members = [node for node in range(mix.nodes) if present is None or present[node]]
    samples = _draw_samples(torch.cat([shards[node] for node in members]), nodes.config.seed)
    model = EvaluationModel(nodes)
    model.move_to(mean)
    model.load_mean_buffers(present, members[0])
    norms = {name: model.module.get_submodule(name) for name in names.updated}
    with model.drawing(0):
        model.module.train()
        for name in names.frozen:
            model.module.get_submodule(name).train(initial.get_submodule(name).training)
        forward, batches = _prepare_passes(nodes, model, inputs, samples)
        model.attempt(partial(_recompute_statistics, list(norms.values()), forward, batches), None)
        model.module.eval()

    for buffers in nodes.engine.buffers():
        for prefix, norm in norms.items():
            for name, value in norm.named_buffers(prefix):
                buffers[name].copy_(value)


def _draw_samples(pooled: torch.Tensor, seed: int) -> torch.Tensor:
    order = torch.randperm(len(pooled), generator=generator(seed, None, "merge"))
    return pooled[order[:MAX_NORM_SAMPLES]]


def _prepare_passes(
    nodes: Nodes, model: EvaluationModel, inputs: Values, samples: torch.Tensor
) -> tuple[Callable[[Any], object], Iterable[Any]]:
    """The function that runs the model on a batch, and the batches of these samples."""
    problem = Problem(nodes.task)
    if not problem.loads_batches:
        parts = samples.to(inputs.device).tensor_split(math.ceil(len(samples) / NORM_BATCH_SIZE))
        return model.module, (inputs.index_select(0, part) for part in parts)
    task = model.bind_task()
    batches = task.batches.split(samples, None, nodes.config.batch_size)
    with_variance = [batch for batch in batches if len(batch) > 1]  # BatchNorm refuses a single value
    return partial(_run_batch, task, model.module), with_variance or batches


class BatchNorms(NamedTuple):
    """The names of the BatchNorm layers whose statistics training updates, and of the others."""

    updated: list[str]
    frozen: list[str]


def list_batch_norms(model: nn.Module) -> BatchNorms:
    """The BatchNorm layers of a model in the modes in which it trains."""
    updates = {
        name: module.training and module.momentum != 0
        for name, module in model.named_modules()
        if is_batch_norm(module)
    }
    return BatchNorms([name for name in updates if updates[name]], [name for name in updates if not updates[name]])


@torch.no_grad()
def _recompute_statistics(norms: Sequence[Any], forward: Callable[[Any], object], batches: Iterable[Any]) -> None:
    """`torch.optim.swa_utils.update_bn` for some of the layers."""
    momenta = [norm.momentum for norm in norms]
    for norm in norms:
        norm.reset_running_stats()
        norm.momentum = None
    for batch in batches:
        forward(batch)
    for norm, momentum in zip(norms, momenta, strict=True):
        norm.momentum = momentum


def _run_batch(task: DatasetTask, model: nn.Module, index: torch.Tensor) -> None:
    """The forward pass of a task that loads its batches."""
    with torch.set_grad_enabled(task.needs_grad):
        task.batch_loss(model, index, int(index[0]))
