"""Losses and metrics for tasks that load their batches: a `training_step`, or batches of any structure.

The results of a `training_step` are means over the batches, weighted by their samples. Any other loss is combined as
:mod:`gossipsim.tasks.reductions` says, for instance to the mean over all tokens. Metrics see the outputs of the whole
set, if these have one row per sample and the same width.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.outputs import get_logits
from gossipsim.trainers.metrics import (
    MAX_OUTPUT_BYTES,
    EvaluationModel,
    MetricValues,
    PartMetrics,
    SetMetrics,
    Tensors,
    all_gather_json,
    average_parts,
    flatten_metrics,
    list_tensors,
)
from gossipsim.utils.streams import seeded
from gossipsim.world import hide_process_group


class BatchMetrics(SetMetrics):
    """:class:`SetMetrics` and :class:`Objective` for sets that are (indices, labels).

    Attributes:
        shard_metrics: The further results of the `training_step` in the last evaluation of each shard, by its address.
    """

    _task: DatasetTask

    def __init__(
        self, model: EvaluationModel, task: DatasetTask, objects: Mapping[str, Any], batch_size: int | None
    ) -> None:
        super().__init__(model, task, objects)
        self._batch_size = batch_size
        self.shard_metrics: dict[int, MetricValues] = {}

    def find_chunk_sizes(self, inputs: Tensor) -> tuple[int, int]:
        return len(inputs), len(inputs)

    def measure_locally(self, data: Tensors) -> MetricValues:
        task, parts = self._task, list[PartMetrics]()
        if task.training_step is not None:
            parts = [self._run_step(batch_index, index) for batch_index, index in self._split_batches(data[0])]
        if not task.predicts:
            return average_parts(parts)
        batches = self._predict(data[0], parts)
        metrics = self._metrics(
            _join_batches(batches) if task.needs_whole_sets or not task.label_use.per_token else batches
        )
        return self._average(parts) | metrics

    def measure_collectively(self, data: Tensors) -> MetricValues:
        if self._task.predicts:
            return all_gather_json(self._world, [self.measure_locally(data)] if self._world.rank == 0 else [])[0]
        batches = self._split_batches(data[0])
        parts = [self._run_step(*batches[batch_index]) for batch_index in self._world.share(len(batches))]
        return average_parts([PartMetrics(*part) for part in all_gather_json(self._world, parts)])

    def objective(self, shard: Tensor, out: Tensor | None = None) -> float:
        """f_i on one shard. Adds its gradient to the row `out`."""
        if not self._reductions["loss"].is_sample_mean:
            self.shard_metrics[id(shard)] = {}
            return self._reduce_losses(shard, out)
        means = average_parts(
            [self._run_step(batch_index, index, out, len(shard)) for batch_index, index in self._split_batches(shard)]
        )
        loss = means.pop("loss")
        self.shard_metrics[id(shard)] = means
        assert loss is not None
        return loss

    def _reduce_losses(self, shard: Tensor, out: Tensor | None) -> float:
        """The loss of a shard, whose divisor is known only after the last batch. Adds its gradient to the row `out`."""
        reduction = self._reductions["loss"]
        gradient = None if out is None else torch.zeros_like(out)
        total = divisor = 0.0
        for batch_index, index in self._split_batches(shard):
            with self._load_batch(batch_index, index, gradient=out is not None) as batch:
                output, target = self._task.predict(self._model.module, batch)
                count = 1 if reduction.kind == "sum" else reduction.count(target, len(index))
                loss = self._task.loss_fn(output, target)
                del output
                if count:  # a mean of no terms may be NaN
                    self._model.add_gradient(gradient, [loss], [torch.full_like(loss, count)])
                    total += loss.item() * count
                    divisor += count
                del loss  # its graph, before the next batch is computed
        if reduction.kind == "sum" or not divisor:
            divisor = 1
        if out is not None and gradient is not None:
            out += gradient / divisor
        return total / divisor

    def _split_batches(self, index: Tensor) -> list[tuple[int, Tensor]]:
        assert self._task.batches is not None
        default = self._model.nodes.recipe.batch_size
        return list(enumerate(self._task.batches.split(index.cpu(), self._batch_size, default)))

    @contextmanager
    def _load_batch(self, batch_index: int, index: Tensor, *, gradient: bool = False) -> Iterator[Any]:
        """A batch, and a context in which random numbers depend only on it."""
        with (
            seeded(self._model.nodes.recipe.seed, None, f"evaluation from sample {int(index[0])}"),
            hide_process_group(),
        ):
            batch = self._task.load(index, self._world.device)
            with self._model.drawing(batch_index), torch.set_grad_enabled(gradient or self._task.needs_grad):
                yield batch

    def _run_step(self, batch_index: int, index: Tensor, out: Tensor | None = None, total: int = 1) -> PartMetrics:
        """The results of one batch. Adds the gradient of its share of `total` samples to `out`."""
        with self._load_batch(batch_index, index, gradient=out is not None) as batch:
            results = self._task.step(self._model.module, batch)
            self._model.add_gradient(out, [results["loss"]], [torch.full_like(results["loss"], len(index) / total)])
        return PartMetrics(len(index), dict(flatten_metrics(results)))

    def _predict(self, samples: Tensor, losses: list[PartMetrics]) -> Iterator[tuple[Any, Any]]:
        """(output, target) of each batch. Appends its loss to `losses`, unless a `training_step` defines that."""
        for batch_index, index in self._split_batches(samples):
            with self._load_batch(batch_index, index) as batch:
                output, target = self._task.predict(self._model.module, batch)
                if self._task.training_step is None:
                    count = self._reductions["loss"].count(target, len(index))
                    loss = self._task.loss_fn(output, target).item() if count else None
                    losses.append(PartMetrics(len(index), {"loss": loss}, {"loss": count}))
            output = get_logits(output) if self._task.needs_whole_sets else output
            yield output.detach() if isinstance(output, Tensor) else output, target
            del output  # the logits of a language model can need more memory than the model

    def _compute_values(self, output: Any, targets: Tensor) -> dict[str, Any]:
        return self._task.metrics_fn(output, targets)

    def _count_samples(self, targets: object) -> int:
        """The number of labels without padding, as the user's metrics are likely means over them; else of samples."""
        first = next(iter(list_tensors(targets)), None)
        if first is None:
            return len(targets) if isinstance(targets, list) else 1
        if first.is_floating_point() and first.dim():
            return len(first)
        return max(1, int((first != self._reductions["loss"].ignore_index).sum()))


def _join_batches(batches: Iterator[tuple[Any, Any]]) -> Iterator[tuple[Any, Any]]:
    """Concatenates consecutive (output, target) of the same width, up to MAX_OUTPUT_BYTES."""

    def get_widths(pair: tuple[Any, Any]) -> Any:
        has_rows = all(isinstance(part, Tensor) and part.dim() for part in pair) and len(pair[0]) == len(pair[1])
        return [part.shape[1:] for part in pair] if has_rows else None

    for shapes, pairs in itertools.groupby(batches, get_widths):
        group = iter(pairs)
        for first in group:
            following = (
                [] if shapes is None else list(itertools.islice(group, MAX_OUTPUT_BYTES // max(1, first[0].nbytes)))
            )
            outputs, targets = zip(first, *following, strict=True)
            yield (torch.cat(outputs), torch.cat(targets)) if following else first
