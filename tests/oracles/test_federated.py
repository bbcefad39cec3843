"""Federated algorithms and random participation, held to the recursions of :mod:`tests.oracles.federated`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import gossipsim
import gossipsim.strategies
from gossipsim import testing
from gossipsim.network import among
from gossipsim.network.spectrum import as_matrix
from tests import helpers
from tests.oracles.federated import (
    ETA,
    GRAPHS,
    METHODS,
    STEPS,
    Array,
    N,
    absences,
    awake_in,
    brief,
    coin,
    drawn,
    everyone,
    noloco,
    play,
    restricted,
    spec,
    with_absences,
)
from tests.oracles.quadratics import D, metropolis_hastings, optimum, problem


@pytest.mark.parametrize(
    ("method", "graph"),
    [(method, "ring") for method in METHODS] + [("Scaffnew", "star"), ("random participation", "star")],
)
def test_federated_trajectories_match_their_recursions(method: str, graph: str, tmp_path: Path) -> None:
    strategy, recursion = METHODS[method]
    X = play(tmp_path, strategy, graph=graph).parameters()
    assert np.abs(X - recursion(STEPS, everyone, graph)).max() <= 1e-10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "steps"),
    [
        ("FedAvg, 4 steps of a half", 7),
        ("FedAvg, one node", 62),
        ("DiLoCo", 62),
        ("DiLoCo, AdamW, graph", 22),
        ("SCAFFOLD", 62),
        ("SCAFFOLD of a half", 7),
        ("Scaffnew", 22),
        ("Scaffnew, server", 62),
        ("random participation", 62),
    ],
)
def test_trajectories_with_absent_nodes_match_their_recursions(method: str, steps: int, tmp_path: Path) -> None:
    """While they are, and long after they are back; a round is one step or several."""
    strategy, recursion = METHODS[method]
    X = play(tmp_path, strategy, steps, **with_absences()).parameters()
    assert np.abs(X - recursion(steps, absences, "ring")).max() <= 1e-10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "links"),
    [
        (spec("SCAFFOLD", local_steps=3, server_lr=0.8, participation=0.5), with_absences()),
        (spec("Scaffnew", probability=0.3), with_absences()),
        (spec("Scaffnew", probability=0.2, over="server"), with_absences()),
    ],
    ids=brief,
)
def test_exact_methods_reach_the_optimum(strategy: dict[str, Any], links: dict[str, Any], tmp_path: Path) -> None:
    """Also after nodes have been away: what they kept still adds up."""
    run = play(tmp_path, strategy, 330, **links)
    assert np.abs(run.parameters() - optimum(N)).max() <= 1e-10
    assert abs(run.history[-1]["suboptimality"]) <= 1e-12


@pytest.mark.slow(only=["DiLoCo-5-0.5"])
@pytest.mark.parametrize(
    "strategy",
    [
        spec("FedAvg", local_steps=5),
        spec("DiLoCo", local_steps=5, outer_momentum=0.5),
        spec("DiLoCo", local_steps=5, outer_lr=1.1, outer_momentum=0.4, nesterov=False),
    ],
    ids=brief,
)
def test_fixed_point_of_local_steps(strategy: dict[str, Any], tmp_path: Path) -> None:
    """x = mean_i (Q_i x + (I - Q_i) x_i*) with Q_i = (I - eta H_i)^5, away from the optimum."""
    A, b = problem(N)
    H = np.einsum("nmd,nme->nde", A, A)
    own = np.linalg.solve(H, np.einsum("nmd,nm->nd", A, b)[:, :, None])
    pull = np.eye(D) - np.linalg.matrix_power(np.eye(D) - ETA * H, 5)
    expected = np.linalg.solve(pull.sum(0), (pull @ own).sum(0))[:, 0]
    X = play(tmp_path, strategy, 300).parameters()
    assert np.abs(X - expected).max() <= 1e-10
    assert np.abs(expected - optimum(N)).max() > 1e-2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "other", "graph", "tolerance"),
    [
        (spec("DiLoCo", local_steps=3, over="graph"), spec("DiLoCo", local_steps=3), "complete", 1e-12),
        (spec("SCAFFOLD", local_steps=1), spec("AllReduce"), "ring", 1e-13),
    ],
    ids=brief,
)
def test_equivalent_methods_agree(
    strategy: dict[str, Any], other: dict[str, Any], graph: str, tolerance: float, tmp_path: Path
) -> None:
    X, Y = (play(tmp_path, one, 60, graph).parameters() for one in (strategy, other))
    assert np.abs(X - Y).max() <= tolerance


def _edges(graph: str, members: Array) -> int:
    return 2 * sum(bool(members[u] and members[v]) for u, v in GRAPHS[graph].edges)


@pytest.mark.slow
def test_noloco_is_diloco_over_random_pairs(tmp_path: Path) -> None:
    strategy = spec("DiLoCo", local_steps=4, outer_momentum=0.3, nesterov=False, over="graph")
    X = play(tmp_path, strategy, 100, topology="gossipsim.network.RandomMatching").parameters()
    assert np.abs(X - noloco(100, 4, 0.7, 0.3)).max() <= 1e-12


ROUNDS = -(-STEPS // 4)  # of four steps: the last is shorter
COINS = sum(coin(step, 0.3) for step in range(1, STEPS)) + 1  # the last step ends with an exchange


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "messages", "rows"),
    [
        (spec("FedAvg", local_steps=4), 2 * N * ROUNDS, 1),
        (spec("FedAvg", local_steps=4, participation=0.4), 2 * 2 * ROUNDS, 1),
        (spec("DiLoCo", local_steps=4), 2 * N * ROUNDS, 1),
        (spec("SCAFFOLD", local_steps=4), 2 * N * ROUNDS, 2),
        (spec("SCAFFOLD", local_steps=4, participation=0.3), 2 * 2 * ROUNDS, 2),
        (spec("Scaffnew", probability=0.3), _edges("star", everyone(0)) * COINS, 1),
        (spec("Scaffnew", probability=0.3, over="server"), 2 * N * COINS, 1),
        (
            spec("RandomParticipation", probability=0.3),
            sum(_edges("star", awake_in(t, 0.3, everyone(t))) for t in range(STEPS)),
            1,
        ),
    ],
    ids=brief,
)
def test_federated_traffic_matches_the_expected_counts(
    strategy: dict[str, Any], messages: int, rows: int, tmp_path: Path
) -> None:
    last = play(tmp_path, strategy, graph="star").history[-1]
    assert last["messages"] == messages
    assert last["bytes_sent"] == messages * rows * D * 8


@pytest.mark.slow
@pytest.mark.parametrize("probability", [0.3, 0.9])
def test_expected_traffic_of_random_participation(probability: float) -> None:
    strategy = gossipsim.strategies.RandomParticipation(probability)
    expected = strategy.claims.messages_per_exchange(N, 2 * GRAPHS["ring"].number_of_edges())
    found = [_edges("ring", awake_in(t, probability, everyone(t))) for t in range(4000)]
    assert strategy.claims.random_traffic
    assert abs(np.mean(found) - expected) <= 4 * np.std(found) / np.sqrt(len(found))


@pytest.mark.slow
def test_dropped_messages_of_random_participation_count_as_sent(tmp_path: Path) -> None:
    """What is dropped on the way is counted, and its weight stays with the receiver: the mean is that of the steps."""
    links = {"class": "gossipsim.network.Links", "params": {"drop": 0.4}}
    strategy = spec("RandomParticipation", probability=0.6)
    last = play(tmp_path, strategy, 50, links=links).history[-1]
    assert last["messages"] == sum(_edges("ring", awake_in(t, 0.6, everyone(t))) for t in range(50))


def test_weights_are_restricted_to_awake_nodes() -> None:
    W, awake = metropolis_hastings(GRAPHS["star"]), np.array([True, False, True, True, False])
    found = among(as_matrix(W), awake).toarray()
    assert np.abs(found - restricted(W, awake)).max() <= 1e-15
    assert np.array_equal(found, found.T)
    assert np.array_equal(found[~awake], np.eye(N)[~awake])


def test_simulated_time_of_a_server_with_partial_participation(tmp_path: Path) -> None:
    """Those who are drawn begin when the server is done with the last round, and it waits for the slowest of them."""
    seconds, latency, size = np.array([1.0, 2.0, 1.0, 5.0, 3.0]), 0.25, D * 8 / 96.0
    links = {"class": "gossipsim.network.Links", "params": {"compute": 0, "latency": latency, "bandwidth": 96.0}}
    compute = {"class": "gossipsim.network.durations.PerNode", "params": {"values": seconds.tolist()}}
    links["params"]["compute"] = compute
    now, free = 0.0, np.zeros(N)
    for t in range(10):
        S = drawn(t, 0.5, everyone(t))
        free[S] = np.maximum(free[S], now) + (latency + size) + 3 * seconds[S]
        now = free[S].max() + latency + size
    last = play(tmp_path, spec("FedAvg", local_steps=3, participation=0.5), 30, links=links).history[-1]
    assert last["sim_time"] == pytest.approx(now, abs=1e-12)


@pytest.mark.slow
def test_random_participation_waits_only_for_awake_neighbors(tmp_path: Path) -> None:
    """A node waits for those of its neighbours that are awake, and only where it is."""
    links = {"class": "gossipsim.network.Links", "params": {"compute": 1.0, "latency": 0.5}}
    time = np.zeros(N)
    for t in range(40):
        S = awake_in(t, 0.5, everyone(t))
        time[S] += 1.0
        before = time.copy()
        for u, v in GRAPHS["ring"].edges:
            if S[u] and S[v]:
                time[u], time[v] = max(time[u], before[v] + 0.5), max(time[v], before[u] + 0.5)
    last = play(tmp_path, spec("RandomParticipation"), 40, links=links).history[-1]
    assert last["sim_time"] == pytest.approx(time.max(), abs=1e-12)


@pytest.mark.slow
def test_the_server_is_the_same_on_every_process() -> None:
    """Also where nodes come and go, and with a process that hosts nobody."""
    config = helpers.config(
        helpers.spec("gossipsim.tasks.QuadraticTask", dim=D, noise=0.1),
        optimizer=helpers.spec("torch.optim.SGD", lr=ETA, momentum=0.9),
        name="server",
        trainer={"steps": 40, "batch_size": 2, "init": "independent", "log_every": 10},
        network={"nodes": N, **with_absences()},
        strategy=METHODS["SCAFFOLD of a half"][0],
    )
    testing.layout(config, processes=(1, 4))


@pytest.mark.slow
def test_scaffold_corrects_local_oracles(tmp_path: Path) -> None:
    """Frank-Wolfe on f_i = (x - b_i)^2/2, b = (0, 0, 3), in [-5, 5]: the mean 1, where FedAvg stops at about 0."""
    np.savez(tmp_path / "scalar.npz", A=np.ones((3, 1, 1)), b=np.array([[0.0], [0.0], [3.0]]))
    ball = {"class": "gossipsim.optim.constraints.Linf", "params": {"radius": 5.0}}
    config = helpers.config(
        helpers.spec("gossipsim.tasks.QuadraticTask", path=str(tmp_path / "scalar.npz")),
        helpers.spec("gossipsim.models.Vector", dim=1),
        helpers.spec("gossipsim.optim.FrankWolfe", constraint=ball),
        name="oracles",
        nodes=3,
        trainer={"steps": 200, "batch_size": None, "dtype": "float64", "eval_every": None, "log_every": 200},
        grid={"strategy": [spec("SCAFFOLD", local_steps=2), spec("FedAvg", local_steps=2)]},
    )
    corrected, local = (run.parameters() for run in gossipsim.run(config, workflow=tmp_path / "out").runs)
    last_step = 10 * 2 / (200 + 1)
    assert np.abs(corrected - 1).max() <= last_step
    assert np.abs(local).max() <= last_step


@pytest.mark.slow
def test_scaffnew_is_as_fast_as_its_theory(tmp_path: Path) -> None:
    """|X - X*|^2 shrinks per step at least by 1 - min(1 - (1 - eta mu)^2, p^2 (1 - lambda_2)/2)."""
    A, _ = problem(N)
    curvatures = np.linalg.eigvalsh(np.einsum("nmd,nme->nde", A, A))
    assert 2 / (curvatures.max() + curvatures.min()) >= ETA
    lambda_2 = np.linalg.eigvalsh(metropolis_hastings(GRAPHS["ring"]))[-2]
    for p in (0.2, 0.5):
        promised = 1 - min(1 - (1 - ETA * curvatures.min()) ** 2, p**2 * (1 - lambda_2) / 2)
        early, late = (
            ((play(tmp_path, spec("Scaffnew", probability=p), T).parameters() - optimum(N)) ** 2).sum()
            for T in (50, 150)
        )
        assert (late / early) ** (1 / 100) <= promised


@pytest.mark.parametrize(
    ("name", "params", "message"),
    [
        ("FedAvg", {"local_steps": 0}, "local_steps: expected an integer >= 1 or LocalSteps or a formula, got 0"),
        ("FedAvg", {"participation": 0.0}, r"participation: expected a number in \(0, 1\], got 0.0"),
        ("FedAvg", {"participation": 1.5}, r"participation: expected a number in \(0, 1\], got 1.5"),
        ("DiLoCo", {"local_steps": -1}, "local_steps: expected an integer >= 1 or LocalSteps or a formula, got -1"),
        ("DiLoCo", {"over": "ring"}, 'over: expected one of "server", "graph", got "ring"'),
        ("DiLoCo", {"over": "graph", "client_weights": "samples"}, 'client_weights must be "equal" over a graph'),
        ("DiLoCo", {"outer_lr": 0.0}, "outer_lr: expected a number > 0, got 0.0"),
        ("DiLoCo", {"outer_lr": float("nan")}, "outer_lr: expected a number > 0, got NaN"),
        ("DiLoCo", {"outer_momentum": 1.0}, r"outer_momentum: expected a number in \[0, 1\), got 1.0"),
        ("DiLoCo", {"outer_optimizer": "AdamV"}, "outer_optimizer: 'AdamV' is not the name of an optimizer"),
        ("DiLoCo", {"outer_optimizer": {"lr": 0.1}}, "outer_optimizer must be a class, a function, a name or a spec"),
        ("DiLoCo", {"over": "graph", "participation": 0.5}, 'participation needs over="server"'),
        ("FedAvg", {"local_steps": 5, "local_epochs": 2}, "local_epochs replaces local_steps"),
        ("DiLoCo", {"outer_optimizer": torch.optim.AdamW, "outer_lr": 0.1}, "outer_optimizer replaces outer_lr"),
        ("SCAFFOLD", {"local_steps": 0}, "local_steps: expected an integer >= 1 or LocalSteps or a formula, got 0"),
        ("SCAFFOLD", {"server_lr": -1.0}, "server_lr: expected a number > 0, got -1.0"),
        ("SCAFFOLD", {"participation": 0.0}, "participation: expected a number in"),
        ("Scaffnew", {"probability": 0.0}, r"probability: expected a number in \(0, 1\], got 0.0"),
        ("Scaffnew", {"over": "complete"}, 'over: expected one of "graph", "server", got "complete"'),
        ("RandomParticipation", {"probability": 1.1}, "probability: expected a number in"),
    ],
)
def test_federated_strategies_reject_invalid_parameters(name: str, params: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        getattr(gossipsim.strategies, name)(**params)
