"""What strategies claim, measured: the characteristic polynomial, the largest stable step, the rate.

The recursions are the independent ones that `test_matrix_recursion` holds the package to; curvature is equal here,
and the minimiser is 0, so that every error is a sum of powers of the polynomial's roots.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import networkx as nx
import numpy as np
import pytest

from gossipsim.spec.build import build
from gossipsim.strategies import convergence_rate, stability_limit
from gossipsim.strategies.strategy import claims_of
from tests.covering import cover_values
from tests.helpers import spec
from tests.oracles.quadratics import metropolis_hastings
from tests.oracles.recursions import ETA, METHODS, N

Array = np.ndarray[Any, Any]

KNOWN = {name: claims_of(build(strategy)) for name, (strategy, _) in METHODS.items()}
MEASURED = [name for name, claims in KNOWN.items() if claims.characteristic is not None and claims.over == "graph"]
GRAPHS = {"ring": nx.cycle_graph(N), "path": nx.path_graph(N), "star": nx.star_graph(N - 1)}

TAU = 4
"""Local steps of the method of that name: its recursion counts steps, its polynomial rounds."""


def _play(method: str, W: Array, a: float, rounds: int) -> Array:
    """The error after so many rounds, (N, 1)."""
    X = np.linspace(-1.0, 2.0, N).reshape(N, 1) ** 3
    steps = rounds * (TAU if method == "local steps" else 1)
    return METHODS[method][1](X, W, lambda X: a / ETA * X, steps)


@cache
def _limit(method: str, graph: str) -> float:
    return stability_limit(_characteristic(method), np.linalg.eigvalsh(metropolis_hastings(GRAPHS[graph])).tolist())


def _characteristic(method: str) -> Any:
    assert KNOWN[method].characteristic is not None
    return KNOWN[method].characteristic


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("method", MEASURED)
def test_every_eigenspace_follows_the_polynomial(method: str, graph: str) -> None:
    W, a = metropolis_hastings(GRAPHS[graph]), 0.3
    rows = np.stack([_play(method, W, a, rounds) for rounds in range(1, 12)])
    eigenvalues, vectors = np.linalg.eigh(W)
    for w, v in zip(eigenvalues, vectors.T, strict=True):
        signal = np.einsum("n,tnd->t", v, rows)
        left = np.convolve(signal, _characteristic(method)(w, a), mode="valid")
        assert len(left) >= 8
        assert np.abs(left).max() <= 1e-12 * np.abs(rows).max()


def test_many_local_steps_have_a_limit() -> None:
    """Beyond it their factor is larger than any number."""
    claims = claims_of(build(spec("gossipsim.strategies.LocalThenGossip", local_steps=1000)))
    assert claims.characteristic is not None
    assert stability_limit(claims.characteristic, [1.0, 0.5, -0.3]) == pytest.approx(2)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "graph"), cover_values(MEASURED, ["ring", "star"]))
def test_strategies_converge_below_the_step_limit_and_diverge_above(method: str, graph: str) -> None:
    W = metropolis_hastings(GRAPHS[graph])
    eigenvalues = np.linalg.eigvalsh(W).tolist()
    limit = _limit(method, graph)
    assert 0.05 < limit < 20
    for factor, grows in ((0.99, False), (1.01, True)):
        rate = convergence_rate(_characteristic(method), eigenvalues, factor * limit)
        assert (rate > 1) == grows
        rounds = 20 + int(5 / abs(np.log(rate)))  # so that the error changes 150-fold in each half
        early, late = (_size(method, W, factor * limit, start) for start in (rounds, 2 * rounds))
        assert late > 20 * early if grows else late < early / 20


@pytest.mark.parametrize("graph", ["ring"])
@pytest.mark.parametrize("method", MEASURED)
def test_measured_rate_matches_the_claimed_rate(method: str, graph: str) -> None:
    """The second eigenvalue at work: once the fast parts have died out, how much some rounds leave of the error."""
    W = metropolis_hastings(GRAPHS[graph])
    eigenvalues = np.linalg.eigvalsh(W).tolist()
    if method == "QG-DSGDm":  # where W is 0, a mix leaves nothing of the error, and the momentum decays unseen
        eigenvalues = [w for w in eigenvalues if abs(w) > 1e-9]
    a = 0.85 * _limit(method, graph)
    wanted = convergence_rate(_characteristic(method), eigenvalues, a)
    rounds = int(np.log(1e-5) / np.log(wanted))
    left = _size(method, W, a, 2 * rounds) / _size(method, W, a, rounds)
    assert 0.2 <= left / wanted**rounds <= 5  # the exponent to one part in seven


def _size(method: str, W: Array, a: float, rounds: int) -> float:
    """The largest error in the rounds from there on: single ones may be small where roots are complex."""
    return max(float(np.abs(_play(method, W, a, rounds + k)).max()) for k in range(0, 12, 3))


def _closed_forms(w: Array) -> dict[str, float]:
    """Largest eta h, by hand; of the smallest eigenvalue where it decides."""
    low = float(w.min())
    return {
        "ATC": 2.0,
        "CTA": 2.0,
        "DGD": 1 + low,
        "diging": (1 + low) ** 2 / 2,
        "atc": min(2.0, (1 + low) ** 2 / (2 * low**2)),
        "EXTRA": (5 + 3 * low) / 4,
        "exact diffusion": 2.0,
    }


@pytest.mark.slow
@pytest.mark.parametrize("graph", GRAPHS)
def test_the_limits_are_the_closed_forms(graph: str) -> None:
    eigenvalues = np.linalg.eigvalsh(metropolis_hastings(GRAPHS[graph]))
    for method, wanted in _closed_forms(eigenvalues).items():
        assert _limit(method, graph) == pytest.approx(wanted, abs=1e-6), method


def test_d2_needs_large_steps_where_w_is_negative() -> None:
    """Stable iff lambda_min > -1/(3 - 2 eta h)."""
    characteristic = _characteristic("D2")
    for low in (-0.4, -0.6, -0.9):
        bound = (3 + 1 / low) / 2
        assert convergence_rate(characteristic, [1.0, low], bound - 0.01) > 1
        assert convergence_rate(characteristic, [1.0, low], bound + 0.01) < 1
