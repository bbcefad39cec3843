"""Finite-time consensus: the product of one period is the averaging matrix, for every supported n and k."""

import math

import networkx as nx
import numpy as np
import pytest

from gossipsim import network
from gossipsim.network import BaseGraph, HyperHypercube, MetropolisHastings, Network, Own, SimpleBaseGraph, exact_after
from tests.covering import cover_pairs

SIZES = range(1, 33)
PEERS = [1, 2, 3, 4]


def period(topology, weights=None):
    net = Network(topology.n, topology, weights)
    return [net.matrix(t) for t in range(net.period)]


def product(rounds):
    reached = np.eye(rounds[0].shape[0])
    for W in rounds:
        reached = W @ reached
    return reached


def smooth(n, bound):
    """Whether n has no prime factor above `bound`, by trial division."""
    prime = 2
    while n > 1:
        if n % prime == 0:
            if prime > bound:
                return False
            n //= prime
        else:
            prime += 1
    return True


@pytest.mark.slow
@pytest.mark.parametrize(("n", "k", "make"), cover_pairs(SIZES, PEERS, [BaseGraph, SimpleBaseGraph]))
def test_base_graph_is_exact_after_its_period(n, k, make):
    rounds = period(make(n, k), Own())
    assert np.abs(product(rounds) - 1 / n).max() < 1e-12
    for W in rounds:
        dense = W.toarray()
        assert np.array_equal(dense, dense.T)
        np.testing.assert_allclose(dense.sum(axis=1), 1, atol=1e-14)
        assert dense.min() >= 0
        assert (np.count_nonzero(dense, axis=1) - 1).max() <= k
    assert n == 1 or len(rounds) <= 2 * math.log(n, k + 1) + 2  # Theorem 1


@pytest.mark.slow
@pytest.mark.parametrize("make", [BaseGraph, SimpleBaseGraph])
@pytest.mark.parametrize("n", SIZES)
def test_base_graph_repeats_and_needs_all_its_rounds(n, make):
    topology = make(n)
    net = Network(n, topology, Own())
    assert net.period == topology.period
    certificate = net.certificate()
    assert certificate["connected"]
    assert certificate["slem"] == 0
    if net.period > 1:
        assert certificate["exact_after"] == net.period
    assert net.matrix(1) is net.matrix(1 + net.period)


@pytest.mark.parametrize(
    ("n", "rounds"),
    [
        (25, [9, 6, 5, 2]),
        (5, [5, 3, 3, 1]),  # 4 + 1: 2 + 1 + 2; 3 + 2: 1 + 1 + 1; 4 + 1: 1 + 1 + 1; a clique
        (6, [4, 2, 2, 2]),  # 2 x Base-2 of 3 nodes, not the 5 rounds of 4 + 2
        (7, [5, 4, 3, 3]),
        (16, [4, 4, 2, 2]),  # k = 2: 9 + 6 + 1 would do 5, but 16 is a power of two
    ],
)
def test_known_numbers_of_rounds(n, rounds):
    assert [BaseGraph(n, k).period for k in PEERS] == rounds


@pytest.mark.parametrize(
    ("n", "rounds"),
    [
        (3, [3, 1, 1, 1]),
        (6, [5, 2, 2, 2]),  # k = 1: 4 + 2, where the Base-2 graph takes out the 2
        (12, [7, 3, 2, 2]),
        (25, [9, 6, 5, 2]),
        (28, [9, 7, 5, 5]),  # 16 + 8 + 4, 27 + 1, 16 + 3 x 4, 25 + 3: each finds its mean, lends once and settles
    ],
)
def test_known_numbers_of_rounds_of_the_simple_graph(n, rounds):
    assert [SimpleBaseGraph(n, k).period for k in PEERS] == rounds


@pytest.mark.slow
@pytest.mark.parametrize("k", PEERS)
def test_base_graph_is_never_longer_than_the_simple_one(k):
    both = [(BaseGraph(n, k).period, SimpleBaseGraph(n, k).period) for n in range(1, 65)]
    assert all(base <= simple for base, simple in both)
    assert any(base < simple for base, simple in both)


@pytest.mark.slow
@pytest.mark.parametrize("k", PEERS)
@pytest.mark.parametrize("n", SIZES)
def test_hyper_hypercube(n, k):
    if not smooth(n, k + 1):
        with pytest.raises(ValueError, match=rf"at most k \+ 1 = {k + 1}, got n = {n}"):
            HyperHypercube(n, k)
        return
    topology = HyperHypercube(n, k)
    rounds = period(topology)
    assert np.abs(product(rounds) - 1 / n).max() < 1e-12
    assert exact_after(rounds) == (topology.period if n > 1 else 0)
    for t in range(topology.period):
        assert all(
            nx.density(topology.graph(t).subgraph(group)) in (0, 1) and len(group) <= k + 1
            for group in nx.connected_components(topology.graph(t))
        )
    sizes = [len(max(nx.connected_components(topology.graph(t)), key=len)) for t in range(topology.period)]
    assert math.prod(sizes) == n


def test_hyper_hypercube_takes_the_fewest_rounds():
    assert HyperHypercube(16, k=15).period == 1
    assert HyperHypercube(64, k=3).period == 3
    assert HyperHypercube(36, k=8).period == 2  # 9 x 4 or 6 x 6


def test_hyper_hypercube_is_the_hypercube_of_one_dimension_per_round():
    topology = HyperHypercube(16)
    union = nx.compose_all([topology.graph(t) for t in range(4)])
    assert set(union.edges) == set(network.hypercube(16).edges)


def test_other_weights_on_a_base_graph_warn():
    needs = frozenset({"connected", "doubly_stochastic"})
    errors, warnings = Network(25, BaseGraph(25, 2), MetropolisHastings()).problems(needs)
    assert errors == []
    assert len(warnings) == 1
    assert "use gossipsim.network.Own" in warnings[0]
    assert Network(25, BaseGraph(25, 2), Own()).problems(needs) == ([], [])
    assert Network(25, BaseGraph(25, 2), MetropolisHastings()).certificate()["exact_after"] is None


def test_own_weights_need_a_topology_with_a_matrix():
    with pytest.raises(ValueError, match=r"network\.weights: gossipsim\.network\.Own.*with matrix\(round\)"):
        Network(4, network.ring(4), Own()).matrix(0)


def test_own_weights_are_checked_like_all_others():
    class Cheating:
        def graph(self, round_number):
            return network.ring(4)

        def matrix(self, round_number):
            return np.full((4, 4), 0.25)

    with pytest.raises(ValueError, match=r"W\[0, 2\] is not zero, but node 2 does not send"):
        Network(4, Cheating(), Own()).matrix(0)


@pytest.mark.parametrize("make", [BaseGraph, SimpleBaseGraph, HyperHypercube])
@pytest.mark.parametrize(("n", "k"), [(0, 1), (4, 0), (4, True), (4, 1.5)])
def test_periodic_topologies_reject_invalid_arguments(make, n, k):
    with pytest.raises(ValueError, match=r"expected an integer >= 1"):
        make(n, k)
