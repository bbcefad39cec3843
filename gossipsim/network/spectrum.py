"""Spectrum of a mixing matrix W (n, n): how fast gossip brings the nodes to their mean.

One round multiplies the distance to the mean, sqrt(consensus), by at most ``slem = ||W - J||_2`` with J =
11^T/n (Xiao & Boyd, "Fast linear iterations for distributed averaging", 2004, eq. 7). For a symmetric
doubly stochastic W this is max(|lambda_2|, |lambda_n|), the second largest eigenvalue modulus. For one node
slem = 0.

Solvers: dense LAPACK up to `DENSE_LIMIT` nodes, above it Lanczos on sparse products. Long and thin graphs (rings,
paths, tori) are solved by shift-and-invert: their eigenvalues are too close together for Lanczos, but their triangular
factors are sparse. A ring of 100,000 nodes takes seconds.

The Lanczos recurrence keeps no vectors and does not reorthogonalize: rounding then finds an eigenvalue several times,
which does not move the extremes, and a step costs a tenth of that of a restarted method. Sources: Lanczos, J. Res.
Natl. Bur. Stand. 45, 1950; without reorthogonalization: Paige, "Accuracy and effectiveness of the Lanczos algorithm for
the symmetric eigenproblem", Linear Algebra Appl. 34, 1980.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
from scipy import sparse
from scipy.linalg import eigh_tridiagonal, eigvals, eigvalsh
from scipy.sparse.csgraph import reverse_cuthill_mckee
from scipy.sparse.linalg import ArpackError, LinearOperator, cg, eigs, eigsh, splu

if TYPE_CHECKING:
    Matrix = sparse.csr_array[Any, tuple[int, int]]
else:
    Matrix = sparse.csr_array


Vector = npt.NDArray[np.float64]
DENSE_LIMIT = 400
DENSE_GENERAL_LIMIT = 1500  # for eigenvalues of non-symmetric matrices
TOLERANCE = 1e-10  # for sums of rows and columns and for symmetry; rounding errors are near 1e-15
_MAX_RESTARTS = 30
_SMALL_GAP = 1e-3
_MAX_LANCZOS_STEPS = 3000
_FIRST_CHECK_STEP = 20
_MAX_RESIDUAL = 1e-8  # the error of an eigenvalue is about its square
_BREAKDOWN = 1e-14


@dataclass(frozen=True)
class Properties:
    """Properties of the entries of a mixing matrix. "Stochastic" refers to sums only, `nonnegative` to signs."""

    symmetric: bool
    row_stochastic: bool
    column_stochastic: bool
    doubly_stochastic: bool
    nonnegative: bool


@dataclass(frozen=True)
class Spectrum(Properties):
    """Eigenvalues and properties of a mixing matrix, per round.

    Attributes:
        lambda_2: Largest eigenvalue besides that of the constant vector; the real part if W is not symmetric. None if
            it was not found (non-symmetric, thousands of nodes, no convergence), 0 for one node.
        lambda_min: Smallest eigenvalue, with the same exceptions.
        slem: ||W - J||_2: a round multiplies the distance to the mean by at most this.
        spectral_gap: 1 - slem.
    """

    lambda_2: float | None
    lambda_min: float | None
    slem: float
    spectral_gap: float


def spectrum(W: Any) -> Spectrum:
    """Spectrum and properties of a sparse or dense mixing matrix W (n, n).

    >>> spectrum([[0.5, 0.5], [0.5, 0.5]]).spectral_gap
    1.0

    Raises:
        ValueError: If W is not a square matrix of finite numbers.
    """
    matrix = as_matrix(W)
    traits = compute_properties(matrix)
    lambda_2: float | None
    lambda_min: float | None
    if matrix.shape[0] == 1:
        lambda_2, lambda_min, slem = 0.0, 0.0, contraction([matrix])
    elif traits.symmetric and traits.doubly_stochastic:
        lambda_2, lambda_min = find_extreme_eigenvalues(matrix)
        slem = max(abs(lambda_2), abs(lambda_min))
    elif traits.doubly_stochastic and matrix.shape[0] > DENSE_LIMIT and _is_circulant(matrix):
        eigenvalues = np.fft.fft(matrix[:, [0]].toarray().ravel())
        (lambda_2, lambda_min), slem = _select_second_and_last(eigenvalues), float(np.abs(eigenvalues[1:]).max())
    else:
        lambda_2, lambda_min = _find_general_extremes(matrix)
        slem = contraction([matrix])
    return Spectrum(**vars(traits), lambda_2=lambda_2, lambda_min=lambda_min, slem=slem, spectral_gap=1 - slem)


def compute_properties(W: Matrix) -> Properties:
    """Sums, signs and symmetry of W, without eigenvalues."""
    row_stochastic, column_stochastic = (bool(np.abs(W.sum(axis=axis) - 1).max() <= TOLERANCE) for axis in (1, 0))
    asymmetry = abs(W - W.T)
    return Properties(
        symmetric=bool(asymmetry.nnz == 0 or asymmetry.max() <= TOLERANCE),
        row_stochastic=row_stochastic,
        column_stochastic=column_stochastic,
        doubly_stochastic=row_stochastic and column_stochastic,
        nonnegative=bool(W.nnz == 0 or W.data.min() >= 0),
    )


def find_extreme_eigenvalues(W: Matrix) -> tuple[float, float]:
    """Largest and smallest eigenvalue, without the constant vector's, of a symmetric W (n >= 2) with unit row sums."""
    n = W.shape[0]
    bound = float(abs(W).sum(axis=1).max())
    if n <= DENSE_LIMIT:
        # The constant vector's eigenvalue is moved from 1 to below all others.
        eigenvalues = eigvalsh(W.toarray() - (2 + bound) / n)
        return float(eigenvalues[-1]), float(eigenvalues[1])
    if compute_bandwidth(W) <= 4 * math.sqrt(n):
        return _find_nearest_to_bound(W, upper=True), _find_nearest_to_bound(W, upper=False)
    low, high = _run_lanczos(lambda x: W @ x, n)
    return _find_nearest_to_bound(W, upper=True) if _needs_shift_invert(high) else high.value, low.value


