"""The user's graphs: their forms, their attributes, and their random draws."""

import random
import re
from functools import partial
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import torch
from scipy import sparse

import gossipsim as gs
from gossipsim.experiments.builder.probe import load_network
from gossipsim.network import Lazy, Network, Schedule
from gossipsim.spec.config.plan import plan_algorithm
from gossipsim.trainers.algorithm.building import build_network

STAR = nx.to_numpy_array(nx.star_graph(3))
STAR_W = np.eye(4) + (STAR - np.diag(STAR.sum(1))) / 4
SHIFT = np.eye(4)[[2, 3, 1, 0]]  # a directed cycle that is not part of the ring
FORMS = [np.array, np.ndarray.tolist, sparse.coo_matrix, torch.tensor, lambda A: torch.tensor(A).to_sparse()]


def plan(**network):
    return plan_algorithm({"network": network})[1]


def read_matrices(network, rounds):
    return np.array([network.matrix(t).toarray() for t in rounds])


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(("A", "W"), [(STAR, STAR_W), (SHIFT, (np.eye(4) + SHIFT.T) / 2)])
def test_matrix_defines_the_graph_and_the_nodes(form, A, W):
    for spec in (plan(topology=form(A)), plan(weights=form(W))):
        network = build_network(spec)
        assert np.array_equal(nx.to_numpy_array(network.graph(0)), A)
        assert np.array_equal(network.matrix(0).toarray(), W)


def test_listed_graphs_take_turns():
    network = build_network(plan(topology=["complete", STAR, nx.empty_graph(4), nx.empty_graph]))
    assert np.array_equal(read_matrices(network, range(8)), [np.full((4, 4), 0.25), STAR_W, np.eye(4), np.eye(4)] * 2)


def test_path_follows_the_file(tmp_path):
    nx.write_gml(nx.DiGraph(SHIFT), tmp_path / "graph.gml")
    assert np.array_equal(nx.to_numpy_array(build_network(plan(topology=tmp_path / "graph.gml")).graph(0)), SHIFT)


@pytest.mark.slow
def test_swept_matrices_have_their_own_graphs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = torch.randn(8, 2), torch.randn(8, 1)
    train = partial(gs.train, torch.nn.Linear(2, 1), data, steps=1, engine="loop")
    matrices = gs.sweep(STAR_W, np.full((4, 4), 0.25))
    for results in (train(mixing=matrices), train(topology=matrices)):
        assert sorted(run.summary["network"]["edges"] for run in results.runs) == [3, 6]
    with pytest.raises(gs.ConfigError, match="neighbors only"):
        train(topology="ring", mixing=STAR_W)


def draw_graph(_):
    return nx.random_regular_graph(3, 8, seed=random.randrange(99) + np.random.randint(99) + int(torch.randint(99, ())))


class Drawn:
    def graph(self, t):
        return draw_graph(t)

    def matrix(self, t):
        return (np.eye(8) + nx.to_numpy_array(self.graph(t), range(8))) / 4


@pytest.mark.parametrize("topology", [Drawn, Schedule(draw_graph), Schedule([[0, Drawn()], [1, Drawn()]])])
def test_draws_depend_on_the_seed_and_the_round(topology):
    spec = plan(nodes=8, topology=topology)
    state = random.getstate()
    first, second = (read_matrices(load_network(spec, None, seed), range(3)) for seed in (0, 1))
    assert random.getstate() == state
    assert len({W.tobytes() for W in (*first, *second)}) == 6
    assert np.array_equal(read_matrices(build_network(spec, seed=1), [2, 1, 0]), second[::-1])


class Kept:
    def graph(self, t):
        if t % 5 == 0:
            self.last = draw_graph(t)
        return self.last


@pytest.mark.slow
def test_topology_with_state_is_refused():
    generator = random.Random(0)
    for topology in (Kept, Schedule(lambda _: nx.random_regular_graph(3, 8, generator))):
        errors, _ = build_network(plan(nodes=8, topology=topology)).problems(frozenset())
        assert "keep no state" in errors[0]
    assert Network(8, Drawn()).problems(frozenset()) == ([], [])


def test_own_weights_see_attributes():
    graph = nx.MultiGraph([("b", "a", {"rate": 1}), ("b", "a", {"rate": 2})], scale=8)
    graph.nodes["a"]["size"] = 5

    def weights(seen):
        assert dict(seen.nodes) == {0: {"name": "b"}, 1: {"name": "a", "size": 5}}
        return np.eye(2) - nx.laplacian_matrix(seen, weight="rate") / seen.graph["scale"]

    network = Network(2, graph, Lazy(weights))
    assert network.matrix(0)[0, 1] == 3 / 16
    assert network.problems(frozenset()) == ([], [])


@pytest.mark.parametrize(
    ("name", "edges"),
    [("rate", [(0, 2, 1), (0, 1, 3)]), ("weight", [(0, 2, 1), (0, 1, 3), (0, 0, 2), (1, 1, 3), (2, 2, 5)])],
)
def test_advice_about_attributes_can_be_pasted(name, edges):
    graph = nx.Graph([(u, v, {name: value / 6}) for u, v, value in edges])
    _, (warning,) = Network(3, graph).problems(frozenset())
    network = Network(3, graph, eval(re.search(r"mixing=(.*?\))", warning)[1], {"gossipsim": gs}))
    np.testing.assert_allclose(6 * network.matrix(0).toarray(), [[2, 3, 1], [3, 3, 0], [1, 0, 5]])
    assert network.problems(frozenset()) == ([], [])


@pytest.mark.parametrize("kind", [nx.Graph, nx.MultiGraph])
@pytest.mark.parametrize("order", [[0, 1, 2, 3], [2, 0, 3, 1]])
def test_weights_of_a_later_round_ignore_loops_duplicates_and_the_order_of_nodes(kind, order):
    def make_star(_):
        star = kind()
        star.add_nodes_from(order)
        star.add_edges_from([(0, 1), (0, 2), (3, 0), (0, 3), (2, 2)], weight=7)
        return star

    np.testing.assert_array_equal(Network(4, SimpleNamespace(graph=make_star)).matrix(20).toarray(), STAR_W)


def test_a_view_that_keeps_one_direction_of_each_edge_is_undirected():
    def make_star(_):
        return nx.subgraph_view(nx.complete_graph(4), filter_edge=lambda u, v: u == 0)

    np.testing.assert_array_equal(Network(4, SimpleNamespace(graph=make_star)).matrix(20).toarray(), STAR_W)
