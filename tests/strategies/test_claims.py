"""How claims depend on the options of a strategy, and what plans and warnings derive from them."""

from __future__ import annotations

import math
from functools import partial
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import torch

from gossipsim.compression import TopK
from gossipsim.network import Network
from gossipsim.optim.constraints import L1
from gossipsim.strategies import (
    ADPSGD,
    CHOCO,
    DSGD,
    EXTRA,
    GTSARAH,
    KGT,
    LTADMM,
    OPAPC,
    SCAFFOLD,
    AllReduce,
    Claims,
    ClippedGossip,
    DecentLaM,
    DeFW,
    DeMuon,
    DiLoCo,
    DmSGD,
    DstoFW,
    FedAvg,
    FedFW,
    FedProx,
    GradientTracking,
    GrowingSteps,
    LocalOnly,
    LocalThenGossip,
    MoTEF,
    MultiGossip,
    NoLoCo,
    PushDIGing,
    PushSum,
    QGDSGDm,
    RandomParticipation,
    Scaffnew,
    StreamingDiLoCo,
    Teleportation,
    convergence_rate,
    stability_limit,
)
from gossipsim.strategies.round_lengths import predict_round_steps, rounds_within, steps_after_rounds, steps_per_round
from gossipsim.strategies.strategy import claims_of
from tests.oracles.federated import coin
from tests.strategies.rounds import LR, N, make_centers, make_ring, run_rounds

GROWING = GrowingSteps(first=1, growth=2, every=2, most=4)
GOSSIP = {"connected", "doubly_stochastic"}
PARTIAL = {"exact": False, "characteristic": None, "full_participation": False}


def name_strategy(value):
    return value.func.__name__ if isinstance(value, partial) else None


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        AllReduce,
        LocalOnly,
        partial(FedAvg, 3),
        FedProx,
        partial(SCAFFOLD, 3, server_lr=0.6),
        partial(DiLoCo, 3),
        partial(DiLoCo, 3, over="graph"),
        partial(NoLoCo, 3),
        partial(KGT, 3, outer_lr=0.6),
        partial(LTADMM, 3, penalty=0.4),
        partial(QGDSGDm, 0.7, mu=0.4),
        partial(QGDSGDm, 0.7, mu=0.4, nesterov=True),
        partial(DmSGD, 0.7),
        partial(DecentLaM, 0.7),
        partial(GradientTracking, "diging", momentum=0.7),
        partial(GradientTracking, "semi", momentum=0.7),
        partial(GradientTracking, "atc", momentum=0.7),
        partial(MultiGossip, 3),
        partial(RandomParticipation, 1.0),
        PushSum,
        PushDIGing,
    ],
    ids=name_strategy,
)
def test_rounds_follow_the_characteristic_polynomial(make):
    strategy = make()
    changes = np.diff(run_rounds(strategy, 8), axis=0)  # differences do not contain the fixed point
    eigenvalues, vectors = np.linalg.eigh(make_ring())
    for w, vector in zip(eigenvalues, vectors.T, strict=True):
        residual = np.convolve(changes[..., 0] @ vector, strategy.claims.characteristic(w, LR), mode="valid")
        np.testing.assert_allclose(residual, 0, atol=1e-12)


