"""Builds models and optimizers, and tries a model on a few samples of its task before a run."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakIdKeyDictionary

from gossipsim.data.columns import Column, Entries, OnDemand, Values, list_parts
from gossipsim.data.problem import Problem
from gossipsim.data.samples import READ_BATCH_SIZE
from gossipsim.data.splits import Batch
from gossipsim.engines.reading import cast_tensor
from gossipsim.models.observed_entries import list_observed_entries
from gossipsim.models.precision import find_frozen_bfloat16, register_casts
from gossipsim.spec.build import BuildError, Spec, build_optimizer
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.spec.locate import locate
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.model_loss import has_logits
from gossipsim.tasks.outputs import IGNORE_INDEX, explain_target_shape, find_class_dims, get_logits
from gossipsim.tasks.purity import may_call_loss
from gossipsim.tasks.text import LanguageModeling
from gossipsim.trainers.components import cast_samples
from gossipsim.utils.sparse_pattern import Pattern
from gossipsim.utils.spelling import spell_entry
from gossipsim.utils.text import format_error_line
from gossipsim.utils.torch_private import convert_tensors
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode

CPU = torch.device("cpu")

_patterns = WeakIdKeyDictionary()  # by task


def build_model_optimizer(spec: Spec, model: nn.Module) -> torch.optim.Optimizer:
    """Builds the optimizer of a model, without its schedule."""
    groups = build_decay_groups(model) if "decay_only" in spec else None
    try:
        optimizer: torch.optim.Optimizer = build_optimizer(spec, model, groups)
    except BuildError as error:
        if not (rejected := _find_rejected_params(spec, model)):
            raise
        remedy = "a class of yours with for_model(model, ...) can give those to another optimizer"
        if spec["class"].endswith("Muon"):
            remedy = "gossipsim.optim.Muon gives those to Adam"
        reason = f"{error.message.rstrip('.')}. It takes all but {abbreviate_names(rejected)}; {remedy}"
        raise BuildError(error.path, reason) from error
    if not inspect.isclass(locate(spec["class"])):
        _check_parameters(optimizer, model)
    return optimizer


def build_decay_groups(model: nn.Module) -> list[dict[str, Any]]:
    """Parameter groups without weight decay for embeddings, normalization layers and biases.

    >>> [len(group["params"]) for group in build_decay_groups(nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 2)))]
    [1, 2]
    """
    embeddings = {id(module.weight) for module in model.modules() if isinstance(module, nn.Embedding)}
    decaying: list[nn.Parameter] = []
    others: list[nn.Parameter] = []
    for p in model.parameters():
        (decaying if p.dim() > 1 and id(p) not in embeddings else others).append(p)
    groups: list[dict[str, Any]] = [{"params": decaying}, {"params": others, "weight_decay": 0.0}]
    return [group for group in groups if group["params"]]


def _check_parameters(optimizer: Any, model: nn.Module) -> None:
    """Rejects an optimizer with parameters that are not part of the node's model."""
    if not hasattr(optimizer, "param_groups"):
        raise ValueError(f"expected a function that returns one optimizer, got a {type(optimizer).__name__}")
    param_ids = set(map(id, model.parameters()))
    foreign = [p for p in list_parameters(optimizer) if id(p) not in param_ids and p.requires_grad]
    if foreign:
        raise ValueError(
            f"{type(optimizer).__name__} has parameters that are not part of the node's model, of the shapes "
            f"{abbreviate_names([str(tuple(p.shape)) for p in foreign])}; register them in the model. "
            "A function must use its argument: lambda model: SGD(model.head.parameters(), lr=0.1)"
        )


def _find_rejected_params(spec: Spec, model: nn.Module) -> list[str]:
    """The parameters that an optimizer rejects; empty if it rejects all."""
    trainable = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    rejected = []
    for name, p in trainable:
        try:
            build_optimizer(spec, model, [p])
        except BuildError:
            rejected.append(name)
    return rejected if len(rejected) < len(trainable) else []


