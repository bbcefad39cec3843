"""The one adapter between any task and the rest of the package.

A task needs only the members of :class:`~gossipsim.tasks.task.Task`. :class:`Problem` fills in the defaults of all
others, and presents its data sets as :class:`~gossipsim.data.splits.Split`. No other code asks what a task has.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.data.columns import Pair
from gossipsim.data.in_memory import Held
from gossipsim.data.samples import Randomness
from gossipsim.data.splits import IndexedSplit, RandomSplit, Split
from gossipsim.spec.kinds import TASK_ATTRIBUTES, is_loader_task

ROLES = ("train", "val", "test")


class _Member[T]:
    """The task's attribute of the same name, or a default. It is read on each access: a property can be costly."""

    def __init__(self, default: T) -> None:
        self._default = default

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, problem: Problem, owner: type | None = None) -> T:
        if problem is None:  # documentation tools ask the class
            return self._default  # type: ignore[unreachable]
        return getattr(problem.task, self._name, self._default)


@dataclass(frozen=True)
class Problem:
    """A task with all optional members. :mod:`gossipsim.tasks.task` says what they mean.

    >>> from types import SimpleNamespace
    >>> problem = Problem(SimpleNamespace(class_dim=1))
    >>> problem.class_dim, problem.regularizer, problem.splits
    (1, None, {})
    """

    task: Any

    # The data
    input_shape = _Member[Sequence[int] | None](None)
    num_classes = _Member[int | None](None)
    shards = _Member[Any](None)
    val_shards = _Member[Any](None)
    test_shards = _Member[Any](None)
    node_names = _Member[Sequence[object] | None](None)
    groups = _Member[Any](None)
    test_groups = _Member[Any](None)
    homogeneous = _Member[bool](False)
    label_names = _Member[Sequence[object] | None](None)
    requested_split = _Member[Mapping[str, int] | None](None)
    tests_on_whole_set = _Member[bool](False)
    needs_val_size = _Member[bool](False)
    entries = _Member[Sequence[str]](())
    with_entries = _Member[Callable[[Sequence[str]], Any] | None](None)

    # The objective
    loss_fn = _Member[Callable[..., Tensor] | None](None)
    own_loss = _Member[Callable[..., Tensor] | None](None)
    training_step = _Member[Callable[..., Any] | None](None)
    takes_step = _Member[bool](False)
    regularizer = _Member[Callable[[nn.Module], Tensor] | None](None)
    gradient_noise = _Member[Callable[[torch.Generator, Tensor], Tensor] | None](None)
    constraint = _Member[object](None)
    proximal = _Member[object](None)
    has_gradient = _Member[bool](True)
    finds_gradient = _Member[bool](False)
    optimum = _Member[Callable[..., Any] | None](None)
    curvature = _Member[float | None](None)
    class_dim = _Member[int | None](None)

    # Evaluations
    metrics_fn = _Member[Callable[..., Any] | None](None)
    metrics = _Member[Any](None)
    metric_modes = _Member[Mapping[str, Any]]({})
    reductions = _Member[object](None)
    derive_metrics = _Member[Callable[[float], Mapping[str, float]] | None](None)
    parameter_metrics = _Member[Callable[[nn.Module], Mapping[str, Any]] | None](None)
    eval_batch_size = _Member[int | None](None)

    # Models, engines and messages
    adapt_model = _Member[Callable[[nn.Module], None] | None](None)
    loop_only = _Member[str | None](None)
    assumptions = _Member[Sequence[str]](())
    header_notes = _Member[Sequence[str]](())
    choices = _Member[str]("")

    @property
    def missing_members(self) -> list[str]:
        """The required members that the task lacks."""
        return [name for name in TASK_ATTRIBUTES if not hasattr(self.task, name)]

    @property
    def guesses_class_dim(self) -> bool:
        """Whether the task takes a `class_dim`, and has none."""
        return hasattr(self.task, "class_dim") and self.class_dim is None

    @property
    def loads_batches(self) -> bool:
        """Whether the task collates each batch from its data sets, and its tensors are only (indices, labels)."""
        return getattr(self.task, "loads_batches", False) is True

    @property
    def randomness(self) -> Randomness | None:
        """Why the training samples differ between accesses; None if they are fixed."""
        if self.loads_batches:
            cause: Randomness | None = self.task.randomness
            return cause
        data = self.datasets.get("train")
        return data.samples.randomness if isinstance(data, Held) else None

    @property
    def datasets(self) -> dict[str, Any]:
        """The data sets that the task has, by role."""
        return {role: data for role in ROLES if (data := getattr(self.task, role, None)) is not None}

    @property
    def loaders(self) -> dict[str, Any]:
        """Its DataLoaders by role, if they define the task."""
        if not is_loader_task(self.task):
            return {}
        return {role: loader for role in ROLES if (loader := getattr(self.task, f"{role}_loader", None)) is not None}

    def compute_metrics(self, output: Any, targets: Tensor) -> dict[str, Any]:
        """The results of `metrics_fn`, if the task has one. Raises TypeError unless they have names."""
        if self.metrics_fn is None:
            return {}
        metrics = self.metrics_fn(output, targets)
        if metrics is None:
            return {}
        try:
            return dict(metrics)
        except TypeError:
            kind = type(metrics).__name__
            raise TypeError(f'metrics_fn must return a dict such as {{"accuracy": 0.9}}, got {kind}') from None

    @property
    def splits(self) -> dict[str, Split]:
        """The same as splits. Their samples are fixed; see :meth:`make_train_split`."""
        kind = IndexedSplit if self.loads_batches else Split
        return {role: kind(*data.tensors) for role, data in self.datasets.items()}

    @property
    def train(self) -> Split:
        """The training set."""
        return self.splits["train"]

    def bind_task(self, model: nn.Module, count_steps: Callable[[], int] | None = None) -> Any:
        """The task for one copy of the model; see :meth:`~gossipsim.tasks.dataset.DatasetTask.bound_to`.

        Other tasks are the same for all models.
        """
        # The class is asked, since a task that forwards its attributes to another one must not be replaced by it.
        if hasattr(type(self.task), "bound_to"):
            return self.task.bound_to(model, count_steps)
        return self.task

    def make_train_split(self, train: Pair | None) -> Split:
        """The split from which nodes read their batches.

        Args:
            train: The training set on the device, after all conversions. None: the caller brings the batches.
        """
        if train is None:
            return Split(torch.empty(0), torch.empty(0))
        if self.loads_batches:
            return IndexedSplit(*train)
        return Split(*train) if self.randomness is None else RandomSplit(*train, self.task.train.draw)
