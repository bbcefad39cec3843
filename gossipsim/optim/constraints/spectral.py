"""Sets of matrices defined by singular values or eigenvalues: nuclear and spectral norm balls, and the spectraplex.

Parameters are matrices by `as_matrix`: convolutions are (out, in*k*k). A vector is one column, for which the nuclear
and the spectral norm are the L2 norm. Nuclear: Jaggi, Revisiting Frank-Wolfe, ICML 2013; spectral: Pethick et al.,
Training Deep Learning Models with Norm-Constrained LMOs, ICML 2025, arXiv 2502.07529.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from gossipsim.optim.constraints.base import (
    NormBall,
    Radius,
    Scaled,
    as_matrix,
    matrix_shape,
    max_excess,
    replace_zeros,
    stable_norm,
)
from gossipsim.optim.constraints.projection import FEASIBLE_ULPS, clip_to_sum, project_with
from gossipsim.optim.orthogonalize import Method, orthogonalize
from gossipsim.spec import checked

_EPS = torch.finfo(torch.float64).eps


def _singular_values(x: Tensor) -> Tensor:
    """Singular values in descending order; all NaN if an entry is not finite, for which LAPACK would raise."""
    if not x.isfinite().all():
        return x.new_full((min(matrix_shape(x.shape)),), math.nan)
    values: Tensor = torch.linalg.svdvals(as_matrix(x))
    return values


def _project_singular_values(
    ball: NormBall, x: Tensor, measure: Callable[[Tensor], Tensor], nearest: Callable[[Tensor], Tensor]
) -> Tensor:
    """Replaces the singular values of `x` by the `nearest` ones, unless their `measure` is within the radius."""
    if not x.isfinite().all():
        return torch.full_like(x, math.nan)
    left, values, right = torch.linalg.svd(as_matrix(x.detach().double()), full_matrices=False)
    decomposition_error = 4 * len(values) * _EPS * ball.r  # rounding error of the decomposition
    rounding_scale = ball.r * math.sqrt(len(values))  # rounding error of the entries
    violation = max_excess(measure(values) - ball.r - decomposition_error) / rounding_scale
    return project_with(lambda _: ((left * nearest(values)) @ right).view(x.shape), x, violation)


def _clip_by_gram_matrix(x: Tensor, r: float) -> Tensor | None:
    """Clips the singular values of `x` to r by the eigenvectors of X X^T, in a tenth of the time of an SVD.

    Returns None if float64 is not precise enough for the squares of the singular values: if `x` itself has float64, or
    is far outside.
    """
    if x.dtype == torch.float64 or not x.isfinite().all():
        return None
    precise = as_matrix(x.detach().double())
    wide = precise if precise.shape[0] <= precise.shape[1] else precise.T
    squares, vectors = torch.linalg.eigh(wide @ wide.T)
    eps, largest = torch.finfo(x.dtype).eps, math.sqrt(squares[-1].clamp(min=0))
    if largest**2 * _EPS > r**2 * eps / 8:
        return None
    if largest <= r * (1 + FEASIBLE_ULPS * eps * math.sqrt(len(wide))):  # rounding error of the entries
        return x.detach().clone()
    outside = squares > r**2
    vectors = vectors[:, outside]
    clipped: Tensor = wide - (vectors * (1 - r / squares[outside].sqrt())) @ (vectors.T @ wide)
    return (clipped if wide is precise else clipped.T).reshape(x.shape).to(x.dtype)


@dataclass(frozen=True)
class NuclearBall(NormBall):
    """The sum of the singular values <= radius: the convex hull of radius u v^T with unit vectors u and v.

    The oracle returns -radius u v^T with the top singular vectors of g. It is exact if the smaller side is at most 64.
    Otherwise the Lanczos method (:func:`top_singular`) reaches at least 0.9999 of the best value, in 3 % of the time of
    an SVD for 1024 x 1024. `support` is exact.
    """

    def norm(self, x: Tensor) -> Tensor:
        return _singular_values(x).sum()

    def lmo(self, g: Tensor) -> Tensor:
        left, _, right = top_singular(as_matrix(g))
        return torch.outer(left * -self.r, right).view(g.shape)

    def support(self, g: Tensor) -> Tensor:
        return self.r * _singular_values(g).amax()

    def project(self, x: Tensor) -> Tensor:
        """Projects the singular values onto the L1 ball."""
        return _project_singular_values(self, x, torch.sum, lambda values: clip_to_sum(values, self.r, self.r))

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r


@checked
@dataclass(frozen=True)
class SpectralBall(NormBall):
    """The largest singular value <= radius. The oracle returns -radius U V^T for g = U S V^T, and 0 for g = 0.

    Args:
        radius: A number > 0, ``"auto*V"``, or a function of (name, shape).
        method: Method for U V^T, see :func:`gossipsim.optim.orthogonalize`. "svd" and "exact_fast" return a point in
            the ball with the best value, up to rounding and 1e-3, respectively. The iterations "newton_schulz" and
            "polar_express" leave the ball by up to 20 %.

    Raises:
        ValueError: If `method` is unknown.
    """

    method: Method = "svd"

    def norm(self, x: Tensor) -> Tensor:
        return _singular_values(x).amax()

    def lmo(self, g: Tensor) -> Tensor:
        return orthogonalize(as_matrix(g), self.method).mul_(-self.r).view(g.shape)

    def support(self, g: Tensor) -> Tensor:
        return self.r * _singular_values(g).sum()

    def project(self, x: Tensor) -> Tensor:
        """Clips the singular values."""
        clipped = _clip_by_gram_matrix(x, self.r)
        if clipped is not None:
            return clipped
        return _project_singular_values(self, x, torch.amax, lambda values: values.clamp(max=self.r))

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r * math.sqrt(min(matrix_shape(shape)))


def check_square(set_name: str, shape: Sequence[int]) -> int:
    """The size n of a parameter that is an (n, n) matrix.

    Raises:
        ValueError: If the matrix is not square.
    """
    rows, columns = matrix_shape(shape)
    if rows != columns:
        raise ValueError(
            f"{set_name} requires a square matrix, but a parameter with shape {tuple(shape)} is {rows} x {columns}"
        )
    return rows


@dataclass(frozen=True)
class Spectraplex(Scaled):
    """Symmetric positive semidefinite matrices with trace = radius: the convex hull of radius v v^T with unit vectors
    v.

    The oracle returns radius v v^T with the eigenvector v of the smallest eigenvalue of (g + g^T)/2.

    Raises:
        ValueError: From `diameter` and all other methods, for a parameter that is not a square matrix.
    """

    radius: Radius = 1.0

    def lmo(self, g: Tensor) -> Tensor:
        symmetric = self._symmetrize(g)
        if not g.isfinite().all():
            return torch.full_like(g, math.nan)
        vector = torch.linalg.eigh(symmetric).eigenvectors[:, 0]
        return (torch.outer(vector, vector) * self.r).view(g.shape)

    def support(self, g: Tensor) -> Tensor:
        return self.r * self._compute_eigenvalues(g).amax()

    def project(self, x: Tensor) -> Tensor:
        """Projects the eigenvalues of the symmetric part onto the simplex."""
        decomposition_error = 4 * len(as_matrix(x)) * _EPS  # rounding error of the decomposition
        return project_with(self._find_nearest, x, self.violation(x) / self.r - decomposition_error)

    def _find_nearest(self, x: Tensor) -> Tensor:
        values, vectors = torch.linalg.eigh(self._symmetrize(x))
        return self._symmetrize((vectors * clip_to_sum(values, self.r, self.r)) @ vectors.T).view(x.shape)

    def violation(self, x: Tensor) -> float:
        precise = x.detach().double()
        matrix, eigenvalues = as_matrix(precise), self._compute_eigenvalues(precise)
        return max_excess((matrix - matrix.T).abs(), -eigenvalues, (matrix.trace() - self.r).abs())

    def _symmetrize(self, x: Tensor) -> Tensor:
        check_square("Spectraplex", x.shape)
        matrix = as_matrix(x)
        return matrix / 2 + matrix.T / 2

    def _compute_eigenvalues(self, x: Tensor) -> Tensor:
        symmetric = self._symmetrize(x)
        if not x.isfinite().all():
            return symmetric.new_full((len(symmetric),), math.nan)
        values: Tensor = torch.linalg.eigvalsh(symmetric)
        return values

    def diameter(self, shape: Sequence[int]) -> float:
        return math.sqrt(2) * self.r if check_square("Spectraplex", shape) > 1 else 0.0


# The top singular pair of a matrix, by Golub-Kahan-Lanczos bidiagonalization with full reorthogonalization.
#
#     A V_k = U_k B_k,   A^T U_k = V_k B_k^T + beta_k v_{k+1} e_k^T,   B_k upper bidiagonal (k, k)
#
# The largest singular value of B_k converges to that of A from below, faster for a larger gap. The start is a fixed
# pseudo-random vector, which is not orthogonal to any structure of A, such as rows with zero sums. Torch's global
# random state is not used. Golub and Kahan, Calculating the Singular Values and Pseudo-Inverse of a Matrix, SIAM J.
# Numerical Analysis 2, 1965.

MAX_EXACT_SIDE = 64
"""Up to this smaller side, an exact decomposition is as fast."""

_CHECK_INTERVAL = 4
_MAX_STEPS = 100
_MIN_GAIN = 1e-6
"""Relative increase over the last two checks at which the iteration stops. Near ties at the top look like convergence
for some steps: of 300 random matrices, a third of them with near ties, 3 ended up to 4e-4 too low with 1e-5, and none
more than 3e-6 too low with this value, for 10 % more steps."""
_ALIGNMENT = 64
"""Bytes; alignment of torch's allocator."""
_SAFE_RANGE = 1e-10, 1e10
"""Range of largest entries whose squares can be summed in float32."""


