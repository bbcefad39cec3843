"""CHOCO-SGD against an independent numpy recursion, its fixed point, and what it promises of mean, bytes and gamma."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch

import gossipsim
from gossipsim import testing
from gossipsim.compression import QSGD
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.nodes.personal import Personal
from gossipsim.spec.config import plan
from gossipsim.strategies.choco import CHOCO
from gossipsim.trainers.algorithm.rounds import connect
from gossipsim.utils.streams import generator
from gossipsim.world import World
from tests import helpers
from tests.compression import references
from tests.compression.references import Array, Reference
from tests.oracles.quadratics import metropolis_hastings

N, ROWS, COLUMNS, M, ETA = 6, 3, 4, 14, 0.3
D = ROWS * COLUMNS
GRAPHS = {"ring": nx.cycle_graph(N), "star": nx.star_graph(N - 1)}
CLASS_PATHS = {"ring": "networkx.cycle_graph", "star": "gossipsim.network.star"}


def _spec(name: str, **params: Any) -> dict[str, Any]:
    return {"class": f"gossipsim.compression.{name}", "params": params}


COMPRESSORS: dict[str, tuple[dict[str, Any], Reference, float]] = {
    "identity": (_spec("Identity"), references.identity, 0.6),
    "top 4": (_spec("TopK", k=4), references.top_k(4), 0.4),
    "random half": (_spec("RandK", fraction=0.5), references.rand_k(6), 0.3),
    "random 10, unbiased": (_spec("RandK", k=10, unbiased=True), references.rand_k(10, unbiased=True), 0.5),
    "sign": (_spec("Sign"), references.sign, 0.2),
    "QSGD, blocks": (_spec("QSGD", levels=3, block=4), references.qsgd(3, 4), 0.5),
    "QSGD, scaled": (_spec("QSGD", levels=1, unbiased=False), references.qsgd(1, unbiased=False), 0.12),
    "rank 1": (_spec("LowRank", rank=1), references.low_rank(1), 0.3),
}
"""The spec, its numpy form, and a gamma that it can follow."""

BYTES = {
    "identity": 12 * 8,
    "top 4": 4 * (8 + 4),
    "random half": 6 * 8 + 8,
    "random 10, unbiased": 10 * 8 + 8,
    "sign": 8 + 2,
    "QSGD, blocks": 3 * 8 + 5,  # 7 levels: 3 bits, 36 of them
    "QSGD, scaled": 8 + 3,
    "rank 1": 7 * 8,
}
"""Of one message, by hand."""

compressors = pytest.mark.parametrize("name", COMPRESSORS)


def _problem() -> tuple[Array, Array]:
    rng = np.random.default_rng(5)
    A = np.concatenate([np.tile(np.eye(D), (N, 1, 1)), 0.3 * rng.normal(size=(N, M - D, D))], axis=1)
    return A, 3 * rng.normal(size=(N, M))


def _config(folder: Path, graph: str, choco: dict[str, Any], *, lr: float = ETA, **trainer: Any) -> dict[str, Any]:
    A, b = _problem()
    np.savez(folder / "problem.npz", A=A, b=b)
    params = {"steps": 120, "batch_size": None, "dtype": "float64", "eval_every": None, "log_every": 100}
    return helpers.config(
        helpers.spec("gossipsim.tasks.QuadraticTask", path=str(folder / "problem.npz")),
        helpers.spec("gossipsim.models.Matrix", rows=ROWS, columns=COLUMNS, init=0.7),
        helpers.spec("torch.optim.SGD", lr=lr),
        name="choco",
        workflow=str(folder / "out"),
        nodes=N,
        topology=CLASS_PATHS[graph],
        trainer=params | trainer,
        strategy=helpers.spec("gossipsim.strategies.choco.CHOCO", **choco),
    )


def _recursion(name: str, graph: str, gamma: float, rounds: int, tau: int = 1, mix_first: bool = False) -> list[Array]:
    """X after each round."""
    W, compress = metropolis_hastings(GRAPHS[graph]), COMPRESSORS[name][1]
    streams = [generator(0, i, "compression") for i in range(N)]
    X, known, around, found = np.full((N, D), 0.7), np.zeros((N, D)), np.zeros((N, D)), []
    for _ in range(rounds):
        for _ in range(tau):
            X = X - ETA * _gradient(X)
        if mix_first:
            X = X + gamma * (around - known)
        message = np.stack([compress(X[i] - known[i], [(ROWS, COLUMNS)], streams[i]) for i in range(N)])
        known, around = known + message, around + W @ message
        if not mix_first:
            X = X + gamma * (around - known)
        found.append(X)
    return found


def _gradient(X: Array) -> Array:
    A, b = _problem()
    return np.einsum("nmd,nm->nd", A, np.einsum("nmd,nd->nm", A, X) - b)


def _fixed_point(graph: str, gamma: float) -> Array:
    """Of adapt-then-combine with (1 - gamma) I + gamma W."""
    A, b = _problem()
    H = np.zeros((N * D, N * D))
    for i in range(N):
        H[i * D : (i + 1) * D, i * D : (i + 1) * D] = A[i].T @ A[i]
    Hb = np.einsum("nmd,nm->nd", A, b).reshape(-1)
    W = np.kron((1 - gamma) * np.eye(N) + gamma * metropolis_hastings(GRAPHS[graph]), np.eye(D))
    return np.linalg.solve(np.eye(N * D) - W @ (np.eye(N * D) - ETA * H), ETA * W @ Hb).reshape(N, D)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "graph"), [("top 4", "star"), ("random 10, unbiased", "ring")])
def test_trajectory_and_fixed_point(name: str, graph: str, tmp_path: Path) -> None:
    """Every node in 140 rounds; what is lost on the way dies out, in random compressors too."""
    spec, _, gamma = COMPRESSORS[name]
    config = _config(tmp_path, graph, {"compressor": spec, "gamma": gamma})
    found = np.stack(testing.rounds.trajectory(Parts(plan(config).runs[0]), 140))
    assert np.abs(found - np.stack(_recursion(name, graph, gamma, 140))).max() <= 1e-10
    assert np.abs(found[-1] - _fixed_point(graph, gamma)).max() <= 1e-10
    A, b = _problem()
    optimum = np.linalg.solve(np.einsum("nmd,nme->de", A, A), np.einsum("nmd,nm->d", A, b))
    assert np.linalg.norm(found[-1].mean(0) - optimum) > 1e-3  # it is biased, as D-SGD is


@pytest.mark.slow
@pytest.mark.parametrize(("name", "tau"), [("top 4", 3), ("rank 1", 2)])
def test_trajectory_with_local_steps(name: str, tau: int, tmp_path: Path) -> None:
    spec, _, gamma = COMPRESSORS[name]
    config = _config(tmp_path, "star", {"compressor": spec, "gamma": gamma, "local_steps": tau})
    found = np.stack(testing.rounds.trajectory(Parts(plan(config).runs[0]), 100))
    assert np.abs(found - np.stack(_recursion(name, "star", gamma, 100, tau))).max() <= 1e-10


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "tolerance"), [("float64", 1e-12), ("float32", 1e-5)])
def test_mixing_first_changes_the_order_but_not_the_cost(dtype: str, tolerance: float, tmp_path: Path) -> None:
    spec, _, gamma = COMPRESSORS["top 4"]
    costs = []
    for mix_first in (False, True):
        choco = {"compressor": spec, "gamma": gamma, "local_steps": 2, "mix_first": mix_first}
        config = _config(tmp_path, "star", choco, steps=10, dtype=dtype)
        config["network"]["links"] = helpers.spec("Links", compute=0, latency=0.01, bandwidth=1000)
        (run,) = gossipsim.run(config).runs
        assert np.abs(run.parameters() - _recursion("top 4", "star", gamma, 5, 2, mix_first)[-1]).max() <= tolerance
        costs.append((run.last["bytes_sent"], run.last["sim_time"]))
    assert costs[0] == costs[1]


class _Gossip:
    """Rounds with a step size of zero, from random rows: exchanges and nothing else."""

    def __init__(self, folder: Path, graph: str, choco: dict[str, Any]) -> None:
        parts = Parts(plan(_config(folder, graph, choco, lr=0.0)).runs[0])
        world = World(N)
        train, _ = parts.tensors(world.device, torch.float64)
        self.nodes = Nodes(world, parts.task, parts.recipe(), parts.shards, train)
        self.mix = connect(self.nodes, parts.network, parts.links, parts.compressor)
        self.strategy = parts.strategy
        self.nodes.X[:] = torch.randn(N, D, dtype=torch.float64, generator=generator(3, None, "rows"))
        self._runner = parts.objects.algorithm.start(self.nodes, Personal(), mixes_state=False, mix=self.mix)

    def run_round(self) -> torch.Tensor:
        self._runner.run_round()
        return self.nodes.X

    @property
    def consensus(self) -> float:
        return float((self.nodes.X - self.nodes.X.mean(0)).square().sum())

    @property
    def behind(self) -> float:
        """||X - Xhat||^2."""
        return float((self.nodes.X - self.nodes.rows("known")).square().sum())


@pytest.mark.slow
@compressors
def test_exchanges_keep_the_mean_and_reach_it(name: str, tmp_path: Path) -> None:
    spec, _, gamma = COMPRESSORS[name]
    gossip = _Gossip(tmp_path, "star", {"compressor": spec, "gamma": gamma})
    mean, consensus = gossip.nodes.X.mean(0), gossip.consensus
    W = torch.from_numpy(metropolis_hastings(GRAPHS["star"]))
    for _ in range(40):
        assert (gossip.run_round().mean(0) - mean).abs().max() <= 1e-12
    assert (gossip.nodes.rows("around") - W @ gossip.nodes.rows("known")).abs().max() <= 1e-12
    assert gossip.consensus < 0.4 * consensus


def test_choco_without_compression_is_local_steps_then_gossip(tmp_path: Path) -> None:
    choco = _config(tmp_path, "star", {"compressor": _spec("Identity")})  # gamma = 1
    plain = choco | {"strategy": "gossipsim.strategies.LocalThenGossip"}
    found, expected = (testing.rounds.trajectory(Parts(plan(config).runs[0]), 40) for config in (choco, plain))
    assert np.abs(np.stack(found) - np.stack(expected)).max() <= 1e-12


def _all(folder: Path, **trainer: Any) -> dict[str, Any]:
    """One experiment with a run for every compressor."""
    config = _config(folder, "star", {}, **trainer)
    specs = [{"compressor": spec, "gamma": gamma, "local_steps": 2} for spec, _, gamma in COMPRESSORS.values()]
    return config | {"grid": {"strategy": [config["strategy"] | {"params": params} for params in specs]}}


@pytest.mark.slow
def test_layout_and_recorded_bytes(tmp_path: Path) -> None:
    """The same bytes on one and three processes, and directed edges x bytes of a message x rounds of traffic."""
    prints = []
    for processes in (1, 3):
        runs = gossipsim.run(
            _all(tmp_path, steps=9, eval_every=3), processes=processes, workflow=tmp_path / "out", new=True
        ).runs
        assert [run.status for run in runs] == ["complete"] * len(COMPRESSORS)
        prints.append([testing.fingerprint(run) for run in runs])
        for name, run in zip(COMPRESSORS, runs, strict=True):
            edges, rounds = 2 * (N - 1), (0, 1, 3, 5)  # at steps 0, 3, 6, 9; the last round has one step
            assert [record["bytes_sent"] for record in run.history] == [edges * BYTES[name] * t for t in rounds]
            assert run.history[-1]["messages"] == edges * 5
    assert prints[0] == prints[1]
    assert len({one["params_sha256"] for one in prints[0]}) == len(COMPRESSORS)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["QSGD, blocks", "rank 1"])
def test_one_node_matches_the_plain_optimizer_bitwise(name: str, tmp_path: Path) -> None:
    spec, _, gamma = COMPRESSORS[name]
    compressor = spec | {"params": _for_many(spec)}
    strategy = helpers.spec("gossipsim.strategies.choco.CHOCO", compressor=compressor, gamma=gamma)
    config = helpers.config(
        helpers.spec("gossipsim.tasks.DigitsSupervisedTask", train_size=100, val_size=20),
        helpers.spec("gossipsim.models.MLP", hidden=[8]),
        helpers.spec("torch.optim.SGD", lr=0.05, momentum=0.9),
        name="one",
        workflow=str(tmp_path),
        nodes=1,
        topology="gossipsim.network.complete",
        trainer={"steps": 12, "batch_size": 8},
        grid={"strategy": [strategy, "gossipsim.strategies.LocalThenGossip"]},
    )
    choco, plain = gossipsim.run(config).runs
    assert choco.status == plain.status == "complete", choco.error
    assert choco.summary["params_sha256"] == plain.summary["params_sha256"]
    assert choco.history[-1]["bytes_sent"] == 0


def _for_many(spec: dict[str, Any]) -> dict[str, Any]:
    """Parameters for a model of a thousand: an unbiased RandK of 10 entries would be no contraction."""
    return (
        {"fraction": 0.8, "unbiased": True}
        if "k" in spec["params"] and "unbiased" in spec["params"]
        else spec["params"]
    )


def _theory(graph: str, delta: float) -> float:
    """Theorem 2 of the paper."""
    eigenvalues = np.linalg.eigvalsh(metropolis_hastings(GRAPHS[graph]))
    rho, beta = 1 - max(abs(eigenvalues[0]), abs(eigenvalues[-2])), 1 - eigenvalues[0]
    return float(rho**2 * delta / (16 * rho + rho**2 + 4 * beta**2 + 2 * rho * beta**2 - 8 * rho * delta))


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize(("spec", "delta"), [(_spec("Identity"), 1.0), (_spec("TopK", k=4), 1 / 3)])
def test_the_proved_gamma_has_the_proved_rate(spec: dict[str, Any], delta: float, graph: str, tmp_path: Path) -> None:
    """e = ||X - mean||^2 + ||X - Xhat||^2 contracts by 1 - rho^2 delta/82 per round, on average over the rounds."""
    gamma = _theory(graph, delta)
    gossip = _Gossip(tmp_path, graph, {"compressor": spec, "gamma": gamma})
    rho = 1 - np.linalg.norm(metropolis_hastings(GRAPHS[graph]) - 1 / N, 2)
    first = gossip.consensus + gossip.behind
    for t in range(1, 61):
        gossip.run_round()
        assert gossip.consensus + gossip.behind <= (1 - rho**2 * delta / 82) ** t * first


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "safe", "too_large"),
    [
        (_spec("RandK", k=2), 1 / 11, 0.8),
        (_spec("TopK", k=2), 1 / 11, 1.0),
    ],
)
def test_a_gamma_that_is_too_large_diverges_and_a_safe_one_does_not(
    spec: dict[str, Any], safe: float, too_large: float, tmp_path: Path
) -> None:
    gossip = _Gossip(tmp_path, "ring", {"compressor": spec, "gamma": safe})
    diverging = _Gossip(tmp_path, "ring", {"compressor": spec, "gamma": too_large})
    start = gossip.consensus
    for _ in range(90):
        gossip.run_round()
        diverging.run_round()
    assert gossip.consensus < 1e-2 * start
    assert diverging.consensus > 100 * start


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: CHOCO("gossipsim.compression.Sign"), "compressor must have encode, decode, nbytes"),  # type: ignore
        (lambda: CHOCO(QSGD(1), gamma=0.0), r"gamma: expected a number in \(0, 1\] or .*, got 0.0"),
        (lambda: CHOCO(QSGD(1), gamma=1.5), r"gamma: expected a number in \(0, 1\] or .*, got 1.5"),
        (
            lambda: CHOCO(QSGD(1), local_steps=0),
            "local_steps: expected an integer >= 1 or LocalSteps or a formula, got 0",
        ),
    ],
)
def test_choco_rejects_invalid_arguments(make: Callable[[], CHOCO], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        make()


def test_non_contracting_compressor_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"compressor: QSGD is not a contraction for d=12.* set unbiased to false"):
        _Gossip(tmp_path, "ring", {"compressor": _spec("QSGD", levels=1)})


@pytest.mark.parametrize(
    ("network", "message"),
    [
        ({"topology": "gossipsim.network.OnePeerExponential"}, "static|change"),
        (
            {
                "topology": "networkx.cycle_graph",
                "links": {"class": "gossipsim.network.Links", "params": {"drop": 0.1}},
            },
            "requires reliable links",
        ),
    ],
)
def test_networks_on_which_estimates_would_go_wrong_are_refused(
    network: dict[str, Any], message: str, tmp_path: Path
) -> None:
    config = _config(tmp_path, "ring", {"compressor": _spec("Sign")})
    config["network"] = {"nodes": N} | network
    with pytest.raises(gossipsim.ConfigError, match=message):
        gossipsim.run(config)