@contextmanager
def default_dtype(dtype: torch.dtype) -> Iterator[None]:
    """Initializes models directly in `dtype`, not in float32 with a later conversion."""
    before = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        yield
    finally:
        torch.set_default_dtype(before)


def prepare_model(model: nn.Module, dtype: torch.dtype, task: Any, *, keeps_bfloat16: bool = True) -> nn.Module:
    """Converts a new model to `dtype`, and initializes its lazy layers for the inputs of a task.

    Complex numbers stay complex, with the same precision. Frozen bfloat16 layers stay as they are next to float32 ones,
    unless `keeps_bfloat16` is False.

    Raises:
        ValueError: for trainable complex parameters, which do not fit into real rows.
    """
    if any(p.is_complex() for p in model.parameters() if p.requires_grad):
        raise ValueError(
            f"{type(model).__name__} has complex parameters: keep them as real ones, "
            "nn.Parameter(torch.view_as_real(w)), and let forward use torch.view_as_complex"
        )
    for matrix in list_observed_entries(model):
        matrix.set_pattern(_find_pattern(task))
    if (adapt := Problem(task).adapt_model) is not None:
        adapt(model)
    if kept := find_frozen_bfloat16(model) if keeps_bfloat16 and dtype == torch.float32 else set():
        register_casts(model, kept)

    def convert(tensor: Tensor) -> Tensor:
        if id(tensor) in kept:
            return tensor
        if tensor.is_complex():
            return tensor.to(dtype.to_complex())
        return tensor.to(dtype) if tensor.is_floating_point() else tensor

    convert_tensors(model, convert)  # `to` makes complex numbers real
    if _has_lazy_layers(model):
        data, modes = Problem(task).datasets.get("train"), [module.training for module in model.modules()]
        device = get_device(model)
        if Problem(task).loads_batches:
            _initialize_lazy_layers(model, task, pick_trial_samples(task, dtype, 1, device))
        else:
            inputs = torch.zeros(2, *task.input_shape) if data is None else data.tensors[0][:2].clone()
            with torch.no_grad(), trial_mode():
                model.eval()(cast_tensor(inputs, device, dtype))
        for module, training in zip(model.modules(), modes, strict=True):
            module.training = training
    return model


def _find_pattern(task: Any) -> Pattern:
    """The positions in all sets of a task. All nodes share them."""
    if task not in _patterns:
        inputs = [data.tensors[0] for data in Problem(task).datasets.values()]
        is_remote = isinstance(task, DatasetTask) and any(source.is_remote for source in task.sources["train"])
        if is_remote or not all(type(part) is Tensor for part in inputs):
            raise ValueError("ObservedEntries needs the positions of all nodes in every process, as tensors or arrays")
        _patterns[task] = Pattern(inputs)
    pattern: Pattern = _patterns[task]
    return pattern


def _has_lazy_layers(model: nn.Module) -> bool:
    return any(map(is_lazy, (*model.parameters(), *model.buffers())))


@trial_mode()
def _initialize_lazy_layers(model: nn.Module, task: DatasetTask, samples: Batch) -> None:
    """Passes a loaded batch through the model."""
    fitted = task.for_model(model, samples)
    if not _has_lazy_layers(model) or may_call_loss(task, model):
        return
    try:
        with torch.set_grad_enabled(fitted.needs_grad):
            fitted.try_forward_pass(model.eval(), samples[0], 0)
    except Exception as error:
        raise ValueError(
            "it has lazy layers, and no check may call a training_step that has effects; call the model once before"
        ) from error


def get_device(model: nn.Module) -> torch.device:
    return next(model.parameters()).device


