"""Evaluations of tasks that load their batches: with a `training_step`, or batches of any structure.

Losses are combined as in :class:`BatchObjective`. Metrics see the outputs of the whole set, if these have
one row per sample and the same width.
"""

from __future__ import annotations

import copy
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossipsim.data.columns import Values
from gossipsim.data.problem import Problem
from gossipsim.data.splits import Split
from gossipsim.tasks.conventions import UntriedCall
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.outputs import get_logits
from gossipsim.tasks.reductions import evaluate_loss, get_reductions
from gossipsim.trainers.metrics import (
    LOSS_STREAM,
    MAX_OUTPUT_BYTES,
    EvaluationModel,
    LoadModel,
    MetricValues,
    PartMetrics,
    SetMetrics,
    all_gather_json,
    average_parts,
    flatten_metrics,
    make_diverged_part,
)
from gossipsim.trainers.outputs import list_tensors
from gossipsim.utils.readback import Unread
from gossipsim.utils.streams import save_generators, seeded
from gossipsim.world.process_group import hide_process_group


class _BatchResult(NamedTuple):
    """A model's loss for one batch or the results of its `training_step`, and (output, target) if needed."""

    metrics: PartMetrics
    prediction: tuple[Any, Any] | None


class BatchMetrics(SetMetrics):
    """:class:`SetMetrics` for sets that are (indices, labels).

    Attributes:
        objective: The objective on a shard, over the same batches.
    """

    _task: DatasetTask

    def __init__(
        self, model: EvaluationModel, task: DatasetTask, objects: Mapping[str, Any], batch_size: int | None
    ) -> None:
        super().__init__(model, task, objects)
        self._batches = EvaluationBatches(model, task, batch_size)
        self._output_bytes: int | None = None  # per sample
        self.objective = BatchObjective(model, task, self._batches)

    def find_chunk_sizes(self, data: Split) -> tuple[int, int]:
        return len(data), len(data)

    def _measure_set(self, data: Split) -> Unread[MetricValues]:
        batches = self._batches.split(data.inputs)
        return self._combine(self._measure_batch(number, index, [lambda: None])[0] for number, index in batches)

    def count_models_per_pass(self, data: Split) -> int:
        if not self._task.predicts:
            return sys.maxsize
        if self._output_bytes is None:
            number, index = self._batches.split(data.inputs)[0]
            with self._batches.load(number, index) as batch:
                tensors = list_tensors(self._task.predict(self._model.module, batch))
            self._output_bytes = sum(tensor.nbytes for tensor in tensors) // len(index)
        return max(1, MAX_OUTPUT_BYTES // max(1, self._output_bytes * len(data)))

    def _measure_together(self, data: Split, loaders: Sequence[LoadModel]) -> list[Unread[MetricValues]]:
        by_batch = [self._measure_batch(number, index, loaders) for number, index in self._batches.split(data.inputs)]
        measured = []
        for load_model, results in zip(loaders, zip(*by_batch, strict=True), strict=True):
            load_model()  # the metrics may refer to it
            measured.append(self._combine(results))
        return measured

    def measure_collectively(self, data: Split) -> MetricValues:
        if self._task.predicts:
            return all_gather_json(self._world, [self.measure_locally(data)] if self._world.rank == 0 else [])[0]
        batches = self._batches.split(data.inputs)
        own = [batches[batch_index] for batch_index in self._world.share(len(batches))]
        parts = self._model.attempt(lambda: [self._batches.run_step(*batch) for batch in own], [make_diverged_part()])
        return average_parts([PartMetrics(*part) for part in all_gather_json(self._world, parts)])

    def _measure_batch(self, batch_index: int, index: Tensor, loaders: Sequence[LoadModel]) -> list[_BatchResult]:
        """The results of some models for a batch, which is loaded once."""
        task = self._task
        has_step = task.training_step is not None
        results = []
        with self._batches.seed(index):
            uses = len(loaders) * (has_step + task.predicts)
            batches = _iter_copies(lambda: task.load(index, self._world.device), uses)
            for load_model in loaders:
                load_model()
                metrics = self._step(batch_index, next(batches), len(index)) if has_step else None
                prediction = None
                if task.predicts:
                    loss, prediction = self._predict(batch_index, next(batches), len(index))
                    metrics = metrics or loss
                assert metrics is not None
                results.append(_BatchResult(metrics, prediction))
        return results

    def _combine(self, results: Iterable[_BatchResult]) -> Unread[MetricValues]:
        """The metrics of a set. Each output is freed once it is measured."""
        task = self._task
        if not task.predicts:
            return partial(average_parts, [result.metrics for result in results])
        parts: list[PartMetrics] = []

        def take_prediction(result: _BatchResult) -> Any:
            parts.append(result.metrics)
            return result.prediction

        pairs: Iterator[Any] = map(take_prediction, results)
        if task.conventions.may_need_logits_only:
            pairs = self._find_forms(pairs)
        if task.needs_whole_sets or not task.label_use.per_token:  # the logits of all tokens would not fit into memory
            pairs = _join_batches(pairs)
        read_metrics = self._metrics(pairs, is_whole=False)
        return lambda: self._average(parts) | read_metrics()

    def _find_forms(self, pairs: Iterator[tuple[Any, Any]]) -> Iterator[tuple[Any, Any]]:
        """The predictions, as logits if no metric takes the whole output. Only logits can be joined to a whole set."""
        output, target = next(pairs)
        with torch.no_grad(), self._model.drawing(LOSS_STREAM):
            for call in self._task.conventions.functions.values():
                if isinstance(call, UntriedCall):
                    call.offer_whole_output(output, target)
        pairs = itertools.chain([(output, target)], pairs)
        return ((get_logits(whole), labels) for whole, labels in pairs) if self._task.needs_whole_sets else pairs

    def _step(self, batch_index: int, batch: Any, samples: int) -> PartMetrics:
        with self._batches.use_model(batch_index):
            return PartMetrics(samples, dict(flatten_metrics(self._task.step(self._model.module, batch))))

    def _predict(self, batch_index: int, batch: Any, samples: int) -> tuple[PartMetrics | None, tuple[Any, Any]]:
        """The loss of a batch, unless a `training_step` defines that, and (output, target)."""
        task = self._task
        metrics = None
        with self._batches.use_model(batch_index):
            output, target = task.predict(self._model.module, batch)
            if task.training_step is None:
                has_labels = self._reductions["loss"].count(target, samples) > 0
                loss = evaluate_loss(task, output, target).item() if has_labels else None
                count = self._reductions["loss"].count(target, samples)  # the first call has shown the reduction
                metrics = PartMetrics(samples, {"loss": loss if count else None}, {"loss": count})
        output = get_logits(output) if task.needs_whole_sets else output
        return metrics, (output.detach() if isinstance(output, Tensor) else output, target)

    def _compute_values(self, output: Any, targets: Tensor) -> dict[str, Any]:
        return Problem(self._task).compute_metrics(output, targets)

    def _count_samples(self, targets: object) -> int:
        """The number of labels without padding, as the user's metrics are likely means over them; else of samples."""
        first = next(iter(list_tensors(targets)), None)
        if first is None:
            return len(targets) if isinstance(targets, list) else 1
        if first.is_floating_point() and first.dim():
            return len(first)
        return max(1, int((first != self._reductions["loss"].ignore_index).sum()))


def _iter_copies(load: Callable[[], Any], count: int) -> Iterator[Any]:
    """A batch `count` times, since a use may change it. numpy and Python draw after each one as after loading it."""
    if count == 1:
        yield load()
        return
    restore_before = save_generators()
    batch = load()
    restore_after = save_generators()
    for _ in range(count - 1):
        try:
            duplicate = copy.deepcopy(batch)
        except Exception:  # it has a file, a lock or a tensor with a graph
            restore_before()
            duplicate = load()
        restore_after()
        yield duplicate
    restore_after()
    yield batch


def _join_batches(batches: Iterator[tuple[Any, Any]]) -> Iterator[tuple[Any, Any]]:
    """Concatenates consecutive (output, target) of the same width, up to MAX_OUTPUT_BYTES."""

    def get_widths(pair: tuple[Any, Any]) -> Any:
        has_rows = all(isinstance(part, Tensor) and part.dim() for part in pair) and len(pair[0]) == len(pair[1])
        return [part.shape[1:] for part in pair] if has_rows else None

    for shapes, pairs in itertools.groupby(batches, get_widths):
        group = iter(pairs)
        for first in group:
            following = []
            if shapes is not None:
                following = list(itertools.islice(group, MAX_OUTPUT_BYTES // max(1, first[0].nbytes)))
            if following:
                outputs, targets = zip(first, *following, strict=True)
                yield torch.cat(outputs), torch.cat(targets)
            else:
                yield first


class BatchObjective:
    """:class:`~gossipsim.trainers.metrics.LocalObjective` for a training set that is (indices, labels).

    The results of a `training_step` are means over the batches, weighted by their samples. Any other loss is combined
    as
    :mod:`~gossipsim.tasks.reductions` says, for instance to the mean over all tokens.
    """

    def __init__(self, model: EvaluationModel, task: DatasetTask, batches: EvaluationBatches) -> None:
        self._model = model
        self._task = task
        self._batches = batches

    def __call__(self, shard: Tensor, out: Tensor | None = None) -> float:
        loss, _ = self.measure(shard, out)
        return loss

    def measure(self, shard: Tensor, out: Tensor | None = None) -> tuple[float, MetricValues]:
        """f_i on one shard, and the further results of the `training_step`. Adds the gradient to the row `out`."""
        if self._task.training_step is None:
            return self._reduce_losses(shard, out), {}
        parts = [self._batches.run_step(number, index, out, len(shard)) for number, index in self._batches.split(shard)]
        means = average_parts(parts)
        loss = means.pop("loss")
        assert loss is not None
        return loss, means

    def _reduce_losses(self, shard: Tensor, out: Tensor | None) -> float:
        """The loss of a shard, whose divisor may be known only after the last batch. Adds its gradient to `out`."""
        gradient = None
        total = 0.0
        divisor = 0.0
        batches = self._batches.split(shard)
        for batch_index, index in batches:
            with self._batches.load(batch_index, index, gradient=out is not None) as batch:
                output, target = self._task.predict(self._model.module, batch)
                loss = evaluate_loss(self._task, output, target)
                del output
                reduction = get_reductions(self._task)["loss"]
                count = 1 if reduction.kind == "sum" else reduction.count(target, len(index))
                if reduction.is_sample_mean:
                    self._model.add_gradient(out, [loss], [torch.full_like(loss, count / len(shard))])
                elif count and out is not None:
                    gradient = torch.zeros_like(out) if gradient is None else gradient
                    self._model.add_gradient(gradient, [loss], [torch.full_like(loss, count)])
                last = loss.item()
                if count:  # a mean of no terms may be NaN
                    total += last * count
                    divisor += count
                del loss  # its graph, before the next batch is computed
        if reduction.is_sample_mean and len(batches) == 1:
            return last  # the product and the quotient would round it
        if reduction.kind == "sum" or not divisor:
            divisor = 1
        if out is not None and gradient is not None:
            out += gradient / divisor
        return total / divisor


class EvaluationBatches:
    """The batches of a task whose sets are (indices, labels).

    They are loaded with random numbers that do not depend on the process or on the order.
    """

    def __init__(self, model: EvaluationModel, task: DatasetTask, batch_size: int | None) -> None:
        self._model = model
        self._task = task
        self._batch_size = batch_size

    def split(self, index: Values) -> list[tuple[int, Tensor]]:
        assert isinstance(index, Tensor)
        assert self._task.batches is not None
        default = self._model.nodes.config.batch_size
        return list(enumerate(self._task.batches.split(index.cpu(), self._batch_size, default)))

    @contextmanager
    def seed(self, index: Tensor) -> Iterator[None]:
        """A context in which the random numbers for loading a batch depend only on it."""
        seed = self._model.nodes.config.seed
        with seeded(seed, None, f"evaluation from sample {int(index[0])}"), hide_process_group():
            yield

    @contextmanager
    def use_model(self, batch_index: int, *, gradient: bool = False) -> Iterator[None]:
        with self._model.drawing(batch_index), torch.set_grad_enabled(gradient or self._task.needs_grad):
            yield

    @contextmanager
    def load(self, batch_index: int, index: Tensor, *, gradient: bool = False) -> Iterator[Any]:
        """A batch, and a context in which random numbers depend only on it."""
        with self.seed(index):
            batch = self._task.load(index, self._model.world.device)
            with self.use_model(batch_index, gradient=gradient):
                yield batch

    def run_step(self, batch_index: int, index: Tensor, out: Tensor | None = None, total: int = 1) -> PartMetrics:
        """The results of one batch. Adds the gradient of its share of `total` samples to `out`."""
        with self.load(batch_index, index, gradient=out is not None) as batch:
            results = self._task.step(self._model.module, batch)
            self._model.add_gradient(out, [results["loss"]], [torch.full_like(results["loss"], len(index) / total)])
        return PartMetrics(len(index), dict(flatten_metrics(results)))
