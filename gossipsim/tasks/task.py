"""The interface of tasks: data sets of tensors, a loss, metrics, and optionally the optimum.

:class:`Task` is the protocol that custom tasks must follow; a subclass is not required. :class:`InMemory` is the base
of most tasks of this package. Optional attributes:

- ``shards``: list of index tensors, one per node. The task then defines the partition itself.
- ``node_names``: the name of each shard's client, recorded with the results.
- ``val_shards``: list of index tensors into the validation set, one per node, for `nodes.loss(data="val")`.
- ``optimum(...)``: an :class:`Optimum`, the minimizer alone, or None. It is called with those of `model`, `shards`,
  `project` and `regularizer` that are in its signature. `project` maps x (d,) float64 to the nearest feasible point.
  Both are None if the problem has no set or no regularizer.
- ``constraint``: the feasible set of each parameter, an object with `lmo(g)`. Default: that of the optimizer.
- ``proximal``: a nonsmooth regularizer of each parameter, an object with `prox(x, step)` and `value(x)`.
- ``parameter_metrics(model) -> dict``: further metrics of the averaged model that need no data.
- ``derive_metrics(loss) -> dict``: metrics that are a function of the loss of a whole set, such as the perplexity.
- ``groups``: the group (number or string) of each training sample, for :class:`gossipsim.data.ByGroup`.
- ``test_groups``: the group of each test sample.
- ``homogeneous``: False if the nodes' functions differ by construction.
- ``gradient_noise(generator, like) -> Tensor`` or None: noise added to each node's stochastic gradient.
- ``regularizer(model) -> scalar``: added to every loss.
- ``closed_form(outputs) -> ClosedForm | None``: see :mod:`gossipsim.tasks.closed_form`.
- ``name_metrics() -> tuple | None``: see :mod:`gossipsim.tasks.stacked_metrics`.
- ``metric_modes``: {"acc": "max"}, the direction of metrics whose name does not imply it.
- ``metrics``: {"f1": metric}, objects or class paths of metrics with update, compute and reset, like torchmetrics.
- ``split``: actual sizes of the data sets, recorded with the results.
- ``inputs(**params) -> dict[str, str]``, a static method: name -> SHA-256 of data that affect the task but are not
  named as a file by any parameter, such as the files of a folder.
- ``loop_only``: why autograd cannot compute the gradients of several nodes at once, or None.
- ``adapt_model(model)``: called with each new model, to register hooks that change its inputs and outputs.
- ``with_entries(names)``: the task with further entries of the samples in its inputs, chosen from ``entries``.
- ``accepted(model)``: the names of the ``entries`` that a model accepts.
- ``assumptions``: sentences about how the data is interpreted, which are shown as warnings.
- ``header_notes``: sentences about choices that need no action, which are shown in the header.
- ``class_dim``: dimension of the outputs that contains the classes, -1 or 1. None: see
  :func:`~.outputs.move_classes_last`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler, TensorDataset

from gossipsim.data.sparse import build_dataset

Loader = DataLoader[tuple[Tensor, ...]]


@runtime_checkable
class Task(Protocol):
    """The protocol of a task. `train`, `val` and `test` have ``tensors = (inputs, targets)``."""

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of one input, without the batch."""

    @property
    def num_classes(self) -> int:
        """Number of outputs of a model."""

    @property
    def train(self) -> TensorDataset:
        """Training samples, which are divided among the nodes."""

    @property
    def val(self) -> TensorDataset | None:
        """Samples to select hyperparameters."""

    @property
    def test(self) -> TensorDataset | None:
        """Samples for the final result."""

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        """The loss of a batch, or of a whole set in evaluations: a scalar, averaged over the samples."""

    def metrics_fn(self, output: Tensor, target: Tensor) -> dict[str, float]:
        """Further metrics of a whole set: numbers, or a number per class. A run does not require it."""


@dataclass(frozen=True)
class Optimum:
    """The minimum of f.

    Attributes:
        x: The minimizer (d,), float64, in the order of ``model.parameters()``; None if unknown.
        value: f(x).
    """

    x: Tensor | None
    value: float


