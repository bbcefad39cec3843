"""Finds out how to call the user's loss and metrics, and which default metric fits the loss.

Pure functions are tried. The others show it in their first real call, or types and shapes decide.
"""

from __future__ import annotations

import itertools
import math
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossipsim.spec.introspection.python_code import list_used_names, may_call
from gossipsim.tasks.broadcasting import Broadcasts, BroadcastWatch, differ_in_ones
from gossipsim.tasks.outputs import (
    IGNORE_INDEX,
    find_class_dims,
    find_logits,
    get_logits,
    move_classes_last,
    reshape_as_target,
)
from gossipsim.utils.streams import seeded
from gossipsim.utils.torch_private import is_modified
from gossipsim.utils.trials import TRIAL_ERRORS

Function = Callable[[Any, Any], Any]
"""A loss or a metric: (output, target) -> number."""

DefaultMetric = Literal["accuracy", "accuracy of the sign", "rmse"]

_RESHAPING_NAMES = frozenset({"squeeze", "unsqueeze", "view", "view_as", "reshape", "reshape_as", "flatten", "ravel"})

_LOGIT_NAMES = frozenset(
    {"binary_cross_entropy_with_logits", "BCEWithLogitsLoss", "soft_margin_loss", "SoftMarginLoss"}
    | {"sigmoid", "logsigmoid", "softplus"}
)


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


@dataclass(frozen=True)
class UntriedCall(Call):
    """A function that no check may call. It gets a copy of the target.

    Its first real call falls back to the logits if it fails on the whole output, and to class indices if it fails on
    booleans. If it broadcasts the outputs against the targets, a metric is called again with matching shapes.

    Attributes:
        is_loss: Whether such a broadcast is an error.
        boolean: Whether the data set has booleans as targets.
        found: The flags `logits` and `boolean` that have worked, by whether the output is a tensor. In training, an
            output can have more parts than in an evaluation.
        broadcasts: Whether the function broadcasts, once a call with several samples has shown it.
        offered: The output of :meth:`offer_whole_output` and its value, until the evaluation asks for that.
    """

    is_loss: bool = False
    broadcasts: list[bool] = field(default_factory=list, compare=False)
    found: dict[bool, tuple[bool, bool]] = field(default_factory=dict, compare=False)
    offered: list[tuple[Any, Any]] = field(default_factory=list, compare=False)

    def offer_whole_output(self, output: Any, target: Any) -> None:
        """Makes the first real call ahead of its turn, but without falling back to the logits."""
        if False in self.found or isinstance(output, Tensor):
            return
        try:
            value = Call(self.function, boolean=self.boolean, copies=isinstance(target, Tensor))(output, target)
        except Exception:
            self.found[False] = True, self.boolean
        else:
            self.found[False] = False, self.boolean
            self.offered.append((output, value))

    def __call__(self, output: Any, target: Any) -> Any:
        if self.offered:
            offered_output, value = self.offered.pop()
            if offered_output is output:
                return value
        if not isinstance(target, Tensor):
            return self.function(output, target)
        is_tensor = isinstance(output, Tensor)
        candidates = [self.found[is_tensor]] if is_tensor in self.found else _list_forms(output, boolean=self.boolean)
        for logits, boolean in candidates:
            try:
                value = Call(self._call_with_matching_shapes, logits, boolean, copies=True)(output, target)
            except Exception:
                if (logits, boolean) == candidates[-1]:
                    raise
            else:
                self.found[is_tensor] = logits, boolean
                return value
        raise AssertionError("there is always a form")

    def _call_with_matching_shapes(self, output: Any, target: Tensor) -> Any:
        if self.broadcasts == [False] or not differ_in_ones(output, target) or target.numel() == 1:
            return self.function(output, target)
        if not self.broadcasts:
            with suppress(Broadcasts), BroadcastWatch(output, target):
                value = self.function(output, target)
                self.broadcasts.append(False)
                return value
        self.broadcasts[:] = [True]
        if self.is_loss:
            raise BroadcastLoss(_describe_broadcast(output, target))
        return self.function(output.reshape(target.shape), target)


class BroadcastLoss(ValueError):
    """The user's loss compares every output with every target."""


def _describe_broadcast(output: Tensor, target: Tensor) -> str:
    return (
        f"the model returns {tuple(output.shape)} for targets {tuple(target.shape)}, and the loss broadcasts them "
        "against each other; use output.view_as(target) in the loss"
    )


@dataclass(frozen=True)
class Conventions:
    """How a task calls one model, its loss and its metrics.

    Attributes:
        functions: The metrics that are functions.
        unpack: Calls the model with a loaded batch; None if nothing needs its output.
        dtype: The type of floating-point numbers in loaded batches. None: as they are.
        logits_only: Whether the loss and all metrics need only the logits of an output with several parts.
        may_need_logits_only: Whether that is left to the first real calls.
        copies_inputs: Whether the model changes its inputs.
    """

    loss: Call | None = None
    functions: Mapping[str, Call] = field(default_factory=dict)
    default_metric: DefaultMetric | None = None
    unpack: Callable[[nn.Module, Any], tuple[Any, Any]] | None = None
    dtype: torch.dtype | None = None
    logits_only: bool = False
    may_need_logits_only: bool = False
    copies_inputs: bool = False

    @property
    def has_needed_logits_only(self) -> bool:
        """:attr:`logits_only`, as far as the checks and the real calls so far have shown it."""
        if not self.may_need_logits_only:
            return self.logits_only
        calls = [call for call in (self.loss, *self.functions.values()) if isinstance(call, UntriedCall)]
        return all(False in call.found and call.found[False][0] for call in calls)

    @property
    def recorded_default(self) -> DefaultMetric | None:
        """The default metric, unless the user's functions replace it."""
        return None if self.functions and self.default_metric == "rmse" else self.default_metric


