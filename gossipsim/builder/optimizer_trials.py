"""What the user's optimizer does that its signature does not show, observed on a model that is thrown away."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import torch
from torch import nn
from torch.optim import Optimizer

from gossipsim.algorithm.optimizers import describe_communicating_optimizer
from gossipsim.config import ConfigError
from gossipsim.config.build_errors import config_error
from gossipsim.engines.layout import have_same_values
from gossipsim.engines.node import needs_closure
from gossipsim.engines.optimizer_state import BUILT_IN_PACKAGES
from gossipsim.given import is_instance
from gossipsim.objects.optimizers import list_parameters
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.streams import has_drawn, seeded
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode
from gossipsim.world.communication_trial import Communicates, intercept_communication, shows_communication
from gossipsim.world.isolation import call_isolated

_OPACUS_REFUSAL = (
    "Opacus' DPOptimizer works only in your own training loop, which clears its gradients per sample and accounts for "
    "its steps; pass the plain model and optimizer, and set privacy, with noise_multiplier, max_grad_norm and delta"
)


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


@trial_mode()
def try_optimizer(build_model: Callable[[], nn.Module], build: Callable[[nn.Module], Optimizer]) -> OptimizerTraits:
    """The traits of the optimizer that `build` creates. `build_model` returns equal models."""
    model = build_model()
    before = {name: p.requires_grad for name, p in model.named_parameters()}
    with seeded(0, None, "trial"):
        optimizer = _build_alone(build, model)
        draws = has_drawn(0, None, "trial")
    if is_instance(optimizer, "opacus.optimizers", "DPOptimizer"):
        raise config_error("optimizer", _OPACUS_REFUSAL)
    after = {name: p.requires_grad for name, p in model.named_parameters()}
    if list(after) != list(before):
        raise config_error("optimizer", "it adds or replaces parameters of the model; do that in the model")
    changes = {name: trains for name, trains in after.items() if trains != before[name]}
    draws_weights = draws and not all(map(have_same_values, model.parameters(), build_model().parameters()))
    need = None
    package = type(optimizer).__module__
    if package.partition(".")[0] not in BUILT_IN_PACKAGES or package.startswith("torch.distributed"):
        (need,) = call_isolated([partial(_find_need, optimizer)], may_repeat=True)  # the step may log, count or compile
    if need == "other ranks":
        raise config_error("optimizer", describe_communicating_optimizer(type(optimizer).__name__, "in its step"))
    takes_closure = "closure" in get_signature(optimizer.step).parameters
    return OptimizerTraits(changes, draws_weights, need == "closure" and takes_closure and not needs_closure(optimizer))


def _build_alone(build: Callable[[nn.Module], Optimizer], model: nn.Module) -> Optimizer:
    try:
        with intercept_communication():
            return build(model)
    except (Communicates, ConfigError) as error:
        if shows_communication(error):
            raise config_error("optimizer", describe_communicating_optimizer("it", "when it is created")) from None
        raise


def _find_need(optimizer: Optimizer) -> Literal["closure", "other ranks"] | None:
    """What a step with made-up gradients cannot do without."""

    def closure() -> Any:
        for p in list_parameters(optimizer):
            p.grad = torch.ones_like(p) if p.requires_grad else None
        return torch.ones(())

    with seeded(0, None, "trial"), intercept_communication():
        for arguments in ([], [closure]):
            closure()
            try:
                optimizer.step(*arguments)
            except (Communicates, *TRIAL_ERRORS) as error:  # the run reports an optimizer that fails either way
                if shows_communication(error):
                    return "other ranks"
            else:
                return "closure" if arguments else None
    return None
