"""Finds out how to call the user's loss and metrics, and which default metric fits the loss, by trying them."""

from __future__ import annotations

import itertools
import math
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossipsim.tasks.outputs import (
    IGNORE_INDEX,
    find_class_dims,
    find_logits,
    get_logits,
    move_classes_last,
    reshape_as_target,
)
from gossipsim.utils.streams import seeded
from gossipsim.utils.torch_private import may_be_modified
from gossipsim.utils.trials import TRIAL_ERRORS
from gossipsim.world.forked_checks import ask

Function = Callable[[Any, Any], Any]
"""A loss or a metric: (output, target) -> number."""

DefaultMetric = Literal["accuracy", "accuracy of the sign", "rmse"]


@dataclass(frozen=True)
class Call:
    """A function with the arguments that it needs. By default, they are what the model and the data set return.

    Attributes:
        logits: Pass only the logits of the output.
        boolean: Convert the class indices back to booleans.
        reshaped: Give the output the shape of the target, because (n, 1) and (n,) would be broadcast to (n, n).
        copies: Pass a copy of the target, because the function changes it.
    """

    function: Function
    logits: bool = False
    boolean: bool = False
    reshaped: bool = False
    copies: bool = False

    def __call__(self, output: Any, target: Any) -> Any:
        output = get_logits(output) if self.logits else output
        target = target.bool() if self.boolean else target.clone() if self.copies else target
        return self.function(output.reshape(target.shape) if self.reshaped else output, target)

    def list_flags(self) -> list[bool]:
        """The attributes after the function, in their order."""
        return [self.logits, self.boolean, self.reshaped, self.copies]


class BroadcastLoss(ValueError):
    """The user's loss compares every output with every target."""


@dataclass(frozen=True)
class Conventions:
    """How a task calls one model, its loss and its metrics.

    Attributes:
        functions: The metrics that are functions.
        unpack: Calls the model with a loaded batch; None if nothing needs its output.
        dtype: The type of floating-point numbers in loaded batches. None: as they are.
        logits_only: Whether the loss and all metrics need only the logits of an output with several parts.
        copies_inputs: Whether the model changes its inputs.
    """

    loss: Call | None = None
    functions: Mapping[str, Call] = field(default_factory=dict)
    default_metric: DefaultMetric | None = None
    unpack: Callable[[nn.Module, Any], tuple[Any, Any]] | None = None
    dtype: torch.dtype | None = None
    logits_only: bool = False
    copies_inputs: bool = False

    @property
    def recorded_default(self) -> DefaultMetric | None:
        """The default metric, unless the user's functions replace it."""
        return None if self.functions and self.default_metric == "rmse" else self.default_metric


def fit_conventions(
    conventions: Conventions, output: Any, target: Any, in_training: Any, class_dim: int | None, *, boolean: bool
) -> Conventions:
    """Tries the functions on an output. The one in training mode can have more parts, such as auxiliary logits.

    Raises:
        BroadcastLoss: The shapes of the output and the target do not fit the loss.
    """
    richest = output if isinstance(in_training, Tensor | None) else in_training

    def find(function: Function, output: Any = output) -> Call:
        return Call(function, *ask(lambda: find_call(function, output, target, boolean=boolean).list_flags()))

    functions = {name: find(call.function) for name, call in conventions.functions.items()}
    calls = list(functions.values())
    if conventions.loss is not None:
        loss = find(conventions.loss.function, output=richest)
        if loss.reshaped:
            raise BroadcastLoss(
                f"the model returns {tuple(get_logits(output).shape)} for targets {tuple(target.shape)}, and the "
                "loss broadcasts them against each other; use output.view_as(target) in the loss"
            )
        default_metric = ask(partial(find_default_metric, loss, output, target, class_dim))
        conventions = replace(conventions, loss=loss, default_metric=default_metric)
        calls.append(loss)
    logits_only = not isinstance(richest, Tensor) and all(call.logits for call in calls)
    return replace(conventions, functions=functions, logits_only=logits_only)


def find_call(function: Function, output: object, target: object, *, boolean: bool) -> Call:
    """The first way of calling a function that works. The default if none does: a later call then raises its error.

    Args:
        boolean: Whether the data set has booleans as targets.
    """
    needs_no_conversion = isinstance(output, Tensor) and not boolean
    if not isinstance(target, Tensor):
        return Call(function)
    for logits, as_boolean in itertools.product([False] if needs_no_conversion else [False, True], [boolean, False]):
        call, copy = Call(function, logits, as_boolean), target.clone()
        if try_call(call, output, copy) is not None:
            return replace(call, copies=may_be_modified(copy), reshaped=_is_broadcasting(call, output, target))
    return Call(function, logits=find_logits(output) is not None)