def contraction(rounds: Sequence[Matrix]) -> float:
    """||W_T ... W_2 W_1 - J||_2 of successive rounds, in chronological order."""
    n = rounds[0].shape[0]
    if n <= DENSE_LIMIT:
        product: Vector = rounds[0].toarray()
        for W in rounds[1:]:
            product = W @ product
        return float(np.linalg.norm(product - 1 / n, 2))
    if len(rounds) == 1 and compute_properties(rounds[0]).doubly_stochastic:
        # (W - J)^T (W - J) = W^T W - J, sparse and positive semidefinite.
        W, transposed = rounds[0], rounds[0].T.tocsr()
        highest = _find_highest_eigenvalue(lambda x: transposed @ (W @ x), n)
        largest = (
            _find_nearest_to_bound(as_matrix(transposed @ W), upper=True)
            if _needs_shift_invert(highest)
            else highest.value
        )
        return math.sqrt(max(0.0, largest))

    def apply_gram(x: Vector) -> Vector:
        y = x
        for W in rounds:
            y = W @ y
        y = y - x.mean()
        z = y
        for W in reversed(rounds):
            z = W.T @ z
        return np.asarray(z - y.mean())

    return math.sqrt(max(0.0, _find_highest_eigenvalue(apply_gram, n, centered=False).value))


def compute_bandwidth(W: Matrix) -> int:
    """Bandwidth of W after reverse Cuthill-McKee ordering; small for long and thin graphs."""
    order = reverse_cuthill_mckee(W, symmetric_mode=True)
    position = np.empty_like(order)
    position[order] = np.arange(len(order), dtype=order.dtype)
    coordinates = W.tocoo()
    return int(np.abs(position[coordinates.row] - position[coordinates.col]).max())


def as_matrix(W: Any, noun: str = "a mixing matrix") -> Matrix:
    """W as a float64 CSR array with sorted indices and without stored zeros.

    Raises:
        ValueError: If W is not a square matrix of finite numbers.
    """
    if hasattr(W, "to_dense"):  # a tensor, which may be sparse, on a GPU or part of a model
        W = W.detach().cpu().to_dense().double()
    if not sparse.issparse(W):
        W = np.asarray(W)
        if W.ndim != 2:
            raise ValueError(f"{noun} has two dimensions, got shape {W.shape}")
    matrix: Matrix = sparse.csr_array(W, dtype=np.float64, copy=True)
    if matrix.shape[0] != matrix.shape[1] or matrix.shape[0] == 0:
        raise ValueError(f"{noun} is square, got shape {matrix.shape}")
    matrix.sum_duplicates()
    matrix.eliminate_zeros()
    matrix.sort_indices()
    if not np.isfinite(matrix.data).all():
        raise ValueError(f"{noun} holds finite numbers, got NaN or infinity")
    return matrix


def edges_to_matrix(n: int, edges: Mapping[tuple[int, int], float]) -> Matrix:
    """The symmetric W (n, n) with these weights of undirected edges, and unit row sums."""
    ends = np.array(list(edges), dtype=np.int64).reshape(-1, 2)
    values = np.fromiter(edges.values(), dtype=np.float64)
    half = sparse.csr_array((values, (ends[:, 0], ends[:, 1])), shape=(n, n))
    return add_self_weights(half + half.T)


