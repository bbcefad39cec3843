"""GT-SARAH: gradient tracking where batches are whole shards, and exact also where they are single samples."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import gossipsim
import gossipsim.strategies
from gossipsim.data.batches import Batches
from tests import helpers
from tests.oracles.federated import GRAPHS, START, Array, N, play, spec
from tests.oracles.quadratics import D, M, gradient, metropolis_hastings, optimum, problem, saved

ETA, Q = 0.02, 4


@pytest.mark.slow
def test_gt_sarah_with_full_batches_is_gradient_tracking(tmp_path: Path) -> None:
    plain, recursive = (
        play(tmp_path, spec("GradientTracking", variant="diging", **params), 80).parameters()
        for params in ({}, {"sarah": 7})
    )
    assert np.abs(plain - recursive).max() <= 1e-12


def _on_single_rows(folder: Path, steps: int, lr: float = ETA, **params: Any) -> Any:
    """Each batch is a row of the node's A_i and b_i."""
    config = helpers.config(
        saved(folder, N),
        helpers.spec("gossipsim.models.Vector", dim=D, init=START),
        helpers.spec("torch.optim.SGD", lr=lr),
        trainer={"steps": steps, "batch_size": 1, "dtype": "float64", "eval_every": None, "log_every": 1000},
        network={"nodes": N, "topology": "gossipsim.network.ring"},
        strategy=spec("GradientTracking", variant="diging", **params),
        workflow=str(folder / "out"),
    )
    (run,) = gossipsim.run(config, new=True).runs
    assert run.status == "complete", run.error
    return run


def test_gt_sarah_matches_the_published_algorithm(tmp_path: Path) -> None:
    """Algorithm 2.1, with the batches that the nodes have drawn."""
    A, b = problem(N)
    batches = Batches([torch.arange(i * M, (i + 1) * M) for i in range(N)], 1, seed=0, keys=range(N))

    def on(rows: Array, X: Array) -> Array:
        a = A[range(N), rows]
        return M * a * ((a * X).sum(1) - b[range(N), rows])[:, None]

    W, X, Y, V = metropolis_hastings(GRAPHS["ring"]), np.full((N, D), START), np.zeros((N, D)), np.zeros((N, D))
    before = X
    for t in range(30):
        if t % Q == 0:
            new = gradient(X)
        else:
            rows = np.array([int(batches.next(i)) - i * M for i in range(N)])
            new = on(rows, X) - on(rows, before) + V
        Y, V, before = W @ Y + new - V, new, X
        X = W @ X - ETA * Y
    assert np.abs(_on_single_rows(tmp_path, 30, sarah=Q).parameters() - X).max() <= 1e-12


@pytest.mark.release
def test_single_samples_lead_to_the_optimum(tmp_path: Path) -> None:
    """Where gradient tracking goes on moving around it. A gradient on a shard counts as many as it has batches."""
    run = _on_single_rows(tmp_path, 600, lr=0.08, sarah=Q)
    assert np.abs(run.parameters() - optimum(N)).max() <= 1e-9
    assert run.last["gradient_evals"] == N * 600 // Q * (M + 2 * (Q - 1))
    assert np.abs(_on_single_rows(tmp_path, 600, lr=0.08).parameters() - optimum(N)).max() >= 1e-3


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"sarah": 0}, "sarah: expected an integer >= 1 or null, got 0"),
        ({"sarah": 3, "momentum": 0.9}, "momentum must be 0 with sarah, got 0.9"),
    ],
)
def test_gt_sarah_rejects_invalid_parameters(params: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        gossipsim.strategies.GradientTracking(**params)
