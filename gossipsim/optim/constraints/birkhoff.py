"""The Birkhoff polytope: doubly stochastic matrices, the convex hull of the permutation matrices.

The projection of A is max(A + u 1^T + 1 v^T, 0), where (u, v) minimizes the smooth convex piecewise quadratic
function 1/2 ||max(A + u 1^T + 1 v^T, 0)||^2 - sum u - sum v. Minimizing over u or v alone is a simplex projection, and
on the last piece a Newton step is exact. Li, Sun, Toh, On Efficient Solutions of General Structured Markov/Doubly
Stochastic Projection Problems, Mathematical Programming 179, 2020 (semismooth Newton).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import scipy  # loads subpackages on first use
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.optim.constraints.base import ConstraintSet, as_matrix, max_excess
from gossipsim.optim.constraints.projection import project_with
from gossipsim.optim.constraints.spectral import check_square

Array = NDArray[np.float64]

_MAX_SPREAD = 1e8
"""Larger ranges of entries are reduced to this: the projection no longer changes, except between near ties."""


@dataclass(frozen=True)
class Birkhoff(ConstraintSet):
    """Doubly stochastic matrices: x >= 0 with row and column sums of 1.

    The oracle returns the permutation matrix with minimal cost. For moderate sizes: an assignment takes O(n^3), and a
    projection several linear systems with 2 n equations.

    Raises:
        ValueError: From `diameter` and all other methods, for a parameter that is not a square matrix.

    >>> Birkhoff().lmo(torch.tensor([[5.0, 1.0], [1.0, 2.0]]))
    tensor([[0., 1.],
            [1., 0.]])
    """

    polytope: ClassVar[bool] = True

    def lmo(self, g: Tensor) -> Tensor:
        check_square("Birkhoff", g.shape)
        if not g.isfinite().all():
            return torch.full_like(g, math.nan)
        vertex = torch.zeros_like(as_matrix(g))
        vertex[_solve_assignment(as_matrix(g))] = 1
        return vertex.view(g.shape)

    def support(self, g: Tensor) -> Tensor:
        check_square("Birkhoff", g.shape)
        if not g.isfinite().all():
            return g.new_tensor(math.nan)
        return as_matrix(g)[_solve_assignment(-as_matrix(g))].sum()

    def project(self, x: Tensor) -> Tensor:
        """By a semismooth Newton method on the dual; sums are 1 up to 1e-14, or up to rounding for large entries."""
        return project_with(self._find_nearest, x, self.violation(x))

    def _find_nearest(self, x: Tensor) -> Tensor:
        return torch.from_numpy(_project_doubly_stochastic(as_matrix(x).cpu().numpy())).to(x.device).view(x.shape)

    def violation(self, x: Tensor) -> float:
        check_square("Birkhoff", x.shape)
        precise = as_matrix(x.detach().double())
        return max_excess(-precise, (precise.sum(0) - 1).abs(), (precise.sum(1) - 1).abs())

    def diameter(self, shape: Sequence[int]) -> float:
        side = check_square("Birkhoff", shape)
        return math.sqrt(2 * side) if side > 1 else 0.0


def _solve_assignment(cost: Tensor) -> tuple[Tensor, Tensor]:
    """Rows and columns of the permutation of least cost."""
    rows, columns = scipy.optimize.linear_sum_assignment(cost.detach().double().cpu().numpy())
    return torch.from_numpy(rows), torch.from_numpy(columns)


def _project_doubly_stochastic(a: Array) -> Array:
    """The doubly stochastic matrix closest to a (n, n)."""
    a = a - a.mean(1, keepdims=True)  # constants per row and column do not change the result
    a = a - a.mean(0, keepdims=True)
    spread = max(float(np.ptp(a)), 1.0)
    a = a * min(1.0, _MAX_SPREAD / spread)
    stages = math.ceil(math.log10(min(spread, _MAX_SPREAD)))
    u, v = np.zeros(len(a)), np.zeros(len(a))
    for stage in range(stages, -1, -1):  # large entries: start at the solution for entries 10 times smaller
        scale = 10.0**stage
        nearest, u, v = _solve_dual(a / scale, u, v, 1e-15 * len(a) if stage == 0 else 1e-3)
        u, v = u * 10, v * 10
    for _ in range(5):  # corrects rounding errors for large entries
        positive = nearest > 0
        du, dv = _newton_step(positive, 1 - nearest.sum(1), 1 - nearest.sum(0))
        nearest = np.maximum(nearest + positive * (du[:, None] + dv), 0.0)
    return nearest


def _solve_dual(a: Array, u: Array, v: Array, tolerance: float) -> tuple[Array, Array, Array]:
    """Solves for max(a + u 1^T + 1 v^T, 0) with sums of 1, up to the tolerance or rounding; returns it, u and v."""
    rounding = 1e-16 * (len(a) + float(np.ptp(a)))
    for _ in range(100):
        v = _find_row_shifts(a.T + u)
        u = _find_row_shifts(a + v)
        nearest = np.maximum(a + u[:, None] + v, 0.0)
        residual = 1 - nearest.sum(0)
        if np.abs(residual).max() <= max(tolerance, rounding):
            break
        u, v = _line_search(a, (u, v), _newton_step(nearest > 0, np.zeros(len(a)), residual))
    return nearest, u, v


def _find_row_shifts(a: Array) -> Array:
    """For every row, the number s with sum max(row + s, 0) = 1."""
    ordered = -np.sort(-a, axis=1)
    shifts = (1 - np.cumsum(ordered, axis=1)) / np.arange(1, len(a) + 1)
    last = (ordered + shifts > 0).sum(1) - 1
    return np.asarray(np.take_along_axis(shifts, last[:, None], 1)[:, 0])


def _newton_step(positive: NDArray[np.bool_], rows: Array, columns: Array) -> tuple[Array, Array]:
    """The shifts that increase the row and column sums by these amounts, if no entry changes its sign."""
    n, mask, residual = len(positive), positive.astype(float), np.concatenate([rows, columns])
    system = np.block([[np.diag(mask.sum(1)), mask], [mask.T, np.diag(mask.sum(0))]])
    # singular, once per component of the mask: decreasing damping
    system[np.diag_indices(2 * n)] += max(1e-12, 0.1 * float(np.abs(residual).max()))
    step = np.linalg.solve(system, residual)
    return step[:n], step[n:]


def _line_search(a: Array, start: tuple[Array, Array], step: tuple[Array, Array]) -> tuple[Array, Array]:
    """Halves the step until the dual function decreases; no step if rounding hides the decrease."""

    def dual_objective(u: Array, v: Array) -> float:
        return float(0.5 * (np.maximum(a + u[:, None] + v, 0) ** 2).sum() - u.sum() - v.sum())

    start_value = dual_objective(*start)
    for length in 0.5 ** np.arange(30):
        candidate = start[0] + length * step[0], start[1] + length * step[1]
        if dual_objective(*candidate) < start_value:
            return candidate
    return start
