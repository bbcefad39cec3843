"""What creating the user's optimizer does, observed on a model that is thrown away.

For its step, see :mod:`gossipsim.engines.first_step`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from torch import nn
from torch.optim import Optimizer

from gossipsim.engines.outside_row import have_same_values
from gossipsim.spec.config import ConfigError
from gossipsim.spec.config.origins import config_error
from gossipsim.spec.given import is_instance
from gossipsim.utils.streams import has_drawn, seeded
from gossipsim.utils.trials import trial_mode
from gossipsim.world.communication_trial import (
    Communicates,
    describe_communicating_optimizer,
    intercept_communication,
    shows_communication,
)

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
    """

    requires_grad: Mapping[str, bool] = field(default_factory=dict)
    draws_weights: bool = False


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
    return OptimizerTraits(changes, draws_weights)


def _build_alone(build: Callable[[nn.Module], Optimizer], model: nn.Module) -> Optimizer:
    try:
        with intercept_communication():
            return build(model)
    except (Communicates, ConfigError) as error:
        if shows_communication(error):
            raise config_error("optimizer", describe_communicating_optimizer("it", "when it is created")) from None
        raise