def _is_broadcasting(call: Call, output: object, target: Tensor) -> bool:
    """Whether a function gives one value for both ways of matching the shapes, and another without matching them."""
    output = get_logits(output) if call.logits else output
    if not isinstance(output, Tensor) or output.shape == target.shape or output.numel() != target.numel():
        return False
    if not output.is_floating_point() or output.squeeze().shape != target.squeeze().shape:
        return False
    noise = torch.rand(output.shape, generator=torch.Generator().manual_seed(0)).to(output)
    for values in (noise, target.reshape(output.shape) * 1.0, 2.0 * target.reshape(output.shape) - 1):
        as_target = _try_as_float(call, values.reshape(target.shape), target.clone())
        as_output = _try_as_float(call, values, target.reshape(output.shape).clone())
        if _is_close(as_target, as_output) and not _is_close(as_target, _try_as_float(call, values, target.clone())):
            return True
    return False


def find_default_metric(loss: Call, output: object, target: object, class_dim: int | None) -> DefaultMetric | None:
    """The metric whose meaning is certain for the user's loss: the loss is lower for outputs that it calls better."""
    scores = find_logits(output)
    if scores is None or not isinstance(target, Tensor) or not scores.is_floating_point():
        return None

    def loss_at(values: Tensor) -> float:
        candidate = {**output, "logits": values} if type(output) is dict else values
        return _try_as_float(loss, candidate, target.clone())

    if scores.numel() == target.numel():
        exact = target.reshape(scores.shape).to(scores)
        signs = torch.where(exact > 0, 1, -1).to(scores)
        if ((exact == 0) | (exact.abs() == 1)).all() and loss_at(10 * signs) < loss_at(0.1 * signs):
            return "accuracy of the sign" if target.numel() == len(target) else None
        fits = try_call(reshape_as_target, scores, target) is not None
        exact_is_best = not any(loss_at(values) < loss_at(exact) for values in (exact + 0.1, exact - 0.1, 1.5 * exact))
        return "rmse" if fits and exact_is_best and target.is_floating_point() else None
    if target.is_floating_point() or not find_class_dims(scores, target):
        return None
    correct, incorrect = torch.empty_like(scores), torch.empty_like(scores)
    for shift, values in enumerate((correct, incorrect)):
        by_class = try_call(lambda value, labels: move_classes_last(value, labels, class_dim), values, target)  # a view
        if by_class is None:
            return None
        classes = by_class.shape[-1]
        by_class.copy_(0.9 * functional.one_hot((target.long() + shift) % classes, classes) + 0.1 / classes)
    prefers_correct = loss_at(correct) < loss_at(incorrect) and not _is_close(loss_at(correct), loss_at(incorrect))
    return "accuracy" if prefers_correct else None


def is_sigmoid_classifier(loss: Call, output: object, target: object) -> bool:
    """Whether each sample has one probability and a label of 0 or 1, and the loss is their binary cross-entropy."""
    if not isinstance(output, Tensor) or not isinstance(target, Tensor) or target.dim() == 0:
        return False
    if not output.is_floating_point() or not output.numel() == target.numel() == len(target):
        return False
    # A trial of the user's own loss could change its state, and with it the results.
    is_cross_entropy = isinstance(loss.function, nn.BCELoss) or loss.function is functional.binary_cross_entropy
    return is_cross_entropy and bool(((target == 0) | (target == 1)).all())


def compute_default_metric(
    metric: DefaultMetric | None, output: object, target: Tensor, class_dim: int | None, ignored: int = IGNORE_INDEX
) -> dict[str, float]:
    """`accuracy` over all labels except `ignored`, or `rmse`; nothing without a metric or without labels."""
    if metric is None:
        return {}
    if metric == "rmse":
        return {"rmse": float((reshape_as_target(output, target) - target).square().mean().sqrt())}
    if metric == "accuracy":
        correct = (move_classes_last(output, target, class_dim).argmax(-1) == target)[target != ignored]
    else:
        correct = ((reshape_as_target(output, target) > 0) == (target > 0))[target != ignored]
    return {"accuracy": float(correct.double().mean())} if len(correct) else {}


def try_call(function: Function, output: object, target: object) -> Any:
    """The result of a function, with fixed random numbers; None if it raises an exception."""
    try:
        with warnings.catch_warnings(), seeded(0, None, "trial"):
            warnings.simplefilter("ignore")
            return function(output, target)
    except TRIAL_ERRORS:
        return None


def _try_as_float(function: Function, output: object, target: object) -> float:
    value = try_call(lambda *arguments: float(function(*arguments)), output, target)
    return math.nan if value is None else value


def _is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=1e-5, abs_tol=1e-9)