Project = Callable[[Tensor], Tensor]
"""Maps x (d,) float64 to the nearest point of a closed convex set."""


def split_by_parameter(x: Tensor, parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Views of x (d,) with the names and shapes of some parameters."""
    pieces = torch.split(x, [p.numel() for p in parameters.values()])
    return {name: piece.view(p.shape) for (name, p), piece in zip(parameters.items(), pieces, strict=True)}


def minimize_projected(
    gradient: Callable[[Tensor], Tensor], lipschitz: float, project: Project, start: Tensor, steps: int = 50_000
) -> Tensor | None:
    """The minimizer of a convex function over a set; None if `steps` are not enough.

    Accelerated projected gradient with gradient restarts (Beck and Teboulle, SIIMS 2009; O'Donoghue and Candes, FoCM
    2015). It ends when x moves by less than 1e-13 (1 + ||x||).

    Args:
        gradient: The gradient of the function.
        lipschitz: Lipschitz constant of the gradient.
        project: Projection onto the set.
        start: Initial x.
        steps: Maximum number of steps.
    """
    x = previous = start
    weight = 1.0
    for _ in range(steps):
        next_weight = (1 + (1 + 4 * weight**2) ** 0.5) / 2
        y = x + (weight - 1) / next_weight * (x - previous)
        x_new = project(y - gradient(y) / lipschitz)
        previous, x, weight = x, x_new, next_weight
        if float((y - x) @ (x - previous)) > 0:
            weight = 1.0
        tolerance = 1e-13 * (1 + float(x.norm()))
        if float((x - y).norm()) <= tolerance and float((x - previous).norm()) <= tolerance:
            return x
    return None


class InMemory:
    """Data sets in memory, with loaders for use without the simulator.

    Args:
        train: (inputs, targets) of the training set, with equal first dimensions.
        val: (inputs, targets) of the validation set; None or empty without one.
        test: (inputs, targets) of the test set; None or empty without one.
        num_classes: Number of outputs of a model.

    Attributes:
        split: Sizes of the sets: {"train", "val", "test"}.
    """

    def __init__(
        self,
        train: tuple[Tensor, Tensor],
        val: tuple[Tensor, Tensor] | None,
        test: tuple[Tensor, Tensor] | None,
        num_classes: int,
    ) -> None:
        self.train = build_dataset(*train)
        self.val = None if val is None or len(val[0]) == 0 else build_dataset(*val)
        self.test = None if test is None or len(test[0]) == 0 else build_dataset(*test)
        self.num_classes = num_classes
        self.loop_only: str | None = getattr(train[0], "loop_only", None)
        self.input_shape = tuple(train[0].shape[1:])
        sizes = {"train": self.train, "val": self.val, "test": self.test}
        self.split = {name: 0 if data is None else len(data) for name, data in sizes.items()}

    def train_loader(self, batch_size: int, generator: torch.Generator | None = None) -> Loader:
        """Shuffled batches of the training set. The last one can be smaller."""
        sampler = RandomSampler(self.train, generator=generator)
        return DataLoader(self.train, sampler=BatchSampler(sampler, batch_size, drop_last=False), batch_size=None)

    def val_loader(self, batch_size: int) -> Loader:
        """Batches of the validation set, in order.

        Raises:
            ValueError: There is none.
        """
        return _build_sequential_loader(self.val, "validation", "val_size", batch_size)

    def test_loader(self, batch_size: int) -> Loader:
        """Batches of the test set, in order.

        Raises:
            ValueError: There is none.
        """
        return _build_sequential_loader(self.test, "test", "test_size", batch_size)


def _build_sequential_loader(dataset: TensorDataset | None, name: str, size_name: str, batch_size: int) -> Loader:
    if dataset is None:
        raise ValueError(f"this task has no {name} set; set {size_name} above 0")
    sampler = BatchSampler(SequentialSampler(dataset), batch_size, drop_last=False)
    return DataLoader(dataset, sampler=sampler, batch_size=None)