@pytest.mark.parametrize("strategy", [QGDSGDm(0.7, mu=0.4), DmSGD(0.7), DeMuon(0.7), MoTEF(momentum=0.7)])
def test_one_node_follows_the_claimed_update(strategy):
    x = state = np.zeros((1, 3))
    update = strategy.claims.single_node_start or strategy.claims.single_node_update
    for X in run_rounds(strategy, nodes=1):
        direction, state = update(state, x - make_centers(1))
        x = x - LR * direction
        np.testing.assert_allclose(X, x, atol=1e-12)
        update = strategy.claims.single_node_update


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (AllReduce, {"exact": True, "by_samples": False}),
        (partial(AllReduce, "samples"), {"exact": None, "exact_lmo": None, "by_samples": True}),
        (FedAvg, {"exact": True, "by_samples": False, "full_participation": True, "keeps_feasible": True}),
        (partial(FedAvg, 2), {"exact": False}),
        (partial(FedAvg, GROWING), {"characteristic": None}),
        (partial(FedAvg, client_weights="samples"), {"exact": None, "by_samples": True}),
        (partial(FedAvg, participation=0.5), PARTIAL),
        (partial(FedAvg, local_epochs=1), PARTIAL),
        (partial(LocalThenGossip, local_epochs=1), PARTIAL),
        (partial(FedAvg, nnm=True), {"exact": False, "characteristic": None, "keeps_feasible": False}),
        (FedProx, {"closure": True}),
        (partial(FedProx, 2, mu=0.0), {"closure": True}),
        (partial(FedProx, 2), {"closure": False, "characteristic": None}),
        (partial(DiLoCo, 1), {"exact": True, "by_samples": False, "full_participation": True, "messages": None}),
        (partial(DiLoCo, 2), {"exact": False, "over": "server", "keeps_feasible": False}),
        (partial(DiLoCo, 2, 1.0, 0.0), {"keeps_feasible": True}),
        (partial(DiLoCo, 2, 1.1, 0.0), {"keeps_feasible": False}),
        (partial(DiLoCo, 1, client_weights="samples"), {"exact": None, "by_samples": True}),
        (partial(DiLoCo, 1, outer_optimizer="Adam"), {"exact": None}),
        (partial(DiLoCo, 1, over="graph"), {"exact": False, "over": "graph", "needs": GOSSIP}),
        (partial(DiLoCo, 1, participation=0.5), PARTIAL),
        (partial(DiLoCo, local_epochs=1), PARTIAL),
        (SCAFFOLD, {"exact": True, "by_samples": False, "full_participation": True}),
        (partial(SCAFFOLD, GROWING), {"characteristic": None}),
        (partial(SCAFFOLD, client_weights="samples"), {"exact": None, "by_samples": True}),
        (partial(SCAFFOLD, participation=0.5), PARTIAL | {"exact": True}),
        (partial(SCAFFOLD, local_epochs=1), PARTIAL | {"exact": True}),
        (StreamingDiLoCo, {"exact": False, "needs": {"reliable"}, "by_samples": False}),
        (partial(StreamingDiLoCo, 1, delay=0, over="graph"), {"exact": None, "needs": GOSSIP}),
        (partial(StreamingDiLoCo, outer_momentum=0.0), {"keeps_feasible": True}),
        (partial(StreamingDiLoCo, outer_momentum=0.0, compressor=TopK(k=1)), {"keeps_feasible": False}),
        (Scaffnew, {"needs": GOSSIP | {"symmetric"}}),
        (partial(Scaffnew, over="server"), {"needs": set()}),
        (partial(RandomParticipation, 1.0), {"random_traffic": False, "full_participation": True}),
        (partial(RandomParticipation, 0.5), PARTIAL | {"random_traffic": True}),
        (GradientTracking, {"tolerates_delays": True, "single_node_update": None}),
        (partial(GTSARAH, 3), {"tolerates_delays": False, "sarah": 3}),
        (DeFW, {"tolerates_delays": False}),
        (DstoFW, {"sarah": 1}),
        (partial(FedFW, collective="direct"), {"collective": "direct", "sends_atoms": False}),
        (partial(OPAPC, L=2.0, mu=2.0), {"exact": True}),
        (
            partial(MultiGossip, 3, chebyshev=True),
            {"sends": 3, "needs": GOSSIP | {"symmetric"}, "keeps_feasible": False},
        ),
    ],
    ids=name_strategy,
)
def test_claims_follow_the_options(make, expected):
    strategy = make()
    assert {name: getattr(strategy.claims, name) for name in expected} == expected


def test_claims_of_a_users_strategy():
    assert claims_of(object()) == Claims()
    for given, needs in (("tree", {"tree"}), (["tree"], {"tree"}), (None, set())):
        assert claims_of(SimpleNamespace(claims={"needs": given})).needs == needs


def test_defenses_state_their_tolerance():
    assert FedAvg().attack_tolerance is None
    assert ClippedGossip(1.0).attack_tolerance is None
    assert ClippedGossip("ranked").attack_tolerance == (None, 3)
    assert ClippedGossip("ranked", tolerated=3).attack_tolerance == (3, 5)
    assert FedAvg(rule="trimmed_mean", tolerated=3).attack_tolerance == (3, 7)


@pytest.mark.parametrize(
    ("make", "messages"),
    [
        (DSGD, 30),
        (LocalOnly, 0),
        (DiLoCo, 20),
        (partial(DiLoCo, participation=0.3), 6),
        (partial(FedAvg, participation=0.3), 6),
        (partial(SCAFFOLD, participation=0.3), 6),
        (partial(AllReduce, collective="ring"), 18),
        (partial(RandomParticipation, 0.5), 7.5),
        (partial(Teleportation, 4), 8 + 4 * 0.9),  # a ring of four, and the rows that move to another node
    ],
    ids=name_strategy,
)
def test_messages_of_ten_nodes_with_thirty_edges(make, messages):
    strategy = make()
    assert strategy.claims.messages_per_exchange(10, 30) == pytest.approx(messages)


