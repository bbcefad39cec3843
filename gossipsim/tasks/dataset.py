"""The task for the user's own data, loss and metrics.

A batch is ``collate([dataset[i] for i in indices])``, and its loss is ``training_step(model, batch)`` or
``loss(model(inputs), targets)``. If samples are stacked and there is no `training_step`, they are held as two tensors,
which all engines can use. Otherwise the tensors of a set are (indices, labels), and :meth:`DatasetTask.step` loads each
batch.

:mod:`~gossipsim.tasks.set_reading` reads the data.

The members of :class:`DatasetTask` come in this order: losses and metrics, batches that are loaded from the data sets,
variants of the task for a model, and reading the data.

The functions from :func:`_fit_to_tensors` on are the steps of :meth:`DatasetTask.for_model`. They try how to call the
model, the loss and the metrics. Each returns a new task, since all models share the one that it gets. The user's loss,
step and metrics are called only if they are pure; see :mod:`~gossipsim.tasks.purity`.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset, TensorDataset

from gossipsim.data.columns import Entries, OnDemand, convert_batch
from gossipsim.data.in_memory import Held
from gossipsim.data.problem import ROLES, Problem
from gossipsim.data.ratings import check_ratings
from gossipsim.data.samples import READ_BATCH_SIZE, Randomness, Samples
from gossipsim.data.sources import Collate, Source, Sources
from gossipsim.data.untouched import release_datasets
from gossipsim.spec.built import is_built_by_user, notes_state
from gossipsim.spec.introspection.python_code import list_used_names
from gossipsim.spec.objects.replicas import rebind_to_model
from gossipsim.spec.signature import keeps_arguments
from gossipsim.tasks.batches import Unpacking, parse_step_results
from gossipsim.tasks.closed_form import ClosedForm, Criterion, identify_criterion
from gossipsim.tasks.conventions import (
    Call,
    Conventions,
    DefaultMetric,
    compute_default_metric,
    fit_conventions,
    is_sigmoid_classifier,
    may_broadcast,
)
from gossipsim.tasks.input_choice import InputChoice, check_named_image, find_usual_input, list_better_inputs
from gossipsim.tasks.input_gradients import AutogradHooks, detach_outputs
from gossipsim.tasks.model_loss import LABELS, LabelUse, find_label_use, has_logits, has_token_labels
from gossipsim.tasks.outputs import IGNORE_INDEX, explain_target_shape, get_logits, move_classes_last, reshape_as_target
from gossipsim.tasks.purity import may_call_loss, seems_to_differentiate
from gossipsim.tasks.reductions import SAMPLE_MEAN, Reduction, WatchedReductions
from gossipsim.tasks.set_reading import hold_sets, index_sets, may_ignore, read_sets, read_texts
from gossipsim.tasks.sets import Sets, warn_about_dropped_parts
from gossipsim.tasks.signatures import (
    find_objective,
    find_transformer,
    has_step_parameter,
    list_forward_parameters,
    takes_any_keyword,
    takes_by_name,
)
from gossipsim.tasks.text import compute_perplexity
from gossipsim.tasks.text_batches import TextCollator, pad_samples
from gossipsim.tasks.text_samples import TextReading
from gossipsim.tasks.tokenizers import hash_tokenizer_files, load_tokenizer
from gossipsim.utils.files.labels import MAX_SURE_CLASSES
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import seed_non_torch_rngs, seeded
from gossipsim.utils.text import format_error_line
from gossipsim.utils.torch_private import get_forward_hooks, is_modified, pytree
from gossipsim.utils.trials import TRIAL_ERRORS, call_muted, is_trial

_NO_ACCURACY = WarningText(
    "missing-metric",
    "the accuracy of probabilities is not recorded by default; pass "
    'metrics={"accuracy": lambda p, y: ((p.view_as(y) > 0.5) == y).float().mean()}',
)


@notes_state
@keeps_arguments
class DatasetTask:
    """Training on map-style data sets or DataLoaders, whose samples are (input, target), dicts, or of any structure.

    Integer, string and boolean targets are classes, with cross-entropy and `accuracy`; sequences and images can have a
    class per position. Labels of -100, or of the `ignore_index` of `loss`, are ignored. Other targets use the mean
    squared error and `rmse`. Pictures become tensors (channels, height, width) from 0 to 1. Further entries of dicts,
    such as an attention mask, are passed to models whose `forward` has a parameter of that name or `**kwargs`. A model
    that takes the `labels` of the samples is trained with its own loss. If the inputs do not fit into the memory
    budget, they are read in batches during training. Random transforms are drawn for every batch.

    Args:
        train: Training set, in a configuration {"class": ..., "params": {...}}. A task provides all its sets.
        test: Test set, or a share of the training set such as 0.2.
        val: Validation set, in the same form as `test`.
        input: Name of the input in samples that are dicts. Default: the entry that the model's `forward` names first,
            or a usual name, such as "pixel_values" or "image".
        target: Name of the target in dicts, or its position in tuples. Default: the usual names, such as "label".
        groups: Name of the entry that identifies the group of each sample, for :class:`gossipsim.data.ByGroup`.
        num_classes: Number of classes. Default: one more than the largest target. With texts, 1 asks for a
            regression.
        class_dim: Dimension of the model's outputs that contains the classes: -1, or 1 as in U-Nets. Default: the one
            that matches the targets.
        loss: Loss function (output, target) -> scalar, replacing the default.
        metrics: name -> (output, target) -> number, or a metric of torchmetrics. They are added to `accuracy`, and
            replace `rmse`.
        training_step: Function (model, batch) that returns the loss, or a dict with "loss" and further metrics.
            A further parameter `step` without a value gets the steps that the node has completed.
        collate: Function that makes a batch of a list of samples. Default: that of the DataLoader, or stacking.
        nodes: Number of nodes, for data per node.
        tokenizer: Tokenizer of transformers, or the name or folder of its model. Samples then have a "text" and
            optionally a "label", a "prompt" and a "completion", the "messages" of a chat, or Alpaca's entries. Sets
            can be files: CSV, JSON Lines or Parquet.
        max_length: Tokens per text, after which it is cut. Default: the limit of the tokenizer and the model.

    Raises:
        ValueError: Names the data set and the problem with its samples.
    """

    train: Any
    val: Any
    test: Any
    batches: Sources | None = None
    entries: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()
    loop_only: str | None = None
    tokenizer: Any = None
    texts: TextCollator | None = None  # for samples with texts, or with tokens that need padding
    _reading: TextReading | None = None
    _collate: Collate | None = None  # replaces that of the sources
    _has_booleans = False
    _count_steps: Callable[[], int] | None = None  # only in a run
    input_shape: tuple[int, ...]
    classifies: bool
    _input_name: str | None
    _ignores: bool

    # Set for each model by `for_model`:
    assumptions: tuple[str, ...] = ()
    needs_grad = False  # whether evaluations must enable autograd
    input_choice: InputChoice | None = None
    label_use = LabelUse()
    reductions: Mapping[str, Reduction] = {"loss": SAMPLE_MEAN}  # and that of the default metric

    def __init__(
        self,
        train: Dataset[Any] | list[Any],
        test: Dataset[Any] | list[Any] | float | None = None,
        val: Dataset[Any] | list[Any] | float | None = None,
        input: str | None = None,  # noqa: A002  the name that users expect
        target: str | int | None = None,
        groups: str | None = None,
        num_classes: int | None = None,
        class_dim: int | None = None,
        loss: Callable[..., Any] | None = None,
        metrics: Mapping[str, Any] | None = None,
        training_step: Callable[..., Any] | None = None,
        collate: Callable[..., Any] | None = None,
        nodes: int | None = None,
        tokenizer: Any = None,
        max_length: int | None = None,
    ) -> None:
        _check_arguments(loss, training_step, class_dim, tokenizer, max_length)
        loss = _instantiate(loss)
        metrics = {name: _instantiate(metric) for name, metric in (metrics or {}).items()}
        self.own_loss = loss
        self.training_step = training_step
        self.takes_step = training_step is not None and has_step_parameter(training_step)
        self.class_dim = class_dim
        self._groups = groups
        # Metrics with `update` accumulate over batches, as in torchmetrics. The others are functions of one batch.
        self.metrics = {name: metric for name, metric in metrics.items() if hasattr(metric, "update")}
        functions = {name: Call(metric) for name, metric in metrics.items() if name not in self.metrics}

        base, data = _collect_data(train, val, test)
        self._sets = Sets(data, target, collate, nodes, of_texts=tokenizer is not None)
        self._names: tuple[str | None, Any] = input, self._sets.target
        if tokenizer is None:
            may_hold = training_step is None and not isinstance(self._sets.target, int)
            contents = read_sets(self._sets, self._names, groups, may_hold=may_hold)
        else:
            self.tokenizer = load_tokenizer(tokenizer)
            options = {"as_numbers": num_classes == 1, "as_written": loss is not None or training_step is not None}
            contents = read_texts(self._sets, self._names, groups, self.tokenizer, max_length, collate, **options)
        vars(self).update(contents)
        self._read_layout(base, test is None)

        self.num_classes: int = num_classes or base.num_classes or self._count_outputs()
        default_metric: DefaultMetric = "accuracy" if self.classifies else "rmse"
        self.conventions = Conventions(None if loss is None else Call(loss), functions, default_metric)
        if is_built_by_user():  # the key of a call must not depend on what reading has opened
            release_datasets()

    @staticmethod
    def inputs(tokenizer: object = None, **_: object) -> dict[str, str]:
        """The SHA-256 of the files of a tokenizer in a folder."""
        return hash_tokenizer_files(tokenizer)

    @property
    def label_names(self) -> tuple[str, ...]:
        """The name of each class; none if the labels are plain numbers."""
        return self.classes

    @property
    def job(self) -> str | None:
        """What is learned from texts, in one line; None for other data."""
        if self._reading is None or self.texts is None or self.tokenizer is None:
            return None
        return self._reading.describe(self.texts.objective)

    @property
    def metric_names(self) -> list[str]:
        """The names of the user's `metrics`."""
        return [*self.metrics, *self.conventions.functions]

    def loss_fn(self, output: Any, target: Tensor) -> Tensor:
        """The loss of a batch: `loss`, that of the model, or the default. Without any labels, cross-entropy is 0."""
        if self.conventions.loss is not None or self.label_use.has_loss:
            loss: Tensor = (self.conventions.loss or self.label_use.read_loss)(output, target)
            return loss
        if not self.classifies:
            return functional.mse_loss(reshape_as_target(output, target), target)
        logits = move_classes_last(output, target, self.class_dim)
        if self._ignores and not (target != IGNORE_INDEX).any():
            return logits.sum() * 0
        return functional.cross_entropy(logits.reshape(-1, logits.shape[-1]), target.reshape(-1))

    def closed_form(self, outputs: int) -> ClosedForm | None:
        """See :mod:`gossipsim.tasks.closed_form`."""
        loss = self.own_loss
        if self.batches is not None or any(type(values) is not Tensor for values in self.train.tensors):
            return None
        if not self.classifies:
            return ClosedForm("least_squares", scale=2) if loss is None and outputs == 1 else None
        is_cross_entropy = loss is None or loss is functional.cross_entropy
        if type(loss) is nn.CrossEntropyLoss and loss.weight is None and not get_forward_hooks(loss):
            is_cross_entropy = (loss.reduction, loss.label_smoothing, loss.ignore_index) == ("mean", 0, IGNORE_INDEX)
        return ClosedForm("softmax") if is_cross_entropy and outputs > 1 else None

    def find_criterion(self) -> Criterion | None:
        """The standard loss of PyTorch that :meth:`loss_fn` computes if outputs and targets match in shape, or None."""
        if self.batches is not None:
            return None
        if self.conventions.loss is None:
            return None if self.classifies else Criterion("mse_loss")
        return None if self.conventions.loss.boolean else identify_criterion(self.conventions.loss.function)

    def metrics_fn(self, output: object, target: Tensor) -> dict[str, float]:
        """`accuracy` over all labels or `rmse` if it fits the loss, and the metrics that are functions."""
        user_metrics = {name: function(output, target) for name, function in self.conventions.functions.items()}
        ignored = self.reductions["loss"].ignore_index
        default = self.conventions.recorded_default
        return compute_default_metric(default, output, target, self.class_dim, ignored) | user_metrics

    @property
    def has_only_reduced_metrics(self) -> bool:
        """Whether :attr:`reductions` gives all results of `metrics_fn` for a set from those for its parts."""
        return len(self.reductions) > 1 and not self.conventions.functions

    def name_metrics(self) -> tuple[str, ...] | None:
        """See :mod:`gossipsim.tasks.stacked_metrics`."""
        is_standard = self.conventions.default_metric in ("accuracy", "rmse") and not self.conventions.functions
        return (str(self.conventions.default_metric),) if is_standard else None

    def derive_metrics(self, loss: float) -> dict[str, float]:
        """The metrics that follow from the loss of a whole set: the `perplexity` of a language model."""
        is_language_loss = self.label_use.is_language and self.conventions.loss is None
        return {"perplexity": compute_perplexity(loss)} if is_language_loss else {}

    @property
    def needs_whole_sets(self) -> bool:
        """Whether a metric is not a mean over labels, and the logits of several batches can be joined for it."""
        conventions = self.conventions
        needs_all_outputs = bool(conventions.functions) or conventions.default_metric == "rmse"
        return needs_all_outputs and conventions.has_needed_logits_only

    @property
    def loads_batches(self) -> bool:
        """Whether the tensors of each set are (indices, labels), and :meth:`load` makes the batches."""
        return self.batches is not None

    def load(self, index: Tensor, device: torch.device) -> Any:
        """The batch of the samples with these indices. Draws from the global random generators."""
        assert self.batches is not None
        batch = self.batches.load(index, self.texts or self._collate)
        dtype = self.conventions.dtype
        return batch if device.type == "cpu" and dtype is None else convert_batch(batch, device, dtype)

    @property
    def predicts(self) -> bool:
        """Whether the loss or a metric needs :meth:`predict`."""
        return self.conventions.unpack is not None

    def predict(self, model: nn.Module, batch: Any) -> tuple[Any, Any]:
        """(output, target) for a batch."""
        assert self.conventions.unpack is not None
        return self.label_use.align(*self.conventions.unpack(model, batch))

    def step(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        """The "loss" of a batch, and the further results of the `training_step`."""
        if self.training_step is not None:
            options = {}
            if self.takes_step:
                options["step"] = 0 if self._count_steps is None else self._count_steps()
            return parse_step_results(call_muted(self.training_step, model, batch, **options))
        output, target = self.predict(model, batch)
        try:
            loss = self.loss_fn(output, target)
        except (ValueError, RuntimeError, IndexError) as error:
            hint = explain_target_shape(output, target)
            if hint and is_trial():  # a loss that has passed the checks fails for another reason
                raise ValueError(f"{format_error_line(error).rstrip('.')}; {hint}") from error
            raise
        return parse_step_results(loss)

    def draw(self, index: Tensor, seed: int) -> Any:
        """The batch of some samples on the CPU, with the transforms that the seed determines."""
        with seeded(seed, None, "samples"):
            return self.load(index, torch.device("cpu"))

    def for_workers(self) -> DatasetTask:
        """A task that can only :meth:`draw` training batches. It has no loss, which pickle may refuse."""
        if type(self) is not DatasetTask or self.batches is None:
            return self
        task = object.__new__(DatasetTask)
        task.batches = self.batches.for_workers(len(self.sources["train"]))
        task.texts = self.texts
        task._collate = self._collate
        task.conventions = Conventions(dtype=self.conventions.dtype)
        return task

    def batch_loss(self, model: nn.Module, index: Tensor, seed: int, drawn: Any = None) -> Tensor:
        """The training loss of some samples. The seed determines their transforms, and all draws outside of torch.

        Args:
            drawn: The result of :meth:`draw`, if it is at hand.
        """
        batch, device = self.draw(index, seed) if drawn is None else drawn, next(model.parameters()).device
        if device.type != "cpu":
            batch = convert_batch(batch, device, None)
        with seed_non_torch_rngs(seed):
            loss: Tensor = self.step(model, batch)["loss"]
        return loss

    def try_forward_pass(self, model: nn.Module, index: Tensor, seed: int) -> None:
        """The pass of :meth:`batch_loss` for a check. It calls no loss, and only a pure `training_step`."""
        if self.training_step is not None and may_call_loss(self, model):
            self.bound_to(model).batch_loss(model, index, seed)
            return
        batch = convert_batch(self.draw(index, seed), next(model.parameters()).device, None)
        try:
            unpack = self.conventions.unpack or Unpacking(model, batch, self._names)
        except ValueError:  # it has no target, as for an autoencoder
            model(pytree.tree_leaves(batch)[0])
        else:
            unpack(model, batch)

    @property
    def val_shards(self) -> list[Tensor] | None:
        """The validation samples of each node; None unless they have sets of their own."""
        return self._sets.shards("val")

    @property
    def node_names(self) -> tuple[str, ...] | None:
        """The names of the clients; None unless the training data has them."""
        return self._sets.names.get("train")

    @property
    def sources(self) -> Mapping[str, Sequence[Source]]:
        """The data sets and loaders of each role."""
        return self._sets.sources

    @property
    def fractions(self) -> frozenset[str]:
        """The held-out sets that were given as a fraction of the training data."""
        return self._sets.fractions

    @property
    def randomness(self) -> Randomness | None:
        """Why the training samples that :meth:`load` reads differ between accesses; None if they do not."""
        causes = {source.randomness for source in self.sources["train"] if not source.is_remote}
        return "own" if "own" in causes else "global" if "global" in causes else None

    def for_model(self, model: nn.Module, samples: tuple[Tensor, Tensor], *, measured: bool = False) -> DatasetTask:
        """The task with the calling conventions that work for a model, found by trying them.

        Args:
            samples: Some rows of the training tensors.
            measured: Whether the experiment has further metrics of the outputs.

        Raises:
            Exception: from the user's code.
        """
        if self.batches is None:
            return _fit_to_tensors(self, model, samples, measured=measured)
        return _fit_to_batches(self, model, samples[0], measured=measured)

    def with_changes(self, **attributes: Any) -> DatasetTask:
        """A copy of the task with other attributes."""
        task = copy.copy(self)
        vars(task).update(attributes)
        return task

    def with_conventions(self, **changes: Any) -> DatasetTask:
        """A copy of the task with other fields of its `conventions`."""
        return self.with_changes(conventions=replace(self.conventions, **changes))

    def overrides(self, method: str) -> bool:
        """Whether a subclass has its own version of a method."""
        return getattr(type(self), method) is not getattr(DatasetTask, method)

    def bound_to(self, model: nn.Module, count_steps: Callable[[], int] | None = None) -> DatasetTask:
        """The task whose functions refer to a node's model where they refer to its original; itself if none does.

        Args:
            count_steps: Returns the steps that the node has completed.
        """
        task = self.with_changes(_count_steps=count_steps) if self.takes_step else self
        functions = self.training_step, self.conventions.loss, self.conventions.functions
        if (bound := rebind_to_model(functions, model)) is functions:
            return task
        training_step, loss, metrics = bound
        return task.with_conventions(loss=loss, functions=metrics).with_changes(training_step=training_step)

    def accepted(self, model: nn.Module) -> tuple[str, ...]:
        """The :attr:`entries` that a model accepts: by name, or in `**kwargs` if they make a tensor."""
        names = list_forward_parameters(model)
        first = [] if self._input_name in names else names[:1]  # this parameter receives the input
        if self.entries and takes_any_keyword(model):
            names += self.train.samples.list_stackable_entries()
        return tuple(name for name in self.further_entries if name in names and name not in first)

    @property
    def further_entries(self) -> tuple[str, ...]:
        """The :attr:`entries` without the raw data that the input replaces."""
        if self.input_choice is None:
            return self.entries
        return tuple(name for name in self.entries if name != self.input_choice.replaced)

    def with_input_for(self, model: nn.Module) -> DatasetTask:
        """The task whose held inputs are the entry that a model needs. See :mod:`gossipsim.tasks.batches`."""
        if self._names[0] is not None or self._input_name is None:
            return self
        entries = set(self.entries)
        for data in (self.val, self.test):
            if isinstance(data, Held) and data.entries:
                entries &= set(data.entries)
        candidates = list_better_inputs(model, self._input_name, entries)
        if not candidates:
            return self
        samples = self.train.samples.fetch_evenly_spaced()
        shapes = self.train.samples.read_entry_shapes(samples)
        for name in candidates:
            # A single number, such as a coordinate `x`, has the name of a parameter only by chance.
            if name in shapes and math.prod(shapes[name]) > 1:
                check_named_image(model, self._input_name, name, samples[0])
                names = name, self._names[1]
                choice = InputChoice(name, self._input_name, shapes[name])
                contents = hold_sets(self._sets, names, self._groups, ())
                return self.with_changes(**contents, _names=names, input_choice=choice)
        return self

    @property
    def has_labels_entry(self) -> bool:
        """Whether the held samples are dicts with `labels` that are numbers."""
        is_held = self.batches is None and isinstance(self.train, Held) and not self.classes
        return is_held and self.train.samples.target_name == LABELS

    def with_loaded_batches(self) -> DatasetTask:
        """The same task, with batches from the data sets instead of held tensors. A model can then get the labels."""
        return self.with_changes(_collate=pad_samples, entries=(), loop_only=None, **index_sets(self._sets))

    def with_entries(self, names: Sequence[str]) -> DatasetTask:
        """The same task with further entries of the samples in its inputs."""
        return self.with_changes(**hold_sets(self._sets, self._names, self._groups, names)) if names else self

    def adapt_model(self, model: nn.Module) -> None:
        """Registers the hooks of a new model for held tensors: entries by name, copied inputs, logits, autograd."""
        if isinstance(self.train.tensors[0], Entries):
            by_name = takes_by_name(model, self._input_name)
            model.register_forward_pre_hook(partial(_unpacked, by_name), with_kwargs=True)
        if self.texts is not None:
            self.texts.adapt_model(model)
        if self.conventions.copies_inputs:
            model.register_forward_pre_hook(_copy_inputs, prepend=True)
        if self.conventions.logits_only and self.batches is None:
            model.register_forward_hook(_logits_alone)
        if self.needs_grad and self.batches is None:
            AutogradHooks().register(model)

    def _read_layout(self, base: Problem, uses_base_test_set: bool) -> None:
        """Sets the attributes that assign samples to nodes and batches."""
        sets = self._sets
        self.shards, self.test_shards, self.order = sets.shards("train"), sets.shards("test"), sets.order()
        self.selected = None if self.order is None or self.shards else sets.all[0].selected
        sizes = [source.batch_size for role in ROLES[1:] for source in sets.sources.get(role, ())]
        self.eval_batch_size = min(filter(None, sizes), default=None)
        inherited = {"shards": base.shards, "groups": base.groups}
        if uses_base_test_set:
            inherited |= {"test_shards": base.test_shards, "test_groups": base.test_groups}
        if base.tests_on_whole_set:
            inherited |= {"tests_on_whole_set": True, "needs_val_size": base.needs_val_size}
        vars(self).update({name: value for name, value in inherited.items() if value is not None})
        for role, name in {"train": "groups", "test": "test_groups"}.items():
            if self._groups is not None and role in sets.sources and sets.hosting.rows is None:
                setattr(self, name, Samples(sets.dataset(role), self._names).column(self._groups))

    def _count_outputs(self) -> int:
        """The number of classes, or of numbers per target."""
        if self.texts is not None:
            return self.texts.num_outputs
        targets = [data.tensors[1] for data in (self.train, self.val, self.test) if data is not None]
        count = 1 + max(map(_find_largest_label, targets)) if self.classifies else targets[0][0].numel()
        if self.batches is not None:  # the labels may be identifiers
            return count if 0 < count <= max(MAX_SURE_CLASSES, len(self.train)) else 1
        if count < 1:
            raise ValueError(f"all targets are negative; classes are numbered from 0, and {IGNORE_INDEX} is ignored")
        return count


def _find_largest_label(targets: Tensor | OnDemand) -> int:
    if isinstance(targets, Tensor):
        return int(targets.max())
    starts = range(0, len(targets), READ_BATCH_SIZE)
    return max(int(targets[start : start + READ_BATCH_SIZE].max()) for start in starts)


def _check_arguments(
    loss: object, training_step: object, class_dim: int | None, tokenizer: object, max_length: int | None
) -> None:
    if max_length is not None and tokenizer is None:
        raise ValueError("max_length has no effect without a tokenizer; pass one, or remove max_length")
    if max_length is not None and (not isinstance(max_length, int) or max_length < 2):
        raise ValueError(f"max_length must be an integer of at least 2, got {max_length!r}")
    if class_dim not in (None, 1, -1):
        raise ValueError(f"class_dim must be 1, -1 or None, got {class_dim}")
    if loss is not None and not callable(loss):
        raise ValueError(f"loss must be a function, such as torch.nn.functional.cross_entropy, got {loss!r}")
    if loss is not None and training_step is not None:
        raise ValueError("loss has no effect with training_step, which computes the loss; remove one of them")


def _collect_data(train: Any, val: Any, test: Any) -> tuple[Problem, dict[str, Any]]:
    """The task that was passed as `train`, or an empty one, and the data by role. The task fills in missing sets."""
    base = Problem(None)
    if Problem(train).loss_fn is not None:
        base = Problem(train)
        check_ratings(train)
        warn_about_dropped_parts(train, ())
        train = None
    inherited = base.loaders or base.datasets
    data = {}
    for role, given in {"train": train, "val": val, "test": test}.items():
        dataset = inherited.get(role) if given is None else given
        if dataset is not None:
            data[role] = dataset
    return base, data


def _instantiate(function: Any) -> Any:
    """A loss or a metric. A class, or a partial of one, is called without arguments."""
    return function() if isinstance(getattr(function, "func", function), type) else function


def _copy_inputs(_: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    """Protects the held samples from a model that changes its inputs in place."""
    return tuple(values.clone() for values in inputs)


def _unpacked(by_name: bool, _: nn.Module, inputs: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """The arguments of a model for inputs with several entries. `by_name` also passes the first one by name."""
    if not (inputs and isinstance(inputs[0], Entries)):
        return inputs, options
    entries = dict(inputs[0].entries)
    first = () if by_name else (entries.pop(next(iter(entries))),)
    return first, options | entries


def _logits_alone(_: nn.Module, inputs: object, output: object) -> Tensor:
    return get_logits(output)


def _fit_to_tensors(
    task: DatasetTask, model: nn.Module, samples: tuple[Tensor, Tensor], *, measured: bool
) -> DatasetTask:
    """The task for a model that gets held tensors."""
    inputs, targets = samples
    if type(inputs) is Tensor:
        inputs = inputs.clone()
    in_training, output, needs_grad = _call_in_both_modes(model, inputs)
    if needs_grad:
        task = task.with_changes(needs_grad=True, loop_only="the model uses autograd in its forward pass")
    with torch.no_grad():
        task = _fit_functions(task, output, targets, in_training, measured=measured)
        task = task.with_changes(reductions=_find_reductions(task, targets, len(targets)))
    # A model that differentiates its input often calls `requires_grad_` on it.
    return task.with_conventions(copies_inputs=type(inputs) is Tensor and (needs_grad or is_modified(inputs)))


def _call_in_both_modes(model: nn.Module, inputs: Tensor) -> tuple[Any, Any, bool]:
    """The outputs in training and in evaluation, and whether the model needs autograd to compute them."""
    modes = [(module, module.training) for module in model.modules()]
    with suppress(Exception), torch.no_grad():  # an error with another cause recurs below
        return model(inputs), model.eval()(inputs), False
    for module, is_training in modes:
        module.training = is_training
    with torch.enable_grad():
        return detach_outputs(model(inputs)), detach_outputs(model.eval()(inputs)), True


def _fit_to_batches(task: DatasetTask, model: nn.Module, index: Tensor, *, measured: bool) -> DatasetTask:
    """The task for a model that gets loaded batches. `index` has some training samples."""
    task = _reinterpret_labels(task, model)
    if task.texts is not None:
        texts, notes = task.texts.fit(model, task._sets.local[0])
        notes += texts.warn_chats(task.sources["train"])
        task = task.with_changes(texts=texts, assumptions=(*task.assumptions, *notes))
        if texts.classes != task.classes:  # a published head has its own order
            numbers = torch.tensor([texts.classes.index(name) for name in task.classes])
            task = _relabel(task, lambda labels: torch.where(labels < 0, labels, numbers[labels.clamp(min=0).long()]))
            task.classes = texts.classes
    errors: list[Exception] = []
    model_dtype = next(p.dtype for p in model.parameters() if p.requires_grad)
    grad_modes, dtypes = [False, True], [None, model_dtype]
    is_pure = may_call_loss(task, model)
    if not is_pure and seems_to_differentiate(task, model):
        grad_modes = [True]
    if not is_pure and _has_only_other_floats(task.with_conventions(dtype=None).draw(index, 0), model_dtype):
        dtypes = [model_dtype, None]
    for needs_grad, dtype in itertools.product(grad_modes, dtypes):
        variant = task.with_conventions(dtype=dtype).with_changes(needs_grad=needs_grad)
        try:
            with torch.set_grad_enabled(needs_grad):
                return _try_batch(variant, model.eval(), index, measured=measured, is_pure=is_pure)
        except Exception as error:
            errors.append(error)
    if task.texts is not None and (mismatch := task.texts.warn_vocabulary(model)):
        raise ValueError(f"{mismatch[0]} ({errors[-1]})") from errors[-1]
    raise errors[-1]


def _has_only_other_floats(batch: Any, dtype: torch.dtype) -> bool:
    """Whether a batch has floating-point numbers, but none of the model's type, as if it came from numpy."""
    leaves = pytree.tree_leaves(dict(batch) if isinstance(batch, Mapping) else batch)
    types = {leaf.dtype for leaf in leaves if isinstance(leaf, Tensor) and leaf.is_floating_point()}
    return bool(types) and dtype not in types


def _try_batch(task: DatasetTask, model: nn.Module, index: Tensor, *, measured: bool, is_pure: bool) -> DatasetTask:
    device = next(model.parameters()).device
    if task.training_step is None or task.metric_names or measured:
        batch = task.load(index, device)
        task = _choose_input(task, model, batch)
        unpack = Unpacking(model, batch, task._names)
        output, target = unpack(model, batch)
        if task.training_step is None:
            task = _find_label_use(task, unpack, model, batch, output, target)
            output, target = task.label_use.align(output, target)
        classifies = isinstance(target, Tensor) and not target.is_floating_point()
        task = task.with_conventions(unpack=unpack, default_metric="accuracy" if classifies else "rmse")
        task.classifies = classifies
        task.assumptions += (unpack.note,) if unpack.note else ()
        task = _fit_functions(task, output, target, measured=measured)
        use = task.label_use
        is_clear = not use.has_loss or (has_logits(output) and (use.per_token or getattr(target, "ndim", 0) == 1))
        if task.training_step is not None or use.is_binary or not is_clear:
            task = task.with_conventions(default_metric=None)
        if task.training_step is None:
            task.reductions = _find_reductions(task, target, len(index))
    if is_pure:
        _try_step(task, model, task.load(index, device))
    return task


def _choose_input(task: DatasetTask, model: nn.Module, batch: Any) -> DatasetTask:
    """The task that passes the right entry of loaded batches. See :mod:`gossipsim.tasks.batches`."""
    if task._names[0] is not None or task.texts is not None or not isinstance(batch, Mapping):
        return task
    usual = find_usual_input(batch)
    entries = set(batch) - {task._names[1]}
    if usual is None or not list_better_inputs(model, usual, entries):
        return task
    for data in (task.val, task.test):
        if data is not None:
            held_out = task.draw(data.tensors[0][:2], 0)
            if isinstance(held_out, Mapping):
                entries &= set(held_out)
    candidates = list_better_inputs(model, usual, entries)
    if not candidates:
        return task
    if task.training_step is not None and _step_prefers_entry(task, model, batch, usual, candidates[0]):
        return task  # the metrics must get the input that the step trains on
    if task.training_step is None:
        check_named_image(model, usual, candidates[0], batch)
    return task.with_changes(_names=(candidates[0], task._names[1]), input_choice=InputChoice(candidates[0], usual))


def _step_prefers_entry(task: DatasetTask, model: nn.Module, batch: Mapping[str, Any], usual: str, other: str) -> bool:
    """Whether the step passes `usual` to the model, or needs that entry and does not begin with `other`."""
    if not may_call_loss(task, model):
        names = list_used_names(task.training_step)
        return usual in names and other not in names
    inputs: list[Any] = []
    with suppress(*TRIAL_ERRORS), model.register_forward_pre_hook(lambda _, arguments: inputs.extend(arguments[:1])):
        _try_step(task, model, dict(batch))  # a step may pop entries
    if any(passed is batch[usual] for passed in inputs):
        return True
    if inputs and inputs[0] is batch[other]:
        return False
    try:
        _try_step(task, model, {name: value for name, value in batch.items() if name != usual})
    except TRIAL_ERRORS:
        return True
    return False


def _try_step(task: DatasetTask, model: nn.Module, batch: Any) -> None:
    task.bound_to(model).step(model, batch)


def _find_label_use(
    task: DatasetTask, unpack: Unpacking, model: nn.Module, batch: Any, output: Any, labels: Any
) -> DatasetTask:
    """Finds out whether the model computes the loss, and which label each of its outputs predicts."""
    use = LabelUse()
    texts = task.texts
    has_own_loss = task.conventions.loss is not None
    if unpack.passes_labels and not has_own_loss:
        use = find_label_use(model, output, labels, partial(unpack.relabel, model, batch))
    if texts is not None and not use.has_loss and not has_own_loss:
        use = LabelUse(per_token=has_token_labels(output, labels))
    if texts is not None and texts.objective is not None:
        use = replace(use, is_language=True)
    if texts is not None and texts.objective == "causal" and not use.shifts:
        texts = replace(texts, shifts=use.has_loss)
        use = replace(use, shifts=not use.has_loss)
    task = task.with_changes(label_use=use, texts=texts)
    if use.shifts and (task.conventions.functions or has_own_loss):
        task.assumptions += (
            WarningText(
                "label-reading", "your functions get the next token as the target of each position; do not shift it"
            ),
        )
    return task


def _fit_functions(
    task: DatasetTask, output: Any, target: Any, in_training: Any = None, *, measured: bool
) -> DatasetTask:
    conventions = fit_conventions(
        task.conventions, output, target, in_training, task.class_dim, boolean=task._has_booleans
    )
    if task.overrides("loss_fn") or task.overrides("metrics_fn"):  # they may need the whole output
        conventions = replace(conventions, logits_only=False, may_need_logits_only=False)
    task = task.with_changes(conventions=conventions)
    if reshaped := [name for name, call in conventions.functions.items() if call.reshaped]:
        task.assumptions += (
            WarningText(
                "label-reading",
                f"outputs get the shape of the targets for {', '.join(reshaped)}, which would broadcast",
            ),
        )
    calls = {"the loss": conventions.loss, **conventions.functions}
    if unclear := [name for name, call in calls.items() if call is not None and may_broadcast(call, output, target)]:
        shapes = f"{tuple(get_logits(output).shape)} for targets {tuple(target.shape)}"
        task.assumptions += (
            WarningText(
                "label-reading",
                f"the model returns {shapes}, which {' and '.join(unclear)} may broadcast against each other; "
                "use output.view_as(target) there",
            ),
        )
    has_metrics = measured or task.metric_names or task.overrides("metrics_fn")
    lacks_accuracy = not has_metrics and conventions.default_metric in ("rmse", None)
    if lacks_accuracy and conventions.loss is not None and is_sigmoid_classifier(conventions.loss, output, target):
        task.assumptions += (_NO_ACCURACY,)
    return task


def _find_reductions(task: DatasetTask, target: Any, samples: int) -> dict[str, Reduction]:
    """What the loss and the default metric divide by, from the target of some samples."""
    per_token = task.label_use.per_token
    # Whether counts differ between samples, by whether the loss has an `ignore_index` of its own.
    uneven = {own: per_token or _has_uneven_counts(task, target, samples, has_own_index=own) for own in (False, True)}
    default = None if task.overrides("metrics_fn") else task.conventions.recorded_default
    has_own_accuracy = "accuracy" in task.conventions.functions

    def derive(loss: Reduction) -> dict[str, Reduction]:
        is_uneven = uneven[loss.ignore_index != IGNORE_INDEX]
        reductions = {"loss": replace(loss, per_target=loss.per_target and (is_uneven or bool(loss.class_weights)))}
        if default == "rmse":
            reductions["rmse"] = Reduction("root", is_uneven)
        elif default is not None and not has_own_accuracy:
            reductions["accuracy"] = Reduction("mean", is_uneven, loss.ignore_index)
        return reductions

    if task.overrides("loss_fn") or task.conventions.loss is not None:
        return WatchedReductions(derive)
    return derive(Reduction(per_target=per_token or not task.label_use.has_loss))


def _has_uneven_counts(task: DatasetTask, target: Any, samples: int, *, has_own_index: bool) -> bool:
    """Whether samples may differ in their number of targets that count. `target` is that of some samples."""
    if not isinstance(target, Tensor):
        return False
    if task.batches is None:
        return task._ignores or has_own_index
    if target.numel() != samples:  # only reading all batches would show their widths and labels
        return True
    labels = [data.tensors[1] for data in (task.train, task.val, task.test) if data is not None]
    return task.classifies and (has_own_index or any(map(may_ignore, labels)))


def _reinterpret_labels(task: DatasetTask, model: nn.Module) -> DatasetTask:
    """The task for a model that cannot mean the labels as classes: a language model, or one with one output."""
    reading = task._reading
    if reading is None or task.conventions.loss is not None or task.training_step is not None:
        return task
    if reading.may_have_answers and find_objective(model) == "causal":
        return _change_reading(_relabel(task, lambda labels: torch.zeros(len(labels), 0)), reading.as_completions())
    config = getattr(find_transformer(model), "config", None)
    outputs = [module.out_features for module in model.modules() if isinstance(module, nn.Linear)][-1:]
    # The last layer need not be the head, so it decides only for labels that are floats or have decimal commas.
    is_decided_by_layer = outputs == [1] and reading.labels.has_unclear_type
    has_one_output = getattr(config, "num_labels", None) == 1 or is_decided_by_layer
    if reading.labels.may_be_numbers and has_one_output:
        return _change_reading(_relabel(task, reading.labels.to_numbers), reading.as_regression())
    return task


def _change_reading(task: DatasetTask, reading: TextReading) -> DatasetTask:
    """The task with a reading of its texts that has no classes."""
    assert task.texts is not None
    sets = task._sets.with_conversion(reading.convert)
    texts = replace(task.texts, layout=reading.layout)
    return task.with_changes(
        _reading=reading,
        _sets=sets,
        assumptions=reading.warnings,
        batches=Sources(sets.all),
        texts=texts,
        num_classes=texts.num_outputs,
        classes=(),
        classifies=False,
    )


def _relabel(task: DatasetTask, convert: Callable[[Tensor], Tensor]) -> DatasetTask:
    """The task with other labels in its tensors (indices, labels)."""
    tensors = {role: getattr(task, role).tensors for role in task.sources}
    return task.with_changes(
        **{role: TensorDataset(index, convert(labels)) for role, (index, labels) in tensors.items()}
    )
