"""The losses of compiled networks: closed forms of tasks, and the standard losses of PyTorch."""

from __future__ import annotations

import math

from torch import Tensor

from gossipsim.engines.closed.losses import LOSSES
from gossipsim.engines.closed.problem import are_valid_targets
from gossipsim.engines.fast import kernels
from gossipsim.engines.fast.tape import Call
from gossipsim.tasks.closed_form import ClosedForm, Criterion
from gossipsim.utils.native import Address, Floats, native

OUTPUTS, TARGETS, LOSS = Address("outputs"), Address("targets"), Address("loss")

CLASS_CRITERIA = ("cross_entropy", "nll_loss")
"""The criteria whose targets are classes. The others have a target for each output."""

MIN_LOG, MIN_VARIANCE = -100.0, 1e-12
"""The bounds that PyTorch's binary cross-entropy puts on log p, and on p (1 - p) in its gradient."""


def accepts_targets(form: ClosedForm | Criterion, targets: Tensor, samples: int, shape: tuple[int, ...]) -> bool:
    """Whether the compiled loss is PyTorch's for these targets, and for outputs (samples, *shape)."""
    outputs = math.prod(shape)
    if isinstance(form, ClosedForm):
        return are_valid_targets(targets, form, samples, outputs)
    if form.name in CLASS_CRITERIA:
        has_classes = targets.dim() == len(shape) == 1 and outputs > 1
        return has_classes and are_valid_targets(targets, ClosedForm("softmax"), samples, outputs)
    if targets.shape != (samples, *shape) or not targets.is_floating_point():
        return False
    return form.name != "binary_cross_entropy" or bool(((targets >= 0) & (targets <= 1)).all())


def build_loss_call(form: ClosedForm | Criterion, samples: int, outputs: int) -> Call:
    """The call that writes the loss of a batch, and replaces the outputs by its derivatives."""
    if isinstance(form, Criterion):
        if form.name not in CLASS_CRITERIA:
            samples, outputs = samples * outputs, 1
        scale = samples if form.sums else 1
        if kernel := {"l1_loss": absolute_error, "binary_cross_entropy": binary_cross_entropy}.get(form.name):
            return kernel, samples, scale / samples, OUTPUTS, TARGETS, LOSS
        if form.name == "mse_loss":
            form = ClosedForm("least_squares", 2 * scale)
        else:
            form = ClosedForm("softmax" if form.name in CLASS_CRITERIA else "logistic", scale)
    settings = LOSSES.index(form.loss), form.scale, form.delta
    return kernels.loss_and_slopes, samples, outputs, *settings, OUTPUTS, TARGETS, LOSS


@native()
def absolute_error(count: int, weight: float, outputs: Floats, targets: Floats, value: Floats) -> None:
    sum_ = 0.0
    for k in range(count):
        error = outputs[k] - targets[k]
        sum_ += abs(error)
        if error > 0:
            outputs[k] = weight
        elif error < 0:
            outputs[k] = -weight
        else:
            outputs[k] = 0
    value[0] = weight * sum_


@native()
def binary_cross_entropy(count: int, weight: float, outputs: Floats, targets: Floats, value: Floats) -> None:
    """The outputs are probabilities."""
    sum_ = 0.0
    for k in range(count):
        p, t = outputs[k], targets[k]
        log_p = MIN_LOG if p == 0 else math.log(p)
        log_q = MIN_LOG if p == 1 else math.log1p(-p)
        sum_ -= t * (MIN_LOG if log_p < MIN_LOG else log_p) + (1 - t) * log_q  # a NaN stays
        outputs[k] = weight * (p - t) / max(p * (1 - p), MIN_VARIANCE)
    value[0] = weight * sum_
