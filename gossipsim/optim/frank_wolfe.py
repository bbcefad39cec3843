"""Frank-Wolfe methods: steps towards a vertex of the feasible set instead of projections.

    v = lmo(g),   x <- x + gamma (v - x)          lmo(g) = argmin_{v in C} <g, v>

x stays feasible, as a convex combination of feasible points. With gamma_0 = 1 the start does not matter. The update is
``x.lerp_(v, gamma)``, which gives exactly v for gamma = 1. One node: the cited methods.

On polytopes this is slow if the optimum lies in a face: f - f* ~ 1/t. The variants represent x as a combination of
vertices (the active set) and also remove weight from bad vertices. With a closed-loop step size they
converge linearly for strongly convex f.

Source: Frank and Wolfe, Naval Research Logistics Quarterly 3, 1956; Jaggi, Revisiting Frank-Wolfe, ICML 2013. Away and
pairwise steps: Guelat and Marcotte, Mathematical Programming 35, 1986; Lacoste-Julien and Jaggi, NeurIPS 2015, arXiv
1511.05932. Blended pairwise steps: Tsuji, Tanaka, Pokutta, ICML 2022, arXiv 2110.12650. Lazy oracles: Braun, Pokutta,
Zink, ICML 2017, arXiv 1610.05120.

Notes:
    In a network, averages of feasible parameters are feasible. Local steps followed by gossip converge to the wrong
    point if the nodes' data differ, even on a complete graph, because the oracle sees only local gradients. Combined
    with gradient tracking they converge to the optimum (DeFW: Wai et al., IEEE Transactions on Automatic Control 62,
    2017, arXiv 1612.01216).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from gossipsim.optim.active_sets import ActiveSet, Turn, Variant, choose_cached_turn, choose_turn
from gossipsim.optim.constrained import Block, Member, Params, RuledOptimizer, Sets
from gossipsim.optim.constraints import ConstraintSet
from gossipsim.optim.ranges import check_ranges
from gossipsim.optim.step_sizes import OpenLoop, Rule, dot
from gossipsim.spec.ranges import NonNegative
from gossipsim.utils.named_warnings import WarningText, issue_warning
from gossipsim.utils.spelling import spell_value


# All Frank-Wolfe methods share the base classes in constrained.py. There, `ConstrainedOptimizer.step` calls `_update`
# for each parameter group, and `RuledOptimizer._approach_vertices` takes the plain step. For each parameter x, it is
#
#     v = constraint.lmo(x.grad)
#     x.lerp_(v, gamma)
#
# gamma comes from step_sizes.py, and lmo from constraints/. Variants use `_step_in_active_set` and active_sets.py.
class FrankWolfe(RuledOptimizer):
    """Frank-Wolfe: x <- x + gamma (lmo(g) - x), and its variants on polytopes.

    All parameters of a group have the same gamma. Parameters with the set Unconstrained take the gradient step
    x <- x - gamma g, without an oracle call.

    The variants keep an active set over the parameters of a group, as one vector, in `state_dict`. If x was changed
    between two steps, as by gossip, the active set is reset to x as its only atom: x stays feasible, and the next step
    is a plain Frank-Wolfe step.

    Args:
        params: Tensors or parameter groups.
        constraint: Feasible set for all parameters, a list with one set per parameter, or a function of
            (name, shape).
        step_size: "2/(t+2)" or "agnostic", "1/(t+1)" or "harmonic", "1/(t+2)", another formula of t = 0, 1, ..., a
            number in (0, 1], a function of t, or a rule such as ShortStep(L), Backtracking() or LineSearch(); see
            :mod:`~gossipsim.optim.step_sizes`.
        lr: Multiplier of the step size. gamma is clipped to [0, gamma_max].
        variant: "vanilla"; "away": steps away from the worst atom if they promise more progress; "pairwise": moves
            weight from the worst atom to the vertex; "blended_pairwise": pairwise steps within the active set if they
            promise as much progress as the vertex. The last three require polytopes.
        lazy: Whether to skip the oracle if an atom promises at least half the gap from the last oracle call. `fw_gap`
            is then only a lower bound. Requires polytopes.

    Raises:
        ValueError: For an argument out of range, a set that is not a polytope although one is required, a rule that
            evaluates the objective with several groups, and an automatic radius without :meth:`for_model`.

    >>> from gossipsim.optim.constraints import L2
    >>> x = torch.nn.Parameter(torch.zeros(2))
    >>> x.grad = torch.tensor([-3.0, 4.0])
    >>> FrankWolfe([x], L2(1.0)).step()
    >>> x.detach()
    tensor([ 0.6000, -0.8000])
    """

    _needs_unbiased_averages = True  # see `algorithm.rounds.needs_differences`

    def __init__(
        self,
        params: Params,
        constraint: Sets,
        step_size: Rule = "2/(t+2)",
        *,
        lr: NonNegative = 1.0,
        variant: Variant = "vanilla",
        lazy: bool = False,
    ) -> None:
        super().__init__(params, constraint, {"lr": lr, "variant": variant, "lazy": lazy}, step_size)

    def _update(self, block: Block) -> None:
        """One step of a parameter group."""
        if uses_active_set(block.group):
            self._step_in_active_set(block)
        else:
            self._approach_vertices(block)  # the plain step: x <- x + gamma (lmo(g) - x)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        super().add_param_group(param_group)
        group, rule = self.param_groups[-1], self._rules[-1]
        check_ranges(FrankWolfe, group)
        if rule is None:
            raise ValueError(
                f"step_size is required; only StochasticFrankWolfe accepts {spell_value(None)}, and uses lr instead"
            )
        if self.needs_closure and len(self.param_groups) > 1:
            raise ValueError(
                f"step_size: {', '.join(map(repr, self._rules))}: a rule that evaluates the objective supports "
                "only one parameter group; put all parameters into one group, or use ShortStep(L)"
            )
        if not uses_active_set(group):
            return
        _check_polytopes(group, self._sets[-1])
        if group["variant"] != "vanilla" and isinstance(rule, OpenLoop):
            issue_warning(
                WarningText(
                    "method-variant",
                    f"variant={group['variant']!r} does not converge linearly with the open-loop step size {rule}; use "
                    "a closed-loop one such as Backtracking(), LineSearch() or ShortStep(L)",
                ),
                UserWarning,
                stacklevel=2,
            )

    @property
    def needs_closure(self) -> bool:
        """Whether a step-size rule evaluates the objective."""
        return any(rule is not None and rule.needs_closure for rule in self._rules)

    def _step_in_active_set(self, block: Block) -> None:
        """One step of a variant that keeps an active set."""
        members = block.members
        x, g = _flatten_tensors([member.x for member in members]), _flatten_tensors([member.g for member in members])
        active = ActiveSet.at(x, block.memory)
        turn = self._find_turn(block, active, g)
        gamma = self._choose_gamma(
            block, lambda: _split_by_member(active.direction(turn, x), members), active.gamma_max(turn)
        )
        active.shift(turn, gamma)
        new_x = active.point()
        for member, part in zip(members, _split_by_member(new_x, members), strict=True):
            member.x.copy_(part)
        active.keep(new_x, block.memory)

    def _find_turn(self, block: Block, active: ActiveSet, g: Tensor) -> Turn:
        """The direction of the variant, without the oracle if `lazy` and an atom is good enough."""
        variant, memory = block.group["variant"], block.memory
        atom_costs = active.atoms @ g
        cost_x = float(dot(active.weights, atom_costs))
        if block.group["lazy"] and "last_gap" in memory:
            turn = choose_cached_turn(variant, cost_x, atom_costs, memory["last_gap"] / 2)
            if turn is not None:
                self._gaps.append(cost_x - atom_costs.min())
                return turn
        vertex = _flatten_tensors([v for v in map(self._find_vertex, block.members) if v is not None])
        cost_v = float(dot(g, vertex))
        if block.group["lazy"]:
            memory["last_gap"] = cost_x - cost_v
        return choose_turn(variant, cost_x, (active.add(vertex), cost_v), atom_costs)


def uses_active_set(group: dict[str, Any]) -> bool:
    """Whether the group keeps an active set."""
    return bool(group["variant"] != "vanilla" or group["lazy"])


def _check_polytopes(group: dict[str, Any], sets: Sequence[ConstraintSet]) -> None:
    options = f"variant={group['variant']!r}, lazy={group['lazy']}"
    for feasible_set in sets:
        if not feasible_set.polytope:
            raise ValueError(
                f"{options} requires polytopes such as L1, Linf or ProbabilitySimplex, not {feasible_set!r}; "
                'use variant="vanilla" and lazy=False, at least for a parameter group with this set'
            )
    if len({(p.dtype, p.device) for p in group["params"]}) > 1:
        raise ValueError(
            f"{options} treats the parameters of a group as one vector, which need the same dtype and device; use "
            "separate parameter groups"
        )


def _flatten_tensors(tensors: Sequence[Tensor]) -> Tensor:
    """Concatenates tensors into one vector."""
    return torch.cat([tensor.reshape(-1) for tensor in tensors])


def _split_by_member(flat: Tensor, members: list[Member]) -> list[Tensor]:
    """Splits a vector into one tensor per member."""
    parts = flat.split_with_sizes([member.x.numel() for member in members])
    return [part.view(member.x.shape) for part, member in zip(parts, members, strict=True)]
