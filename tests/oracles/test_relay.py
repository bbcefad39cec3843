"""RelaySGD against messages that are passed edge by edge in numpy, and against the optimum."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch

import gossipsim
import gossipsim.strategies
from tests import helpers
from tests.oracles.quadratics import D, gradient, optimum, saved

Array = np.ndarray[Any, Any]
N, ETA = 6, 0.1
TREES = {"path": nx.path_graph(N), "star": nx.star_graph(N - 1), "binary_tree": nx.Graph()}
TREES["binary_tree"].add_edges_from([(0, 1), (0, 2), (1, 3), (1, 4), (2, 5)])


def _relay_sum(tree: nx.Graph, halves: list[Array], start: Array | None = None) -> Array:
    """What the nodes average, after every row of `halves` (N, d) has been sent: message by message.

    Rows of `start` stand for what has not arrived; None: it is left out.
    """
    arcs = [(i, j) for i, j in itertools.permutations(tree, 2) if tree.has_edge(i, j)]
    message = dict.fromkeys(arcs, (np.zeros_like(halves[0][0]), 0))
    for half in halves:
        before, message = message, {}
        for i, j in arcs:
            relayed = [before[k, i] for k in tree.neighbors(i) if k != j]
            message[i, j] = (half[i] + sum(m for m, _ in relayed), 1 + sum(c for _, c in relayed))
    rows = []
    for i in sorted(tree):
        arrived = [message[j, i] for j in tree.neighbors(i)]
        total, count = halves[-1][i] + sum(m for m, _ in arrived), 1 + sum(c for _, c in arrived)
        rows.append(total / count if start is None else (total + (N - count) * start[i]) / N)
    return np.array(rows)


def _recursion(tree: nx.Graph, X: Array, rounds: int, lr: float = ETA, divide_by: str = "nodes") -> Array:
    """Only the last half steps are relayed anew in each round: those before the tree's diameter are in no message."""
    halves: list[Array] = []
    start = X if divide_by == "nodes" else None
    for _ in range(rounds):
        halves = [*halves, X - lr * gradient(X)][-N:]
        X = _relay_sum(tree, halves, start)
    return X


def _config(folder: Path, tree: str, lr: float = ETA, **trainer: Any) -> dict[str, Any]:
    return helpers.config(
        saved(folder, N),
        helpers.spec("gossipsim.models.Vector", dim=D, init=0.7),
        helpers.spec("torch.optim.SGD", lr=lr),
        name="relay",
        workflow=str(folder / "out"),
        nodes=N,
        topology=f"gossipsim.network.{tree}",
        trainer={"batch_size": None, "dtype": "float64", "eval_every": None, "log_every": 100} | trainer,
        strategy="gossipsim.strategies.RelaySGD",
    )


def _run(config: dict[str, Any]) -> Any:
    (run,) = gossipsim.run(config, new=True).runs
    assert run.status == "complete", run.error
    return run


@pytest.mark.slow
@pytest.mark.parametrize(("tree", "divide_by"), [*((tree, "nodes") for tree in TREES), ("path", "received")])
def test_relay_sgd_matches_its_recursion(tree: str, divide_by: str, tmp_path: Path) -> None:
    """In the first rounds too, where not all has arrived."""
    config = _config(tmp_path, tree)
    config["strategy"] = {"class": config["strategy"], "params": {"divide_by": divide_by}}
    config["grid"] = {"trainer.params.steps": [3, 121]}
    for run, steps in zip(gossipsim.run(config).runs, (3, 121), strict=True):
        expected = _recursion(TREES[tree], np.full((N, D), 0.7), steps, divide_by=divide_by)
        assert np.abs(run.parameters() - expected).max() <= 1e-12


def test_unknown_divide_by_is_rejected() -> None:
    with pytest.raises(ValueError, match='divide_by: expected one of "nodes", "received", got "count"'):
        gossipsim.strategies.RelaySGD(divide_by="count")


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "lr", "published"), [(6, 1.5625, 23), (24, 1.796875, 69), (48, 1.6796875, 127)])
def test_relay_matches_the_authors_rounds_on_chains(nodes: int, lr: float, published: int, tmp_path: Path) -> None:
    """Figure 2 of the paper: rounds until mean_i ||A_i x - b_i||^2 is within 1e-6 of its least value."""
    A, b = _random_quadratics(nodes)
    np.savez(tmp_path / "chain.npz", A=A, b=b)
    config = _config(tmp_path, "path", lr=lr, steps=published, eval_every=1, local_eval=False)
    config["network"]["nodes"] = nodes
    config["tasks"][0]["task"]["params"]["path"] = str(tmp_path / "chain.npz")
    config["tasks"][0]["models"] = ["gossipsim.models.Vector"]
    errors = [2 * record["suboptimality"] for record in _run(config).history]
    assert errors[published] <= 1e-6 < errors[published - 1]


