"""The loss and the metrics of one model on whole data sets, and the objectives of the nodes.

    SetMetrics        loss, `metrics_fn` and metric objects on a held-out set
    LocalObjective    f_i, the loss on all samples of node i, and its gradient
    EvaluationModel   the model that both of them run, at any row of parameters

A recall, an F1 score or a class-weighted loss of a set is not the mean over its parts. Such metrics are computed from
the outputs for the whole set, which are kept as long as they need at most MAX_OUTPUT_BYTES. Larger sets are
measured in parts, which are combined as :mod:`gossipsim.tasks.reductions` says. Metric objects see all parts.

On a GPU, the passes of all models are launched before the first result is read, so the host waits once.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch

from gossipsim.data.columns import is_read_on_demand
from gossipsim.data.problem import Problem
from gossipsim.data.splits import Split
from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.engines.model_state import PREFIX, get_carried
from gossipsim.engines.node import read_attributes, restore_attributes
from gossipsim.engines.outside_row import find_tied_buffers, find_unequal, restore_buffers
from gossipsim.engines.task_edits import find_edited_loss, find_edited_metrics
from gossipsim.network import Mask
from gossipsim.nodes import Nodes
from gossipsim.nodes.buffers import list_buffer_slots
from gossipsim.tasks.classification import is_cross_entropy
from gossipsim.tasks.gpu_metrics import select_gpu_metrics
from gossipsim.tasks.metrics import update_metric
from gossipsim.tasks.purity import list_loss_code
from gossipsim.tasks.reductions import SAMPLE_MEAN, Reduction, evaluate_loss, get_reductions
from gossipsim.tasks.signatures import choose_eval_batch_size
from gossipsim.tasks.stacked_metrics import StackedMetrics
from gossipsim.tasks.task import Task
from gossipsim.trainers.buffers import combine_buffers, find_partial_ties, read_hosted_attributes
from gossipsim.trainers.outputs import gather_outputs, join_outputs, list_tensors, replace_tensors
from gossipsim.utils.freed_memory import release_freed_memory
from gossipsim.utils.progress import note_progress
from gossipsim.utils.readback import Readback, Unread, keep_number, read_numbers
from gossipsim.utils.sharing import copy_on_write
from gossipsim.utils.streams import NonTorchRngs, generator, stream_key
from gossipsim.utils.trials import trial_mode
from gossipsim.world import World
from gossipsim.world.process_group import hide_process_group

EVAL_BATCH_SIZE = 1000
"""Maximum number of samples per forward pass."""

MIN_EVAL_BATCH_SIZE = 32
"""Number of samples per forward pass below which ACTIVATION_BYTES does not reduce it."""

ACTIVATION_BYTES = 1 << 22
"""Size of a layer's output that stays in a CPU's cache, and that malloc reuses."""

MAX_OUTPUT_BYTES = 1 << 29
"""Maximum size of the outputs that are kept at a time."""

_MIN_SHARED_NUMBERS = 2**14
"""Smaller buffers are cheap to copy. Many are statistics, which would move to new memory with each write if shared."""

RELEASE_EVERY = 16
"""Batches of a pretrained model after which freed memory is returned to the system."""

RELEASE_BYTES = 1 << 26
"""The same for other models of PyTorch, in bytes of inputs. Otherwise a pass can leave a second copy of its set."""

LOSS_STREAM = -1
"""The random stream of losses and `metrics_fn`; those of the model have the numbers of its batches."""

METRIC_OBJECT_STREAM = -2
"""The random stream of metric objects."""


LoadModel = Callable[[], object]
"""Gives the evaluation model the parameters and the buffers of one model."""

MetricValues = dict[str, float | None]
"""Metrics by name. None means undefined, as AUROC is for samples of one class."""


class SetMetrics:
    """Computes the loss and the metrics of a task on data sets.

    Args:
        objects: Metrics with update, compute and reset, by name.
        chunk: Maximum number of samples per forward pass. Default: as many as the activations allow.

    Attributes:
        measured_in_parts: Whether a set was too large to be measured as a whole.
        has_edited_metrics: Whether the task's built-in `metrics_fn` was edited.
    """

    def __init__(
        self, model: EvaluationModel, task: Task, objects: Mapping[str, Any], chunk: int | None = None
    ) -> None:
        self._model, self._world, self._task, self._chunk = model, model.world, task, chunk
        self._objects = {
            name: metric.to(model.world.device) if hasattr(metric, "to") else metric for name, metric in objects.items()
        }
        self._reductions = get_reductions(task)
        self._derive = Problem(task).derive_metrics
        self._sizes: dict[Split, tuple[int, int]] = {}
        self._stacked: dict[Split, StackedMetrics | None] = {}
        self.measured_in_parts = False
        self.has_edited_metrics = find_edited_metrics(task) is not None
        self._has_edited_loss = find_edited_loss(task) is not None
        self._readback = Readback()
        self._compute_metrics: Callable[[Any, torch.Tensor], dict[str, Any]] = Problem(task).compute_metrics
        if model.on_gpu and not self.has_edited_metrics:
            self._compute_metrics = select_gpu_metrics(task)
        config = model.nodes.config
        self._must_be_cross_entropy = config.loss is not None and not config.may_try_loss  # no check could test it

    def find_chunk_sizes(self, data: Split) -> tuple[int, int]:
        """For a data set: samples per forward pass, and samples whose outputs are kept at a time."""
        if data not in self._sizes:
            probe_inputs = data.take_inputs(slice(min(2, self._chunk or 2)))
            with (
                trial_mode(),
                torch.no_grad(),
                self._model.keeping_buffers(),
                self._model.watch_activations() as activations,
            ):
                size = sum(tensor.nbytes for tensor in list_tensors(self._model(probe_inputs, 0))) // len(probe_inputs)
            part_size = max(1, MAX_OUTPUT_BYTES // max(size, 1))
            largest = max(activations, default=0) // len(probe_inputs)
            chunk = min(self._chunk or _choose_batch_size(largest), part_size)
            self._sizes[data] = chunk, part_size // chunk * chunk
        return self._sizes[data]

    def measure_locally(self, data: Split) -> MetricValues:
        """The metrics of a model that only this process has."""
        return self.begin_measuring(data)()

    def begin_measuring(self, data: Split) -> Unread[MetricValues]:
        """:meth:`measure_locally` without its wait for a GPU. The evaluation model may change before that."""
        return self._model.attempt(partial(self._measure_set, data), lambda: make_diverged_part().values)

    def _measure_set(self, data: Split) -> Unread[MetricValues]:
        chunk, part_size = self.find_chunk_sizes(data)
        parts = list(split_range(len(data), part_size))
        self.measured_in_parts |= len(parts) > 1
        pairs = ((self._forward_part(data, part, chunk), data.take_labels(part)) for part in parts)
        return self._metrics(pairs, is_whole=len(parts) == 1)

    def measure_models(self, data: Split, loaders: Sequence[LoadModel]) -> list[Unread[MetricValues]]:
        """:meth:`begin_measuring` for several models. A batch that must be read serves as many of them as possible."""
        count = self.count_models_per_pass(data) if len(loaders) > 1 else 1
        measured = []
        for group in split_range(len(loaders), count):
            together: list[Unread[MetricValues]] = []
            if len(loaders[group]) > 1:
                together = self._model.attempt(partial(self._measure_together, data, loaders[group]), [])
            if together:
                measured += together
                continue
            with self._model.borrow_rngs():
                for load_model in loaders[group]:
                    load_model()
                    measured.append(self.begin_measuring(data))
        return measured

    def count_models_per_pass(self, data: Split) -> int:
        """The number of models whose outputs for a set can be kept. 1 if reading the set costs nothing."""
        return max(1, self.find_chunk_sizes(data)[1] // len(data)) if is_read_on_demand(data.inputs) else 1

    def _measure_together(self, data: Split, loaders: Sequence[LoadModel]) -> list[Unread[MetricValues]]:
        batches = list(split_range(len(data), self.find_chunk_sizes(data)[0]))
        outputs: list[list[Any]] = [[] for _ in loaders]
        for number, batch in enumerate(batches):
            inputs = data.take_inputs(batch)
            for load_model, own in zip(loaders, outputs, strict=True):
                load_model()
                own.append(self._forward_batch(inputs.clone(), number))
        sizes = [batch.stop - batch.start for batch in batches]
        targets = data.take_labels(slice(None))
        measured = []
        for load_model, own in zip(loaders, outputs, strict=True):
            load_model()  # the loss and the metrics may refer to it
            measured.append(self._metrics([(join_outputs(own, sizes), targets)], is_whole=True))
        return measured

    def measure_stacked(self, rows: torch.Tensor, data: Split) -> dict[str, list[float]] | None:
        """The metrics of the models at some rows (m, d), with the bits of :meth:`measure_locally` for each.

        None unless the engine evaluates several rows at once, the metrics are standard, and the outputs are few.
        """
        if self.has_edited_metrics or self._has_edited_loss:
            return None
        tensors = data.as_tensors()
        if self._objects or tensors is None or self._stacked.get(data, True) is None:
            return None
        inputs, targets = tensors
        chunk, part_size = self.find_chunk_sizes(data)
        if len(rows) * len(data) > part_size or (outputs := self._model.forward_rows(rows, inputs, chunk)) is None:
            return None
        if data not in self._stacked:
            self._stacked[data] = StackedMetrics.of(self._task, outputs, targets)
        stacked = self._stacked[data]
        values = None if stacked is None else stacked(outputs)
        return None if values is None or math.isnan(sum(values["loss"])) else values

    def measure_collectively(self, data: Split) -> MetricValues:
        """The metrics of a model that is identical on all processes, which share the work. Collective."""
        if self._world.size == 1:
            return self.measure_locally(data)
        chunk, part_size = self.find_chunk_sizes(data)
        parts = list(split_range(len(data), part_size))
        if len(parts) == 1:
            return all_gather_json(self._world, self._measure_on_rank_0(data, chunk))[0]
        if self._objects:  # these must see all samples, so each process measures the whole set, and rank 0 counts
            return all_gather_json(self._world, [self.measure_locally(data)])[0]
        self.measured_in_parts = True
        local_parts = [parts[i] for i in self._world.share(len(parts))]

        def measure(part: slice) -> PartMetrics:
            return self._measure_part(self._forward_part(data, part, chunk), data.take_labels(part), is_whole=False)()

        measured = [self._model.attempt(partial(measure, part), make_diverged_part()) for part in local_parts]
        return self._average([PartMetrics(*part) for part in all_gather_json(self._world, measured)])

    def _measure_on_rank_0(self, data: Split, chunk: int) -> list[MetricValues]:
        """The metrics on rank 0, which gathers the outputs of all processes; nothing on other ranks."""
        batches = list(enumerate(split_range(len(data), chunk)))
        share = self._world.share(len(batches))

        def forward() -> list[Any]:
            return [self._forward_batch(data.take_inputs(part), i) for i, part in batches[share.start : share.stop]]

        diverged = make_diverged_part().values
        outputs = gather_outputs(self._world, self._model.attempt(forward, None))
        if outputs is None:
            return [diverged]
        if not outputs:
            return []
        joined = join_outputs(outputs, [part.stop - part.start for _, part in batches])
        targets = data.take_labels(slice(None))
        measure = partial(self._metrics, [(joined, targets)], is_whole=True)
        read: Callable[[], Any] = self._model.attempt(measure, lambda: diverged)
        return [read()]

    def _forward_part(self, data: Split, part: slice, chunk: int) -> Any:
        """The output for a part of a set."""
        batches = [slice(part.start + b.start, part.start + b.stop) for b in split_range(part.stop - part.start, chunk)]
        outputs = [self._forward_batch(data.take_inputs(batch), batch.start // chunk) for batch in batches]
        return join_outputs(outputs, [batch.stop - batch.start for batch in batches])

    @torch.no_grad()
    def _forward_batch(self, inputs: torch.Tensor, batch: int) -> Any:
        return self._model(inputs, batch)

    def _metrics(self, parts: Iterable[tuple[Any, torch.Tensor]], *, is_whole: bool) -> Unread[MetricValues]:
        """The metrics of a set, from the (output, targets) of its parts. `is_whole`: it is known to have only one."""
        measured, finite = [], True
        with hide_process_group(), self._model.drawing(METRIC_OBJECT_STREAM):
            for metric in self._objects.values():
                metric.reset()
            for output, targets in parts:
                measured.append(self._measure_part(output, targets, is_whole=is_whole))
                finite = finite and (not self._objects or is_finite(output))
                for metric in self._objects.values():
                    update_metric(metric, output, targets)
                del output  # before the next part is computed
            computed = {name: metric.compute() for name, metric in self._objects.items()}
        of_objects = nan_to_none(computed, lambda: finite)
        return self._readback.defer(lambda: self._average([read() for read in measured]) | of_objects)

    def _average(self, parts: Sequence[PartMetrics]) -> MetricValues:
        """The means over the parts of a set. A perplexity follows from the mean loss instead."""
        means = average_parts(parts, self._reductions)
        loss = means.get("loss")
        derived = {} if self._derive is None or loss is None else self._derive(loss)
        replaces_means = len(parts) > 1 and not self.has_edited_metrics
        return means | {name: value for name, value in derived.items() if replaces_means or name not in means}

    @torch.no_grad()
    def _measure_part(self, output: Any, targets: torch.Tensor, *, is_whole: bool) -> Unread[PartMetrics]:
        """The loss and the results of `metrics_fn`."""
        with hide_process_group(), self._model.drawing(LOSS_STREAM):
            values = self._compute_values(output, targets)
        samples = self._count_samples(targets)
        weighted = () if is_whole else values.keys() & self._reductions  # counting the labels waits for a GPU
        counts = {name: self._reductions[name].count(targets, samples) for name in weighted}
        evidence = output
        if self._model.on_gpu:
            values = {name: self._readback.begin(value) for name, value in values.items()}
            evidence = list(map(self._readback.begin, _list_magnitudes(output)))  # the output itself is freed
        is_sound = partial(is_finite, evidence)
        return self._readback.defer(lambda: PartMetrics(samples, nan_to_none(values, is_sound), counts))

    def _compute_values(self, output: Any, targets: torch.Tensor) -> dict[str, Any]:
        return {"loss": self.compute_loss(output, targets)} | self._compute_metrics(output, targets)

    def compute_loss(self, output: Any, targets: torch.Tensor) -> torch.Tensor:
        """The loss of the task.

        Raises:
            ValueError: Label smoothing or mixup replaces it in training, but it is not plain cross-entropy.
        """
        loss = evaluate_loss(self._task, output, targets)
        if self._must_be_cross_entropy and loss.isfinite():
            self._must_be_cross_entropy = False
            if not is_cross_entropy(loss, output, targets, Problem(self._task).class_dim):
                raise ValueError("label smoothing and mixup of classes need plain cross-entropy, but the loss differs")
        return loss

    def _count_samples(self, targets: Any) -> int:
        """The weight of a part in the mean over a set, for metrics without a count of their own."""
        return len(targets)


def _list_magnitudes(output: object) -> list[torch.Tensor]:
    """The largest absolute value in each tensor of an output that can have NaN or infinities."""
    tensors = [tensor for tensor in list_tensors(output) if tensor.is_floating_point() or tensor.is_complex()]
    return [torch.linalg.vector_norm(tensor.to_dense(), math.inf) for tensor in tensors if tensor.numel()]


def _choose_batch_size(activation_bytes: int) -> int:
    """Samples per forward pass, from the size of the largest output of a layer for one sample.

    >>> [_choose_batch_size(size) for size in (0, 4000, 50_000, 10**7)]
    [1000, 1000, 64, 32]
    """
    fitting = ACTIVATION_BYTES // max(activation_bytes, 1)
    return EVAL_BATCH_SIZE if fitting >= EVAL_BATCH_SIZE else max(MIN_EVAL_BATCH_SIZE, 1 << fitting.bit_length() >> 1)


class LocalObjective:
    """f_i: the loss of the model on all samples of a node, and its gradient, in bounded memory.

    The loss is that of the whole shard, so it is also right if it is not a mean over parts, as with class weights. If a
    shard needs several batches, the chain rule gives the gradient: that of the loss with respect to the outputs, and
    then, batch by batch, that of the outputs with respect to the parameters.
    """

    def __init__(self, model: EvaluationModel, task: Task, train: Split, metrics: SetMetrics) -> None:
        self._model, self._task, self._train, self._metrics = model, task, train, metrics
        self._regularizer = Problem(task).regularizer

    def __call__(self, shard: torch.Tensor, out: torch.Tensor | None = None) -> float | torch.Tensor:
        """f_i on one shard, as from :func:`keep_number`. Adds its gradient to the row `out`."""
        if out is not None and (compiled := self._model.differentiate(self._train, shard, out)) is not None:
            return compiled
        chunk, part_size = self._metrics.find_chunk_sizes(self._train)
        if len(shard) <= chunk:
            total = self._measure_batch(shard, out)
        else:
            parts = list(split_range(len(shard), part_size))
            # The first call of the loss shows its reduction, so the shares are computed after it.
            list_shares = cache(partial(self._compute_shares, [shard[part] for part in parts]))

            def get_share(k: int) -> float:
                return list_shares()[k]

            total = 0.0
            for k, part in enumerate(parts):
                total += self._measure_part(shard[part], part.start, partial(get_share, k), out)
        if self._regularizer is not None:
            with torch.set_grad_enabled(out is not None):
                loss = self._regularizer(self._model.module)
            total += keep_number(loss)
            self._model.add_gradient(out, [loss], [torch.ones_like(loss)])
        return total

    @torch.no_grad()
    def measure_each(self, shards: Sequence[torch.Tensor]) -> list[float]:
        """f_i on several shards. Small ones share a pass through compiled layers, whose outputs do not depend on it."""
        count = self._metrics.find_chunk_sizes(self._train)[0] // max(map(len, shards), default=1)
        network = self._model.nodes.compiled
        if count < 2 or network is None or self._regularizer is not None or not network.accepts(self._train.inputs):
            with self._model.borrow_rngs():
                return read_numbers([self(shard) for shard in shards])
        losses = []
        may_draw = bool(list_loss_code(self._task))
        for group in split_range(len(shards), count):
            sizes = [shard.numel() for shard in shards[group]]
            inputs, targets = self._train.take(torch.cat(list(shards[group])))
            outputs = torch.split(self._model.forward(inputs), sizes)
            for output, own in zip(outputs, torch.split(targets, sizes), strict=True):
                with self._model.drawing(0) if may_draw else nullcontext():
                    losses.append(self._metrics.compute_loss(output.clone(), own.clone()).item())  # copies are aligned
        return losses

    def _measure_batch(self, batch: torch.Tensor, out: torch.Tensor | None) -> float | torch.Tensor:
        """The loss of one batch, as in training."""
        inputs, targets = self._train.take(batch)
        with torch.set_grad_enabled(out is not None), self._model.drawing(0):
            loss = self._metrics.compute_loss(self._model.forward(inputs), targets)
        self._model.add_gradient(out, [loss], [torch.ones_like(loss)])
        return keep_number(loss)

    def _compute_shares(self, parts: Sequence[torch.Tensor]) -> list[float]:
        """The factor of the loss of each part in that of their shard."""
        reduction = get_reductions(self._task)["loss"]
        if len(parts) == 1 or reduction.kind == "sum":
            return [1.0] * len(parts)
        counts = [reduction.count(self._train.take_labels(part), len(part)) for part in parts]
        total = sum(counts)
        return [count / total for count in counts] if total else [1 / len(parts)] * len(parts)

    def _measure_part(
        self, samples: torch.Tensor, start: int, get_share: Callable[[], float], out: torch.Tensor | None
    ) -> float | torch.Tensor:
        """The loss of the samples from position `start` of a shard on, times their share."""
        chunk, _ = self._metrics.find_chunk_sizes(self._train)
        batches = [samples[batch] for batch in split_range(len(samples), chunk)]
        first = start // chunk
        with torch.no_grad():
            outputs = [self._model(self._train.take_inputs(b), first + i) for i, b in enumerate(batches)]
        output_tensors = []
        if out is not None:
            output_tensors = [
                [t.requires_grad_(t.is_floating_point()) for t in list_tensors(output)] for output in outputs
            ]
            outputs = [
                replace_tensors(output, tensors) for output, tensors in zip(outputs, output_tensors, strict=True)
            ]
        with torch.set_grad_enabled(out is not None), self._model.drawing(LOSS_STREAM):
            joined = join_outputs(outputs, list(map(len, batches)))
            loss = self._metrics.compute_loss(joined, self._train.take_labels(samples)) * get_share()
        if not get_share():  # a mean of no terms may be NaN
            return 0.0
        if out is None:
            return keep_number(loss)
        differentiable = [t for tensors in output_tensors for t in tensors if t.requires_grad]
        gradients = iter(torch.autograd.grad(loss, differentiable, allow_unused=True))
        for i, batch in enumerate(batches):
            recomputed = list_tensors(self._model(self._train.take_inputs(batch), first + i))
            with_gradients = [(t, next(gradients)) for t in recomputed if t.is_floating_point()]
            pairs = [(t, g) for t, g in with_gradients if g is not None and t.requires_grad]
            self._model.add_gradient(out, [t for t, _ in pairs], [g for _, g in pairs])
        return keep_number(loss)


class EvaluationModel:
    """A model in evaluation mode that belongs to no node, with random streams of its own.

    Attributes:
        module: The PyTorch module.
        agree_on_state: Makes all models carry the attributes that are state by now. Collective.
        observe_pass: Creates a context for each pass, given whether that runs the model.
        completed_steps: The steps of the node that has taken the most, if the task needs them.
    """

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.observe_pass: Callable[[bool], AbstractContextManager[object]] = nullcontext
        self.agree_on_state: Callable[[], None] = lambda: None
        self.completed_steps = 0
        self.world = nodes.world
        self.on_gpu = nodes.world.device.type == "cuda"
        self.module = nodes.template.eval()
        self.parameters = list_trainable_parameters(self.module)
        self._row: torch.Tensor | None = None
        self._has_small_batches = choose_eval_batch_size(self.module, nodes.config.batch_size) is not None
        self.initial_attributes = read_attributes(self.module)
        self._node_specific: set[str] = set()  # buffers that may differ from those on other ranks
        self._non_torch_rngs = NonTorchRngs()
        self._seeds_other_rngs = nodes.config.user_code and not Problem(nodes.task).loads_batches  # loading seeds them
        self._streams: dict[int, tuple[torch.Generator, torch.Tensor]] = {}
        self._initial_slots = list_buffer_slots(self.module)
        self.initial_ties = find_tied_buffers(self.module)
        self.partial_ties: set[tuple[str, str]] = set()  # of all evaluations so far
        self._empty_attributes = {
            path: {name: None for name, value in vars(module).items() if value is None}
            for path, module in self.module.named_modules()
        }

    @property
    def has_no_buffers(self) -> bool:
        """Whether it has no buffers, frozen parameters or carried attributes."""
        return not (self._initial_slots or self.nodes.layout.frozen or get_carried(self.module))

    def __call__(self, inputs: torch.Tensor, batch: int) -> Any:
        """The output for the inputs, with the random stream of a batch."""
        period = RELEASE_EVERY if self._has_small_batches else max(1, RELEASE_BYTES // max(1, inputs.nbytes))
        if self.nodes.compiled is None and not self.on_gpu and not (batch + 1) % period:
            release_freed_memory()  # the outputs that are kept fragment the heap, by up to one batch each
        with self.drawing(batch):
            return self.forward(inputs)

    def forward(self, inputs: torch.Tensor) -> Any:
        """The output for the inputs, from machine code if the run has it and no gradient is needed."""
        network = self.nodes.compiled
        if network is None or self._row is None or torch.is_grad_enabled() or not network.accepts(inputs):
            return self.module(inputs)
        return network.outputs(self._row, inputs)

    def attempt[T](self, measure: Callable[[], T], diverged: T) -> T:
        """The result of `measure`, or `diverged` if it raises on a model that has blown up. It must not communicate."""
        try:
            with self.nodes.config.allowing_tf32():
                return measure()
        except Exception as error:
            if not self.nodes.guard.excuses(error, *self.parameters):
                raise
        self.nodes.guard.has_monitoring_failed = True
        return diverged

    def forward_rows(self, rows: torch.Tensor, inputs: torch.Tensor, chunk: int) -> torch.Tensor | None:
        """The outputs (m, samples, ...) of the models at some rows (m, d); None unless they are compiled or linear."""
        if not self.has_no_buffers:
            return None
        if (network := self.nodes.compiled) is not None:
            return network.outputs(rows, inputs) if network.accepts(inputs) else None
        return self.nodes.engine.compute_outputs(rows, inputs, chunk)

    def differentiate(self, data: Split, samples: torch.Tensor, out: torch.Tensor) -> float | None:
        """The objective on some samples from machine code, which adds its gradient to `out`; None without such code."""
        network = self.nodes.compiled
        if network is None or self._row is None or not network.has_objective_gradient:
            return None
        return network.differentiate(self._row, data, samples, out)

    @contextmanager
    def watch_activations(self) -> Iterator[list[int]]:
        """A context that collects the bytes of the outputs of all layers that PyTorch computes on a CPU."""
        sizes: list[int] = []

        def record(module: object, inputs: object, output: object) -> None:
            sizes.extend(tensor.numel() * tensor.element_size() for tensor in list_tensors(output))

        is_watched = self.nodes.compiled is None and self.world.device.type == "cpu"
        with ExitStack() as hooks:
            for module in self.module.modules() if is_watched else ():
                if module is not self.module and not isinstance(module, torch.jit.ScriptModule):
                    hooks.enter_context(module.register_forward_hook(record))
            yield sizes

    @contextmanager
    def differentiating(self) -> Iterator[None]:
        """A context for gradients. cuDNN has no backward pass for recurrent layers in evaluation mode."""
        was_enabled = torch.backends.cudnn.enabled
        if self.on_gpu and any(isinstance(m, torch.nn.RNNBase) for m in self.module.modules()):
            torch.backends.cudnn.enabled = False
        try:
            yield
        finally:
            torch.backends.cudnn.enabled = was_enabled

    def add_gradient(
        self, out: torch.Tensor | None, values: Sequence[torch.Tensor], weights: Sequence[torch.Tensor]
    ) -> None:
        """Adds the gradient of the weighted sum of some values to the row `out`."""
        if out is None or not values:
            return
        torch.autograd.backward(list(values), list(weights))  # `grad` does not support reentrant checkpoints
        for view, p in zip(self.nodes.layout.views(out), self.parameters, strict=True):
            if p.grad is not None:
                view.add_(p.grad)
            p.grad = None

    def move_to(self, row: torch.Tensor) -> None:
        """Sets the parameters to views into `row`; into a copy if the user's forward pass could change them."""
        self._row = row = row.clone() if self.nodes.config.user_code and self.nodes.compiled is None else row
        for p, view in zip(self.parameters, self.nodes.layout.views(row), strict=True):
            p.data = view

    def bind_task(self) -> Any:
        """The task for this model."""
        return Problem(self.nodes.task).bind_task(self.module, lambda: self.completed_steps)

    def catch_up(self) -> None:
        """Learns what the nodes have done since the last evaluation. Collective."""
        self.agree_on_state()
        if Problem(self.nodes.task).takes_step:  # all models get the same step, so that their losses are comparable
            self.completed_steps = max(all_gather_json(self.world, self.nodes.engine.list_completed_steps()))

    def load_buffers(self, buffers: Mapping[str, torch.Tensor]) -> None:
        """Takes the buffers and frozen parameters of a node."""
        own = self.nodes.layout.buffers_of(self.module)
        if self.world.size > 1 and self.on_gpu:
            # A comparison would wait for each node. Averaging small buffers is cheap, and keeps equal values.
            self._node_specific |= {name for name, value in own.items() if value.numel() < _MIN_SHARED_NUMBERS}
        if self.world.size > 1:
            self._note_differences(own, [buffers])
        self._clear_buffers(own.keys() - buffers.keys())
        restore_buffers(self.module, buffers)

    def load_mean_buffers(self, mask: Mask | None = None, source: int = 0) -> None:
        """Takes the mean of the nodes' buffers and frozen parameters; see :func:`combine_buffers`. Collective.

        Args:
            mask: The nodes (N,) to average. None: all.
            source: The node that provides the numeric attributes, and the buffers of unequal shapes.
        """
        self.catch_up()
        if not self.has_no_buffers:
            own = self.nodes.layout.buffers_of(self.module)
            by_node = self.nodes.engine.buffers()
            if names := self._find_changed_buffers(own, by_node):
                combined = combine_buffers(self.world, by_node, names, mask, source)
                self._clear_buffers(name for name in names if name in own and name not in combined)
                restore_buffers(self.module, combined)
                self.partial_ties |= find_partial_ties(self.nodes)
        if self.nodes.config.user_code:
            hosted = read_hosted_attributes(self.nodes)
            chosen = [hosted[source - self.nodes.ids.start]] if source in self.nodes.ids else []
            restore_attributes(self.module, all_gather_json(self.world, chosen)[0])

    @contextmanager
    def keeping_buffers(self) -> Iterator[None]:
        """A context for forward passes. If they change buffers, these and the numeric attributes are restored.

        Otherwise the attributes stay: one may be the length of a cache that is not a buffer.
        """
        if not (self._initial_slots or get_carried(self.module)):
            yield
            return
        layout = self.nodes.layout
        buffers = layout.buffers_of(self.module)
        copies = {name: _copy_buffer(value) for name, value in buffers.items() if name not in layout.frozen}
        attributes = read_attributes(self.module)
        yield
        after = layout.buffers_of(self.module)
        if after.keys() != buffers.keys() or find_unequal(copies, [after]):
            self.load_buffers(buffers | copies)
            restore_attributes(self.module, attributes)

    def _clear_buffers(self, names: Iterable[str]) -> None:
        """Removes buffers that an evaluation or another node has created."""
        names = list(names)
        restore_buffers(self.module, {name: None for name in names if name.startswith(PREFIX)})
        for name in names:
            if name.startswith(PREFIX):
                continue
            path, _, attribute = name.rpartition(".")
            module = self.module.get_submodule(path)
            if name in self.initial_ties:  # the node does not list it, since it is tied as at the start
                setattr(module, attribute, self.module.get_buffer(self.initial_ties[name]))
            elif name in self._initial_slots:
                setattr(module, attribute, None)
            else:
                delattr(module, attribute)
            vars(module).update(self._empty_attributes.get(path, {}))  # such as the length of a cache

    def borrow_rngs(self) -> AbstractContextManager[object]:
        """A context around many uses of :meth:`drawing`, which then saves numpy.random and random only once."""
        return self._non_torch_rngs if self._seeds_other_rngs else nullcontext()

    @contextmanager
    def drawing(self, piece: int) -> Iterator[None]:
        """A context in which random numbers depend only on the piece of data, not on the evaluation or the process."""
        note_progress()  # every batch of an evaluation passes here
        if piece not in self._streams:
            stream = generator(self.nodes.config.seed, None, f"evaluation {piece}", self.world.device)
            self._streams[piece] = stream, stream.get_state()
        stream, state = self._streams[piece]
        config = self.nodes.config
        with self.borrow_rngs():
            if self._seeds_other_rngs:
                self._non_torch_rngs.seed(stream_key(config.seed, None, "evaluation")[0] + piece)
            observation = nullcontext() if piece == METRIC_OBJECT_STREAM else self.observe_pass(piece >= 0)
            with config.drawing(stream.set_state(state)), observation:
                yield

    def _find_changed_buffers(
        self, buffers: Mapping[str, torch.Tensor], by_node: Sequence[Mapping[str, torch.Tensor]]
    ) -> list[str]:
        """The names whose value differs from this model's on any node; none for a frozen backbone."""
        self._note_differences(buffers, by_node[:1])  # most of those that differ need no further comparison
        self._note_differences(buffers, by_node[1:])
        by_rank = self.world.all_gather_json(sorted(self._node_specific))
        self._node_specific = set()
        return sorted(set().union(*by_rank))

    def _note_differences(
        self, buffers: Mapping[str, torch.Tensor], by_node: Sequence[Mapping[str, torch.Tensor]]
    ) -> None:
        undecided = {name: value for name, value in buffers.items() if name not in self._node_specific}
        self._node_specific |= find_unequal(undecided, by_node)
        for node_buffers in by_node:
            self._node_specific |= buffers.keys() ^ node_buffers.keys()


