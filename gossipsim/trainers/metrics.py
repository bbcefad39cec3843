"""The loss and the metrics of one model on whole data sets, and the objectives of the nodes.

    SetMetrics        loss, `metrics_fn` and metric objects on a held-out set
    Objective         f_i, the loss on all samples of node i, and its gradient
    EvaluationModel   the model that both of them run, at any row of parameters

A recall, an F1 score or a class-weighted loss of a set is not the mean over its parts. Such metrics are computed from
the outputs for the whole set, which are kept as long as they need at most KEPT_BYTES. Larger sets are measured in
parts and averaged over the samples. Metric objects see all parts and remain exact.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch

from gossipsim.engines.layout import restore_buffers, same_values
from gossipsim.engines.node import read_attributes, restore_attributes
from gossipsim.network import Mask
from gossipsim.nodes import Nodes, trainable
from gossipsim.tasks.metrics import update
from gossipsim.tasks.task import Task
from gossipsim.trainers.buffers import first_and_mean, flatten, hosted_attributes, restore_mean
from gossipsim.utils.streams import generator
from gossipsim.utils.torch_private import get_buffer_slots, pytree
from gossipsim.world import World, alone

CHUNK = 1000
"""Maximum number of samples per forward pass."""

KEPT_BYTES = 1 << 29
"""Maximum size of the outputs that are kept at a time."""

MESSAGE_BYTES = 1 << 24
"""Maximum size of a message with outputs."""

AFTER_THE_MODEL = -1
"""The random stream of losses and `metrics_fn`; those of the model have the numbers of its batches."""

OF_OBJECTS = -2
"""The random stream of metric objects."""

Tensors = tuple[torch.Tensor, torch.Tensor]
T = TypeVar("T")

Figures = dict[str, float | None]
"""Metrics by name. None means undefined, as AUROC is for samples of one class."""


class SetMetrics:
    """Computes the loss and the metrics of a task on data sets.

    Args:
        objects: Metrics with update, compute and reset, by name.
        chunk: Maximum number of samples per forward pass.

    Attributes:
        in_parts: Whether a set was too large to be measured as a whole.
    """

    def __init__(self, model: EvaluationModel, task: Task, objects: Mapping[str, Any], chunk: int = CHUNK) -> None:
        self._model, self._world, self._task, self._chunk = model, model.world, task, chunk
        self._objects = {
            name: one.to(model.world.device) if hasattr(one, "to") else one for name, one in objects.items()
        }
        self._sizes: dict[int, tuple[int, int]] = {}
        self.in_parts = False

    def sizes(self, inputs: torch.Tensor) -> tuple[int, int]:
        """For a data set: samples per forward pass, and samples whose outputs are kept at a time."""
        if inputs.data_ptr() not in self._sizes:
            few = inputs[: min(2, self._chunk)]
            with torch.no_grad():
                size = sum(tensor.nbytes for tensor in tensors_of(self._model(few, 0))) // len(few)
            kept = max(1, KEPT_BYTES // max(size, 1))
            chunk = min(self._chunk, kept)
            self._sizes[inputs.data_ptr()] = chunk, kept // chunk * chunk
        return self._sizes[inputs.data_ptr()]

    def alone(self, data: Tensors) -> Figures:
        """The metrics of a model that only this process has."""
        chunk, kept = self.sizes(data[0])
        parts = list(pieces(len(data[0]), kept))
        self.in_parts |= len(parts) > 1
        return self._metrics((self._outputs(data, part, chunk), data[1][part]) for part in parts)

    def together(self, data: Tensors) -> Figures:
        """The metrics of a model that is identical on all processes, which share the work. Collective."""
        if self._world.size == 1:
            return self.alone(data)
        chunk, kept = self.sizes(data[0])
        parts = list(pieces(len(data[0]), kept))
        if len(parts) == 1:
            return all_gather_json(self._world, self._on_rank_0(data, chunk))[0]
        if self._objects:  # these must see all samples, so each process measures the whole set, and rank 0 counts
            return all_gather_json(self._world, [self.alone(data)])[0]
        self.in_parts = True
        mine = [parts[i] for i in self._world.share(len(parts))]
        measured = [self._of_part(self._outputs(data, part, chunk), data[1][part]) for part in mine]
        return average([Part(*part) for part in all_gather_json(self._world, measured)])

    def _on_rank_0(self, data: Tensors, chunk: int) -> list[Figures]:
        """The metrics on rank 0, which gathers the outputs of all processes; nothing on other ranks."""
        inputs, targets = data
        batches = list(enumerate(pieces(len(inputs), chunk)))
        mine = self._world.share(len(batches))
        outputs = gather_outputs(
            self._world, [self._output(inputs[part], i) for i, part in batches[mine.start : mine.stop]]
        )
        if not outputs:
            return []
        whole = join_outputs(outputs, [part.stop - part.start for _, part in batches])
        return [self._metrics([(whole, targets)])]

    def _outputs(self, data: Tensors, part: slice, chunk: int) -> Any:
        """The output for a part of a set."""
        batches = [slice(part.start + b.start, part.start + b.stop) for b in pieces(part.stop - part.start, chunk)]
        outputs = [self._output(data[0][batch], batch.start // chunk) for batch in batches]
        return join_outputs(outputs, [batch.stop - batch.start for batch in batches])

    @torch.no_grad()
    def _output(self, inputs: torch.Tensor, batch: int) -> Any:
        return self._model(inputs, batch)

    def _metrics(self, parts: Iterable[tuple[Any, torch.Tensor]]) -> Figures:
        """The metrics of a set, from the (output, targets) of its parts."""
        measured, finite = [], True
        with alone(), self._model.drawing(OF_OBJECTS):
            for metric in self._objects.values():
                metric.reset()
            for output, targets in parts:
                measured.append(self._of_part(output, targets))
                finite = finite and (not self._objects or is_finite(output))
                for metric in self._objects.values():
                    update(metric, output, targets)
            computed = {name: metric.compute() for name, metric in self._objects.items()}
        return average(measured) | undefined_as_none(computed, lambda: finite)

    @torch.no_grad()
    def _of_part(self, output: Any, targets: torch.Tensor) -> Part:
        """The loss and the results of `metrics_fn`."""
        with alone(), self._model.drawing(AFTER_THE_MODEL):
            values = self._values(output, targets)
        return Part(self._count(targets), undefined_as_none(values, lambda: is_finite(output)))

    def _values(self, output: Any, targets: torch.Tensor) -> dict[str, Any]:
        return {"loss": self._task.loss_fn(output, targets)} | dict(self._task.metrics_fn(output, targets) or {})

    def _count(self, targets: Any) -> int:
        """The weight of a part in the mean over a set."""
        return len(targets)


class Objective:
    """f_i: the loss of the model on all samples of a node, and its gradient, in bounded memory.

    The loss is that of the whole shard, so it is also right if it is not a mean over parts, as with class weights. If a
    shard needs several batches, the chain rule gives the gradient: that of the loss with respect to the outputs, and
    then, batch by batch, that of the outputs with respect to the parameters.
    """

    def __init__(self, model: EvaluationModel, task: Task, train: Tensors, metrics: SetMetrics) -> None:
        self._model, self._task, self._train, self._metrics = model, task, train, metrics
        self._regularizer = getattr(task, "regularizer", None)

    def __call__(self, shard: torch.Tensor, out: torch.Tensor | None = None) -> float:
        """f_i on one shard. Adds its gradient to the row `out`."""
        chunk, kept = self._metrics.sizes(self._train[0])
        if len(shard) <= chunk:
            total = self._of_batch(shard, out)
        else:
            total = sum(self._of_part(shard[part], part.start, len(shard), out) for part in pieces(len(shard), kept))
        if self._regularizer is not None:
            with torch.set_grad_enabled(out is not None):
                loss = self._regularizer(self._model.module)
            total += loss.item()
            self._model.add_gradient(out, [loss], [torch.ones_like(loss)])
        return total

    def _of_batch(self, batch: torch.Tensor, out: torch.Tensor | None) -> float:
        """The loss of one batch, as in training."""
        inputs, targets = (values.index_select(0, batch) for values in self._train)
        with torch.set_grad_enabled(out is not None), self._model.drawing(0):
            loss = self._task.loss_fn(self._model.forward(inputs), targets)
        self._model.add_gradient(out, [loss], [torch.ones_like(loss)])
        return loss.item()

    def _of_part(self, samples: torch.Tensor, start: int, total: int, out: torch.Tensor | None) -> float:
        """The contribution of the samples from position `start` on to the loss of `total` samples."""
        inputs, targets = self._train
        chunk, _ = self._metrics.sizes(inputs)
        batches = [samples[batch] for batch in pieces(len(samples), chunk)]
        first = start // chunk
        with torch.no_grad():
            outputs = [self._model(inputs.index_select(0, b), first + i) for i, b in enumerate(batches)]
        heads = []
        if out is not None:
            heads = [[t.requires_grad_(t.is_floating_point()) for t in tensors_of(output)] for output in outputs]
            outputs = [with_tensors(output, tensors) for output, tensors in zip(outputs, heads, strict=True)]
        with torch.set_grad_enabled(out is not None), self._model.drawing(AFTER_THE_MODEL):
            whole = join_outputs(outputs, list(map(len, batches)))
            loss = self._task.loss_fn(whole, targets.index_select(0, samples)) * (len(samples) / total)
        for i, (batch, tensors) in enumerate(zip(batches, heads, strict=False)):
            wanted = [t for t in tensors if t.requires_grad]
            gradients = torch.autograd.grad(loss, wanted, retain_graph=True, allow_unused=True)
            again = tensors_of(self._model(inputs.index_select(0, batch), first + i))
            again = [t for t in again if t.is_floating_point()]
            pairs = [(t, g) for t, g in zip(again, gradients, strict=True) if g is not None and t.requires_grad]
            self._model.add_gradient(out, [t for t, _ in pairs], [g for _, g in pairs])
        return loss.item()


class EvaluationModel:
    """A model in evaluation mode that belongs to no node, with random streams of its own.

    Attributes:
        module: The PyTorch module.
        bare: Whether it has neither buffers nor frozen parameters.
    """

    def __init__(self, nodes: Nodes, honest: Mask | None = None) -> None:
        self.nodes, self.world, self._honest = nodes, nodes.world, honest
        self.module = nodes.template.eval()
        self.parameters = trainable(self.module)
        self._row: torch.Tensor | None = None
        self.initial_attributes = read_attributes(self.module)
        self._of_a_node: set[str] = set()  # buffers that may differ from those on other ranks
        self._streams: dict[int, tuple[torch.Generator, torch.Tensor]] = {}
        self._initial_buffers = frozenset(nodes.layout.buffers_of(self.module))
        self.bare = not self._initial_buffers and not any(get_buffer_slots(module) for module in self.module.modules())

    def __call__(self, inputs: torch.Tensor, batch: int) -> Any:
        """The output for the inputs, with the random stream of a batch."""
        with self.drawing(batch):
            return self.forward(inputs)

    def forward(self, inputs: torch.Tensor) -> Any:
        """The output for the inputs, from machine code if the run has it and no gradient is needed."""
        network = self.nodes.compiled
        if network is None or self._row is None or torch.is_grad_enabled() or not network.accepts(inputs):
            return self.module(inputs)
        return network.outputs(self._row, inputs)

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
        self._row = row = row.clone() if self.nodes.recipe.user_code and self.nodes.compiled is None else row
        for p, view in zip(self.parameters, self.nodes.layout.views(row), strict=True):
            p.data = view

    def load_buffers(self, buffers: Mapping[str, torch.Tensor]) -> None:
        """Takes the buffers and frozen parameters of a node."""
        held = self.nodes.layout.buffers_of(self.module)
        self._of_a_node |= {name for name in held.keys() & buffers if not same_values(held[name], buffers[name])}
        restore_buffers(self.module, buffers)

    def load_mean_buffers(self) -> None:
        """Takes the mean of the nodes' buffers and frozen parameters; integers are those of node 0. Collective.

        Where all nodes have the same value, the mean is bitwise identical to it. Numeric attributes of modules
        are those of node 0.
        """
        if self.nodes.recipe.user_code:
            restore_attributes(self.module, all_gather_json(self.world, hosted_attributes(self.nodes)[:1])[0])
        if self.bare:
            return
        for name in self.nodes.layout.buffers_of(self.module).keys() - self._initial_buffers:
            restore_buffers(self.module, {name: None})  # a buffer that an evaluation has created
        buffers, by_node = self.nodes.layout.buffers_of(self.module), self.nodes.engine.buffers()
        if not (names := self._changed(buffers, by_node)):
            return
        width = sum(flatten(buffers, [name]).numel() for name in names)
        rows = torch.zeros(len(by_node), width, dtype=torch.float64, device=self.world.device)
        for row, own in zip(rows, by_node, strict=True):
            row.copy_(flatten(own, names))
        restore_mean(buffers, names, *first_and_mean(self.world, rows, self._honest))

    def drawing(self, piece: int) -> AbstractContextManager[Any]:
        """A context in which random numbers depend only on the piece of data, not on the evaluation or the process."""
        if piece not in self._streams:
            stream = generator(self.nodes.recipe.seed, None, f"evaluation {piece}", self.world.device)
            self._streams[piece] = stream, stream.get_state()
        stream, state = self._streams[piece]
        return self.nodes.recipe.drawing(stream.set_state(state))

    def _changed(self, mine: Mapping[str, torch.Tensor], by_node: Sequence[Mapping[str, torch.Tensor]]) -> list[str]:
        """The names whose value differs from this model's on any node; none for a frozen backbone."""
        unequal = {name for name, value in mine.items() if any(not same_values(own[name], value) for own in by_node)}
        differ, self._of_a_node = [[float(name in unequal or name in self._of_a_node) for name in mine]], set()
        counts = self.world.all_gather(torch.tensor(differ, dtype=torch.float64), self.world.size).sum(0).tolist()
        return [name for name, count in zip(mine, counts, strict=True) if count]