def pick_trial_samples(task: Any, dtype: torch.dtype, batch_size: int | None, device: torch.device) -> Batch:
    """A few rows of the training tensors, with different targets. If the task loads its batches: the first batch."""
    inputs, targets = task.train.tensors
    if Problem(task).loads_batches:
        k, source = next((k, source) for k, source in enumerate(task.batches.sources) if not source.is_remote)
        index = task.batches.split(task.batches.starts[k] + source.selected, None, batch_size)[0]
    else:
        spread = torch.arange(0, len(inputs), math.ceil(len(inputs) / 5))
        index = torch.unique(torch.cat([spread, _pick_trial_indices(targets, targets, torch.arange(len(inputs)))]))
    return cast_samples((inputs[index], targets[index]), device, dtype)


def _check_loss_value(loss: object) -> None:
    if not isinstance(loss, Tensor):
        raise TypeError(f"loss_fn must return a tensor, which has a gradient, got {type(loss).__name__}")
    if loss.numel() != 1:
        raise TypeError(f"loss_fn must return one number, the mean over the batch, got the shape {tuple(loss.shape)}")


def try_model(
    model: nn.Module, task: Any, sets: Mapping[str, tuple[Any, Any]], train_indices: Tensor, *, with_loss: bool = True
) -> tuple[int | None, int | None, bool]:
    """Evaluates the loss on samples of each set. There is no backward pass, after which this process could not fork.

    Args:
        sets: The training set, "train", and the held-out sets.
        train_indices: Indices of the training samples that nodes have.
        with_loss: False runs only the model.

    Returns:
        `num_outputs`, `class_dim` and `is_normalized` of :class:`~gossipsim.experiments.builder.facts.ModelFacts`.

    Raises:
        ValueError: if the model does not fit the task.
    """
    num_outputs, class_dim, is_normalized = None, None, False
    for name, (inputs, targets) in sets.items():
        samples = _pick_trial_indices(inputs, targets, train_indices if name == "train" else torch.arange(len(inputs)))
        output = None
        try:
            with torch.no_grad():
                output = (model if name == "train" else model.eval())(inputs[samples])
                loss = task.loss_fn(output, targets[samples]) if with_loss else None
                if name == "train" and with_loss:
                    # A DatasetTask has a trial of its own, which names its argument `loss`.
                    if Problem(task).has_gradient and not isinstance(task, DatasetTask):
                        _check_loss_value(loss)
                    is_normalized = _is_normalized(task, output, targets[samples], loss)
                if name == "train":
                    class_dim = _guess_class_dim(model, task, inputs[samples], output, targets[samples])
        except Exception as error:
            set_note = "" if name == "train" else f" of the {name} set"
            reason = f"{type(error).__name__}: {format_error_line(error).rstrip('.')}"
            hint = _format_numbering_hint(targets, task.num_classes or 0, output)
            if advice := explain_target_shape(output, targets[samples]):
                hint = f"; {advice}"
            batch = f"a trial batch{set_note} with inputs of shape {tuple(inputs[samples].shape)}"
            raise ValueError(f"{batch} raised {reason}{hint}") from error
        if name == "train" and isinstance(output, Tensor) and output.dim() == 2:
            num_outputs = output.shape[1]
        elif name == "train" and isinstance(task, LanguageModeling) and has_logits(output):
            num_outputs = get_logits(output).shape[-1]
    return num_outputs, class_dim, is_normalized


def _is_normalized(task: Any, output: object, targets: Tensor, loss: Any) -> bool:
    """Whether the outputs are probabilities although the loss expects logits: adding 1 to all does not change it."""
    if not isinstance(output, Tensor) or output.dim() < 2 or not output.is_floating_point() or (output < 0).any():
        return False
    sums = [output.sum(dim) for dim in (1, -1) if output.shape[dim] > 1]
    unit = output.new_ones(())
    if not any(torch.allclose(total, unit.expand_as(total), atol=1e-2) for total in sums):
        return False
    try:
        return torch.allclose(task.loss_fn(output + 1, targets), loss, rtol=1e-3)
    except TRIAL_ERRORS:  # a loss of probabilities may refuse numbers above 1
        return False


