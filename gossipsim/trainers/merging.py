"""The final merge: one ring all-reduce of the parameters, and new BatchNorm statistics for the result.

The mean of the nodes' statistics describes other weights, and misses the variance between the nodes' data. The new ones
come from pooled training samples, whose traffic is not counted.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch.optim.swa_utils import update_bn

from gossipsim.mixing import Mix
from gossipsim.network import Collective
from gossipsim.nodes import Nodes
from gossipsim.tasks.dataset import DatasetTask, bind_task, loads_batches
from gossipsim.trainers.callbacks import Callback, Training
from gossipsim.trainers.metrics import EvaluationModel
from gossipsim.utils.streams import generator
from gossipsim.utils.torch_private import is_batch_norm

COLLECTIVE: Collective = "ring"

MAX_NORM_SAMPLES, NORM_BATCH_SIZE = 10_000, 250
"""Maximum number of samples for the statistics, in total and per batch."""


class FinalMerge(Callback):
    """Calls :func:`merge_nodes` after the last step."""

    def __init__(self, mix: Mix, inputs: torch.Tensor, shards: Sequence[torch.Tensor]) -> None:
        self._mix, self._inputs, self._shards = mix, inputs, shards

    def on_step(self, run: Training) -> None:
        if run.step >= run.total:
            merge_nodes(run.nodes, self._mix, self._inputs, self._shards)


def merge_nodes(nodes: Nodes, mix: Mix, inputs: torch.Tensor, shards: Sequence[torch.Tensor]) -> None:
    """Gives all nodes their mean, including absent ones. Collective.

    Args:
        inputs: Inputs of the training set.
        shards: The samples of all N nodes.
    """
    mean = mix.merge(nodes.X, COLLECTIVE)
    nodes.X[:] = mean
    norms = {name: module for name, module in nodes.template.named_modules() if is_batch_norm(module)}
    if not norms:
        return
    samples, model = torch.cat(list(shards)), EvaluationModel(nodes)
    subset = samples[
        torch.randperm(len(samples), generator=generator(nodes.recipe.seed, None, "merge"))[:MAX_NORM_SAMPLES]
    ]
    batches = subset.to(inputs.device).tensor_split(math.ceil(len(subset) / NORM_BATCH_SIZE))
    model.move_to(mean)
    model.load_mean_buffers()
    with model.drawing(0):
        if loads_batches(nodes.task):
            task = bind_task(nodes.task, model.module)
            loaded = task.batches.split(subset, None, nodes.recipe.batch_size)
            update_bn([batch for batch in loaded if len(batch) > 1] or loaded, _IndexedModel(task, model.module))
            model.module.eval()
        else:
            update_bn((inputs.index_select(0, batch) for batch in batches), model.module)
    for buffers in nodes.engine.buffers():
        for prefix, norm in norms.items():
            for name, value in norm.named_buffers(prefix):
                buffers[name].copy_(value)


class _IndexedModel(torch.nn.Module):
    """A model that takes the indices of a batch, for tasks that load their batches."""

    def __init__(self, task: DatasetTask, model: torch.nn.Module) -> None:
        super().__init__()
        self.task, self.model = task, model

    def forward(self, index: torch.Tensor) -> None:
        with torch.set_grad_enabled(self.task.needs_grad):
            self.task.batch_loss(self.model, index, int(index[0]))
