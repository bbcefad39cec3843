"""Fits a :class:`~gossipsim.tasks.DatasetTask` to a model, by trying how to call it, the loss and the metrics.

Each step returns a new task. The one that it gets is shared by all models. The user's loss, step and metrics are
called only if they are pure; see :mod:`~gossipsim.tasks.purity`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from gossipsim.data.sources import Sources
from gossipsim.spec.introspection.python_code import list_used_names
from gossipsim.tasks.batches import Unpacking, convert_batch
from gossipsim.tasks.conventions import fit_conventions, is_sigmoid_classifier, may_broadcast
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.input_choice import InputChoice, check_named_image, find_usual_input, list_better_inputs
from gossipsim.tasks.input_gradients import detach_outputs
from gossipsim.tasks.model_loss import LabelUse, find_label_use, has_logits, has_token_labels
from gossipsim.tasks.outputs import IGNORE_INDEX, get_logits
from gossipsim.tasks.purity import may_call_loss, seems_to_differentiate
from gossipsim.tasks.reductions import Reduction, WatchedReductions
from gossipsim.tasks.set_reading import may_ignore
from gossipsim.tasks.signatures import find_objective, find_transformer
from gossipsim.tasks.text_samples import TextReading
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.torch_private import is_modified, pytree
from gossipsim.utils.trials import TRIAL_ERRORS

_NO_ACCURACY = WarningText(
    "missing-metric",
    "the accuracy of probabilities is not recorded by default; pass "
    'metrics={"accuracy": lambda p, y: ((p.view_as(y) > 0.5) == y).float().mean()}',
)


def fit_to_model(task: DatasetTask, model: nn.Module, samples: tuple[Tensor, Tensor], *, measured: bool) -> DatasetTask:
    """See :meth:`DatasetTask.for_model`."""
    if task.batches is None:
        return fit_to_tensors(task, model, samples, measured=measured)
    return fit_to_batches(task, model, samples[0], measured=measured)


def fit_to_tensors(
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


def fit_to_batches(task: DatasetTask, model: nn.Module, index: Tensor, *, measured: bool) -> DatasetTask:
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


def run_trial_pass(task: DatasetTask, model: nn.Module, index: Tensor, seed: int) -> None:
    """See :meth:`DatasetTask.try_forward_pass`."""
    if task.training_step is not None and may_call_loss(task, model):
        task.bound_to(model).batch_loss(model, index, seed)
        return
    batch = convert_batch(task.draw(index, seed), next(model.parameters()).device, None)
    try:
        unpack = task.conventions.unpack or Unpacking(model, batch, task._names)
    except ValueError:  # it has no target, as for an autoencoder
        model(pytree.tree_leaves(batch)[0])
    else:
        unpack(model, batch)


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