class Part(NamedTuple):
    """The metrics of a part of a set, and its number of samples."""

    samples: int
    values: Figures


def average(parts: Sequence[Part]) -> Figures:
    """The mean of each metric over the samples of the parts for which it is defined.

    >>> average([Part(3, {"a": 1.0}), Part(1, {"a": 5.0, "b": 2.0})])
    {'a': 2.0, 'b': 2.0}
    """
    if len(parts) == 1:
        return parts[0].values
    means: Figures = {}
    for name in dict.fromkeys(name for part in parts for name in part.values):
        defined = [(value, part.samples) for part in parts if (value := part.values.get(name)) is not None]
        means[name] = sum(value * n for value, n in defined) / sum(n for _, n in defined) if defined else None
    return means


def pieces(samples: int, size: int) -> Iterator[slice]:
    """Consecutive samples, `size` at a time.

    >>> list(pieces(5, 3))
    [slice(0, 3, None), slice(3, 5, None)]
    """
    return (slice(start, min(start + size, samples)) for start in range(0, samples, size))


def all_gather_json(world: World, mine: Sequence[T]) -> list[T]:
    """Gathers JSON values, NaN included, from every rank, in rank order."""
    return (
        list(mine)
        if world.size == 1
        else [one for text in world.all_gather_text(json.dumps(mine)) for one in json.loads(text)]
    )


