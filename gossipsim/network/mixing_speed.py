"""Mixing speed: effective number of neighbors, mixing time, and rounds until the mean is exact.

A period is the list of its mixing matrices in chronological order; a static network has one matrix. Except for the
mixing time of a symmetric W, all use dense linear algebra, O(n^3), for up to a few thousand nodes.

Source of the effective number of neighbors: Vogels, Hendrikx & Jaggi, "Beyond spectral gap: the role of
the topology in decentralized learning", NeurIPS 2022. One node has one neighbor, itself, and is exact from the start.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
import numpy.typing as npt
from annotated_types import Interval
from scipy import sparse

from gossipsim.network.spectrum import TOLERANCE, as_matrix, spectrum
from gossipsim.spec.ranges import ProperFraction
from gossipsim.spec.signature import checked

if TYPE_CHECKING:
    Matrix = sparse.csr_array[Any, tuple[int, int]]
else:
    Matrix = sparse.csr_array


_Dense = npt.NDArray[np.float64]

_EXACT_TOLERANCE = 1e-12
_NEGLIGIBLE = 1e-17
_MAX_DOUBLINGS = 60


@checked
def effective_neighbours(W: Any, decay: ProperFraction) -> float:
    """Effective number of neighbors: the factor from 1 to n by which gossip reduces the variance of a random walk.

    The nodes follow x <- W (sqrt(decay) x + noise). The stationary variance is 1 / (1 - decay) without gossip (W = I),
    and mean_i lambda_i^2 / (1 - decay lambda_i^2) with W; the ratio is n_W(decay). It is n for the complete graph.

    Args:
        W: Doubly stochastic mixing matrix (n, n).
        decay: In [0, 1). Values near 1 count nodes reached after many rounds, and correspond to small learning rates.

    >>> effective_neighbours([[0.5, 0.5], [0.5, 0.5]], decay=0.9)
    2.0

    Raises:
        ValueError: If `decay` is not in [0, 1), or W is not doubly stochastic.
    """
    _require_doubly_stochastic("effective_neighbours", [W])
    step = _subtract_mean_matrix(W)
    n = len(step)
    # The constant vector is known (lambda = 1); the rest is summed by doubling: S_2t = S_t + M^t S_t (M^t)^T.
    covariance = step @ step.T
    power = math.sqrt(decay) * step
    for _ in range(_MAX_DOUBLINGS):
        with np.errstate(over="ignore", invalid="ignore"):
            added = power @ covariance @ power.T
            covariance = covariance + added
        if not np.isfinite(covariance).all():
            return 0.0  # negative weights amplify differences faster than they decay
        if np.abs(added).max() <= _NEGLIGIBLE * np.abs(covariance).max():
            break
        power = power @ power
    isolated_variance = 1 / (1 - decay)
    return isolated_variance / ((isolated_variance + float(np.trace(covariance))) / n)


@checked
def mixing_time(rounds: Sequence[Any], accuracy: Annotated[float, Interval(gt=0, lt=1)]) -> int | None:
    """Number of rounds that reduce sqrt(consensus) to `accuracy` times its initial value, from any start.

    This is the first t with ||W_t ... W_1 - J||_2 <= accuracy, or None if there is none.

    Args:
        rounds: One period of mixing matrices (n, n), in chronological order. It repeats as often as needed.
        accuracy: Between 0 and 1.

    >>> mixing_time([[[0.75, 0.25], [0.25, 0.75]]], accuracy=0.1)
    4

    Raises:
        ValueError: If `accuracy` is not between 0 and 1, there are no rounds, or a W is not doubly stochastic.
    """
    _require_doubly_stochastic("mixing_time", rounds)
    n = as_matrix(rounds[0]).shape[0]
    if n == 1:
        return 0
    if len(rounds) == 1 and (static := spectrum(rounds[0])).symmetric:
        return _find_first_power(static.slem, accuracy)
    steps = [_subtract_mean_matrix(W) for W in rounds]
    product = np.eye(n) - 1 / n
    period = product
    for step in steps:
        period = step @ period
    # The largest number of whole periods that do not suffice, bit by bit from the highest.
    powers: list[_Dense] = []
    while _compute_spectral_norm(period) > accuracy:
        if len(powers) == _MAX_DOUBLINGS or not np.isfinite(period).all():
            return None
        powers.append(period)
        with np.errstate(over="ignore", invalid="ignore"):
            period = period @ period
    periods = 0
    for bit, power in reversed(list(enumerate(powers))):
        candidate = power @ product
        if _compute_spectral_norm(candidate) > accuracy:
            product, periods = candidate, periods + (1 << bit)
    for extra, step in enumerate(steps, 1):
        product = step @ product
        if _compute_spectral_norm(product) <= accuracy:
            return periods * len(steps) + extra
    return (periods + 1) * len(steps)


def _find_first_power(slem: float, accuracy: float) -> int | None:
    """The first t with slem^t <= accuracy; ||W^t - J|| = slem^t for a symmetric W."""
    if slem >= 1 - TOLERANCE:
        return None
    return max(1, math.ceil(math.log(accuracy) / math.log(max(slem, TOLERANCE))))


def exact_after(rounds: Sequence[Any]) -> int | None:
    """Finite-time consensus: number of rounds in the period after which every node has the exact mean, or None.

    Exact means that every entry of the product of the matrices is within 1e-12 of 1/n.

    Args:
        rounds: One period of mixing matrices (n, n), in chronological order.

    >>> exact_after([[[0.5, 0.5], [0.5, 0.5]]])
    1

    Raises:
        ValueError: If there are no rounds.
    """
    matrices = [as_matrix(W) for W in rounds]
    if not matrices:
        raise ValueError("exact_after: rounds is empty; give the mixing matrices of one period")
    n = matrices[0].shape[0]
    product: _Dense = np.eye(n)
    for count, W in enumerate([None, *matrices]):
        product = product if W is None else W @ product
        if np.abs(product - 1 / n).max() <= _EXACT_TOLERANCE:
            return count
    return None


def _subtract_mean_matrix(W: object) -> _Dense:
    """W - J, dense. Products of such matrices are the products of the W, minus J."""
    dense: _Dense = as_matrix(W).toarray()
    return dense - 1 / len(dense)


def _compute_spectral_norm(matrix: _Dense) -> float:
    return float(np.linalg.norm(matrix, 2)) if np.isfinite(matrix).all() else math.inf


def _require_doubly_stochastic(caller: str, rounds: Sequence[object]) -> None:
    if not rounds:
        raise ValueError(f"{caller}: rounds is empty; give the mixing matrices of one period")
    for index, W in enumerate(rounds):
        matrix = as_matrix(W)
        sums = np.concatenate([matrix.sum(axis=0), matrix.sum(axis=1)])
        if np.abs(sums - 1).max() > TOLERANCE:
            raise ValueError(
                f"{caller}: W must be doubly stochastic, but row and column sums of matrix {index} range from "
                f"{sums.min():.4g} to {sums.max():.4g}; use gossipsim.network.MetropolisHastings"
            )
