"""The optimum of a linear model over all nodes, to rounding error.

Smooth losses are minimized by Newton's method, with conjugate gradients for its steps (Dembo, Eisenstat, Steihaug,
SIAM J. Numer. Anal. 19, 1982). The preconditioner is the triangular factor of the data and the curvature of the
losses, so badly scaled columns cost nothing. Directions in which all samples are equal remain zero. The result is
therefore the minimizer with the least norm, to which gradient methods from zero converge. Least squares needs only
the triangular factor.

The hinge loss with a penalty, a support vector machine with m_i = y_i a_i, is solved through its dual:

    max_a sum_i a_i - ||sum_i a_i m_i||^2 / (2 l2)  subject to  0 <= a_i <= w_i;    x = sum_i a_i m_i / l2

An interior-point method, whose equations have the size of x (Ferris and Munson, SIAM J. Optim. 13, 2002), identifies
the samples on the margin, <m_i, x> = 1. x then follows from linear equations.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

import torch
from torch import Tensor

from gossipsim.tasks.linear_problem import EmpiricalRisk, Objective
from gossipsim.tasks.task import Optimum, Project, minimize_projected
from gossipsim.utils.svd import compute_svd

_MAX_NEWTON_STEPS = 100
_MAX_WORK = 2e11
"""Maximum number of multiplications, about a minute. Larger or worse conditioned problems are not solved."""

_MIN_PRODUCTS = 300
"""Minimum number of products with the data. If _MAX_WORK does not allow them, the problem is not started."""

_MAX_DOUBTFUL_PRODUCTS = 250
"""Products after which the search ends if f may have no minimizer, and the outputs still move. Most problems that have
one are close to it by then."""

_STEP_PRECISION = 0.1
"""Relative precision of a Newton step."""

_ADAPT_AFTER_PRODUCTS = 8
"""Number of products in a step after which the preconditioner is adapted."""

_SAMPLES_PER_COLUMN = 8
"""Number of samples per column with which the preconditioner is adapted."""

_MAX_FINAL_CHANGE = 0.1
"""Maximum change of an output in the last Newton step. If f has no minimizer, every step changes some by about 1."""


class _Preconditioner:
    """Preconditioner: approximately H^-1, initially for constant curvature, later for the curvature at some samples.

    The common part of several classes' outputs does not change the loss and is removed. If there are too many columns
    to factorize, the preconditioner is a scalar.
    """

    def __init__(self, problem: EmpiricalRisk) -> None:
        self.scale = 1 / problem.curvature
        self.T: Tensor | None = None  # (width, r): the columns of A T are orthonormal
        self.factors: Tensor | None = None  # of a matrix (r, r) for each output
        if problem.factor is not None:
            _, S, V = compute_svd(problem.factor[:, :-1])
            distinct = 8 * len(S) * torch.finfo(S.dtype).eps * S[0] < S
            self.T, self.penalty = V[distinct].T / S[distinct], problem.l2 / S[distinct].square()

    def __call__(self, g: Tensor) -> Tensor:
        g = g - g.mean(0) if len(g) > 1 else g
        if self.T is None:
            return g * self.scale
        u = g @ self.T
        if self.factors is None:
            u = u / (1 + self.penalty)
        else:
            u = torch.cholesky_solve(u.unsqueeze(2), self.factors).squeeze(2)
        direction = u @ self.T.T
        return direction - direction.mean(0) if len(g) > 1 else direction

    def measure(self, g: Tensor) -> float:
        """The norm of a gradient."""
        return math.sqrt(max(0.0, float((g * self(g)).sum())))

    def adapt(self, problem: EmpiricalRisk, z: Tensor) -> None:
        """Adapts to the curvature of the losses at the outputs `z`."""
        if self.T is None:
            return
        subset = slice(None, None, max(1, len(z) // (_SAMPLES_PER_COLUMN * self.T.shape[1])))
        A = problem.get_dense_rows(subset) @ self.T
        curvatures = problem.objective.curvatures(z[subset], problem.targets[subset])
        weights = problem.weights[subset].unsqueeze(1) * curvatures
        weights *= problem.weights.sum() / problem.weights[subset].sum().clamp(min=1e-300)
        # For directions in which these samples are equal.
        ridges = weights.sum(0).clamp(min=1e-9).unsqueeze(1) / 1000 + self.penalty
        matrices = [(A * w.unsqueeze(1)).T @ A + torch.diag(r) for w, r in zip(weights.T, ridges, strict=True)]
        self.factors = torch.linalg.cholesky(torch.stack(matrices))


def find_optimum(problem: EmpiricalRisk) -> Optimum | None:
    """The minimum of f, at the minimizer with the least norm; None if there is none, or it takes too long.

    Without l2, f has no minimizer if some samples are linearly separable from the others.
    """
    problem = problem.reduce_samples()
    preconditioner = _Preconditioner(problem)
    x: Tensor | None = torch.zeros(problem.outputs, problem.width, dtype=torch.float64)
    for stage in _iter_stages(problem):
        x = None if x is None else _run_newton(stage, preconditioner, x)
    return None if x is None else Optimum(problem.flatten_params(x), problem.value(x))


def _iter_stages(problem: EmpiricalRisk) -> Iterator[EmpiricalRisk]:
    """A sequence of problems, each started at the previous solution: Newton steps for the Huber loss converge only
    locally.

    It begins with squared errors, and then reduces the weight of large errors.
    """
    if problem.objective.name == "huber":
        delta = float(problem.targets.abs().max())
        while delta > problem.objective.delta:
            yield replace(problem, objective=Objective("huber", delta))
            delta /= 4
    yield problem


def _run_newton(problem: EmpiricalRisk, preconditioner: _Preconditioner, x: Tensor) -> Tensor | None:
    """The minimizer, starting from x."""
    budget, last_change, preconditioner.factors = int(_MAX_WORK / problem.size), 0.0, None
    if budget < _MIN_PRODUCTS:
        return None
    attained = problem.l2 > 0 or problem.objective.name in ("least_squares", "huber")
    doubtful_from = budget - _MAX_DOUBTFUL_PRODUCTS
    z = problem.apply(x)
    g, value = problem.gradient(x, z), problem.value(x, z)
    grad_norm = preconditioner.measure(g)
    for _ in range(_MAX_NEWTON_STEPS):
        if grad_norm == 0:
            return x
        old_budget = budget
        direction, budget = _newton_step(problem, preconditioner, z, g, budget)
        change = problem.apply(direction)
        decrease = float((g * direction).sum())
        at_rounding = decrease <= 1e-14 * abs(value)  # f cannot measure progress any more, only the gradient can
        step, new_value = 1.0, problem.value(x - direction, z - change)
        while not at_rounding and step > 1e-10 and new_value > value - 1e-4 * step * decrease:
            step /= 2
            new_value = problem.value(x - step * direction, z - step * change)
        x_ahead = x - step * direction
        z_ahead = problem.apply(x_ahead)
        g_ahead = problem.gradient(x_ahead, z_ahead)
        grad_norm_ahead = preconditioner.measure(g_ahead)
        if at_rounding and grad_norm_ahead > grad_norm / 2:
            return x if attained or last_change < _MAX_FINAL_CHANGE else None
        if budget <= 0:
            return None
        last_change = step * float(change.abs().max())
        if not attained and budget < doubtful_from and last_change >= _MAX_FINAL_CHANGE:
            return None
        x, z, g, value, grad_norm = x_ahead, z_ahead, g_ahead, new_value, grad_norm_ahead
        if old_budget - budget > _ADAPT_AFTER_PRODUCTS:
            preconditioner.adapt(problem, z)
            grad_norm = preconditioner.measure(g)
    return None


def _newton_step(
    problem: EmpiricalRisk, preconditioner: _Preconditioner, z: Tensor, g: Tensor, budget: int
) -> tuple[Tensor, int]:
    """H^-1 g to a relative precision of _STEP_PRECISION, and the remaining number of products with H."""
    hessian, weights = problem.objective.hessian(z, problem.targets), problem.weights.unsqueeze(1)
    step, residual, p = torch.zeros_like(g), g.clone(), preconditioner(g)
    size = start_size = float((residual * p).sum())
    min_budget = budget - 2 * g.numel() - 100  # more are needed only if rounding dominates
    while budget > max(0, min_budget) and size > _STEP_PRECISION**2 * start_size:
        H_p = problem.apply_transpose(weights * hessian(problem.apply(p))) + problem.l2 * p
        budget -= 1
        curvature = float((p * H_p).sum())
        if curvature <= 0:
            break
        step += size / curvature * p
        residual -= size / curvature * H_p
        preconditioned = preconditioner(residual)
        old_size, size = size, float((residual * preconditioned).sum())
        p = preconditioned + size / old_size * p
    return (step if step.any() else p), budget


def find_constrained_optimum(problem: EmpiricalRisk, project: Project, unconstrained: Optimum | None) -> Optimum | None:
    """The minimum over the set that `project` projects onto. `unconstrained` is the minimum without it."""
    x_free = None if unconstrained is None else unconstrained.x
    if x_free is not None and project(x_free).equal(x_free):
        return unconstrained
    if problem.objective.name == "hinge":
        return None
    problem = problem.reduce_samples()
    start = torch.zeros(problem.outputs * problem.width, dtype=torch.float64) if x_free is None else x_free
    gradient = lambda point: problem.flatten_params(problem.gradient(problem.unflatten_params(point)))  # noqa: E731
    steps = min(50_000, int(_MAX_WORK / problem.size))
    x = minimize_projected(gradient, problem.curvature, project, project(start), steps)
    return None if x is None else Optimum(x, problem.value(problem.unflatten_params(x)))


_MAX_INTERIOR_STEPS = 100
_MAX_DENSE_ENTRIES = 1 << 26
"""Maximum number of entries of a dense table: half a gigabyte."""

_GAP_TOLERANCE = 1e-13
"""Relative duality gap at which the method ends."""


def find_hinge_optimum(problem: EmpiricalRisk) -> Optimum | None:
    """The minimum for the hinge loss; None without l2, if the table is too large, or after too many steps."""
    if problem.l2 == 0 or not problem.has_few_columns or len(problem.weights) * problem.width > _MAX_DENSE_ENTRIES:
        return None
    weighted = problem.weights > 0
    y = 2 * problem.targets[weighted] - 1
    M = torch.cat([A for _, A in problem.iter_blocks()])[weighted] * y.unsqueeze(1)
    solution = _solve_dual(M, problem.weights[weighted], problem.l2)
    if solution is None:
        return None
    x = _refine_on_margin(M, problem.weights[weighted], problem.l2, *solution)
    rows = x.unsqueeze(0)
    return Optimum(problem.flatten_params(rows), problem.value(rows))


def _solve_dual(M: Tensor, w: Tensor, l2: float) -> tuple[Tensor, Tensor] | None:
    """a (samples,) and x (columns,) to a relative gap of _GAP."""
    a, identity = w / 2, l2 * torch.eye(M.shape[1], dtype=M.dtype)
    low, high = torch.ones_like(w), torch.ones_like(w)  # multipliers of 0 <= a and a <= w
    for _ in range(_MAX_INTERIOR_STEPS):
        x = M.T @ a / l2
        slack, penalty = 1 - M @ x, l2 / 2 * float(x.square().sum())
        primal, dual = penalty + float(w @ slack.clamp(min=0)), float(a.sum()) - penalty
        if primal - dual <= _GAP_TOLERANCE * (1 + primal):
            return a, x
        mu = 0.1 * (a @ low + (w - a) @ high) / (2 * len(w))
        D = low / a + high / (w - a)
        r = slack + mu / a - mu / (w - a)  # residual of the dual, with the multipliers eliminated
        scaled = M / D.unsqueeze(1)
        step = (r - M @ torch.linalg.solve(identity + M.T @ scaled, scaled.T @ r)) / D
        low_step, high_step = (mu - low * step) / a - low, (mu + high * step) / (w - a) - high
        moves = (a, step), (w - a, -step), (low, low_step), (high, high_step)  # these numbers must stay positive
        size = min(min(1.0, 0.995 / max(float((-change / values).max()), 1e-300)) for values, change in moves)
        a, low, high = a + size * step, low + size * low_step, high + size * high_step
    return None


def _refine_on_margin(M: Tensor, w: Tensor, l2: float, a: Tensor, x: Tensor) -> Tensor:
    """x computed exactly from the samples on the margin; the given `x` if these are not clear."""
    on_margin = (a > 1e-6 * w) & (a < (1 - 1e-6) * w)
    fixed = M[~on_margin].T @ w[~on_margin].where(a[~on_margin] > w[~on_margin] / 2, 0)
    margin = M[on_margin]
    multipliers = (
        torch.linalg.lstsq(margin @ margin.T, l2 - margin @ fixed, driver="gelsd").solution if len(margin) else a[:0]
    )
    refined = (fixed + margin.T @ multipliers) / l2
    return refined if _evaluate_primal(M, w, l2, refined) <= _evaluate_primal(M, w, l2, x) + 1e-15 else x


def _evaluate_primal(M: Tensor, w: Tensor, l2: float, x: Tensor) -> float:
    return l2 / 2 * float(x.square().sum()) + float(w @ (1 - M @ x).clamp(min=0))
