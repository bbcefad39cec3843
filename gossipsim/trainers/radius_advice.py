"""The warning about feasible sets that are much smaller than the initial model, with a radius that contains it."""

import math
from contextlib import suppress
from dataclasses import replace

from torch import nn

from gossipsim.nodes import Nodes
from gossipsim.optim.constraints import L1
from gossipsim.optim.constraints.base import NormBall, Place
from gossipsim.optim.scion import Scion
from gossipsim.utils.named_warnings import WarningText

_MARGIN = 1.1
"""The norms of the initial parameters depend on the seed."""


def warn_about_small_sets(nodes: Nodes, moved: float) -> list[str]:
    """At most one warning. The projection has `moved` the template of the nodes by this distance."""
    if not _has_collapsed(nodes.template, moved):
        return []
    text = (
        "the projection removed most of the initial model, so the feasible set may be too small to learn in; "
        + _advise_radius(nodes)
    )
    if any(isinstance(feasible_set, L1) for feasible_set in nodes.oracles.sets):
        text += "; for a network that survives pruning, use KSparsePolytope"
    return [WarningText("small-feasible-set", text)]


def _has_collapsed(model: nn.Module, moved: float) -> bool:
    """Whether a projection has moved a network by more than the norm that is left. Linear models may be that small."""
    if not moved:
        return False
    trainable = [p.detach() for p in model.parameters() if p.requires_grad]
    is_network = sum(p.dim() > 1 for p in trainable) > 1
    return is_network and moved > math.hypot(*(float(p.norm()) for p in trainable))


def _advise_radius(nodes: Nodes) -> str:
    model = nodes.config.initial_model(0, nodes.world.device)
    trainable = [(name, p.detach()) for name, p in model.named_parameters() if p.requires_grad]
    norms = [
        (Place.of(name, model), ball, float(ball.norm(p.double())))
        for (name, p), ball in zip(trainable, nodes.oracles.sets, strict=False)
        if isinstance(ball, NormBall)
    ]
    factor = max((norm / ball.r for _, ball, norm in norms), default=0.0)
    if not _MARGIN < factor < math.inf:  # the sets are not balls, or the user's optimizer has projected the original
        return "raise its radius"
    if isinstance(nodes.template_optimizer, Scion):  # which scales its radius for each layer
        return f"a radius that is {_round_up(factor):g} times as large contains the initial model"
    radius = f"{_round_up(max(norm for _, _, norm in norms)):g}"
    with suppress(ValueError):  # some layers have no automatic radius
        multiple = max(norm / replace(ball, radius="auto*1").resolve(place).r for place, ball, norm in norms)
        radius = f'"auto*{_round_up(multiple):g}"'
    return f"the radius {radius} contains the initial model"


def _round_up(value: float) -> float:
    """One digit with a margin, so that all seeds usually get the same advice.

    >>> _round_up(78.3), _round_up(1.0)
    (90.0, 2.0)
    """
    unit: float = 10.0 ** math.floor(math.log10(_MARGIN * value))
    return math.ceil(_MARGIN * value / unit) * unit
