"""Helpers for projections: exact handling of feasible points, projection onto sums of clipped entries, root finding.

    clip_to_sum(x, high, total) = argmin_y ||y - x||_2   subject to   0 <= y <= high,  sum y = total
                                = clip(x - theta, 0, high)                            for one number theta

With high = total this is the projection onto the simplex (Held, Wolfe, Crowder, Mathematical Programming 6, 1974; Duchi
et al., ICML 2008), on which that onto the L1 ball is based. With high < total it gives the projections onto the
hypersimplex and the K-sparse polytope.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable

import numpy as np
import scipy  # loads subpackages on first use
import torch
from torch import Tensor

from gossipsim.optim.constraints.base import Scaled

FEASIBLE_ULPS = 4
"""Relative violation, in units of rounding, up to which a point counts as feasible."""


class ProjectedInFloat64(Scaled):
    """A set that uses :func:`project_with`, with violations relative to its radius."""

    @abstractmethod
    def _find_nearest(self, x: Tensor) -> Tensor:
        """The projection of an infeasible point in float64."""

    def project(self, x: Tensor) -> Tensor:
        return project_with(self._find_nearest, x, self.violation(x) / self.r)


def project_with(nearest: Callable[[Tensor], Tensor], x: Tensor, violation: float) -> Tensor:
    """Projects `x` in float64, or returns a copy if it is feasible up to rounding.

    Args:
        nearest: Projection of an infeasible point in float64.
        x: Any point.
        violation: Violation of `x`, relative to the size of the numbers in the inequality.

    Returns:
        A new tensor like `x`, without gradient; all NaN if `x` has a non-finite entry.
    """
    if violation <= FEASIBLE_ULPS * torch.finfo(x.dtype).eps:
        return x.detach().clone()
    if not x.isfinite().all():
        return torch.full_like(x, math.nan)
    return nearest(x.detach().double()).to(x.dtype)


def project_rows_with(nearest: Callable[[Tensor], Tensor], X: Tensor, violations: Tensor) -> Tensor:
    """:func:`project_with` for every row of X (rows, *shape).

    Args:
        nearest: Projection of infeasible rows (some, *shape) in float64.
        X: Any points.
        violations: Relative violations (rows,) in float64; may be negative for feasible rows.
    """
    projected = X.detach().clone()
    outside = (~(violations <= FEASIBLE_ULPS * torch.finfo(X.dtype).eps)).nonzero().squeeze(1)
    if len(outside):
        points = projected[outside].double()
        finite = points.reshape(len(points), -1).isfinite().all(1)
        projected[outside[~finite]] = math.nan
        if finite.any():
            projected[outside[finite]] = nearest(points[finite]).to(X.dtype)
    return projected


def map_over_rows(nearest: Callable[[Tensor], Tensor]) -> Callable[[Tensor], Tensor]:
    """Applies a function to each row of (some, *shape)."""
    return lambda points: torch.stack([nearest(point) for point in points])


def clip_to_sum(x: Tensor, high: float, total: float) -> Tensor:
    """The exact projection onto {y : 0 <= y <= high, sum y = total}, by sorting the breakpoints of theta.

    Args:
        x: Finite float64 entries (n,).
        high: Upper bound, > 0.
        total: Sum, in (0, n high].
    """
    n, high = len(x), min(high, total)
    num_saturated = min(max(math.ceil(total / high), 1), n)  # number of entries at `high` that reach the total
    # theta is at most `high` below the full-th largest entry; offsets from there stay accurate for huge entries
    offset = (x - x.topk(num_saturated).values[-1]).clamp(-high, high)
    undecided = offset[(offset > -high) & (offset < high)]
    num_at_top = int((offset == high).sum())
    theta = _find_threshold(undecided, high, total - high * num_at_top)
    return (offset - theta).clamp(0, high)


def _find_threshold(z: Tensor, high: float, total: float) -> Tensor:
    """theta in [-high, 0] with sum clip(z - theta, 0, high) = total, for -high < z < high."""
    # An entry up to 0 reaches `high` only at the lower end, and one further point stands for all of them.
    ends = torch.tensor([-high, -high, 0.0], dtype=z.dtype, device=z.device)
    points = _sort(torch.cat([z, z[z > 0] - high, ends]).clamp(-high, 0))
    ordered = _sort(z)
    sums = torch.cat([ordered.new_zeros(1), ordered.cumsum(0)])
    below = _count_smaller(ordered, points)
    at_top = _count_smaller(ordered, points + high)
    totals = sums[at_top] - sums[below] - points * (at_top - below) + high * (len(z) - at_top)
    right = (totals > total).sum().clamp(1, len(points) - 1)  # the sum decreases from left to right
    middle = (points[right - 1] + points[right]) / 2
    free = z[(z > middle) & (z < middle + high)]
    if not len(free):
        return middle  # the sum is constant here
    above = int((z >= middle + high).sum())
    theta: Tensor = (free.sum() - (total - high * above)) / len(free)
    return theta.clamp(points[right - 1], points[right])


def _sort(values: Tensor) -> Tensor:
    """The values in ascending order. numpy is much faster than torch, which also sorts their indices."""
    if not values.is_cpu:
        return values.sort().values
    return torch.from_numpy(np.sort(values.numpy()))


def _count_smaller(ordered: Tensor, points: Tensor) -> Tensor:
    """The number of ordered values below each point. numpy makes use of ascending points."""
    if not ordered.is_cpu:
        return torch.searchsorted(ordered, points)
    return torch.from_numpy(np.searchsorted(ordered.numpy(), points.numpy()))


def find_root(residual: Callable[[float], float], low: float, high: float) -> float:
    """The root of a function with different signs at `low` and `high`, up to rounding, by Brent's method.

    If rounding makes both signs equal, returns the end with the smaller residual.
    """
    low_residual, high_residual = residual(low), residual(high)
    if low_residual * high_residual >= 0:
        return low if abs(low_residual) <= abs(high_residual) else high
    return float(scipy.optimize.brentq(residual, low, high, xtol=1e-300, rtol=1e-15, maxiter=500))
