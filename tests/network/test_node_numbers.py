"""Numbering of nodes: the integers 0..n-1 keep their numbers, in any order."""

import itertools

import networkx as nx
import numpy as np
import pytest

from gossipsim.network import FromFile, Matcha, Network, Own, PairwiseGossip, ring

LINKS = [(0, 3), (3, 1), (1, 2)]
NUMBERS = {"int": int, "numpy": np.int64, "numpy, 32 bits": np.int32, "text": str}


def edges(graph):
    return {frozenset(edge) for edge in graph.edges}


@pytest.mark.parametrize("number", NUMBERS.values(), ids=NUMBERS)
def test_integers_keep_their_numbers_in_any_order_of_the_edges(number):
    for order in itertools.permutations(LINKS):
        graph = nx.Graph([(number(u), number(v)) for u, v in order])
        kept = Network(4, graph).graph(0)
        assert edges(kept) == set(map(frozenset, LINKS))
        assert list(kept) == [0, 1, 2, 3]


def test_numbering_preserves_edge_directions():
    assert set(Network(4, nx.DiGraph([(3, 0), (0, 1), (1, 2), (2, 3)])).graph(0).edges) == {
        (3, 0),
        (0, 1),
        (1, 2),
        (2, 3),
    }


def test_relabeled_subgraph_keeps_its_numbers():
    part = nx.cycle_graph(9).subgraph([7, 8, 0, 1])
    relabelled = nx.relabel_nodes(part, {7: 3, 8: 1, 0: 0, 1: 2})
    assert edges(Network(4, relabelled).graph(0)) == {frozenset(pair) for pair in [(3, 1), (1, 0), (0, 2)]}


@pytest.mark.parametrize(
    "links", [[("c", "a"), ("a", "b")], [(5, 0), (0, 1)], [(1.0, 0.0), (0.0, 2.0)], [(2, -1), (-1, 0)]], ids=str
)
def test_other_names_are_numbered_in_networkx_order(links):
    assert set(Network(3, nx.Graph(links)).graph(0).edges) == {(0, 1), (1, 2)}


class Rounds:
    """One edge per round, so each round lists the nodes in another order."""

    period = 3

    def __init__(self, names):
        self.names = names
        self.support = nx.Graph([(names[u], names[v]) for u, v in reversed(LINKS)])

    def graph(self, round):  # noqa: A002
        u, v = LINKS[round % 3]
        graph = nx.Graph([(self.names[u], self.names[v])])
        graph.add_nodes_from(self.names)
        return graph


@pytest.mark.parametrize("names", [[0, 1, 2, 3], "abcd"], ids=["integers", "names"])
def test_node_keeps_its_number_in_all_rounds(names):
    net = Network(4, Rounds(names))
    places = [list(net.topology.graph(0)).index(name) for name in names] if names == "abcd" else range(4)
    for t, (u, v) in enumerate(LINKS):
        assert edges(net.graph(t)) == {frozenset((places[u], places[v]))}
    assert net.certificate()["edges"] == 3
    assert net.certificate()["connected"]


def weights_by_number():
    W = np.diag([0.9, 0.7, 0.8, 0.6])
    for (u, v), w in zip(LINKS, [0.1, 0.3, 0.2], strict=True):
        W[u, v] = W[v, u] = w
    W[3, 3], W[1, 1] = 0.6, 0.5
    return W


class Weighted:
    period = 1

    def __init__(self, W):
        self.W = W

    def graph(self, round):  # noqa: A002
        return nx.Graph(LINKS)

    def matrix(self, round):  # noqa: A002
        return self.W


@pytest.mark.parametrize("listed", [False, True], ids=["by number", "as nx.to_numpy_array lists them"])
def test_rows_of_given_weights_belong_to_their_nodes(listed, tmp_path):
    W = weights_by_number()
    order = list(nx.Graph(LINKS)) if listed else range(4)
    given = W[np.ix_(order, order)]
    np.save(tmp_path / "W.npy", given)
    for net in (Network(4, Weighted(given), Own()), Network(4, nx.Graph(LINKS), FromFile(str(tmp_path / "W.npy")))):
        assert np.array_equal(net.matrix(0).toarray(), W)


def test_weight_on_non_neighbors_is_rejected():
    W = np.full((4, 4), 0.25)
    with pytest.raises(ValueError, match=r"W\[0, 1\] is not zero, but node 1 does not send to node 0"):
        Network(4, Weighted(W)).matrix(0)


@pytest.mark.parametrize("random", [Matcha, PairwiseGossip])
def test_random_topologies_keep_the_edges_of_their_graph(random):
    assert edges(random(4, nx.Graph(LINKS)).support) == set(map(frozenset, LINKS))
    assert edges(random(4, "ring").support) == edges(ring(4))