def is_finite(output: Any) -> bool:
    """Whether an output has neither NaN nor infinities."""
    return all(bool(tensor.isfinite().all()) for tensor in tensors_of(output))


def undefined_as_none(values: Mapping[str, Any], finite: Callable[[], bool]) -> Figures:
    """The numbers of metrics by name. NaN becomes None if the outputs are finite, and otherwise means divergence."""
    return {name: None if math.isnan(value) and finite() else value for name, value in named_numbers(values)}


def named_numbers(values: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    """Flattens metrics to one name per number: values per class become ``f1_0``, ``f1_1``, ...

    Raises:
        ValueError: A metric is neither a number nor a number per class.

    >>> dict(named_numbers({"f1": torch.tensor([0.5, 1.0]), "loss": 2}))
    {'f1_0': 0.5, 'f1_1': 1.0, 'loss': 2.0}
    """
    for name, value in values.items():
        if isinstance(value, Mapping):
            yield from named_numbers({f"{name}_{inner}": one for inner, one in value.items()})
        elif isinstance(value, int | float):
            yield name, float(value)
        else:
            yield from _numbers(name, np.asarray(value.detach().cpu() if isinstance(value, torch.Tensor) else value))


def _numbers(name: str, values: np.ndarray[Any, Any]) -> Iterator[tuple[str, float]]:
    if values.dtype.kind not in "biuf" or (values.ndim > 1 and values.size > 1):
        kind = f"a table of {' x '.join(map(str, values.shape))}" if values.ndim > 1 else f"of type {values.dtype}"
        raise ValueError(f"the metric {name} is {kind}; a metric is a number, or a number for each class")
    if values.size == 1:
        yield name, float(values.reshape(-1)[0])
    else:
        yield from ((f"{name}_{place}", float(one)) for place, one in enumerate(values))


# Outputs of a model: a tensor, or any structure of tensors such as a tuple, a dict or another library's output class.


def tensors_of(output: Any) -> list[torch.Tensor]:
    """The tensors of an output, in order."""
    return [leaf for leaf in pytree.tree_leaves(output) if isinstance(leaf, torch.Tensor)]


def with_tensors(output: Any, tensors: Sequence[torch.Tensor]) -> Any:
    """An output of the same structure with other tensors."""
    leaves, structure = pytree.tree_flatten(output)
    others = iter(tensors)
    return pytree.tree_unflatten(
        [next(others) if isinstance(leaf, torch.Tensor) else leaf for leaf in leaves], structure
    )


def join_outputs(parts: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Concatenates the outputs for several batches, contiguous in memory for reproducible bits.

    Values that a model returns per batch, such as an auxiliary loss, are averaged over the samples.

    Args:
        sizes: Number of samples of each batch.
    """
    if len(parts) == 1 and isinstance(parts[0], torch.Tensor):
        return parts[0].contiguous()
    flat = [pytree.tree_leaves(part) for part in parts]
    _, structure = pytree.tree_flatten(parts[0])
    return pytree.tree_unflatten([_join(leaves, sizes) for leaves in zip(*flat, strict=True)], structure)


def _join(leaves: Sequence[Any], sizes: Sequence[int]) -> Any:
    first = leaves[0]
    if not isinstance(first, torch.Tensor):
        return first
    for dimension in range(first.dim()):
        if all(leaf.dim() > dimension and leaf.shape[dimension] == n for leaf, n in zip(leaves, sizes, strict=True)):
            return torch.cat(list(leaves), dimension)
    if len(leaves) == 1 or not first.is_floating_point() or any(leaf.shape != first.shape for leaf in leaves):
        return first
    return torch.stack([leaf * (n / sum(sizes)) for leaf, n in zip(leaves, sizes, strict=True)]).sum(0)


def gather_outputs(world: World, parts: Sequence[Any]) -> list[Any]:
    """Gathers the outputs of all processes on rank 0, in rank order; empty on other ranks. Collective.

    If any process has an output, rank 0 must have one.
    """
    if world.size == 1:
        return list(parts)
    mine = [[tensor.contiguous() for tensor in tensors_of(part)] for part in parts]
    kinds = [[[str(t.dtype)[6:], list(t.shape)] for t in tensors] for tensors in mine]
    kinds_by_rank = world.all_gather_text(json.dumps(kinds))
    if world.rank != 0:
        for tensor in (tensor for tensors in mine for tensor in tensors):
            for message in _messages(tensor):
                world.transport.begin([(0, message)], []).wait()
        return []
    gathered = list(parts)
    for rank, text in enumerate(kinds_by_rank[1:], 1):
        for tensors in json.loads(text):
            received = [
                torch.empty(shape, dtype=getattr(torch, dtype), device=like.device)
                for (dtype, shape), like in zip(tensors, mine[0], strict=True)
            ]
            for tensor in received:
                for message in _messages(tensor):
                    world.transport.begin([], [(rank, message)]).wait()
            gathered.append(with_tensors(parts[0], received))
    return gathered


def _messages(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    """Views of a contiguous tensor, each of at most MESSAGE_BYTES."""
    return torch.split(tensor.view(-1), MESSAGE_BYTES // tensor.element_size()) if tensor.numel() else []
