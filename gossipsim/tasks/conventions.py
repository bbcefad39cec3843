"""Finds out how to call the user's loss and metrics, and which default metric fits the loss, by trying them."""

from __future__ import annotations

import itertools
import math
import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import Tensor
from torch.nn import functional

from gossipsim.tasks.outputs import IGNORED, class_dims, classes_last, labeled, logits_of, shaped_as
from gossipsim.utils.streams import seeded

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
        output = logits_of(output) if self.logits else output
        target = target.bool() if self.boolean else target.clone() if self.copies else target
        return self.function(output.reshape(target.shape) if self.reshaped else output, target)


def find_call(function: Function, output: Any, target: Any, *, boolean: bool) -> Call:
    """The first way of calling a function that works. The default if none does: a later call then raises its error.

    Args:
        boolean: Whether the data set has booleans as targets.
    """
    plain = isinstance(output, Tensor) and not boolean
    if not isinstance(target, Tensor):
        return Call(function)
    for logits, as_boolean in itertools.product([False] if plain else [False, True], [boolean, False]):
        call, copy = Call(function, logits, as_boolean), target.clone()
        if _attempt(call, output, copy) is not None:
            return replace(call, copies=copy._version > 0, reshaped=_broadcasts(call, output, target))
    return Call(function, logits=_attempt(lambda value, _: logits_of(value), output, target) is not None)


def _broadcasts(call: Call, output: Any, target: Tensor) -> bool:
    """Whether a function gives one value for both ways of matching the shapes, and another without matching them."""
    output = logits_of(output) if call.logits else output
    if not isinstance(output, Tensor) or output.shape == target.shape or output.numel() != target.numel():
        return False
    if not output.is_floating_point() or output.squeeze().shape != target.squeeze().shape:
        return False
    noise = torch.rand(output.shape, generator=torch.Generator().manual_seed(0)).to(output)
    for values in (noise, target.reshape(output.shape) * 1.0, 2.0 * target.reshape(output.shape) - 1):
        as_target = _number(call, values.reshape(target.shape), target.clone())
        as_output = _number(call, values, target.reshape(output.shape).clone())
        if _close(as_target, as_output) and not _close(as_target, _number(call, values, target.clone())):
            return True
    return False


def find_default_metric(loss: Call, output: Any, target: Any, class_dim: int | None) -> DefaultMetric | None:
    """The metric whose meaning is certain for the user's loss: the loss is lower for outputs that it calls better."""
    scores = _attempt(lambda value, _: logits_of(value), output, target)
    if scores is None or not isinstance(target, Tensor) or not scores.is_floating_point():
        return None

    def loss_at(values: Tensor) -> float:
        whole = {**output, "logits": values} if type(output) is dict else values
        return _number(loss, whole, target.clone())

    if scores.numel() == target.numel():
        exact = target.reshape(scores.shape).to(scores)
        signs = torch.where(exact > 0, 1, -1).to(scores)
        if ((exact == 0) | (exact.abs() == 1)).all() and loss_at(10 * signs) < loss_at(0.1 * signs):
            return "accuracy of the sign" if target.numel() == len(target) else None
        fits = _attempt(shaped_as, scores, target) is not None
        worse = not any(loss_at(values) < loss_at(exact) for values in (exact + 0.1, exact - 0.1, 1.5 * exact))
        return "rmse" if fits and worse and target.is_floating_point() else None
    if target.is_floating_point() or not class_dims(scores, target):
        return None
    right, wrong = torch.empty_like(scores), torch.empty_like(scores)
    for shift, values in enumerate((right, wrong)):
        by_class = _attempt(lambda value, labels: classes_last(value, labels, class_dim), values, target)  # a view
        if by_class is None:
            return None
        classes = by_class.shape[-1]
        by_class.copy_(0.9 * functional.one_hot((target.long() + shift) % classes, classes) + 0.1 / classes)
    return "accuracy" if loss_at(right) < loss_at(wrong) and not _close(loss_at(right), loss_at(wrong)) else None


def compute_default_metric(
    metric: DefaultMetric | None, output: Any, target: Tensor, class_dim: int | None
) -> dict[str, float]:
    """`accuracy` over all labels, or `rmse`; nothing without a metric or without labels."""
    if metric is None:
        return {}
    if metric == "rmse":
        return {"rmse": float((shaped_as(output, target) - target).square().mean().sqrt())}
    if metric == "accuracy":
        logits, labels = labeled(output, target, class_dim)
        correct = logits.argmax(-1) == labels
    else:
        correct = ((shaped_as(output, target) > 0) == (target > 0))[target != IGNORED]
    return {"accuracy": float(correct.double().mean())} if len(correct) else {}


def _attempt(function: Function, output: Any, target: Any) -> Any:
    """The result of a function, with fixed random numbers; None if it raises an exception."""
    try:
        with warnings.catch_warnings(), seeded(0, None, "trial"):
            warnings.simplefilter("ignore")
            return function(output, target)
    except Exception:
        return None


def _number(function: Function, output: Any, target: Any) -> float:
    value = _attempt(lambda *arguments: float(function(*arguments)), output, target)
    return math.nan if value is None else value


def _close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=1e-5, abs_tol=1e-9)
