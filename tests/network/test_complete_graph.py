"""Complete graphs are built and checked without listing their edges."""

import networkx as nx
import pytest

from gossipsim.network import Network, complete


def list_neighbors(graph):
    return [(node, list(neighbors.items())) for node, neighbors in graph.adjacency()]


@pytest.mark.parametrize("n", [1, 2, 5])
def test_complete_graph_behaves_like_networkx(n):
    graphs = complete(n), nx.complete_graph(n)
    for graph in graphs:
        for weight, edge in enumerate(graph.edges):
            graph.edges[edge]["weight"] = weight
    assert list_neighbors(graphs[0]) == list_neighbors(graphs[1])


@pytest.mark.parametrize(
    "edges", [[(0, 1), (0, 2), (1, 2)], [(0, 2), (0, 1), (1, 2)], [(0, 0), (0, 1), (1, 2), (2, 2)]]
)
def test_normalized_graph_keeps_its_edges_and_their_order(edges):
    assert list(Network(3, nx.Graph(edges)).graph(0).edges) == [(u, v) for u, v in edges if u != v]


def test_checks_of_a_complete_graph_do_not_list_its_edges(monkeypatch):
    monkeypatch.delattr(nx.Graph, "edges")
    network = Network(6, complete(6))
    assert network.problems(frozenset({"connected"})) == ([], [])
    certificate = network.certificate()
    assert (certificate["edges"], certificate["max_degree"], certificate["connected"]) == (15, 5, True)
