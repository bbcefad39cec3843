"""Tasks from any data set with a length, by class path: torch, torchvision, Hugging Face `datasets`, or custom ones."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from gossipsim.data.in_memory import Samples, in_memory
from gossipsim.data.rows import Entries, Rows
from gossipsim.spec import keeps_arguments
from gossipsim.tasks.closed_form import ClosedForm
from gossipsim.tasks.outputs import IGNORED, classes_last, labeled, logits_of, shaped_as

FEW = 20
"""Number of distinct string targets that are always accepted as classes; more must occur repeatedly."""


@keeps_arguments
class DatasetTask:
    """Classification or regression on map-style data sets, whose samples are (input, target) or dicts.

    Integer, string and boolean targets are classes, with cross-entropy and `accuracy`; sequences and images can have a
    class per position. Labels of -100 are ignored. Other targets use the mean squared error and `rmse`. Pictures become
    tensors (channels, height, width) from 0 to 1. Further entries of dicts, such as an attention mask, are passed to
    models whose `forward` has a parameter of that name. If the inputs need more than a quarter of the memory, they are
    read in batches during training.

    Args:
        train: Training set, in a configuration {"class": ..., "params": {...}}.
        test: Test set, if any.
        val: Validation set, if any.
        input: Name of the input in samples that are dicts. Default: the usual names, such as "image".
        target: Name of the target in samples that are dicts. Default: the usual names, such as "label".
        groups: Name of the entry that identifies the group of each sample, for :class:`gossipsim.data.ByGroup`.
        num_classes: Number of classes. Default: one more than the largest target.
        class_dim: Dimension of the model's outputs that contains the classes: -1, or 1 as in U-Nets. Default: the one
            that matches the targets.
        loss: Loss function (output, target) -> scalar, replacing the default.
        metrics: name -> (output, target) -> number, or a metric of torchmetrics. They are added to `accuracy`, and
            replace `rmse`.

    Raises:
        ValueError: Names the data set and the problem with its samples.
    """

    train: Any
    val: Any
    test: Any

    def __init__(
        self,
        train: Any,
        test: Any = None,
        val: Any = None,
        input: str | None = None,  # noqa: A002  the name that users expect
        target: str | None = None,
        groups: str | None = None,
        num_classes: int | None = None,
        class_dim: int | None = None,
        loss: Callable[..., Any] | None = None,
        metrics: Mapping[str, Any] | None = None,
    ) -> None:
        self.own_loss = loss
        self.metrics = {name: one for name, one in (metrics or {}).items() if hasattr(one, "update")}
        self._functions = {name: one for name, one in (metrics or {}).items() if name not in self.metrics}
        if class_dim not in (None, 1, -1):
            raise ValueError(f"class_dim must be 1, -1 or None, got {class_dim}")
        self.class_dim, self._names, self._groups = class_dim, (input, target), groups
        self._given = {"train": train, "val": val, "test": test}
        self._variants: dict[tuple[str, ...], DatasetTask] = {}
        self._hold(())
        if groups is not None:
            self.groups = Samples(train, self._names).column(groups)
            if test is not None:
                self.test_groups = Samples(test, self._names).column(groups)
        if not self.entries:
            self._given = {}  # no further entries to read later
        inputs, targets = self.train.tensors
        self.input_shape = tuple(inputs.shape[1:])
        if num_classes is None:
            every = [data.tensors[1] for data in (self.train, self.val, self.test) if data is not None]
            num_classes = 1 + max(int(each.max()) for each in every) if self.classifies else targets[0].numel()
            if num_classes < 1:
                raise ValueError(f"all targets are negative; classes are numbered from 0, and {IGNORED} is ignored")
        self.num_classes = num_classes

    def loss_fn(self, output: Any, target: Tensor) -> Tensor:
        """The loss of a batch: `loss`, or the default. Without any labels, cross-entropy is 0."""
        if self.own_loss is not None:
            own: Tensor = self.own_loss(output, target)
            return own
        if not self.classifies:
            return functional.mse_loss(shaped_as(output, target), target)
        logits = classes_last(output, target, self.class_dim)
        if self._ignores and not (target != IGNORED).any():
            return logits.sum() * 0
        return functional.cross_entropy(logits.reshape(-1, logits.shape[-1]), target.reshape(-1))

    def closed_form(self, outputs: int) -> ClosedForm | None:
        """See :mod:`gossipsim.tasks.closed_form`."""
        loss = self.own_loss
        if any(type(values) is not Tensor for values in self.train.tensors):
            return None
        if not self.classifies:
            return ClosedForm("least_squares", scale=2) if loss is None and outputs == 1 else None
        usual = loss is None or loss is functional.cross_entropy
        if type(loss) is nn.CrossEntropyLoss and loss.weight is None:
            usual = (loss.reduction, loss.label_smoothing, loss.ignore_index) == ("mean", 0, IGNORED)
        return ClosedForm("softmax") if usual and outputs > 1 else None

    def metrics_fn(self, output: Any, target: Tensor) -> dict[str, float]:
        """`accuracy` over all labels, or `rmse`, and the metrics that are functions."""
        own = {name: function(output, target) for name, function in self._functions.items()}
        if not self.classifies:
            return own or {"rmse": float((shaped_as(output, target) - target).square().mean().sqrt())}
        logits, labels = labeled(output, target, self.class_dim)
        return ({"accuracy": float((logits.argmax(-1) == labels).double().mean())} if len(labels) else {}) | own

    def accepted(self, model: nn.Module) -> tuple[str, ...]:
        """The :attr:`entries` that a model accepts by name."""
        names = _parameters(model)
        if self._input_name not in names:
            names = names[1:]  # the first parameter receives the input
        return tuple(name for name in self.entries if name in names)

    def with_entries(self, names: Sequence[str]) -> DatasetTask:
        """The same task with further entries of the samples in its inputs."""
        if not names:
            return self
        if (key := tuple(names)) not in self._variants:
            self._variants[key] = copy.copy(self)
            self._variants[key]._hold(key)
        return self._variants[key]

    def adapt_model(self, model: nn.Module) -> None:
        """Registers hooks on a new model that pass further entries by name, and return only its logits."""
        if isinstance(self.train.tensors[0], Entries):
            by_name = self._input_name in _parameters(model)
            model.register_forward_pre_hook(partial(_unpacked, by_name), with_kwargs=True)
        kind = type(self)
        if kind.loss_fn is DatasetTask.loss_fn and kind.metrics_fn is DatasetTask.metrics_fn:
            model.register_forward_hook(_logits_alone)

    def _hold(self, entries: Sequence[str]) -> None:
        """Reads the data sets."""
        held: dict[str, Any] = {}
        for role, data in self._given.items():
            try:
                held[role] = None if data is None else in_memory(data, self._names, entries)
            except ValueError as error:
                raise ValueError(f"{role} {error}") from error
        self._input_name: str | None
        self._input_name, *others = getattr(held["train"], "entries", ()) or (None,)
        self.entries = tuple(name for name in others if name not in (self._groups, *entries))
        self.classes = _classes(held)
        self.train, self.val, self.test = (
            None if data is None else _numbered(data, self.classes) for data in held.values()
        )
        inputs, targets = self.train.tensors
        self.classifies = not targets.is_floating_point()
        sets = [data for data in (self.train, self.val, self.test) if data is not None]
        self._ignores = self.classifies and any(_may_ignore(data.tensors[1]) for data in sets)
        self.loop_only: str | None = getattr(inputs, "loop_only", None)
        if self.loop_only is None and self._ignores:
            self.loop_only = f"labels of {IGNORED} are ignored, and their number can differ between nodes"


def _classes(held: Mapping[str, Any]) -> tuple[str, ...]:
    """The sorted labels of all sets, if they are strings."""
    names = {role: getattr(data, "classes", ()) for role, data in held.items() if data is not None}
    classes = sorted(set().union(*names.values()))
    if classes and not all(names.values()):
        texts, numbers = (next(role for role, own in names.items() if bool(own) is kind) for kind in (True, False))
        raise ValueError(
            f"the targets of {texts} are strings, such as {classes[0]!r}, but those of {numbers} are numbers"
        )
    if len(classes) > max(FEW, len(held["train"]) / 2):
        raise ValueError(
            f"train has {len(held['train'])} samples, and its targets are {len(classes)} distinct strings, such as "
            f"{classes[0][:40]!r}, too many for classes; choose another entry as target"
        )
    return tuple(classes)


def _numbered(data: Any, classes: Sequence[str]) -> Any:
    """The data set with class indices (int64) as targets."""
    inputs, targets = data.tensors
    if classes:
        targets = torch.tensor([classes.index(name) for name in data.classes])[targets]
    elif targets.is_floating_point() or targets.dtype == torch.int64:
        return data
    return TensorDataset(inputs, targets.to(torch.int64))


def _may_ignore(targets: Tensor) -> bool:
    """Whether there may be ignored labels."""
    return isinstance(targets, Rows) or bool((targets == IGNORED).any())


def _parameters(model: nn.Module) -> list[str]:
    """The parameters of a model's `forward` that can be passed by name."""
    model = model.get_submodule("model") if getattr(model, "wraps_model", False) else model
    found = inspect.signature(model.forward).parameters.values()
    return [each.name for each in found if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)]


def _unpacked(by_name: bool, _: nn.Module, inputs: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """The arguments of a model for inputs with several entries. `by_name` also passes the first one by name."""
    if not (inputs and isinstance(inputs[0], Entries)):
        return inputs, options
    entries = dict(inputs[0].entries)
    first = () if by_name else (entries.pop(next(iter(entries))),)
    return first, options | entries


def _logits_alone(_: nn.Module, inputs: Any, output: Any) -> Tensor:
    return logits_of(output)