def _copy_buffer(buffer: torch.Tensor) -> torch.Tensor:
    """A copy that costs little to make and to compare, as long as the buffer stays constant."""
    if buffer.numel() < _MIN_SHARED_NUMBERS:
        return buffer.clone()
    return copy_on_write(buffer)


class PartMetrics(NamedTuple):
    """The metrics of a part of a set, its number of samples, and the counts of metrics that divide by another."""

    samples: int
    values: MetricValues
    counts: Mapping[str, float] = {}


def make_diverged_part() -> PartMetrics:
    """The metrics of a model on which the user's code has raised; see :meth:`EvaluationModel.attempt`."""
    return PartMetrics(1, {"loss": math.nan})


def average_parts(parts: Sequence[PartMetrics], reductions: Mapping[str, Reduction] | None = None) -> MetricValues:
    """Each metric over the parts for which it is defined: by its reduction, or as the mean over the samples.

    >>> average_parts([PartMetrics(3, {"a": 1.0}), PartMetrics(1, {"a": 5.0, "b": 2.0})])
    {'a': 2.0, 'b': 2.0}
    """
    if len(parts) == 1:
        return parts[0].values
    means: MetricValues = {}
    for name in dict.fromkeys(name for part in parts for name in part.values):
        pairs = [(part.values.get(name), part.counts.get(name, part.samples)) for part in parts]
        defined = [(value, count) for value, count in pairs if value is not None and count]
        reduction = (reductions or {}).get(name, SAMPLE_MEAN)
        means[name] = reduction.combine(*zip(*defined, strict=True)) if defined else None
    return means


