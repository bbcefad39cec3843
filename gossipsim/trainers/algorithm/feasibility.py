"""The safeguards of constrained runs: a feasible start, an oracle that minimizes, and an end within the set.

They see only the optimizer as it was built, so a class, a function, an object and a file get the same ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import torch
from torch import Tensor, nn

from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.nodes import Nodes
from gossipsim.nodes.oracles import Oracles
from gossipsim.optim.constrained import ConstrainedOptimizer, project_parameters
from gossipsim.optim.constraints import ConstraintSet
from gossipsim.optim.constraints.custom import may_call_set
from gossipsim.optim.constraints.oracle_checks import has_positive_costs, has_user_oracle, is_outside, minimizes
from gossipsim.tasks.purity import may_call_loss
from gossipsim.utils.streams import seeded
from gossipsim.utils.trials import TRIAL_ERRORS, is_trial, trial_mode
from gossipsim.world.isolation import call_with_backward

WRONG_ORACLE = (
    "the oracle does not return argmin <g, v>, since its result for another g is better; check its sign, and pass a "
    "projection as the method `project` of an object. Until then fw_gap is not a bound"
)
ENDS_OUTSIDE = "the run ends outside its feasible set, so its results are not those of the constrained problem"
COARSE_PARAMETERS = (
    "in 16 bits, a short Frank-Wolfe step cannot shrink the parameters, so they can leave their feasible set; keep "
    "them in float32, and use torch.autocast for the forward pass"
)

Pairs = list[tuple[Tensor, ConstraintSet]]


def name_parameters(optimizer: torch.optim.Optimizer, model: nn.Module) -> None:
    """Lets the rules of an optimizer see the names of its parameters."""
    if isinstance(optimizer, ConstrainedOptimizer):
        optimizer.name_parameters(model)


def finish_optimizer(optimizer: torch.optim.Optimizer, model: nn.Module) -> None:
    """Does what `for_model` of the built-in optimizers does: names the parameters, and projects the start."""
    if not hasattr(optimizer, "constraints"):
        return
    name_parameters(optimizer, model)
    pairs = _pair_with_sets(list_trainable_parameters(model), Oracles(None, model, optimizer))
    pairs = [(p, feasible_set) for p, feasible_set in pairs if feasible_set.has_projection]
    # A start on the boundary keeps its bits, such as one that has been projected already.
    if not _is_any_outside(pairs):
        return
    if isinstance(optimizer, ConstrainedOptimizer) and _overrides_make_feasible(optimizer):
        if not optimizer.start_moved:  # otherwise `for_model` has already moved it as far as the subclass wants
            optimizer.start_moved = optimizer.make_feasible() or 0.0
    else:
        vars(optimizer)["start_moved"] = project_parameters(pairs)


def _overrides_make_feasible(optimizer: ConstrainedOptimizer) -> bool:
    return type(optimizer).make_feasible is not ConstrainedOptimizer.make_feasible


def has_coarse_parameters(optimizer: torch.optim.Optimizer, oracles: Oracles, model: nn.Module) -> bool:
    """Whether Frank-Wolfe steps have to keep a parameter of 16 bits in a bounded set."""
    if not getattr(optimizer, "lmo_based", False):
        return False
    pairs = _pair_with_sets(list_trainable_parameters(model), oracles)
    return any(p.dtype in (torch.float16, torch.bfloat16) for p, _ in pairs)


def has_wrong_oracle(oracles: Oracles, model: nn.Module, task: object = None) -> bool:
    """Whether an oracle of the user fails to minimize. False if no check may call it."""
    pairs = _pair_with_sets(list_trainable_parameters(model), oracles)
    pairs = [(p, feasible_set) for p, feasible_set in pairs if has_user_oracle(feasible_set)]
    pairs = [(p, feasible_set) for p, feasible_set in pairs if may_call_set(feasible_set)]
    if not pairs:
        return False
    objectives = getattr(task, "objectives", ())  # the nodes' functions of the only parameter
    has_unknown_costs = bool(objectives) and not may_call_loss(task)  # every oracle takes positive ones

    def try_oracles() -> bool:
        with suppress(*TRIAL_ERRORS), seeded(0, None, "trial"):  # the user's code may refuse a random direction
            for p, feasible_set in pairs:
                positive_costs = has_unknown_costs or has_positive_costs(objectives, p, feasible_set)
                if not minimizes(feasible_set, p, positive_costs=positive_costs):
                    return True
        return False

    return call_with_backward(try_oracles)


@trial_mode()
def has_infeasible_node(nodes: Nodes) -> bool:
    """Whether a node of this process is outside its set by more than rounding. An oracle alone cannot show that."""
    if not nodes.oracles.is_constrained or not nodes.X.isfinite().all():
        return False
    return any(_is_any_outside(_pair_with_sets(nodes.layout.views(row), nodes.oracles)) for row in nodes.X)


def _pair_with_sets(parameters: Sequence[Tensor], oracles: Oracles) -> Pairs:
    pairs = zip(parameters, oracles.sets, strict=True)
    return [(p.detach(), feasible_set) for p, feasible_set in pairs if feasible_set is not None]


def _is_any_outside(pairs: Pairs) -> bool:
    if is_trial():
        pairs = [(x, feasible_set) for x, feasible_set in pairs if may_call_set(feasible_set)]
    return any(is_outside(feasible_set, x) for x, feasible_set in pairs)
