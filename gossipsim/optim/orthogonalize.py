"""The polar factor U V^T of a matrix G = U S V^T: up to sign, the linear minimization oracle of the spectral ball.

    <G, U V^T> = ||G||_*   (nuclear norm)     and     ||U V^T||_2 = 1,   so   U V^T = argmax <G, D>, ||D||_2 <= 1

There are two kinds of methods. Exact methods return a point of the ball, as feasible methods require (Scion,
Frank-Wolfe on a SpectralBall). The iterations of Muon map all singular values to about one and leave the ball, which
Muon does not need.

Zero singular values stay zero: if G does not have full rank, the result is the partial isometry, which is also a
minimizer and does not move dead units. docs/benchmarks.md compares the accuracy and time of the methods.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Literal

import torch
from torch import Tensor

from gossipsim.utils.equal_work import compute_or_reuse
from gossipsim.utils.svd import compute_svd

Method = Literal["svd", "exact_fast", "newton_schulz", "polar_express", "gram"]

KELLER_JORDAN = (3.4445, -4.775, 2.0315)
"""a, b, c of X <- a X + b (X X^T) X + c (X X^T)^2 X: https://kellerjordan.github.io/posts/muon, as torch.optim.Muon."""

POLAR_EXPRESS = (
    (8.156554524902461, -22.48329292557795, 15.878769915207462),
    (4.042929935166739, -2.808917465908714, 0.5000178451051316),
    (3.8916678022926607, -2.772484153217685, 0.5060648178503393),
    (3.285753657755655, -2.3681294933425376, 0.46449024233003106),
    (2.3465413258596377, -1.7097828382687081, 0.42323551169305323),
)
"""The first steps' a, b, c (Amsel, Persson, Musco, Gower, arXiv 2505.16932; the values of microsoft/dion)."""

CLASSICAL_QUINTIC = (1.875, -1.25, 0.375)
"""The limit of the optimal coefficients: the quintic Newton-Schulz step, which maps [0, 1] into itself."""

_NOISE_LIMIT = 64
"""Singular values up to this many eps of the largest count as zero.

On an AMD Zen 3, the SVD of torch 2.16 returns up to 32 eps instead of zero, from 90 x 70 to 1024 x 1024. The usual
limit of max(m, n) eps would drop true singular values of wide matrices.
"""

_MAX_VALUE_LOSS = 1e-3  # relative loss of the value above which "exact_fast" falls back to an SVD
_MIN_GRAM_SIDE = 64  # below this smaller side the SVD is faster (4x4 to 64x64: 0.2 to 1.0 of the time)
_MIN_GRAM_ASPECT = 2  # for matrices that are less wide, products of Gram matrices save no work
_GRAM_STEPS = (2, 3)  # steps per Gram matrix: all five on one would lose 1e-3 in float32 on ill-conditioned matrices


def orthogonalize(
    G: Tensor, method: Method = "svd", *, steps: int | None = None, dtype: torch.dtype | None = None
) -> Tensor:
    """The polar factor U V^T of G (m, n): a new contiguous tensor of the shape, dtype and device of G.

    Zero gives zero, and a matrix with NaN or infinity gives NaN. The result does not depend on the scale of G, even if
    squares of its entries would overflow or underflow.

    Args:
        G: A matrix (m, n).
        method: "svd": torch.linalg.svd. "exact_fast": eigenvectors of the smaller Gram matrix, or an SVD if these lose
            more than 1e-3 of the value. "newton_schulz": Keller Jordan's quintic iteration. "polar_express": the
            iteration of Amsel et al., from the sixth step on the classical quintic, which returns to the ball: 8 steps
            are accurate to 1e-5 for well-conditioned matrices. "gram": "newton_schulz" on the smaller Gram matrix,
            which is faster if one side is at least twice as long as the other. The two agree to 1e-3.
        steps: Number of iterations of the last three methods, at most 5 for "gram". None: 5.
        dtype: Data type for the computation. None: that of G, but at least float32 for the exact methods and "gram".
            torch.optim.Muon uses bfloat16.

    Raises:
        ValueError: If G is not a matrix, the method is unknown, or it does not support `steps` or `dtype`.

    >>> orthogonalize(torch.diag(torch.tensor([3.0, -0.5, 0.0])))
    tensor([[ 1.,  0.,  0.],
            [ 0., -1.,  0.],
            [ 0.,  0.,  0.]])
    """
    check_method(method, steps, dtype)
    if G.ndim != 2:
        raise ValueError(f"orthogonalize requires a matrix (m, n), got shape {tuple(G.shape)}; see as_matrix")
    return orthogonalize_all(G[None], method, steps=steps, dtype=dtype)[0]