def test_message_bytes_in_both_directions():
    shapes = [torch.Size([2, 5])]
    sparse = TopK(k=1).nbytes(10, 8, shapes)
    assert PushDIGing().claims.count_message_bytes(shapes, 8, None) == (168, 168)
    assert CHOCO(TopK(k=1)).claims.count_message_bytes(shapes, 8, None) == (sparse, sparse)
    assert SCAFFOLD().claims.count_message_bytes(shapes, 8, TopK(k=1)) == (2 * sparse, 160)
    assert Claims(over="server").count_message_bytes(shapes, 8, TopK(k=1)) == (sparse, sparse)
    atoms = FedFW().claims.for_run(Network(N, nx.cycle_graph(N)), [L1(1.0)])
    assert atoms.count_message_bytes(shapes, 8, None) == (12, 80)


@pytest.mark.parametrize(
    ("collective", "compressed"), [("ring", None), ("tree", None), ("direct", None), ("server", "server")]
)
def test_compressed_rows_are_not_summed_on_their_way(collective, compressed):
    assert AllReduce(collective=collective).claims.with_compression().collective == compressed


@pytest.mark.parametrize(("graph", "sends"), [(nx.empty_graph(1), 1), (nx.empty_graph(4), 1), (nx.cycle_graph(6), 2)])
def test_opapc_sends_the_root_of_the_condition_number(graph, sends):
    claims = OPAPC().claims.for_run(Network(len(graph), graph), [None])
    assert (claims.sends, claims.compressor) == (sends, None)


def test_a_parameter_belongs_to_the_fragment_with_its_middle():
    shapes = [torch.Size([size]) for size in (6, 6, 2, 14, 2)]
    claims = StreamingDiLoCo(fragments=3, delay=4).claims
    assert claims.parts(shapes) == [shapes[:2], shapes[2:3], shapes[3:]]
    assert [claims.fragments.delay_within(steps) for steps in (3, 9)] == [2, 4]
    assert Claims().parts(shapes) == [shapes]


@pytest.mark.parametrize(
    ("local_steps", "lengths"),
    [
        (3, [3, 3, 3]),
        (GROWING, [1, 1, 3, 3, 4, 4]),
        (GrowingSteps(first=2, most=2), [2, 2]),
        ("=0.8*round", [1, 1, 2, 2, 3]),
    ],
)
def test_rounds_are_counted_from_the_local_steps(local_steps, lengths):
    strategy = LocalThenGossip(local_steps)
    assert [predict_round_steps(strategy, t) for t in range(len(lengths))] == lengths
    assert rounds_within(strategy, sum(lengths), 0) == len(lengths)
    assert steps_after_rounds(strategy, sum(lengths) - 1) == lengths[-1] - 1
    assert steps_per_round(strategy) == (3 if local_steps == 3 else None)


def test_rounds_without_local_steps():
    for strategy in (EXTRA(), SimpleNamespace(local_steps=0)):
        assert rounds_within(strategy, 7, 0) is None
        assert steps_after_rounds(strategy, 7) == 0
    assert predict_round_steps(EXTRA(), 0) == 1
    for strategy in (Scaffnew(), ADPSGD(), SimpleNamespace(round=lambda: None, local_steps=2)):
        assert predict_round_steps(strategy, 0) is None


def test_scaffnew_counts_its_first_coins_and_estimates_the_others():
    rounds = np.cumsum([coin(step, 0.3) for step in range(1, 1001)])
    assert [rounds_within(Scaffnew(0.3), steps, 0) for steps in range(1, 21)] == rounds[:20].tolist()
    assert rounds_within(Scaffnew(0.3), 1100, 0) == rounds[-1] + 30


def test_rate_ignores_one_root_of_the_conserved_mean():
    assert convergence_rate(lambda w, a: np.poly([1, a]), [1.0], 0.4) == pytest.approx(0.4)
    assert convergence_rate(lambda w, a: np.poly([1, a]), [0.5], 0.4) == pytest.approx(1)
    assert convergence_rate(lambda w, a: np.poly([1, 1]), [1.0], 0.4) == pytest.approx(1)


@pytest.mark.parametrize(("root", "limit"), [(lambda a: a / 30, 30), (lambda a: 0.5, math.inf), (lambda a: 1, 0)])
def test_stability_limit_is_where_a_root_reaches_one(root, limit):
    assert stability_limit(lambda w, a: (1, -root(a)), [0.5]) == pytest.approx(limit, rel=1e-8)


@pytest.mark.parametrize("half", [4, 16, 500])
def test_small_stability_limits_are_found(half):
    """DIGing on the complete bipartite graph, whose Metropolis-Hastings weights have three eigenvalues."""
    smallest = (1 - half) / (1 + half)
    characteristic = GradientTracking("diging").claims.characteristic
    limit = stability_limit(characteristic, [1.0, 1 / (1 + half), smallest])
    assert limit == pytest.approx((1 + smallest) ** 2 / 2, rel=1e-6)