def add_self_weights(W: Matrix) -> Matrix:
    """The weights of the edges, with one minus the sum of each row on the diagonal."""
    return as_matrix(W + sparse.diags_array(1 - np.asarray(W.sum(axis=1))))


def restore_unit_sums(W: Matrix) -> tuple[Matrix, list[str]]:
    """Restores sums of one that rounding in a file has changed; returns W and notes for the user.

    The precision of the entries (float32, or a number of decimals) limits how far rounding can have moved a sum; larger
    deviations are left alone. Entries change in proportion to their size, which preserves zeros, signs and symmetry.
    """
    sums = [np.asarray(W.sum(axis=axis), dtype=np.float64) for axis in (1, 0)]
    unit = _estimate_rounding_error(W.data)
    entries = [np.diff(matrix.indptr) for matrix in (W, W.tocsc())]
    is_unit = [
        bool((np.abs(totals - 1) <= unit * count + TOLERANCE).all())
        for totals, count in zip(sums, entries, strict=True)
    ]
    errors = [float(np.abs(totals - 1).max()) for totals, applies in zip(sums, is_unit, strict=True) if applies]
    if max(errors, default=0.0) <= TOLERANCE:
        return W, []
    axes = " and ".join(name for name, applies in zip(("rows", "columns"), is_unit, strict=True) if applies)
    return _rescale_to_unit_sums(W, *is_unit), [
        f"{axes} sum to one only up to rounding (error {max(errors):.2g}) and were rescaled; save W with all digits, "
        "as numpy.save does in float64"
    ]


def restore_float32_sums(W: Matrix) -> Matrix:
    """W with sums of one, if only the rounding to float32 has changed them. Otherwise W itself."""
    return restore_unit_sums(W)[0] if _fits_float32(W.data) else W


def _fits_float32(entries: Vector) -> bool:
    return bool((entries.astype(np.float32) == entries).all())


def _estimate_rounding_error(entries: Vector) -> float:
    """Largest rounding error of entries stored as float32 or with three to eleven decimals; 0 for other entries."""
    if _fits_float32(entries):
        return float(np.finfo(np.float32).eps)
    return next((0.5 * 10.0**-decimals for decimals in range(3, 12) if (entries.round(decimals) == entries).all()), 0.0)


def _rescale_to_unit_sums(W: Matrix, rows: bool, columns: bool) -> Matrix:
    """W_ij + |W_ij| (y_i + z_j) with unit sums of rows (else y = 0), of columns (else z = 0), or of both."""
    n, symmetric = W.shape[0], abs(W - W.T).nnz == 0
    magnitudes = abs(W)
    row_sums, column_sums = (sparse.diags_array(np.asarray(magnitudes.sum(axis=axis))) for axis in (1, 0))
    system: Any = sparse.block_array([[row_sums, magnitudes], [magnitudes.T, column_sums]], format="csr")
    active = np.repeat([rows, columns], n)
    missing = np.concatenate([1 - np.asarray(W.sum(axis=axis)) for axis in (1, 0)])
    solution = np.zeros(2 * n)
    # singular (y + 1, z - 1 is the same), but what is missing lies in its range, up to the rounding of the sums
    solution[active], _ = cg(system[active][:, active], missing[active], rtol=0, atol=1e-15 * n, maxiter=20 * n)
    y, z = solution[:n], solution[n:]
    if symmetric:
        y = z = (y + z) / 2
    return as_matrix(W + (sparse.diags_array(y) @ magnitudes + magnitudes @ sparse.diags_array(z)))


def _select_second_and_last(eigenvalues: npt.NDArray[np.inexact[Any]]) -> tuple[float, float]:
    real_parts = np.sort(np.real(eigenvalues))
    return float(real_parts[-2]), float(real_parts[0])


def _find_general_extremes(W: Matrix) -> tuple[float | None, float | None]:
    """Second largest and smallest real part of the eigenvalues of any W; n >= 2."""
    n = W.shape[0]
    if n <= DENSE_LIMIT:
        return _select_second_and_last(eigvals(W.toarray()))
    options: Any = {
        "ncv": 40,
        "tol": 1e-8,
        "maxiter": _MAX_RESTARTS,
        "v0": _make_start_vector(n),
        "return_eigenvectors": False,
    }
    try:
        highest_two: Any = eigs(W, k=2, which="LR", **options)
        lowest: Any = eigs(W, k=1, which="SR", **options)
    except ArpackError:
        return _select_second_and_last(eigvals(W.toarray())) if n <= DENSE_GENERAL_LIMIT else (None, None)
    return float(np.real(highest_two).min()), float(np.real(lowest)[0])


def _is_circulant(W: Matrix) -> bool:
    """Whether W_ij depends only on i - j mod n, as in directed rings and exponential graphs; W is then normal."""
    n = W.shape[0]
    rolled = np.roll(np.arange(n), 1)
    return bool((W - W[rolled][:, rolled]).count_nonzero() == 0)


