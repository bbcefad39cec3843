"""Linear models: their detection, their loss over all nodes as a function of the parameters, and its optimum.

f(x) = sum_i w_i loss(<a_i, x>, t_i) + l2/2 ||x||^2,    w_i = 1 / (N m) for a sample of a node with m samples
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossipsim.data.sparse import SparseRows
from gossipsim.tasks.task import Optimum, Project, minimize_projected, split_by_parameter
from gossipsim.utils.functional import call_with_parameters
from gossipsim.utils.streams import generator
from gossipsim.utils.svd import compute_svd

_MAX_FACTOR_WORK = 2e11
"""Maximum number of multiplications to factorize the data: about a minute."""

_CHUNK_ENTRIES = 1 << 22
"""Number of entries of a sparse table that are made dense at a time."""


class Readout(NamedTuple):
    """A linear model, whose parameters are a matrix (outputs, columns), followed by the intercepts if it has any."""

    outputs: int
    intercept: bool


def detect_readout(model: nn.Module, input_shape: tuple[int, ...]) -> Readout | None:
    """The structure of a linear model, determined with random parameters and inputs; None for other models."""
    stream = generator(0, None, "linear model")
    params = {name: p for name, p in model.named_parameters() if p.requires_grad}
    x = torch.randn(sum(p.numel() for p in params.values()), dtype=torch.float64, generator=stream)
    inputs = torch.randn(3, *input_shape, dtype=torch.float64, generator=stream)
    training = model.training
    try:
        with torch.no_grad():
            output = call_with_parameters(model.eval(), split_by_parameter(x, params).values(), inputs)
    finally:
        model.train(training)
    outputs, columns = 1 if output.dim() == 1 else output.shape[1], math.prod(input_shape)
    structure = Readout(outputs, len(x) == outputs * (columns + 1))
    if len(x) != outputs * (columns + structure.intercept):
        return None
    weights, intercept = x[: outputs * columns].view(outputs, columns), x[outputs * columns :]
    expected = inputs.flatten(1) @ weights.T + (intercept if structure.intercept else 0)
    return structure if torch.allclose(output.reshape(3, -1), expected, rtol=1e-9, atol=1e-9) else None


def weigh_samples(shards: Sequence[Tensor], samples: int) -> Tensor:
    """The weights w (samples,) with which every node counts equally. Shards may overlap."""
    sizes = torch.tensor([len(shard) for shard in shards])
    by_position = torch.repeat_interleave(1 / (len(shards) * sizes.double()), sizes)
    return torch.bincount(torch.cat(list(shards)), by_position, minlength=samples)


@dataclass(frozen=True, eq=False)
class EmpiricalRisk:
    """The function f. x has the shape (outputs, columns), with the intercepts as the last column.

    Attributes:
        features: (samples, columns) float64.
        targets: (samples,).
        weights: (samples,).
    """

    objective: Objective
    features: Tensor
    targets: Tensor
    weights: Tensor
    l2: float
    outputs: int = 1
    intercept: bool = False

    @property
    def width(self) -> int:
        return self.features.shape[1] + self.intercept

    @property
    def size(self) -> int:
        """Number of operations for a product with A and one with its transpose. Each costs at least the columns."""
        entries = self.features.matrix.nnz if isinstance(self.features, SparseRows) else self.features.numel()
        return 2 * self.outputs * max(entries, self.width)

    @property
    def has_few_columns(self) -> bool:
        """Whether matrices (width, width) can be computed quickly."""
        return len(self.weights) * (self.width + 1) ** 2 <= _MAX_FACTOR_WORK

    def iter_blocks(self) -> Iterator[tuple[slice, Tensor]]:
        """The data in blocks: samples and their rows of A."""
        samples, size = len(self.weights), max(self.width, _CHUNK_ENTRIES // self.width)
        for rows in (slice(start, min(start + size, samples)) for start in range(0, samples, size)):
            yield rows, self.get_dense_rows(rows)

    def get_dense_rows(self, rows: slice) -> Tensor:
        """Rows of A as a dense matrix, with ones for the intercept."""
        features = self.features[rows]
        A = torch.from_numpy(features.matrix.toarray()) if isinstance(features, SparseRows) else features
        return torch.cat([A, torch.ones(len(A), 1, dtype=torch.float64)], 1) if self.intercept else A

    def apply(self, x: Tensor) -> Tensor:
        """The outputs (samples, outputs)."""
        columns = self.features.shape[1]
        weights = x[:, :columns].T
        outputs = self.features @ weights
        return outputs + x[:, columns] if self.intercept else outputs

    def apply_transpose(self, G: Tensor) -> Tensor:
        """A^T G in the shape of x: the gradient of <G, apply(x)>."""
        if isinstance(self.features, SparseRows):
            product = torch.from_numpy(self.features.transposed @ G.numpy()).T
        else:
            product = G.T @ self.features
        return torch.cat([product, G.sum(0).unsqueeze(1)], 1) if self.intercept else product

    def flatten_params(self, x: Tensor) -> Tensor:
        """x in the order of a model's parameters: the matrix, then the intercepts."""
        return torch.cat([x[:, :-1].reshape(-1), x[:, -1]]) if self.intercept else x.reshape(-1)

    def unflatten_params(self, x: Tensor) -> Tensor:
        """The inverse of :meth:`flatten_params`."""
        if not self.intercept:
            return x.view(self.outputs, -1)
        split = self.outputs * self.features.shape[1]
        return torch.cat([x[:split].view(self.outputs, -1), x[split:].unsqueeze(1)], 1)

    def value(self, x: Tensor, z: Tensor | None = None) -> float:
        z = self.apply(x) if z is None else z
        return float(self.weights @ self.objective.values(z, self.targets)) + self.l2 / 2 * float(x.square().sum())

    def gradient(self, x: Tensor, z: Tensor | None = None) -> Tensor:
        z = self.apply(x) if z is None else z
        return self.apply_transpose(self.weights.unsqueeze(1) * self.objective.slope(z, self.targets)) + self.l2 * x

    @cached_property
    def factor(self) -> Tensor | None:
        """R (width, width + 1) of the QR factorization of the weighted [A, t]; None if it would take too long."""
        is_wide_and_sparse = isinstance(self.features, SparseRows) and self.width > len(self.weights)
        if is_wide_and_sparse or not self.has_few_columns:  # products with a sparse table are far cheaper
            return None
        R = torch.empty(0, self.width + 1, dtype=torch.float64)
        for rows, A in self.iter_blocks():
            block = torch.cat([A, self.targets[rows].double().unsqueeze(1)], 1)
            R = torch.linalg.qr(torch.cat([R, block * self.weights[rows].sqrt().unsqueeze(1)]), mode="r").R
        return R

    def reduce_samples(self) -> EmpiricalRisk:
        """For least squares, the same function with only as many samples as columns."""
        if self.objective.name != "least_squares" or self.factor is None:
            return self
        R = self.factor
        features, targets = R[:, :-1].contiguous(), R[:, -1].contiguous()
        return replace(self, features=features, targets=targets, weights=torch.ones(len(R)).double(), intercept=False)

    @cached_property
    def curvature(self) -> float:
        """An upper bound on the eigenvalues of the Hessian."""
        loss_curvature = self.objective.bound_curvature(self.outputs)
        if self.factor is not None:
            return loss_curvature * float(torch.linalg.matrix_norm(self.factor[:, :-1], 2)) ** 2 + self.l2
        features = self.features
        rows = SparseRows(abs(features.matrix)) if isinstance(features, SparseRows) else features.abs()
        absolute = replace(self, features=rows, outputs=1)
        ones = torch.ones(1, self.width, dtype=torch.float64)
        row_sums = absolute.apply_transpose(self.weights.unsqueeze(1) * absolute.apply(ones))
        return loss_curvature * float(row_sums.max()) + self.l2


