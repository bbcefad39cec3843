"""Trials of a feasible set: whether its oracle minimizes, and whether a point is outside by more than rounding."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import torch
from torch import Tensor

from gossipsim.optim.constraints.base import ConstraintSet
from gossipsim.optim.constraints.custom import OracleSet
from gossipsim.optim.constraints.large_matrices import project_start
from gossipsim.utils.trials import TRIAL_ERRORS

ORACLE_TOLERANCE = 0.02
"""Relative error of an oracle that counts as a mistake. A wrong sign is far above it, an iterative solver below."""

DIRECTIONS = 3

POSITIVE_DIRECTIONS = 16
"""More, since positive costs often share their vertex."""

OUTSIDE_TOLERANCE = 1e-4
"""Relative distance from a set that the rounding errors of many steps in float32 do not reach."""

SEPARATION_STEPS = 100
"""Calls of an oracle in the search for a hyperplane between a point and its set."""


def has_user_oracle(feasible_set: ConstraintSet) -> bool:
    """Whether the set's linear minimization oracle is code of the user."""
    is_own = isinstance(feasible_set, OracleSet) or not type(feasible_set).__module__.startswith("gossipsim.")
    return is_own and feasible_set.has_lmo


def has_positive_costs(
    objectives: Sequence[Callable[[Tensor], Tensor]], x: Tensor, feasible_set: ConstraintSet | None = None
) -> bool:
    """Whether the gradient of the sum is nonzero and has no negative entry: at x, and at its vertex in a given set.

    The oracle of such a problem may take only positive costs. With others, shortest paths fail, err or never end.
    """
    with suppress(*TRIAL_ERRORS), torch.enable_grad():  # the functions may have no gradient
        leaf = x.detach().clone().requires_grad_()
        (gradient,) = torch.autograd.grad([objective(leaf) for objective in objectives], leaf)
        if gradient.any() and (gradient >= 0).all():
            return feasible_set is None or has_positive_costs(objectives, feasible_set.lmo(gradient))
    return False


def minimizes(feasible_set: ConstraintSet, like: Tensor, *, positive_costs: bool = False) -> bool:
    """Whether no vertex for some random directions is better for g than the one that the oracle returns for g."""
    if positive_costs:
        costs = like.new_empty(POSITIVE_DIRECTIONS, *like.shape).log_normal_()
        vertices = feasible_set.lmo_rows(costs.clone())
        if (vertices != vertices[0]).any():  # a box has one vertex for all positive costs, which shows nothing
            return _are_best(vertices, costs)
    G = like.new_empty(DIRECTIONS, *like.shape).normal_()
    G = torch.cat([G, -G])
    return _are_best(feasible_set.lmo_rows(G.clone()), G)


def _are_best(vertices: Tensor, G: Tensor) -> bool:
    """Whether each vertex is the best of all for its row of G."""
    values = G.reshape(len(G), -1) @ vertices.reshape(len(G), -1).T  # <g_i, lmo(g_j)>
    least, most = values.aminmax(dim=1)
    return not (values.diagonal() - least > ORACLE_TOLERANCE * (most - least) + 1e-5 * most.abs()).any()


def is_outside(feasible_set: ConstraintSet, x: Tensor) -> bool:
    """Whether the set's `project` or `violation` shows that x is outside. False if it implements neither."""
    tolerance = max(OUTSIDE_TOLERANCE, 4 * torch.finfo(x.dtype).eps)
    if feasible_set.has_projection:
        with suppress(NotImplementedError):
            return bool(torch.dist(project_start(feasible_set, x.clone()), x) > tolerance * x.norm())
    if feasible_set.has_violation:
        with suppress(NotImplementedError):
            return not feasible_set.contains(x, tol=tolerance * max(1.0, float(x.norm())))
    return False


def seems_outside(feasible_set: ConstraintSet, x: Tensor, *, positive_costs: bool = False) -> bool:
    """Whether x violates the set, or Frank-Wolfe steps towards x find a hyperplane between them (Gilbert, 1966).

    The hyperplane is a proof only for an exact oracle. An inexact one can also cut off points near the boundary.
    With `positive_costs`, only hyperplanes with a positive normal are tried.
    """
    if feasible_set.has_violation:
        return is_outside(feasible_set, x)
    ones = torch.ones_like(x)  # the normal of a simplex, which the steps would only find after d of them
    normals = [ones] if positive_costs else [ones, -ones]
    if any(_separates(normal, feasible_set.lmo(normal), x) for normal in normals):
        return True
    nearest = feasible_set.lmo(ones if positive_costs else -x)
    for _ in range(SEPARATION_STEPS):
        normal = nearest - x
        if positive_costs:
            if normal.max() <= OUTSIDE_TOLERANCE * x.abs().max():
                return False
            normal = normal.clamp(min=OUTSIDE_TOLERANCE * normal.max())  # in a sparse graph, a cost of 0 is no edge
        vertex = feasible_set.lmo(normal)
        if _separates(normal, vertex, x):
            return True
        move = vertex - nearest
        nearest = nearest + (-(normal * move).sum() / move.square().sum()).nan_to_num(0.0).clamp(0, 1) * move
    return False


def find_other_sum(feasible_set: ConstraintSet, x: Tensor) -> float | None:
    """The sum of entries that different vertices for positive costs share, if x has another; otherwise None.

    It suggests a start above a simplex, which no positive normal separates. It proves nothing: a set such as
    {sum(x) >= 1} returns the same vertices.
    """
    costs = x.new_empty(POSITIVE_DIRECTIONS, *x.shape).log_normal_()
    vertices = feasible_set.lmo_rows(costs).reshape(POSITIVE_DIRECTIONS, -1)
    tolerance = max(OUTSIDE_TOLERANCE, 4 * torch.finfo(x.dtype).eps) * vertices.abs().sum(dim=1).max()
    if (vertices - vertices[0]).abs().sum(dim=1).max() <= tolerance:  # as for a box
        return None
    sums = vertices.sum(dim=1)
    if sums.max() - sums.min() > tolerance or (x.sum() - sums[0]).abs() <= tolerance:
        return None
    return float(sums[0])


def _separates(normal: Tensor, vertex: Tensor, x: Tensor) -> bool:
    """Whether <normal, x> is below the minimum over the set, which `vertex` attains, by more than rounding."""
    return bool((normal * (vertex - x)).sum() > OUTSIDE_TOLERANCE * normal.norm() * (vertex.norm() + x.norm()))
