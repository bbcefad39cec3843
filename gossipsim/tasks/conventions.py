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
from typing import Any, Literal, NamedTuple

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
from gossipsim.utils.trials import TRIAL_ERRORS, call_muted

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
        return call_muted(self.function, output.reshape(target.shape) if self.reshaped else output, target)


class Form(NamedTuple):
    """The flags `logits` and `boolean` of a :class:`Call`."""

    logits: bool
    boolean: bool


class _Offered(NamedTuple):
    output: Any
    value: Any


@dataclass
class _Findings:
    """What the real calls of an :class:`UntriedCall` have shown. Each entry is None until then.

    Attributes:
        form_for_tensors: The form that has worked for an output that is a tensor.
        form_for_parts: The same for an output with several parts. In training, an output can have more parts than in
            an evaluation.
        broadcasts: Whether the function broadcasts. Only a call with several samples shows it.
        offered: The output of :meth:`UntriedCall.offer_whole_output` and its value, until the evaluation asks for it.
    """

    form_for_tensors: Form | None = None
    form_for_parts: Form | None = None
    broadcasts: bool | None = None
    offered: _Offered | None = None

    def get_form(self, output: object) -> Form | None:
        return self.form_for_tensors if isinstance(output, Tensor) else self.form_for_parts

    def keep_form(self, output: object, form: Form) -> None:
        if isinstance(output, Tensor):
            self.form_for_tensors = form
        else:
            self.form_for_parts = form


@dataclass(frozen=True)
class UntriedCall(Call):
    """A function that no check may call. It gets a copy of the target.

    Its first real call falls back to the logits if it fails on the whole output, and to class indices if it fails on
    booleans. If it broadcasts the outputs against the targets, a metric is called again with matching shapes.

    Attributes:
        is_loss: Whether such a broadcast is an error.
        boolean: Whether the data set has booleans as targets.
    """

    is_loss: bool = False
    findings: _Findings = field(default_factory=_Findings, compare=False)

    @property
    def has_needed_logits(self) -> bool:
        """Whether a real call has failed on an output with several parts, and so gets only its logits."""
        form = self.findings.form_for_parts
        return form is not None and form.logits

    def offer_whole_output(self, output: Any, target: Any) -> None:
        """Makes the first real call ahead of its turn, but without falling back to the logits."""
        findings = self.findings
        if findings.form_for_parts is not None or isinstance(output, Tensor):
            return
        try:
            value = Call(self.function, boolean=self.boolean, copies=isinstance(target, Tensor))(output, target)
        except Exception:
            findings.form_for_parts = Form(logits=True, boolean=self.boolean)
        else:
            findings.form_for_parts = Form(logits=False, boolean=self.boolean)
            findings.offered = _Offered(output, value)

    def __call__(self, output: Any, target: Any) -> Any:
        findings = self.findings
        offered = findings.offered
        if offered is not None:
            findings.offered = None
            if offered.output is output:
                return offered.value
        if not isinstance(target, Tensor):
            return self.function(output, target)
        known_form = findings.get_form(output)
        forms = _list_forms(output, boolean=self.boolean) if known_form is None else [known_form]
        for form in forms:
            try:
                value = Call(self._call_with_matching_shapes, form.logits, form.boolean, copies=True)(output, target)
            except Exception:
                if form == forms[-1]:
                    raise
            else:
                findings.keep_form(output, form)
                return value
        raise AssertionError("there is always a form")

    def _call_with_matching_shapes(self, output: Any, target: Tensor) -> Any:
        findings = self.findings
        if findings.broadcasts is False or not differ_in_ones(output, target) or target.numel() == 1:
            return self.function(output, target)
        if findings.broadcasts is None:
            with suppress(Broadcasts), BroadcastWatch(output, target):
                value = self.function(output, target)
                findings.broadcasts = False
                return value
        findings.broadcasts = True
        if self.is_loss:
            raise BroadcastLoss(_describe_broadcast(output, target))
        return self.function(output.reshape(target.shape), target)


class BroadcastLoss(ValueError):
    """The user's loss compares every output with every target."""


def _describe_broadcast(output: Tensor, target: Tensor) -> str:
    return (
        f"the model returns {tuple(output.shape)} for targets {tuple(target.shape)}, and the loss broadcasts these "
        "shapes, so it compares each output with the targets of other samples; use output.view_as(target) in the loss"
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
        return all(call.has_needed_logits for call in calls)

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
        if may_call(function, may_print=True):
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
    for form in _list_forms(output, boolean=boolean):
        call, copy = Call(function, form.logits, form.boolean), target.clone()
        if try_call(call, output, copy) is not None:
            return replace(call, copies=is_modified(copy), reshaped=_is_broadcasting(call, output, target))
    return Call(function, logits=find_logits(output) is not None)


def _list_forms(output: object, *, boolean: bool) -> list[Form]:
    """The forms in which a function may take an output and its target, in the order of preference."""
    has_parts = not isinstance(output, Tensor) and find_logits(output) is not None
    logits_choices = [False, True] if has_parts else [False]
    boolean_choices = [True, False] if boolean else [False]
    return [Form(*flags) for flags in itertools.product(logits_choices, boolean_choices)]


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
