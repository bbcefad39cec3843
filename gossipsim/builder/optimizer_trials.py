"""What the user's optimizer does that its signature does not show, observed on a model that is thrown away."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from gossipsim.config.build_errors import config_error
from gossipsim.engines.layout import have_same_values
from gossipsim.engines.node import BUILT_IN_PACKAGES, needs_closure
from gossipsim.objects.optimizers import list_parameters
from gossipsim.utils.streams import has_drawn, seeded
from gossipsim.world.isolation import call_isolated


@dataclass(frozen=True)
class OptimizerTraits:
    """The outcome of the trials.

    Attributes:
        requires_grad: The parameters that it freezes or unfreezes when it is created.
        draws_weights: Whether creating it draws new weights, as `init()` of the reference Scion does.
        hides_closure: Whether `step` needs a closure although it declares it optional, as SAM does.
    """

    requires_grad: Mapping[str, bool] = field(default_factory=dict)
    draws_weights: bool = False
    hides_closure: bool = False


def try_optimizer(build_model: Callable[[], nn.Module], build: Callable[[nn.Module], Optimizer]) -> OptimizerTraits:
    """The traits of the optimizer that `build` creates. `build_model` returns equal models."""
    model = build_model()
    before = {name: p.requires_grad for name, p in model.named_parameters()}
    with seeded(0, None, "trial"):
        optimizer = build(model)
        draws = has_drawn(0, None, "trial")
    after = {name: p.requires_grad for name, p in model.named_parameters()}
    if list(after) != list(before):
        raise config_error("optimizer", "it adds or replaces parameters of the model; do that in the model")
    changes = {name: trains for name, trains in after.items() if trains != before[name]}
    draws_weights = draws and not all(map(have_same_values, model.parameters(), build_model().parameters()))
    return OptimizerTraits(changes, draws_weights, _hides_closure(optimizer))


def _hides_closure(optimizer: Optimizer) -> bool:
    if type(optimizer).__module__.partition(".")[0] in BUILT_IN_PACKAGES or needs_closure(optimizer):
        return False
    if "closure" not in inspect.signature(optimizer.step).parameters:
        return False
    # In a fork, since the step may log, count or compile.
    return bool(call_isolated([partial(_steps_only_with_closure, optimizer)])[0])


def _steps_only_with_closure(optimizer: Optimizer) -> bool:
    """Whether a step with made-up gradients fails without a closure, and succeeds with one."""

    def closure() -> Any:
        for p in list_parameters(optimizer):
            p.grad = torch.ones_like(p) if p.requires_grad else None
        return torch.ones(())

    with seeded(0, None, "trial"):
        for arguments in ([], [closure]):
            closure()
            with suppress(Exception):  # the run reports an optimizer that fails either way
                optimizer.step(*arguments)
                return bool(arguments)
    return False