def _guess_class_dim(model: nn.Module, task: object, inputs: Tensor, output: Any, targets: Tensor) -> int | None:
    """The assumed class dimension of the outputs, if another one is equally likely; None if it is unambiguous.

    Raises:
        ValueError: if the classes are in the other dimension.
    """
    unsettled = Problem(task).guesses_class_dim and isinstance(output, Tensor) and output.dim() > 2
    if not unsettled or not _is_integer_tensor(targets) or len(dims := find_class_dims(output, targets)) < 2:
        return None
    if (detected_dim := _detect_class_dim(model, inputs, output)) == dims[1]:
        raise ValueError(
            f"the outputs {tuple(output.shape)} have their classes in dimension {detected_dim}: "
            f"add {spell_entry('class_dim', detected_dim)} to the params of the task"
        )
    return None if detected_dim == dims[0] else dims[0]


def _detect_class_dim(model: nn.Module, inputs: Tensor, output: Tensor) -> int | None:
    """The class dimension, whose size does not change with the length of the inputs; None if that cannot be tested."""
    model.eval()
    for dim in range(1, inputs.dim()):
        for length in (2 * inputs.shape[dim], inputs.shape[dim] - 1):
            resized = _resize_dim(inputs, dim, length)
            try:
                changed = [a != b for a, b in zip(model(resized).shape, output.shape, strict=True)]
            except TRIAL_ERRORS:  # most models have dimensions that cannot be changed
                continue
            if changed[1] != changed[-1]:
                return -1 if changed[1] else 1
    return None


def _resize_dim(inputs: Tensor | Entries, dim: int, length: int) -> Tensor | Entries:
    """Changes the size of a dimension by repetition or truncation."""
    if isinstance(inputs, Entries):
        size = inputs.shape[dim]
        return inputs.map_entries(
            lambda entry: _resize_dim(entry, dim, length) if entry.shape[dim : dim + 1] == (size,) else entry
        )
    return torch.cat([inputs, inputs], dim).narrow(dim, 0, length)


def find_loss_path(task: object) -> str:
    """The path of the param that defines the loss of a task."""
    if Problem(task).training_step is not None:
        return "task.params.training_step"
    return "task" if Problem(task).own_loss is None else "task.params.loss"


def _pick_trial_indices(inputs: Tensor, targets: Tensor, samples: Tensor) -> Tensor:
    """The first two of `samples`, and those with the smallest and largest integers.

    These may be invalid classes for the loss, or invalid tokens for an embedding.
    """
    indices = samples[:2].tolist()
    for values in (*list_parts(inputs), targets):
        if _is_integer_tensor(values):
            scanned = samples[:: math.ceil(len(samples) / READ_BATCH_SIZE)] if isinstance(values, OnDemand) else samples
            rows = cast(Tensor, values[scanned]).reshape(len(scanned), -1)
            indices += [int(scanned[int(rows.amin(1).argmin())]), int(scanned[int(rows.amax(1).argmax())])]
    return torch.tensor(sorted(set(indices)))


def _is_integer_tensor(values: Values) -> bool:
    is_other = values.is_floating_point() or values.dtype.is_complex or values.dtype == torch.bool
    return values.numel() > 0 and not is_other


def _format_numbering_hint(targets: Values, classes: int, output: object) -> str:
    """Hint for classes that are not numbered 0, 1, ...; empty if they are."""
    if isinstance(targets, Column) or not _is_integer_tensor(targets) or classes < 2:
        return ""
    labels = targets[targets != IGNORE_INDEX]
    if not len(labels):
        return ""
    low, high = int(labels.min()), int(labels.max())
    remedy = "renumber the targets, or set num_classes"
    if isinstance(output, Tensor) and output.dim() == 2 and 1 < output.shape[1] < classes:
        classes = output.shape[1]
        remedy = f"renumber the targets, or give the model {high + 1} outputs"
    if low >= 0 and high < classes:
        return ""
    if low > 0 and high - low < classes:
        remedy = f"subtract {low}"
    return (
        f"; the targets go from {low} to {high}, and {classes} classes are numbered from 0 to {classes - 1}: {remedy}"
    )