def split_range(samples: int, size: int) -> Iterator[slice]:
    """Consecutive samples, `size` at a time.

    >>> list(split_range(5, 3))
    [slice(0, 3, None), slice(3, 5, None)]
    """
    return (slice(start, min(start + size, samples)) for start in range(0, samples, size))


def all_gather_json[T](world: World, values: Sequence[T]) -> list[T]:
    """Gathers JSON values, NaN included, from every rank, in rank order."""
    if world.size == 1:
        return list(values)
    return [value for text in world.all_gather_text(json.dumps(values)) for value in json.loads(text)]


def is_finite(output: object) -> bool:
    """Whether an output has neither NaN nor infinities."""
    return all(bool(tensor.isfinite().all()) for tensor in list_tensors(output))


def nan_to_none(values: Mapping[str, Any], finite: Callable[[], bool]) -> MetricValues:
    """The numbers of metrics by name. NaN becomes None if the outputs are finite, and otherwise means divergence."""
    return {name: None if math.isnan(value) and finite() else value for name, value in flatten_metrics(values)}


def flatten_metrics(values: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    """Flattens metrics to one name per number: values per class become ``f1_0``, ``f1_1``, ...

    Raises:
        ValueError: A metric is neither a number nor a number per class.

    >>> dict(flatten_metrics({"f1": torch.tensor([0.5, 1.0]), "loss": 2}))
    {'f1_0': 0.5, 'f1_1': 1.0, 'loss': 2.0}
    """
    for name, value in values.items():
        if isinstance(value, Mapping):
            yield from flatten_metrics({f"{name}_{inner}": inner_value for inner, inner_value in value.items()})
        elif isinstance(value, int | float):
            yield name, float(value)
        else:
            array = np.asarray(value.detach().cpu() if isinstance(value, torch.Tensor) else value)
            if array.dtype.kind not in "biuf" or (array.ndim > 1 and array.size > 1):
                kind = f"a table of {' x '.join(map(str, array.shape))}" if array.ndim > 1 else f"of type {array.dtype}"
                raise ValueError(f"the metric {name} is {kind}; a metric is a number, or a number for each class")
            for index, number in enumerate(array.reshape(-1)):
                yield name if array.size == 1 else f"{name}_{index}", float(number)