def fit_conventions(
    conventions: Conventions, output: Any, target: Any, in_training: Any, class_dim: int | None, *, boolean: bool
) -> Conventions:
    """Fits the functions to an output. The one in training mode can have more parts, such as auxiliary logits.

    Raises:
        BroadcastLoss: The shapes of the output and the target do not fit the loss.
    """
    richest = output if isinstance(in_training, Tensor | None) else in_training

    def find(function: Function, output: Any = output) -> Call:
        if may_call(function):
            return find_call(function, output, target, boolean=boolean)
        return UntriedCall(function, boolean=boolean)

    functions = {name: find(call.function) for name, call in conventions.functions.items()}
    calls = list(functions.values())
    if conventions.loss is not None:
        loss = find(conventions.loss.function, output=richest)
        if loss.reshaped:
            raise BroadcastLoss(_describe_broadcast(get_logits(output), target))
        if isinstance(loss, UntriedCall):
            loss = replace(loss, is_loss=True)
            default_metric = guess_default_metric(loss, output, target)
        else:
            default_metric = find_default_metric(loss, output, target, class_dim)
        conventions = replace(conventions, loss=loss, default_metric=default_metric)
        calls.append(loss)
    tried = [call for call in calls if not isinstance(call, UntriedCall)]
    logits_only = not isinstance(richest, Tensor) and all(call.logits for call in tried)
    if len(tried) < len(calls):
        return replace(conventions, functions=functions, logits_only=False, may_need_logits_only=logits_only)
    return replace(conventions, functions=functions, logits_only=logits_only, may_need_logits_only=False)


def find_call(function: Function, output: object, target: object, *, boolean: bool) -> Call:
    """The first way of calling a function that works. The default if none does: a later call then raises its error.

    Args:
        boolean: Whether the data set has booleans as targets.
    """
    if not isinstance(target, Tensor):
        return Call(function)
    for logits, as_boolean in _list_forms(output, boolean=boolean):
        call, copy = Call(function, logits, as_boolean), target.clone()
        if try_call(call, output, copy) is not None:
            return replace(call, copies=is_modified(copy), reshaped=_is_broadcasting(call, output, target))
    return Call(function, logits=find_logits(output) is not None)


def _list_forms(output: object, *, boolean: bool) -> list[tuple[bool, bool]]:
    """The flags `logits` and `boolean` of a :class:`Call`, in the order of preference."""
    has_parts = not isinstance(output, Tensor) and find_logits(output) is not None
    return list(itertools.product([False, True] if has_parts else [False], [True, False] if boolean else [False]))


def may_broadcast(call: Call, output: object, target: object) -> bool:
    """Whether a function that no check may call takes shapes such as (n, 1) and (n,) to numpy, unseen and unmatched."""
    if not isinstance(call, UntriedCall) or not differ_in_ones(find_logits(output), target):
        return False
    names = list_used_names(call.function)
    return "numpy" in names and _RESHAPING_NAMES.isdisjoint(names)


def _is_broadcasting(call: Call, output: Any, target: Tensor) -> bool:
    """Whether a function gives one value for both ways of matching the shapes, and another without matching them."""
    output = get_logits(output) if call.logits else output
    if not differ_in_ones(output, target):
        return False
    noise = torch.rand(output.shape, generator=torch.Generator().manual_seed(0)).to(output)
    for values in (noise, target.reshape(output.shape) * 1.0, 2.0 * target.reshape(output.shape) - 1):
        as_target = _try_as_float(call, values.reshape(target.shape), target.clone())
        as_output = _try_as_float(call, values, target.reshape(output.shape).clone())
        if not _is_close(as_target, as_output) or _is_close(as_target, _try_as_float(call, values, target.clone())):
            continue
        # With `target.unsqueeze(1)`, it is the equal shapes that broadcast. The order of targets then has no effect.
        if not _is_close(as_target, _try_as_float(call, values.reshape(target.shape), target.roll(1, 0))):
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


def guess_default_metric(loss: Call, output: object, target: object) -> DefaultMetric | None:
    """The default metric for a loss that no check may call, from the types and shapes of its arguments."""
    scores = find_logits(output)
    if scores is None or not isinstance(target, Tensor) or not scores.is_floating_point():
        return None
    if scores.numel() != target.numel():
        return "accuracy" if not target.is_floating_point() and find_class_dims(scores, target) else None
    # Labels of -1 and 1 call for a margin. Only the loss tells whether outputs for 0 and 1 are logits.
    has_signs = bool((target.abs() == 1).all() and (target < 0).any()) if target.is_signed() else False
    if has_signs or (((target == 0) | (target == 1)).all() and names_logit_loss(loss.function)):
        return "accuracy of the sign" if target.numel() == len(target) else None
    return "rmse" if target.is_floating_point() and try_call(reshape_as_target, scores, target) is not None else None


def names_logit_loss(*functions: object) -> bool:
    """Whether the code of a loss applies a sigmoid to its outputs, or calls a loss of PyTorch that does."""
    return not _LOGIT_NAMES.isdisjoint(list_used_names(*functions))


def is_sigmoid_classifier(loss: Call, output: object, target: object) -> bool:
    """Whether each sample has one probability and a label of 0 or 1, and the loss is their binary cross-entropy."""
    if not isinstance(output, Tensor) or not isinstance(target, Tensor) or target.dim() == 0:
        return False
    if not output.is_floating_point() or not output.numel() == target.numel() == len(target):
        return False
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