def _find_nearest_to_bound(W: Matrix, *, upper: bool) -> float:
    """The eigenvalue nearest to Gershgorin's bound on that side, the constant vector projected out."""
    n = W.shape[0]
    diagonal = W.diagonal()
    radius = np.asarray(abs(W).sum(axis=1)) - np.abs(diagonal)
    # The gap of a ring shrinks as 1/n^2; the shift stays as far from the bound as the gap is wide.
    distance = max(1.0 / n**2, 1e-12)
    shift = float((diagonal + radius).max() + distance if upper else (diagonal - radius).min() - distance)
    shifted = (W - shift * sparse.eye_array(n)).tocsc()
    factors = splu(shifted, permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0.0, options={"SymmetricMode": True})

    def inverse(x: Vector) -> Vector:
        y = factors.solve(np.asarray(x).ravel())
        return np.asarray(y - y.mean())

    operator: Any = LinearOperator((n, n), matvec=inverse, dtype=np.float64)
    values: Any = eigsh(
        W, k=1, sigma=shift, OPinv=operator, which="LM", ncv=20, v0=_make_start_vector(n), return_eigenvectors=False
    )
    return float(values[0])


def _needs_shift_invert(highest: _Eigenvalue) -> bool:
    """Whether to solve for the largest eigenvalue by shift-and-invert instead."""
    # A small gap means small separators (Cheeger): sparse factors. An expander's would fill the memory.
    return not highest.converged and highest.value > 1 - _SMALL_GAP


@dataclass(frozen=True)
class _Eigenvalue:
    """An eigenvalue, of full precision if `converged`."""

    value: float
    converged: bool


def _find_highest_eigenvalue(apply: Callable[[Vector], Vector], n: int, *, centered: bool = True) -> _Eigenvalue:
    """The highest eigenvalue of :func:`_run_lanczos`, without waiting for the lowest to converge."""
    return _run_lanczos(apply, n, centered=centered, both=False)[1]


def _run_lanczos(
    apply: Callable[[Vector], Vector], n: int, *, centered: bool = True, both: bool = True
) -> tuple[_Eigenvalue, _Eigenvalue]:
    """The lowest and the highest eigenvalue of the symmetric operator `apply`, which is of order 1.

    Args:
        apply: Multiplies a vector (n,) by the operator.
        n: Dimension.
        centered: Whether to restrict the operator to vectors of zero mean.
        both: Whether to wait until the lowest has converged, too.
    """
    v, v_previous = _make_start_vector(n) + (0.0 if centered else 1.0), np.zeros(n)
    v /= math.sqrt(_dot_single_threaded(v, v))
    level = _dot_single_threaded(v, apply(v))  # the constant vector is given an eigenvalue between the two
    diagonal: list[float] = []
    off_diagonal: list[float] = []
    check_steps = itertools.accumulate(itertools.repeat(_FIRST_CHECK_STEP), lambda steps, _: steps * 4 // 3)
    next_check = next(check_steps)
    while True:
        w = apply(v)
        if centered:
            w = w + (level * v.mean() - w.mean())
        diagonal.append(_dot_single_threaded(v, w))
        w -= diagonal[-1] * v
        if off_diagonal:
            w -= off_diagonal[-1] * v_previous
        off_diagonal.append(math.sqrt(_dot_single_threaded(w, w)))
        finished = off_diagonal[-1] <= _BREAKDOWN or len(off_diagonal) == _MAX_LANCZOS_STEPS
        if finished or len(off_diagonal) == next_check:
            low, high = (_compute_ritz_value(diagonal, off_diagonal, index) for index in (0, len(off_diagonal) - 1))
            if finished or (high.converged and (low.converged or not both)):
                return low, high
            next_check = next(check_steps)
        v_previous, v = v, w / off_diagonal[-1]


def _compute_ritz_value(diagonal: list[float], off_diagonal: list[float], index: int) -> _Eigenvalue:
    values, vectors = eigh_tridiagonal(diagonal, off_diagonal[:-1], select="i", select_range=(index, index))
    residual = off_diagonal[-1] * abs(float(vectors[-1, 0]))
    return _Eigenvalue(float(values[0]), residual <= _MAX_RESIDUAL)


def _dot_single_threaded(v: Vector, w: Vector) -> float:
    """<v, w> on one thread: the bits of a BLAS product depend on the number of cores."""
    return float(np.einsum("i,i", v, w))


def _make_start_vector(n: int) -> Vector:
    """Fixed starting vector of zero mean, for reproducible bits."""
    v = np.random.default_rng(0).standard_normal(n)
    return np.asarray(v - v.mean())
