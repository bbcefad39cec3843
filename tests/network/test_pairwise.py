"""Random pairs: exact averages, reproducible rounds, and the theoretical contraction."""

import itertools

import networkx as nx
import numpy as np
import pytest

from gossipsim import network
from gossipsim.network import Network, PairwiseGossip, RandomMatching
from gossipsim.network.spectrum import spectrum

SIZES = [1, 2, 3, 4, 5, 8, 9, 16]


def projections(topology, rounds):
    net = Network(topology.n, topology)
    return [net.matrix(t).toarray() for t in range(rounds)]


def perfect_matchings(n):
    """W of every perfect matching (one node is left out if n is odd), by recursion over the first node's partner."""

    def pairings(left):
        if len(left) < 2:
            yield []
            return
        first, *others = left
        for other in others:
            rest = [node for node in others if node != other]
            yield from ([(first, other), *more] for more in pairings(rest))

    resting = range(n) if n % 2 else [None]
    for rests in resting:
        for pairs in pairings([node for node in range(n) if node != rests]):
            W = np.eye(n)
            for i, j in pairs:
                W[[i, j]] = (W[i] + W[j]) / 2
            yield W


@pytest.mark.parametrize("n", SIZES)
def test_a_matching_pairs_all_but_one_at_most(n):
    for W in projections(RandomMatching(n), 20):
        assert np.array_equal(W, W.T)
        assert np.array_equal(W @ W, W)
        assert np.bincount((W > 0).sum(axis=1), minlength=3)[1:].tolist() == [n % 2, n - n % 2]


@pytest.mark.parametrize("n", [2, 3, 4, 5, 6, 7])
def test_expected_contraction_of_matchings(n):
    """E[W^T W] over all matchings, enumerated; (n - 2) / (2 (n - 1)) for even n, 1/2 for odd ones."""
    mean = np.mean([W.T @ W for W in perfect_matchings(n)], axis=0)
    squared = np.linalg.norm(mean - 1 / n, 2)
    assert squared == pytest.approx(0.5 if n % 2 else (n - 2) / (2 * (n - 1)), abs=1e-14)
    assert RandomMatching(n).expected_slem == pytest.approx(np.sqrt(squared), abs=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("n", [4, 5, 16])
def test_measured_contraction_of_matchings(n):
    """The expected contraction is the same from every start; the mean over many rounds agrees within its error."""
    x = np.random.default_rng(n).normal(size=n)
    x -= x.mean()
    net = Network(n, RandomMatching(n, seed=n))
    squares = [((net.matrix(t) @ x) ** 2).sum() / (x @ x) for t in range(300)]
    expected = 0.5 if n % 2 else (n - 2) / (2 * (n - 1))
    error = np.std(squares) / np.sqrt(len(squares))
    assert abs(np.mean(squares) - expected) < 4 * error
    assert error < 0.03


def test_all_pairs_are_equally_likely():
    n, rounds = 6, 800
    counts = np.zeros((n, n))
    for t in range(rounds):
        for i, j in RandomMatching(n).graph(t).edges:
            counts[min(i, j), max(i, j)] += 1
    found = counts[np.triu_indices(n, 1)] / rounds
    assert np.abs(found - 1 / (n - 1)).max() < 5 * np.sqrt(0.2 * 0.8 / rounds)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["path", "star", "ring", "barbell", "complete"])
@pytest.mark.parametrize("n", [2, 5, 8])
def test_expected_contraction_of_one_edge(name, n):
    """E[W] = I - L / (2 m), by networkx's Laplacian and by enumerating all edges."""
    graph = network.resolve(name)(n)
    L = nx.laplacian_matrix(graph).toarray()
    lambda_2 = np.sort(np.linalg.eigvalsh(np.eye(n) - L / (2 * graph.number_of_edges())))[-2]
    projected = []
    for i, j in graph.edges:
        W = np.eye(n)
        W[[i, j]] = (W[i] + W[j]) / 2
        projected.append(W.T @ W)
    assert np.linalg.norm(np.mean(projected, axis=0) - 1 / n, 2) == pytest.approx(lambda_2, abs=1e-12)
    assert PairwiseGossip(n, name).expected_slem == pytest.approx(np.sqrt(lambda_2), abs=1e-12)


@pytest.mark.slow
def test_measured_contraction_of_one_edge():
    """The mean contraction of the slowest vector reaches the bound lambda_2(E[W])."""
    n = 6
    topology = PairwiseGossip(n, "path", seed=4)
    slowest = np.linalg.eigh(nx.laplacian_matrix(network.path(n)).toarray())[1][:, 1]
    squares = [((W @ slowest) ** 2).sum() for W in projections(topology, 300)]
    error = np.std(squares) / np.sqrt(len(squares))
    assert abs(np.mean(squares) - topology.expected_slem**2) < 4 * error
    assert error < 0.02


