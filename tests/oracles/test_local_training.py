"""Exact methods with local steps over a graph, held to recursions as their papers write them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossipsim.strategies
from tests.oracles.federated import ETA, GRAPHS, START, STEPS, Array, N, brief, play, spec
from tests.oracles.quadratics import D, gradient, metropolis_hastings, optimum


def k_gt(T: int, W: Array, K: int, eta_s: float) -> Array:
    x, c = np.full((N, D), START), np.zeros((N, D))
    for first in range(0, T, K):
        steps = min(K, T - first)
        y = x
        for _ in range(steps):
            y = y - ETA * (gradient(y) + c)
        z = (x - y) / (steps * ETA)
        c = c - z + W @ z
        x = W @ (x - steps * ETA * eta_s * z)
    return x


def lt_admm(T: int, W: Array, tau: int, penalty: float) -> Array:
    """With a z_ij for each direction of an edge, whose penalty is w_ij."""
    rho = W - np.diag(np.diag(W))
    x = np.full((N, D), START)
    z = rho[:, :, None] * x[:, None]
    for t in range(-(-T // tau)):
        steps = min(tau, T - t * tau)
        correction = penalty / steps * (rho.sum(1)[:, None] * x - z.sum(1))
        for _ in range(steps):
            x = x - ETA * gradient(x) - correction
        messages = z - 2 * rho[:, :, None] * x[:, None]
        z = z / 2 - messages.transpose(1, 0, 2) / 2
    return x


@pytest.mark.parametrize("graph", ["ring", "star"])
@pytest.mark.parametrize(
    ("strategy", "recursion"),
    [
        (spec("KGT", local_steps=4), lambda W: k_gt(STEPS, W, 4, 1.0)),
        (spec("KGT", local_steps=3, outer_lr=0.6), lambda W: k_gt(STEPS, W, 3, 0.6)),
        (spec("LTADMM", local_steps=4), lambda W: lt_admm(STEPS, W, 4, 0.5)),
        (spec("LTADMM", local_steps=1, penalty=0.3), lambda W: lt_admm(STEPS, W, 1, 0.3)),
    ],
    ids=brief,
)
def test_local_training_trajectories_match_their_recursions(
    strategy: dict[str, Any], recursion: Any, graph: str, tmp_path: Path
) -> None:
    found = play(tmp_path, strategy, graph=graph).parameters()
    assert np.abs(found - recursion(metropolis_hastings(GRAPHS[graph]))).max() <= 1e-11


@pytest.mark.release
@pytest.mark.parametrize("strategy", [spec("KGT", local_steps=4), spec("LTADMM", local_steps=4)], ids=brief)
def test_local_training_methods_reach_the_optimum(strategy: dict[str, Any], tmp_path: Path) -> None:
    X = play(tmp_path, strategy, 2000).parameters()
    assert np.abs(X - optimum(N)).max() <= 1e-10


@pytest.mark.slow
def test_k_gt_is_scaffold_on_the_complete_graph(tmp_path: Path) -> None:
    found = [
        play(tmp_path, strategy, 60, "complete").parameters()
        for strategy in (spec("KGT", local_steps=4, outer_lr=0.8), spec("SCAFFOLD", local_steps=4, server_lr=0.8))
    ]
    assert np.abs(found[0] - found[1]).max() <= 1e-12


@pytest.mark.parametrize(
    ("name", "params", "message"),
    [
        ("KGT", {"local_steps": 0}, "local_steps: expected an integer >= 1 or LocalSteps or a formula, got 0"),
        ("KGT", {"outer_lr": 0.0}, "outer_lr: expected a number > 0, got 0.0"),
        ("LTADMM", {"local_steps": 0}, "local_steps: expected an integer >= 1 or LocalSteps or a formula, got 0"),
        ("LTADMM", {"penalty": 0.0}, "penalty: expected a number > 0, got 0.0"),
    ],
)
def test_local_training_methods_reject_invalid_parameters(name: str, params: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        getattr(gossipsim.strategies, name)(**params)