def orthogonalize_all(
    G: Tensor, method: Method, *, steps: int | None = None, dtype: torch.dtype | None = None
) -> Tensor:
    """:func:`orthogonalize` for matrices (k, m, n).

    A CPU takes one at a time, since the bits of batched products would depend on k. Other devices take all at once, and
    no number is read on the host, except that torch checks the status of a decomposition.
    """
    is_exact = method in _EXACT_METHODS
    if dtype is None:
        dtype = torch.promote_types(G.dtype, torch.float32) if method in _NEEDS_FLOAT32 else G.dtype

    def find_factor(scaled: Tensor) -> Tensor:
        is_tall = G.shape[1] > G.shape[2]
        X = (scaled.mT if is_tall else scaled).to(dtype)
        iterations = 5 if steps is None else steps
        D = _EXACT_METHODS[method](X) if is_exact else _ITERATIVE_METHODS[method](X, iterations)
        return D.mT if is_tall else D

    factors = G.new_empty(G.shape)
    if not G.numel():
        return factors
    if not G.is_cpu:
        largest = G.abs().amax((1, 2), keepdim=True)
        # Zero and non-finite matrices pass as zeros, since decompositions refuse NaN. Adding 0 largest restores it.
        return torch.add(find_factor((G / largest).nan_to_num_()).nan_to_num_(), largest, alpha=0, out=factors)
    for k, matrix in enumerate(G):
        lowest, highest = torch.aminmax(matrix)  # one pass without a copy, which also brings it into the cache
        entry = max(-lowest.item(), highest.item())
        if entry == 0:
            factors[k] = 0
        elif math.isfinite(entry):
            factors[k] = compute_or_reuse((method, steps, dtype, entry), _rescale_exactly(matrix, entry), find_factor)
        else:
            factors[k] = math.nan
    return factors


def check_method(method: str, steps: int | None = None, dtype: torch.dtype | None = None) -> None:
    """Raises ValueError unless :func:`orthogonalize` supports the method with these steps and this data type."""
    if method not in _EXACT_METHODS and method not in _ITERATIVE_METHODS:
        allowed = ", ".join(map(repr, (*_EXACT_METHODS, *_ITERATIVE_METHODS)))
        raise ValueError(f"orthogonalization must be one of {allowed}, got {method!r}")
    if steps is not None:
        if method in _EXACT_METHODS:
            raise ValueError(f"orthogonalization by {method!r} has no steps; remove steps={steps}")
        if isinstance(steps, bool) or not isinstance(steps, int) or not 1 <= steps < 100:
            raise ValueError(f"steps of the orthogonalization must be a whole number from 1 to 99, got {steps!r}")
        if method == "gram" and steps > sum(_GRAM_STEPS):
            raise ValueError(
                f'orthogonalization by "gram" is unstable beyond 5 steps, got {steps}; use "newton_schulz"'
            )
    if dtype is not None and method in _NEEDS_FLOAT32 and dtype not in (torch.float32, torch.float64):
        raise ValueError(f"orthogonalization by {method!r} supports float32 and float64, not {dtype}")


def is_exact_method(method: object) -> bool:
    """Whether a value names a method that decomposes the matrix."""
    return isinstance(method, str) and method in _EXACT_METHODS


def _rescale_exactly(G: Tensor, largest: float) -> Tensor:
    """G times the power of two that moves the largest entry into [1/2, 1), which causes no rounding."""
    exponent = math.frexp(largest)[1]
    if -15 <= exponent <= 0:  # a factor that even float16 holds, and no entry becomes subnormal
        return G * math.ldexp(1.0, -exponent)
    half = -exponent // 2  # two factors, since a single one may overflow
    return (G * math.ldexp(1.0, half)).mul_(math.ldexp(1.0, -exponent - half))


def _polar_by_svd(X: Tensor) -> Tensor:
    U, s, Vh = compute_svd(X.mT)  # of the taller matrix: half the time for 1:4
    factor: Tensor = Vh.mT @ (U * _mask_significant(s).unsqueeze(-2)).mT
    return factor


def _mask_significant(values: Tensor) -> Tensor:
    """Mask of singular values above rounding errors."""
    return values > _NOISE_LIMIT * torch.finfo(values.dtype).eps * values.amax(-1, keepdim=True)


