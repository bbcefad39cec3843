"""Sets of matrices defined by singular values or eigenvalues: nuclear and spectral norm balls, and the spectraplex.

Parameters are matrices by `as_matrix`: convolutions are (out, in*k*k). A vector is one column, for which the nuclear
and the spectral norm are the L2 norm. In a stack (experts, out, in), the two balls constrain each matrix by itself.

Nuclear: Jaggi, Revisiting Frank-Wolfe, ICML 2013; spectral: Pethick et al., Training Deep Learning Models with
Norm-Constrained LMOs, ICML 2025, arXiv 2502.07529.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Self

import torch
from torch import Tensor

from gossipsim.optim.constraints.base import (
    NormBall,
    Place,
    Radius,
    Scaled,
    VectorSet,
    as_matrices,
    as_matrix,
    matrix_shape,
    max_excess,
    replace_zeros,
    stable_norm,
)
from gossipsim.optim.constraints.projection import FEASIBLE_ULPS, clip_to_sum, project_with
from gossipsim.optim.constraints.stacks import is_stack
from gossipsim.optim.constraints.top_singular import top_singular
from gossipsim.optim.orthogonalize import Method, orthogonalize_all
from gossipsim.spec.signature import checked
from gossipsim.utils.svd import compute_svd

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
    left, values, right = compute_svd(as_matrix(x.detach().double()))
    decomposition_error = 4 * max(matrix_shape(x.shape)) * _EPS * ball.r  # it grows with the longer side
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
class _MatrixBall(NormBall):
    """A ball of matrices. For a stack of them, it is the product of one such ball per matrix."""

    # It says how a parameter is read, and `resolve` fills it in. The ball of each matrix is the same either way.
    stacks: bool | None = field(default=None, kw_only=True, repr=False, compare=False)

    def resolve(self, place: Place) -> Self:
        """This set with a numeric radius, and with the reading of a parameter that has three or more dimensions."""
        if len(place.shape) < 3:
            return super().resolve(place)
        return Scaled.resolve(replace(self, stacks=is_stack(place, self.stacks)), place)

    def _list_matrices(self, x: Tensor) -> Tensor:
        """The matrices (k, m, n) of a parameter; k = 1 unless it is a stack."""
        return as_matrices(x[None], self.stacks)

    def _count_matrices(self, shape: Sequence[int]) -> int:
        return math.prod(shape[:-2]) if self.stacks else 1

    def _list_singular_values(self, x: Tensor) -> Tensor:
        """The singular values (k, min(m, n)) of each matrix."""
        return torch.stack([_singular_values(matrix) for matrix in self._list_matrices(x)])

    @abstractmethod
    def _project_matrix(self, matrix: Tensor) -> Tensor:
        """`project` for one matrix."""

    def project(self, x: Tensor) -> Tensor:
        return torch.stack([self._project_matrix(matrix) for matrix in self._list_matrices(x)]).view(x.shape)


@dataclass(frozen=True)
class NuclearBall(VectorSet, _MatrixBall):
    """The sum of the singular values <= radius: the convex hull of radius u v^T with unit vectors u and v.

    The oracle returns -radius u v^T with the top singular vectors of g, and at least 0.9999 of the best value. A CPU
    uses :func:`top_singular`. Other devices square the Gram matrices of all rows, and return 0 for g = 0. `support` is
    exact.

    Args:
        radius: A number > 0, ``"auto*V"``, or a function of (name, shape).
        stacks: Whether a parameter with three or more dimensions is a stack of matrices, rather than a convolution.
            None: its module decides.
    """

    def norm(self, x: Tensor) -> Tensor:
        return self._list_singular_values(x).sum(1).amax()

    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        matrices = as_matrices(g.view(len(g), *shape), self.stacks)
        if g.is_cpu:  # the bits of batched products would depend on the number of rows
            left, _, right = map(torch.stack, zip(*map(top_singular, matrices), strict=True))
        else:
            left, right = _find_top_vectors_by_squaring(matrices)
        return ((left * -self.r).unsqueeze(2) * right.unsqueeze(1)).reshape(g.shape)

    def support(self, g: Tensor) -> Tensor:
        return self.r * self._list_singular_values(g).amax(1).sum()

    def _project_matrix(self, matrix: Tensor) -> Tensor:
        """Projects the singular values onto the L1 ball."""
        return _project_singular_values(self, matrix, torch.sum, lambda values: clip_to_sum(values, self.r, self.r))

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r * math.sqrt(self._count_matrices(shape))


@checked
@dataclass(frozen=True)
class SpectralBall(_MatrixBall):
    """The largest singular value <= radius. The oracle returns -radius U V^T for g = U S V^T, and 0 for g = 0.

    Args:
        radius: A number > 0, ``"auto*V"``, or a function of (name, shape).
        method: Method for U V^T, see :func:`gossipsim.optim.orthogonalize`. "svd" and "exact_fast" return a point in
            the ball with the best value, up to rounding and 1e-3, respectively. The iterations "newton_schulz",
            "gram" and "polar_express" leave the ball by up to 20 %.
        stacks: Whether a parameter with three or more dimensions is a stack of matrices, rather than a convolution.
            None: its module decides.

    Raises:
        ValueError: If `method` is unknown.
    """

    method: Method = "svd"

    def norm(self, x: Tensor) -> Tensor:
        return self._list_singular_values(x).amax()

    def lmo(self, g: Tensor) -> Tensor:
        return SpectralBall.lmo_rows(self, g[None])[0]

    def lmo_rows(self, G: Tensor) -> Tensor:
        return orthogonalize_all(as_matrices(G, self.stacks), self.method).mul_(-self.r).view(G.shape)

    def support(self, g: Tensor) -> Tensor:
        return self.r * self._list_singular_values(g).sum()

    def _project_matrix(self, matrix: Tensor) -> Tensor:
        """Clips the singular values."""
        clipped = _clip_by_gram_matrix(matrix, self.r)
        if clipped is not None:
            return clipped
        return _project_singular_values(self, matrix, torch.amax, lambda values: values.clamp(max=self.r))

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r * math.sqrt(self._count_matrices(shape) * min(matrix_shape(shape, self.stacks)))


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
class Spectraplex(VectorSet, Scaled):
    """Symmetric positive semidefinite matrices with trace = radius: the convex hull of radius v v^T with unit vectors
    v.

    The oracle returns radius v v^T with the eigenvector v of the smallest eigenvalue of (g + g^T)/2.

    Raises:
        ValueError: From `diameter` and all other methods, for a parameter that is not a square matrix.
    """

    radius: Radius = 1.0

    _depends_on_position: ClassVar[bool] = True

    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        side = check_square("Spectraplex", shape)
        is_finite = g.isfinite().all(1, keepdim=True)
        halves = g.where(is_finite, 0).view(-1, side, side) / 2  # LAPACK would raise for NaN
        vectors: Tensor = torch.linalg.eigh(halves + halves.mT).eigenvectors[:, :, :1]
        vectors = _normalize_matrices(vectors)  # LAPACK's norm can be off by more than a projection tolerates
        return (vectors * vectors.mT * self.r).flatten(1).where(is_finite, math.nan)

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


_SQUARINGS = 14
"""Singular values that the power 2^14 of the Gram matrix does not separate differ by less than 1e-4."""


def _find_top_vectors_by_squaring(A: Tensor) -> tuple[Tensor, Tensor]:
    """The top singular vectors (k, m) and (k, n) of matrices (k, m, n), without reading a number on the host."""
    if A.shape[1] > A.shape[2]:
        return _find_top_vectors_by_squaring(A.mT)[::-1]
    wide = _normalize_matrices(A.to(torch.promote_types(A.dtype, torch.float32)))
    if A.shape[1] == 1:
        return A.new_ones(len(A), 1), wide.flatten(1).to(A.dtype)
    power = wide @ wide.mT
    for step in range(_SQUARINGS):
        power = power @ power
        if step % 2 == 0:  # often enough to prevent underflow
            power = power / power.norm(dim=(1, 2), keepdim=True).clamp(min=1e-30)
    longest = power.diagonal(dim1=1, dim2=2).argmax(1).view(-1, 1, 1)
    left = _normalize_matrices(power @ power.take_along_dim(longest, 2))
    return left.flatten(1).to(A.dtype), _normalize_matrices(left.mT @ wide).flatten(1).to(A.dtype)


def _normalize_matrices(A: Tensor) -> Tensor:
    return A / replace_zeros(stable_norm(A.flatten(1), 1)).view(-1, 1, 1)
