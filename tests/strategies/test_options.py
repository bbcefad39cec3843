"""Options of the strategies against short recursions in numpy."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from scipy.stats import trim_mean

from gossipsim.optim import Scion
from gossipsim.optim.constraints import L2
from gossipsim.strategies import (
    CECA,
    OPAPC,
    SCAFFOLD,
    ClippedGossip,
    DiLoCo,
    DstoFW,
    FedAvg,
    FedFW,
    FedProx,
    GradientTracking,
    GrowingSteps,
    MultiGossip,
    RandomParticipation,
    StreamingDiLoCo,
    Teleportation,
    TrimmedMean,
)
from gossipsim.strategies.round_lengths import rounds_within
from gossipsim.testing.rounds import states
from tests.oracles.federated import drawn, everyone
from tests.strategies.rounds import LR, N, build_parts, make_centers, make_ring, run_rounds

C = make_centers()
assert_close = partial(np.testing.assert_allclose, rtol=0, atol=1e-12)


def mean(rows):
    return rows.mean(0)


def mix_nearest(rows):
    """Each row becomes the mean of all rows but the farthest."""
    return np.stack([mean(rows[np.linalg.norm(rows - row, axis=1).argsort()[:-1]]) for row in rows])


def run_server(steps=3, mu=0.0, share=1.0, lr=1.0, combine=mean):
    x = np.zeros(3)
    for t in range(4):
        X = np.tile(x, (N, 1))
        for _ in range(steps):
            X -= LR * (X - C + mu * (X - x))
        x = x + lr * (combine(X[drawn(t, share, everyone(t))]) - x)
    return np.tile(x, (N, 1))


PlainDiLoCo = partial(DiLoCo, outer_lr=0.6, outer_momentum=0.0)
SERVERS = {
    "FedAvg, epochs": (partial(FedAvg, local_epochs=3), {}),
    "FedAvg, median": (partial(FedAvg, 3, rule="median"), {"combine": partial(np.median, axis=0)}),
    "FedAvg, nnm": (partial(FedAvg, 3, nnm=True), {"combine": lambda X: mean(mix_nearest(X))}),
    "FedProx, steps": (partial(FedProx, 3, mu=0.7), {"mu": 0.7}),
    "FedProx, epochs": (partial(FedProx, local_epochs=3, mu=0.7), {"mu": 0.7}),
    "FedProx, participation": (partial(FedProx, 3, 0.6, mu=0.7), {"mu": 0.7, "share": 0.6}),
    "FedProx, no term": (partial(FedProx, 3, mu=0.0), {}),
    "FedProx, trimmed": (
        partial(FedProx, 3, mu=0.7, rule="trimmed_mean", tolerated=2),
        {"mu": 0.7, "combine": lambda X: trim_mean(X, 0.4)},
    ),
    "DiLoCo, participation": (partial(PlainDiLoCo, 3, participation=0.6), {"lr": 0.6, "share": 0.6}),
    "DiLoCo, epochs": (partial(PlainDiLoCo, local_epochs=3), {"lr": 0.6}),
    # With equal curvature, the corrections cancel in the mean.
    "SCAFFOLD, epochs": (partial(SCAFFOLD, local_epochs=3, server_lr=0.6), {"lr": 0.6}),
}


@pytest.mark.slow
@pytest.mark.parametrize(("make", "options"), SERVERS.values(), ids=SERVERS)
def test_server_methods_match_their_recursion(make, options):
    assert_close(run_rounds(make())[-1], run_server(**options))


@pytest.mark.parametrize(
    ("optimizer", "lr"),
    [
        (torch.optim.SGD, 1e-3),
        ("SGD", 1e-3),
        ({"class": "SGD", "params": {"lr": 0.6}}, 0.6),
        (lambda params: torch.optim.SGD(params, lr=0.6), 0.6),
        (lambda model: torch.optim.SGD(model.parameters(), lr=0.6), 0.6),
        (lambda net: torch.optim.SGD(net.parameters(), lr=0.6), 0.6),
        (torch.optim.SGD([torch.zeros(1)], lr=0.6), 0.6),
    ],
    ids=["class", "name", "spec", "parameters", "model", "model by another name", "object"],
)
def test_outer_optimizer_takes_every_form(optimizer, lr):
    assert_close(run_rounds(DiLoCo(3, outer_optimizer=optimizer))[-1], run_server(lr=lr))


def test_outer_optimizer_is_built_for_the_model():
    outer = DiLoCo(outer_optimizer=partial(Scion, radius=2.0)).claims.outer
    _, (_, bias_set) = outer.make(torch.nn.Linear(3, 4)).constraints()
    assert bias_set == L2(4.0)


def test_error_in_a_function_of_the_model_is_not_hidden():
    with pytest.raises(AttributeError, match="'Linear' object has no attribute 'head'"):
        DiLoCo(outer_optimizer=lambda model: model.head).claims.outer.make(torch.nn.Linear(3, 4))


@pytest.mark.parametrize("radius", [0.4, "ranked", "adaptive"])
@pytest.mark.parametrize(("tolerated", "rank"), [(None, 2), (0, 4), (1, 3), (9, 1)])
def test_clipped_gossip_chooses_its_radius(radius, tolerated, rank):
    """`rank` counts the four neighbors from the nearest."""
    X = LR * C
    differences = X - X[:, None]
    distances = np.linalg.norm(differences, axis=2) + 1e-100
    r = np.sort(distances)[:, [rank]]
    tau = {"ranked": r, "adaptive": r * np.minimum(1, r / distances)}.get(radius, radius)
    expected = X + (np.minimum(1, tau / distances)[..., None] * differences).mean(1)
    strategy = ClippedGossip(radius, tolerated=tolerated if isinstance(radius, str) else None)
    assert_close(run_rounds(strategy, 1, topology="complete")[0], expected)


def test_robust_gossip_mixes_nearest_neighbors_first():
    X = run_rounds(TrimmedMean(nnm=True), 1, topology="complete")[0]
    assert_close(X[0], trim_mean(mix_nearest(LR * C), 0.2))


@pytest.mark.parametrize("nodes", [1, 6, 7, 11])
def test_ceca_averages_a_step_within_one_period(nodes):
    class OneStep(CECA):
        def round(self, nodes, mix):
            super().round(nodes, mix)
            for node in nodes:
                node.optimizer.param_groups[0]["lr"] = 0.0

    period = max(1, (nodes - 1).bit_length())
    X = run_rounds(OneStep(), period, nodes=nodes, topology="CECA")[-1]
    assert_close(X - LR * mean(make_centers(nodes)), 0)


def test_chebyshev_gossip_applies_its_polynomial():
    values, vectors = np.linalg.eigh(make_ring())
    rho = np.abs(values[:-1]).max()
    polynomial = np.polynomial.Chebyshev.basis(4)
    P = vectors * polynomial(values / rho) @ vectors.T / polynomial(1 / rho)
    assert_close(run_rounds(MultiGossip(4, chebyshev=True), 1)[0], P @ (LR * C))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: DiLoCo(over="graph", client_weights="samples"), 'must be "equal" over a graph'),
        (lambda: DiLoCo(over="graph", error_feedback=True), "error_feedback needs"),
        (lambda: DiLoCo(over="graph", participation=0.5), "participation needs"),
        (lambda: DiLoCo(outer_optimizer="Adma"), "Adam"),
        (lambda: DiLoCo(outer_optimizer="Adam", outer_lr=0.1), "replaces outer_lr"),
        (lambda: FedAvg(3, local_epochs=2), "only one"),
        (lambda: FedAvg(nnm=True, client_weights="samples"), "robust rule"),
        (lambda: FedAvg(tolerated=2), "no effect"),
        (lambda: ClippedGossip(1.0, tolerated=1), "tolerated needs"),
        (lambda: GradientTracking(momentum=0.5, sarah=2), "must be 0"),
        (lambda: OPAPC(L=1.0, mu=2.0), "at most L"),
        (lambda: StreamingDiLoCo(3, delay=3), "below local_steps"),
        (lambda: GrowingSteps(first=3, most=2), "at least first"),
        (lambda: rounds_within(FedAvg(lambda t: -t), 5, 0), "got 0 for round 0"),
    ],
)
def test_conflicting_options_are_rejected(make, message):
    with pytest.raises(ValueError, match=message):
        make()


def find_vertices(G):
    """The oracle of a round ball, whose vertex shows every error in the direction."""
    return -2 * G / np.linalg.norm(G, axis=1, keepdims=True)


def test_fedfw_with_a_given_step_and_an_estimated_penalty():
    X = Y = M = 0 * C
    penalty = np.linalg.norm(C, axis=1).mean() / (2 * N) / 4
    for t, rows in enumerate(run_rounds(FedFW(step_size=0.3, augmented=True, stochastic=True), constrained=True)):
        M = M + 4 / (t + 8) ** (2 / 3) * (X - C - M)
        Y = Y + penalty * (X - mean(X))
        X = 0.7 * X + 0.3 * find_vertices(M / N + (t + 9) ** 0.5 * penalty * (X - mean(X)) + Y)
        assert_close(rows, X)


def test_dstofw_with_full_batches_tracks_the_gradient():
    X = D = G = 0 * C
    for rows in run_rounds(DstoFW(step_size=0.3, period=3), constrained=True):
        D = make_ring() @ (D + X - C - G)
        G = X - C
        X = 0.7 * make_ring() @ X + 0.3 * find_vertices(D)
        assert_close(rows, X)


def test_opapc_with_a_polynomial_of_degree_three():
    Q = np.eye(11) - make_ring(11)
    values, vectors = np.linalg.eigh(Q)
    polynomial = np.polynomial.Chebyshev.basis(3, domain=values[[1, -1]])
    P = np.eye(11) - vectors * polynomial(values) @ vectors.T / polynomial(0)
    largest = 1 + 1 / abs(polynomial(0))
    eta = 1 / (4 * 2.0 * np.sqrt(0.1 * largest / (2 - largest)) / 2)
    half_step = eta * make_centers(11) / (1 + 0.2 * eta)
    expected = half_step - P @ half_step / (largest * (1 + 0.2 * eta))
    assert_close(run_rounds(OPAPC(L=2.0, mu=0.2), 1, nodes=11)[0], expected)


@pytest.mark.parametrize("strategy", [Teleportation(N), RandomParticipation(1.0)])
def test_exchanges_with_their_own_matrix_take_time(strategy):
    ((_, mix),) = states(build_parts(compute=1.0, latency=0.25), 1, strategy=strategy)
    assert mix.clock.now == 1.25
