"""The convergence rate and the stability limit of a strategy, from the roots of `Claims.characteristic`."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from gossipsim.strategies.strategy import Characteristic


def convergence_rate(characteristic: Characteristic, eigenvalues: Sequence[float], a: float) -> float:
    """Asymptotic factor by which the error shrinks per round: the largest modulus of an excited root.

    Args:
        eigenvalues: Eigenvalues of a symmetric W with unit row sums, including 1.
        a: Step size times curvature, eta h, for SGD on functions of equal curvature h.
    """
    distinct_eigenvalues = {round(w, 12) for w in eigenvalues}  # a multiple one appears with rounding errors
    return max(_find_largest_root(characteristic, w, a) for w in distinct_eigenvalues)


def _find_largest_root(characteristic: Characteristic, w: float, a: float) -> float:
    """The largest modulus of a root; infinite if the coefficients overflow, as they can for many local steps.

    For the mean (w = 1) a root at 1 is a conserved sum. The error has no part in it, so it does not count.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        coefficients = characteristic(w, np.float64(a))
    if not np.isfinite(coefficients).all():
        return math.inf
    roots = np.roots(coefficients)
    if abs(w - 1) < 1e-9:
        nearest = np.argsort(np.abs(roots - 1))[:1]  # a second root at 1 is an error that does not shrink
        roots = np.delete(roots, nearest[np.abs(roots[nearest] - 1) < 1e-6])
    return float(np.abs(roots).max(initial=0.0))


def stability_limit(characteristic: Characteristic, eigenvalues: Sequence[float]) -> float:
    """The largest stable eta h, with relative precision 1e-9: the end of the first stable interval.

    Infinite if eta h = 1000 is still stable, 0 if no step size above 1e-7 is.
    """

    def is_stable(a: float) -> bool:
        return convergence_rate(characteristic, eigenvalues, a) < 1

    # The stable step sizes need not be one interval, so a grid finds the first one before a bisection refines its end.
    # It is coarse where limits are rare. Below 1e-7, the rounding errors of double roots would decide.
    grid = np.concatenate([np.geomspace(1e-7, 0.01, 16, endpoint=False), np.geomspace(0.01, 1000, 400)])
    start = next((k for k in range(len(grid)) if is_stable(grid[k])), None)
    if start is None:
        return 0.0
    stop = next((k for k in range(start + 1, len(grid)) if not is_stable(grid[k])), None)
    if stop is None:
        return math.inf

    stable = grid[stop - 1]
    unstable = grid[stop]
    while unstable - stable > 1e-9 * unstable:
        middle = (stable + unstable) / 2
        if is_stable(middle):
            stable = middle
        else:
            unstable = middle
    return float(stable)