# Losses of linear models, with their first two derivatives for solvers.
#
# An output z is one number per sample, or C numbers for C classes. With y = +-1 for two classes and targets t:
#
#     logistic       log(1 + exp(-y z))                   softmax   log sum_c exp(z_c) - z_t
#     least_squares  (z - t)^2 / 2                        hinge     max(0, 1 - y z)
#     huber          (z - t)^2 / 2 if |z - t| <= delta, otherwise delta (|z - t| - delta / 2)
#
# Each is convex in z, and therefore in the parameters of a linear model. Huber: Annals of Mathematical Statistics 35,
# 1964.


Name = Literal["logistic", "softmax", "least_squares", "huber", "hinge"]

_MIN_CURVATURE = 1e-7
"""Curvature of the linear parts of the Huber loss for solvers, whose equations would otherwise be singular."""

CLASSIFICATION_LOSSES = ("logistic", "softmax", "hinge")
"""Losses whose targets are classes."""


@dataclass(frozen=True)
class Objective:
    """One of the losses above.

    Attributes:
        delta: Transition of the Huber loss from quadratic to linear. Other losses ignore it.
    """

    name: Name
    delta: float = 1.0

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        """The mean over a batch; `output` is (batch,), (batch, 1) or (batch, classes).

        Raises:
            ValueError: The number of outputs does not match the loss.
        """
        if output.dim() == 2 and output.shape[1] > 1:
            if self.name not in ("logistic", "softmax"):
                problem = f"{self.name} needs one output per sample, got {output.shape[1]}"
                raise ValueError(f"{problem}: use gossipsim.models.Vector")
            return functional.cross_entropy(output, target)
        if self.name == "softmax":
            raise ValueError("softmax needs an output for each class: use gossipsim.models.LogisticRegression")
        output, target = output.reshape(target.shape), target.to(output.dtype)
        if self.name == "logistic":
            return functional.binary_cross_entropy_with_logits(output, target)
        return self.compute_scalar_losses(output, target).mean()

    def compute_scalar_losses(self, output: Tensor, target: Tensor) -> Tensor:
        """The losses of single outputs (samples,), except for the logistic loss."""
        if self.name == "hinge":
            return (1 - (2 * target - 1) * output).clamp(min=0)
        error = output - target
        if self.name == "least_squares":
            return error.square() / 2
        bounded = error.clamp(-self.delta, self.delta)
        return bounded * (error - bounded / 2)

    def values(self, output: Tensor, target: Tensor) -> Tensor:
        """The loss of every sample, (samples,), from its outputs (samples, k)."""
        if output.shape[1] > 1:
            return functional.cross_entropy(output, target, reduction="none")
        output, target = output[:, 0], target.to(output.dtype)
        if self.name == "logistic":
            return functional.binary_cross_entropy_with_logits(output, target, reduction="none")
        return self.compute_scalar_losses(output, target)

    def slope(self, output: Tensor, target: Tensor) -> Tensor:
        """The derivatives of the losses by the outputs (samples, k), of the same shape."""
        if output.shape[1] > 1:
            return torch.softmax(output, 1).sub_(functional.one_hot(target, output.shape[1]))
        t = target.to(output.dtype).unsqueeze(1)
        if self.name == "logistic":
            minus_y = 1 - 2 * t  # -y avoids cancellation for well classified samples
            return minus_y * torch.sigmoid(minus_y * output)
        return (output - t) if self.name == "least_squares" else (output - t).clamp_(-self.delta, self.delta)

    def curvatures(self, output: Tensor, target: Tensor) -> Tensor:
        """The second derivatives with respect to each output (samples, k), of the same shape."""
        if output.shape[1] > 1:
            p = torch.softmax(output, 1)
            return p * (1 - p)
        if self.name == "logistic":
            return torch.sigmoid(output) * torch.sigmoid(-output)
        if self.name == "least_squares":
            return torch.ones_like(output)
        inside = (output - target.to(output.dtype).unsqueeze(1)).abs() <= self.delta
        return inside.to(output.dtype).clamp(min=_MIN_CURVATURE)

    def hessian(self, output: Tensor, target: Tensor) -> Callable[[Tensor], Tensor]:
        """The Hessian at `output` (samples, k), as a function of directions (samples, k)."""
        if output.shape[1] > 1:
            p = torch.softmax(output, 1)
            return lambda v: p * (v - (p * v).sum(1, keepdim=True))
        curvatures = self.curvatures(output, target)
        return lambda v: curvatures * v

    def bound_curvature(self, outputs: int) -> float:
        """An upper bound on the eigenvalues of the Hessian."""
        return 0.5 if outputs > 1 else 0.25 if self.name == "logistic" else 1.0


# The optimum of a linear model over all nodes, to rounding error.
#
# Smooth losses are minimized by Newton's method, with conjugate gradients for its steps (Dembo, Eisenstat, Steihaug,
# SIAM J. Numer. Anal. 19, 1982). The preconditioner is the triangular factor of the data and the curvature of the
# losses, so badly scaled columns cost nothing. Directions in which all samples are equal remain zero. The result is
# therefore the minimizer with the least norm, to which gradient methods from zero converge. Least squares needs only
# the triangular factor.
#
# The hinge loss with a penalty, a support vector machine with m_i = y_i a_i, is solved through its dual:
#
#     max_a sum_i a_i - ||sum_i a_i m_i||^2 / (2 l2)  subject to  0 <= a_i <= w_i;    x = sum_i a_i m_i / l2
#
# An interior-point method, whose equations have the size of x (Ferris and Munson, SIAM J. Optim. 13, 2002), identifies
# the samples on the margin, <m_i, x> = 1. x then follows from linear equations.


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
