"""An independent numpy matrix recursion of every strategy, and the closed-form fixed points.

f_i(x) = 1/2 ||A_i x - b_i||^2 with full gradients in float64; W is built here from the graph, not by the package.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

import gossipsim
from tests import helpers
from tests.covering import cover_values
from tests.oracles.quadratics import D, gradient, metropolis_hastings, problem, saved
from tests.oracles.recursions import (
    BETA,
    ETA,
    METHODS,
    Array,
    N,
    _push_diging,
    _push_sum,
    _strategy,
)

ENOUGH = 600
"""Steps after which every method here has converged to rounding on a ring and a star."""


GRAPHS = {"path": nx.path_graph(N), "ring": nx.cycle_graph(N), "star": nx.star_graph(N - 1)}
CLASS_PATHS = {"path": "networkx.path_graph", "ring": "networkx.cycle_graph", "star": "gossipsim.network.star"}


def _run(folder: Path, strategy: dict[str, Any], graph: str, steps: int, init: float = 0.0) -> gossipsim.Results:
    config = helpers.config(
        saved(folder, N),
        helpers.spec("gossipsim.models.Vector", dim=D, init=init),
        helpers.spec("torch.optim.SGD", lr=ETA),
        name="oracle",
        workflow=str(folder / "out"),
        nodes=N,
        topology=CLASS_PATHS[graph],
        trainer={"steps": steps, "batch_size": None, "dtype": "float64", "eval_every": None, "log_every": 100},
        strategy=strategy,
    )
    results = gossipsim.run(config, new=True)
    assert results.runs[0].status == "complete", results.runs[0].error
    return results


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "graph"),
    cover_values(
        ["diging", "local steps", "atc", "exact diffusion", "DecentLaM", "semi", "QG-DSGDm", "push-sum", "Chebyshev"],
        ["star", "path"],
    ),
)
def test_trajectories_match_the_matrix_recursions(method: str, graph: str, tmp_path: Path) -> None:
    strategy, recursion = METHODS[method]
    steps = 121  # not a multiple of the four local steps: the last round has one step
    X = _run(tmp_path, strategy, graph, steps, init=0.7).runs[0].parameters()
    expected = recursion(np.full((N, D), 0.7), metropolis_hastings(GRAPHS[graph]), gradient, steps)
    assert np.abs(X - expected).max() <= 1e-10


def _hessian_and_target() -> tuple[Array, Array]:
    """Block-diagonal H (ND, ND) and H b (ND,), for rows stacked into one vector."""
    A, b = problem(N)
    H = np.zeros((N * D, N * D))
    for i in range(N):
        H[i * D : (i + 1) * D, i * D : (i + 1) * D] = A[i].T @ A[i]
    return H, np.einsum("nmd,nm->nd", A, b).reshape(-1)


@pytest.mark.slow(only=["ATC-ring", "DGD-star"])
@pytest.mark.parametrize(
    ("method", "graph"), cover_values(["ATC", "DGD", "CTA", "DmSGD", "DecentLaM", "QG-DSGDm"], ["ring", "star"])
)
def test_d_sgd_stops_at_its_biased_fixed_point(method: str, graph: str, tmp_path: Path) -> None:
    """D-SGD in its three orders stops where ALGORITHMS says, away from the optimum."""
    H, Hb = _hessian_and_target()
    W = np.kron(metropolis_hastings(GRAPHS[graph]), np.eye(D))
    identity, larger = np.eye(N * D), ETA / (1 - BETA)
    atc = np.linalg.solve(identity - W @ (identity - ETA * H), ETA * W @ Hb)
    expected = {
        "ATC": atc,
        "DGD": np.linalg.solve(identity - W + ETA * H, ETA * Hb),
        "CTA": np.linalg.solve(identity - (identity - ETA * H) @ W, ETA * Hb),
        # momentum: D-SGD's point at the step eta/(1 - beta), or kept at eta
        "DmSGD": np.linalg.solve(identity - W @ (identity - larger * H), larger * W @ Hb),
        "DecentLaM": atc,
        "QG-DSGDm": atc,
    }[method]
    run = _run(tmp_path, METHODS[method][0], graph, ENOUGH).runs[0]
    assert np.abs(run.parameters().reshape(-1) - expected).max() <= 1e-10
    assert run.history[-1]["distance"] > 1e-3
    if method == "CTA":
        assert np.abs(W @ expected - atc).max() <= 1e-10  # X_ATC = W X_CTA


EXACT = ["EXTRA", "D2", "Push-DIGing", "GT-momentum"]


@pytest.mark.slow
@pytest.mark.parametrize(("variant", "graph"), cover_values(EXACT, ["ring", "star"]))
def test_exact_methods_reach_the_optimum(variant: str, graph: str, tmp_path: Path) -> None:
    A, b = problem(N)
    optimum = np.linalg.solve(np.einsum("nmd,nme->de", A, A), np.einsum("nmd,nm->d", A, b))
    run = _run(tmp_path, METHODS[variant][0], graph, ENOUGH).runs[0]
    assert np.abs(run.parameters() - optimum).max() <= 1e-10
    assert abs(run.history[-1]["suboptimality"]) <= 1e-12
    assert run.history[-1]["distance"] <= 1e-10


@pytest.mark.slow
def test_local_steps_on_the_complete_graph(tmp_path: Path) -> None:
    """Scalar f_i = h_i/2 (x - b_i)^2: x = sum (1 - q_i) b_i / sum (1 - q_i), q_i = (1 - eta h_i)^tau."""
    h, b, tau = np.array([0.5, 1.0, 3.0, 4.0]), np.array([0.0, 1.0, -2.0, 5.0]), 4
    np.savez(tmp_path / "scalar.npz", A=np.sqrt(h).reshape(4, 1, 1), b=(np.sqrt(h) * b).reshape(4, 1))
    config = helpers.config(
        helpers.spec("gossipsim.tasks.QuadraticTask", path=str(tmp_path / "scalar.npz")),
        helpers.spec("gossipsim.models.Vector", dim=1),
        helpers.spec("torch.optim.SGD", lr=0.1),
        name="scalar",
        topology="networkx.complete_graph",
        trainer={"steps": 200, "batch_size": None, "dtype": "float64"},
        strategy=_strategy("LocalThenGossip", local_steps=tau),
    )
    q = (1 - 0.1 * h) ** tau
    expected = ((1 - q) * b).sum() / (1 - q).sum()
    rows = gossipsim.run(config, workflow=tmp_path / "out").runs[0].parameters()
    assert np.abs(rows - expected).max() <= 1e-12


DIRECTED = [(i, (i + 1) % N) for i in range(N)] + [(0, 3), (2, 5), (1, 4)]
"""A directed ring with three chords: strongly connected, and not balanced."""


def _column_stochastic() -> Array:
    sends = np.eye(N)
    for u, v in DIRECTED:
        sends[v, u] = 1
    return sends / sends.sum(0)


def _directed(folder: Path, strategy: str, steps: int, task: dict[str, Any] | None = None) -> Array:
    """The final rows of a run with a quarter of the step, on the directed graph with column-stochastic weights."""
    folder.mkdir()
    (folder / "edges.txt").write_text("".join(f"{u} {v}\n" for u, v in DIRECTED))
    edges = helpers.spec("gossipsim.network.edge_list", path=str(folder / "edges.txt"), directed_edges=True)
    config = helpers.config(
        task or saved(folder, N),
        helpers.spec("gossipsim.models.Vector", dim=D, init=0.7),
        helpers.spec("torch.optim.SGD", lr=ETA / 4),
        name="directed",
        workflow=str(folder / "out"),
        trainer={"steps": steps, "batch_size": None, "dtype": "float64", "eval_every": None, "log_every": 100},
        network={"nodes": N, "topology": edges, "weights": "gossipsim.network.Push"},
        strategy=f"gossipsim.strategies.{strategy}",
    )
    (run,) = gossipsim.run(config, new=True).runs
    assert run.status == "complete", run.error
    return run.parameters()


def _quarter(X: Array) -> Array:
    """The recursions step by ETA; this makes it a quarter."""
    return gradient(X) / 4


@pytest.mark.parametrize(("strategy", "recursion"), [("PushSum", _push_sum), ("PushDIGing", _push_diging)])
def test_trajectory_on_a_directed_graph(strategy: str, recursion: Callable[..., Array], tmp_path: Path) -> None:
    expected = recursion(np.full((N, D), 0.7), _column_stochastic(), _quarter, 121)
    assert np.abs(_directed(tmp_path / "out", strategy, 121) - expected).max() <= 1e-10


@pytest.mark.release
def test_push_diging_is_exact_on_a_directed_graph(tmp_path: Path) -> None:
    A, b = problem(N)
    optimum = np.linalg.solve(np.einsum("nmd,nme->de", A, A), np.einsum("nmd,nm->d", A, b))
    assert np.abs(_directed(tmp_path / "out", "PushDIGing", 3000) - optimum).max() <= 1e-9


@pytest.mark.slow
def test_push_sum_is_right_where_mixing_alone_is_wrong(tmp_path: Path) -> None:
    """Equal functions: push-sum is exact; the same weights without de-biasing do not even agree."""
    center = [1.0, -2.0, 3.0]
    task = {"class": "gossipsim.tasks.QuadraticTask", "params": {"centers": [center] * N}}
    assert np.abs(_directed(tmp_path / "out", "PushSum", 1500, task) - center).max() <= 1e-10
    X, P = np.full((N, D), 0.7), _column_stochastic()
    for _ in range(1500):
        X = P @ (X - ETA / 4 * (X - center))
    assert np.abs(X - center).max() > 0.5