def _random_quadratics(nodes: int, d: int = 10) -> tuple[Array, Array]:
    """Theirs, of seed 0: curvatures from 1/4 to 1, gradients of mean square 1 at the optimum, which is 100 from 0."""
    torch.manual_seed(0)
    A = torch.randn(nodes, d, d, dtype=torch.float64)
    for a in A:
        U, _, Vh = torch.linalg.svd(a)
        a[:] = U @ torch.diag(torch.linspace(0.5, 1, d, dtype=torch.float64)) @ Vh
    stacked = A.reshape(nodes * d, d)
    b = (A @ torch.randn(nodes, d, 1, dtype=torch.float64)).reshape(-1, 1)
    b -= stacked @ torch.linalg.lstsq(stacked, b).solution
    at_optimum = A.mT @ b.reshape(nodes, d, 1)
    b *= (at_optimum**2).sum([1, 2]).mean() ** -0.5
    away = torch.randn(d, 1, dtype=torch.float64)
    b += stacked @ (away * 100 / away.norm())
    return A.numpy(), b.reshape(nodes, d).numpy()


@pytest.mark.parametrize("tree", TREES)
def test_relay_averages_half_steps_delayed_by_distance(tree: str) -> None:
    """X_i = 1/N sum_j psi_j(t - max(dist(i, j) - 1, 0)); as long as not all has arrived, the mean of what has."""
    halves = list(np.random.default_rng(0).normal(size=(N, N, D)))
    distances = dict(nx.all_pairs_shortest_path_length(TREES[tree]))
    for t in range(1, N):
        late = {(i, j): t - max(distances[i][j] - 1, 0) for i in range(N) for j in range(N)}
        expected = [np.mean([halves[late[i, j]][j] for j in range(N) if late[i, j] >= 0], axis=0) for i in range(N)]
        assert np.abs(_relay_sum(TREES[tree], halves[: t + 1]) - expected).max() <= 1e-12


@pytest.mark.slow
@pytest.mark.parametrize("tree", TREES)
def test_relay_reaches_the_optimum_of_heterogeneous_functions(tree: str, tmp_path: Path) -> None:
    run = _run(_config(tmp_path, tree, lr=0.3, steps=180))
    assert np.abs(run.parameters() - optimum(N)).max() <= 1e-12
    assert abs(run.history[-1]["suboptimality"]) <= 1e-12


@pytest.mark.slow
def test_relay_is_biased_for_sign_steps(tmp_path: Path) -> None:
    """Scalar (x - b_i)^2/2 with b = (0, 0, 3): steps by the sign meet at the median 0, not at the mean 1."""
    config = _config(tmp_path, "path", steps=150)
    centers = {"class": "gossipsim.tasks.QuadraticTask", "params": {"centers": [[0.0], [0.0], [3.0]]}}
    frank_wolfe = {
        "class": "gossipsim.optim.FrankWolfe",
        "params": {"constraint": {"class": "gossipsim.optim.constraints.Linf", "params": {"radius": 5.0}}},
    }
    model = {"class": "gossipsim.models.Vector", "params": {"dim": 1, "init": 0.7}}
    config["tasks"] = [{"task": centers, "models": [model], "optimizers": [frank_wolfe]}]
    config["network"]["nodes"] = 3
    assert np.abs(_run(config).parameters()).max() <= 0.1


@pytest.mark.slow
def test_float32_does_not_drift(tmp_path: Path) -> None:
    """What is rounded in a message leaves the tree with it; sums that are carried on are off by 1e-4 here."""
    X = _run(_config(tmp_path, "star", lr=0.005, steps=200, dtype="float32")).parameters()
    assert np.abs(X - _recursion(TREES["star"], np.full((N, D), 0.7), 200, lr=0.005)).max() <= 1e-6


@pytest.mark.slow
def test_traffic_is_a_row_and_a_count_per_directed_edge_and_round(tmp_path: Path) -> None:
    last = _run(_config(tmp_path, "binary_tree", steps=11)).history[-1]
    assert last["messages"] == 11 * 2 * (N - 1)
    assert last["bytes_sent"] == last["messages"] * (D + 1) * 8


@pytest.mark.slow
def test_relay_takes_the_time_of_a_neighbor_exchange(tmp_path: Path) -> None:
    """Step 1 s, message 0.25 s: 1.25 s per round."""
    config = _config(tmp_path, "binary_tree", steps=8)
    links = {"class": "gossipsim.network.Links", "params": {"compute": 1.0, "latency": 0.25}}
    config["network"]["links"] = links
    assert _run(config).history[-1]["sim_time"] == 10.0


@pytest.mark.parametrize(
    ("network", "complaint"),
    [
        ({"topology": "gossipsim.network.ring"}, "not a tree"),
        ({"topology": "gossipsim.network.OnePeerExponential"}, "changes from round to round"),
        (
            {
                "topology": "gossipsim.network.path",
                "links": {"class": "gossipsim.network.Links", "params": {"drop": 0.1}},
            },
            "requires reliable links",
        ),
    ],
)
def test_relay_rejects_unsuitable_networks(network: dict[str, Any], complaint: str, tmp_path: Path) -> None:
    config = _config(tmp_path, "path", steps=2)
    config["network"] = {"nodes": N} | network
    with pytest.raises(gossipsim.ConfigError) as refused:
        gossipsim.run(config)
    assert complaint in " ".join(str(refused.value).split())