def top_singular(matrix: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """The top singular vectors u (m,) and v (n,), and the singular value sigma, returned as (u, sigma, v).

    Exact if the smaller side is at most 64. Otherwise sigma was at least 0.9999 times the largest singular value in all
    measurements (Gaussian, power-law, graded and low-rank matrices, ties and near ties at the top). Most errors were
    below 1e-6; the largest, 1.4e-5, occurred for values that cluster at the top like 1 - (i/512)^2. Deterministic. All
    results are NaN if `matrix` has a non-finite entry; the zero matrix gives arbitrary unit vectors.
    """
    low, high = torch.aminmax(matrix)
    largest = max(-float(low), float(high))  # NaN in both where there is one
    if not math.isfinite(largest):
        u, v = torch.full_like(matrix[:, 0], math.nan), torch.full_like(matrix[0], math.nan)
        return u, u[0].clone(), v
    scale = largest if largest > 0 and not _SAFE_RANGE[0] < largest < _SAFE_RANGE[1] else 1.0
    a = _align_matrix(matrix) if scale == 1.0 else matrix / scale
    if min(a.shape) > MAX_EXACT_SIDE:
        v = _find_right_vector(a)
        u = a @ v
        sigma = stable_norm(u)
        if float(sigma) > 0:
            return u / sigma, sigma * scale, v
    left, values, right = torch.linalg.svd(a, full_matrices=False)
    return left[:, 0].clone(), values[0] * scale, right[0].clone()


def _align_matrix(matrix: Tensor) -> Tensor:
    """The matrix, copied unless it is aligned and contiguous: the bits of BLAS depend on the address."""
    is_aligned = matrix.is_contiguous() and matrix.data_ptr() % _ALIGNMENT == 0
    return matrix if is_aligned else matrix.clone(memory_format=torch.contiguous_format)


@functools.lru_cache(maxsize=32)
def _make_start_vector(n: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    vector = torch.randn(n, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    unit: Tensor = vector / vector.norm()
    return unit.to(device=device, dtype=dtype)


def _reorthogonalize(vector: Tensor, basis: Tensor, scale: float) -> tuple[Tensor, float]:
    """Orthogonalizes `vector` to the rows of `basis`; returns the unit vector and its length, or zeros if none is left.

    In two passes: with one, rounding errors grow from step to step, and after 100 steps in float32 nothing is
    orthogonal.
    """
    for _ in range(2):
        vector = torch.addmv(vector, basis.T, basis @ vector, alpha=-1)
    length = float(torch.linalg.vector_norm(vector))
    is_negligible = length <= torch.finfo(vector.dtype).eps * scale
    return (torch.zeros_like(vector), 0.0) if is_negligible else (vector / length, length)


def _find_right_vector(a: Tensor) -> Tensor:
    """The best right singular vector in the Krylov space."""
    steps = min(*a.shape, _MAX_STEPS)
    left, right = a.new_zeros(steps, a.shape[0]), a.new_zeros(steps + 1, a.shape[1])
    right[0] = _make_start_vector(a.shape[1], a.dtype, a.device)
    bidiagonal = torch.zeros(steps, steps + 1, dtype=torch.float64)
    estimates, scale = [0.0, 0.0], 0.0
    for k in range(steps):
        left[k], alpha = _reorthogonalize(a @ right[k], left[:k], scale)
        right[k + 1], beta = _reorthogonalize(a.T @ left[k], right[: k + 1], scale)
        bidiagonal[k, k], bidiagonal[k, k + 1], scale = alpha, beta, max(scale, alpha, beta)
        if alpha == 0 or beta == 0:
            break
        if k % _CHECK_INTERVAL == _CHECK_INTERVAL - 1:
            estimates.append(float(torch.linalg.svdvals(bidiagonal[: k + 1, : k + 1])[0]))
            if estimates[-1] - estimates[-3] <= _MIN_GAIN * estimates[-1]:
                break
    rows = torch.linalg.svd(bidiagonal[: k + 1, : k + 1]).Vh
    v: Tensor = right[: k + 1].T @ rows[0].to(dtype=a.dtype, device=a.device)
    return v.div_(replace_zeros(stable_norm(v)))