@pytest.mark.parametrize("name", ["path", "star", "torus", "complete", "barbell"])
def test_maximal_matchings_leave_no_two_neighbors_unpaired(name):
    n = 9
    topology = PairwiseGossip(n, name, maximal=True)
    base = network.resolve(name)(n)
    seen = set()
    for t in range(60):
        edges = {tuple(sorted(edge)) for edge in topology.graph(t).edges}
        assert nx.is_maximal_matching(base, edges)
        seen |= edges
    assert seen == {tuple(sorted(edge)) for edge in base.edges}
    assert topology.expected_slem is None


@pytest.mark.parametrize("make", [RandomMatching, PairwiseGossip, lambda n, seed: PairwiseGossip(n, maximal=True)])
def test_graphs_depend_only_on_seed_and_round(make):
    """Rounds can be computed in any order, since random draws do not depend on earlier ones."""
    one, other = make(12, seed=5), make(12, seed=5)
    forwards = [set(one.graph(t).edges) for t in range(6)]
    backwards = [set(other.graph(t).edges) for t in reversed(range(6))]
    assert forwards == backwards[::-1]
    assert len({frozenset(edges) for edges in forwards}) > 3
    assert getattr(one, "period", None) is None


@pytest.mark.parametrize("make", [RandomMatching, PairwiseGossip])
def test_different_seeds_give_different_pairs(make):
    rounds = [[frozenset(make(12, seed=seed).graph(t).edges) for t in range(4)] for seed in (0, 1)]
    assert rounds[0] != rounds[1]


@pytest.mark.parametrize("name", ["ring", "complete"])
def test_one_edge_per_round_counts_as_connected(name):
    """Sixteen rounds cannot connect 40 nodes, but every edge is used eventually."""
    net = Network(40, PairwiseGossip(40, name))
    certificate = net.certificate()
    assert certificate["connected"]
    assert certificate["edges"] == network.resolve(name)(40).number_of_edges()
    assert certificate["max_degree"] == 1
    assert certificate["expected_slem"] == net.topology.expected_slem
    assert net.problems(frozenset({"connected", "doubly_stochastic", "symmetric"})) == ([], [])
    assert net.messages(0) == 2


@pytest.mark.slow
def test_other_weights_have_no_known_rate():
    certificate = Network(8, RandomMatching(8), network.Lazy()).certificate()
    assert "expected_slem" not in certificate


def test_pairwise_gossip_accepts_graph_objects():
    """Any networkx graph works, with any labels, loops and duplicate edges."""
    given = nx.MultiGraph([("b", "a"), ("a", "c"), ("a", "c"), ("c", "c")])
    topology = PairwiseGossip(3, given)
    assert set(topology.support.edges) == {(0, 1), (1, 2)}
    assert {edge for t in range(40) for edge in topology.graph(t).edges} == {(0, 1), (1, 2)}
    assert PairwiseGossip(34, "karate").support.number_of_edges() == 78
    assert PairwiseGossip(5, "networkx.cycle_graph").support.number_of_edges() == 5


@pytest.mark.slow
def test_pairwise_gossip_with_one_node():
    for topology in (RandomMatching(1), PairwiseGossip(1), PairwiseGossip(1, maximal=True)):
        assert Network(1, topology).certificate()["slem"] == 0


@pytest.mark.slow
def test_gossip_ends_at_the_mean():
    x = np.arange(9.0)
    reached = x
    for W in itertools.islice(projections(RandomMatching(9), 120), 120):
        reached = W @ reached
    np.testing.assert_allclose(reached, x.mean(), atol=1e-12)


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda: RandomMatching(0), "n: expected an integer >= 1, got 0"),
        (lambda: PairwiseGossip(5, "torus"), "pairwise: graph: gossipsim.network.torus: torus: n must be a product"),
        (lambda: PairwiseGossip(5, "rnig"), "did you mean 'ring'?"),
        (lambda: PairwiseGossip(5, "networkx.cycle_grph"), "did you mean 'cycle_graph'?"),
        (lambda: PairwiseGossip(5, "karate"), "pairwise: graph: has 34 nodes, but there are 5 in the network"),
        (lambda: PairwiseGossip(4, "directed_ring"), "pairwise: graph: must be undirected"),
        (lambda: PairwiseGossip(4, nx.empty_graph(4)), "pairwise: graph: must be connected"),
        (lambda: PairwiseGossip(4, "base"), "must be a static graph, got BaseGraph"),
        (lambda: PairwiseGossip(4, 7), "must be a static graph, got int"),
    ],
)
def test_pairwise_gossip_rejects_invalid_arguments(call, says):
    with pytest.raises(ValueError) as error:
        call()
    assert says in str(error.value)


def test_slem_of_a_matching_is_one():
    """A single round only averages pairs; the sequence contracts."""
    assert spectrum(projections(RandomMatching(8), 1)[0]).slem == pytest.approx(1, abs=1e-12)
