"""Graphs that cannot fit into the memory are refused before they are built."""

import pytest

from gossipsim import network
from gossipsim.network.edge_limit import estimate_edges
from gossipsim.network.forms import count_fixed_nodes
from gossipsim.network.network import check_growth


@pytest.mark.parametrize(
    ("name", "params"),
    [
        ("complete", {}),
        ("two_cliques", {}),
        ("barbell", {}),
        ("lollipop", {"clique": 80}),
        ("erdos_renyi", {"p": 0.3}),
        ("random_regular", {"degree": 6}),
        ("small_world", {"k": 6}),
        ("barabasi_albert", {"m": 5}),
        ("geometric", {"radius": 0.8}),
    ],
)
def test_estimate_is_near_the_number_of_edges(name, params):
    graph = getattr(network, name)(100, **params)
    assert estimate_edges(name, params, 100) == pytest.approx(graph.number_of_edges(), rel=0.1)


def test_only_dense_graphs_of_many_nodes_are_refused():
    check_growth("gossipsim.network.ring", {}, 900_000)
    check_growth("networkx.complete_graph", {"n": 1000}, 900_000)
    with pytest.raises(ValueError, match="404,999,550,000 edges"):
        check_growth("gossipsim.network.complete", {}, 900_000)


@pytest.mark.parametrize("names", [["oslo", "bern", "rome"], range(3)])
def test_graph_of_named_nodes_keeps_its_size(names):
    assert count_fixed_nodes({"class": "networkx.complete_graph", "params": {"n": names}}, 1_000_000) == 3