def _polar_by_gram_matrix(X: Tensor) -> Tensor:
    """By X X^T = Q L Q^T: (L^-1/2 Q^T) X, then two cubic Newton-Schulz steps f(x) = 1.5 x - 0.5 x^3.

    The Gram matrix is inaccurate for singular values below sqrt(eps) of the largest. Clamping the eigenvalues at the
    noise level keeps all singular values of the first factor below sqrt 3 (measured: 1.4). f maps [0, sqrt 3] into [0,
    1], so the result lies in the ball, and inaccurate singular values are only too small. The loss is bounded: no D has
    a value above the sum of the row norms of Q^T X. If the result is below (1 - 1e-3) of it, the SVD is used.
    """
    if not X.is_cpu:
        return _polar_by_precise_gram_matrix(X)
    if len(X) < _MIN_GRAM_SIDE:
        return _polar_by_svd(X)
    X = X / torch.linalg.vector_norm(X)
    eps = torch.finfo(X.dtype).eps
    shifted = X @ X.T
    shifted.diagonal().add_(eps)  # otherwise MKL's eigh fails for 1 % of graded low-rank matrices in float32
    try:
        L, Q = torch.linalg.eigh(shifted)
    except torch.linalg.LinAlgError:  # type: ignore[attr-defined]
        return _polar_by_svd(X)
    L = L - eps
    noise = math.sqrt(len(X)) * eps * L[-1]
    Y = Q.T @ X
    row_norms = torch.linalg.vector_norm(Y, dim=1)
    Y *= (_mask_significant(row_norms) / L.clamp(min=noise).sqrt()).unsqueeze(1)
    gram = Y @ Y.T
    first_step = _cubic_factor(gram)
    two_steps = _cubic_factor(first_step @ gram @ first_step) @ first_step  # f(f(.)) as a left factor
    D: Tensor = (Q @ two_steps) @ Y
    value = torch.linalg.vecdot(X.flatten(), D.flatten())
    return D if value >= (1 - _MAX_VALUE_LOSS) * row_norms.sum() else _polar_by_svd(X)


def _polar_by_precise_gram_matrix(X: Tensor) -> Tensor:
    """Q L^-1/2 Q^T X for matrices (k, m, n). In float64 the loss is too small to need a check, which would wait."""
    precise = X.double()
    L, Q = torch.linalg.eigh(precise @ precise.mT)
    noise = X.shape[1] * torch.finfo(torch.float64).eps * L[:, -1:]  # adding it keeps the result in the ball
    factors = (L + noise).rsqrt().where(_mask_significant(L.clamp(min=0).sqrt().to(X.dtype)), 0)
    D: Tensor = ((Q * factors.unsqueeze(1)) @ Q.mT) @ precise
    return D


def _cubic_factor(gram: Tensor) -> Tensor:
    """1.5 I - 0.5 X X^T."""
    factor = gram.mul(-0.5)
    factor.diagonal().add_(1.5)
    return factor


def _iterate_quintic(X: Tensor, steps: int, margin: float, schedule: Sequence[tuple[float, float, float]]) -> Tensor:
    """Iterates from X / (margin ||X||_F). The last coefficients of the schedule serve all further steps."""
    norm = X.norm() if X.ndim == 2 else X.norm(dim=(1, 2), keepdim=True)
    add_product = torch.addmm if X.ndim == 2 else torch.baddbmm
    X = X / (norm if margin == 1 else margin * norm)
    for step in range(steps):
        a, b, c = schedule[min(step, len(schedule) - 1)]
        gram = X @ X.mT
        X = add_product(X, add_product(gram, gram, gram, beta=b, alpha=c), X, beta=a)
    return X


def _iterate_on_gram_matrix(X: Tensor, steps: int) -> Tensor:
    """Keller Jordan's iteration as X <- P X, where P is a product of polynomials of the small matrix X X^T.

    Source: Zhang, Amsel, Chen and Dao, "Gram Newton-Schulz", 2026.
    """
    if X.shape[-1] < _MIN_GRAM_ASPECT * X.shape[-2]:
        return _iterate_quintic(X, steps, 1, [KELLER_JORDAN])
    X = X / (X.norm() if X.ndim == 2 else X.norm(dim=(1, 2), keepdim=True))
    first_steps = min(steps, _GRAM_STEPS[0])
    for count in filter(None, (first_steps, steps - first_steps)):
        gram = X @ X.mT
        product = factor = _quintic_factor(gram)
        for _ in range(count - 1):
            gram = factor @ gram @ factor
            factor = _quintic_factor(gram)
            product = factor @ product
        X = product @ X
    return X


def _quintic_factor(gram: Tensor) -> Tensor:
    """a I + b X X^T + c (X X^T)^2, with Keller Jordan's coefficients."""
    a, b, c = KELLER_JORDAN
    add_product = torch.addmm if gram.ndim == 2 else torch.baddbmm
    factor = add_product(gram, gram, gram, beta=b, alpha=c)
    factor.diagonal(dim1=-2, dim2=-1).add_(a)
    return factor


_EXACT_METHODS: dict[str, Callable[[Tensor], Tensor]] = {"svd": _polar_by_svd, "exact_fast": _polar_by_gram_matrix}
_ITERATIVE_METHODS: dict[str, Callable[[Tensor, int], Tensor]] = {
    "newton_schulz": partial(_iterate_quintic, margin=1, schedule=[KELLER_JORDAN]),
    "polar_express": partial(_iterate_quintic, margin=1.02, schedule=[*POLAR_EXPRESS, CLASSICAL_QUINTIC]),
    "gram": _iterate_on_gram_matrix,
}
_NEEDS_FLOAT32 = (*_EXACT_METHODS, "gram")
