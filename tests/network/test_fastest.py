"""FDLA and FMMC: published values, closed forms, and optimality."""

import builtins
import importlib
import sys

import networkx as nx
import numpy as np
import pytest

from gossipsim import network
from gossipsim.network import FDLA, FMMC, BestConstant, Lazy, MaxDegree, MetropolisHastings, Network, Sinkhorn
from gossipsim.network.spectrum import spectrum

ACCURACY = 2e-7  # the solver's 1e-8 on s, and the roundings of the weights of one row


@pytest.fixture(scope="module")
def solver():
    return pytest.importorskip("cvxpy", reason="needs cvxpy")


def small_example():
    """Xiao and Boyd's small example, 8 nodes and 13 edges."""
    edges = [(0, 1), (1, 2), (2, 3), (0, 4), (1, 7), (1, 3), (4, 5), (4, 6), (2, 6), (3, 7), (5, 6), (6, 7), (1, 6)]
    return nx.Graph(edges)


GRAPHS = {
    "small example": small_example(),
    **{name: network.resolve(name)(9) for name in ("path", "star", "lollipop", "binary_tree", "two_cliques")},
    "ring": network.ring(7),
    "torus": network.torus(9),
    "hypercube": network.hypercube(8),
    "complete": network.complete(6),
    "random": network.erdos_renyi(10, seed=1),
    "florentine": network.florentine().subgraph(max(nx.connected_components(network.florentine()), key=len)),
}


def slem(weights, graph):
    return spectrum(weights(graph)).slem


@pytest.mark.usefixtures("solver")
class TestWeights:
    @pytest.mark.parametrize(("weights", "published"), [(FDLA(), 0.643331), (FMMC(), 0.680961)])
    def test_published_figures_of_the_small_example(self, weights, published):
        """CVX's library of examples, "FDLA and FMMC solutions for an 8-node, 13-edge graph"."""
        assert slem(weights, small_example()) == pytest.approx(published, abs=1e-6)

    def test_published_figure_of_the_best_constant(self):
        assert slem(BestConstant(), small_example()) == pytest.approx(0.7119, abs=5e-5)

    @pytest.mark.slow
    @pytest.mark.parametrize("weights", [FDLA(), FMMC()])
    @pytest.mark.parametrize("name", GRAPHS)
    def test_fastest_weights_satisfy_their_claims(self, name, weights):
        graph = GRAPHS[name]
        W = weights(graph).toarray()
        assert np.array_equal(W, W.T)
        assert np.abs(W.sum(axis=1) - 1).max() < 1e-14
        measured = spectrum(W)
        assert all(getattr(measured, claim) for claim in weights.claims["undirected"])
        assert ((np.abs(W) > 0) <= (nx.to_numpy_array(graph, weight=None) + np.eye(len(graph)) > 0)).all()
        assert np.array_equal(W, weights(graph).toarray())

    @pytest.mark.slow
    @pytest.mark.parametrize("name", GRAPHS)
    def test_fastest_weights_beat_other_weights(self, name):
        """FDLA is the fastest of all symmetric weights, FMMC of all nonnegative ones."""
        graph = GRAPHS[name]
        fdla, fmmc = slem(FDLA(), graph), slem(FMMC(), graph)
        assert fdla <= fmmc + ACCURACY
        assert fdla <= slem(BestConstant(), graph) + ACCURACY
        for others in (MetropolisHastings(), MaxDegree(), Sinkhorn(), Lazy()):
            assert fmmc <= slem(others, graph) + ACCURACY

    @pytest.mark.slow
    @pytest.mark.parametrize("weights", [FDLA(), FMMC()])
    @pytest.mark.parametrize("name", ["small example", "lollipop", "binary_tree", "random"])
    def test_fastest_weights_are_locally_optimal(self, name, weights):
        """The problem is convex: a better W would make one of many random directions an improvement."""
        graph, rng = GRAPHS[name], np.random.default_rng(0)
        W = weights(graph).toarray()
        n = len(W)
        found = np.linalg.norm(W - 1 / n, 2)
        index = {node: place for place, node in enumerate(graph)}
        for _ in range(200):
            moved = W.copy()
            for u, v in graph.edges:
                i, j = index[u], index[v]
                step = 1e-3 * rng.normal()
                if isinstance(weights, FMMC):
                    step = max(step, -moved[i, j])
                moved[i, j] = moved[j, i] = moved[i, j] + step
                moved[i, i] -= step
                moved[j, j] -= step
            if isinstance(weights, FDLA) or moved.min() >= 0:
                assert np.linalg.norm(moved - 1 / n, 2) >= found - ACCURACY

    @pytest.mark.slow
    @pytest.mark.parametrize("name", ["path", "ring", "torus", "hypercube", "complete", "star"])
    def test_edge_transitive_graphs_get_one_weight(self, name):
        """FDLA has a constant weight on edge-transitive graphs, and on paths."""
        assert slem(FDLA(), GRAPHS[name]) == pytest.approx(slem(BestConstant(), GRAPHS[name]), abs=ACCURACY)

    @pytest.mark.parametrize("n", [2, 3, 8])
    def test_fastest_weights_match_closed_forms(self, n):
        """A path: cos(pi / n), with weights 1/2 (Boyd, Diaconis, Sun and Xiao, 2006). A star of c clients: 1 - 1/c for
        FMMC, where weights of 1/c use up the hub; c / (c + 2) for FDLA, as the Laplacian has 1 and c + 1."""
        for weights in (FDLA(), FMMC()):
            assert slem(weights, network.path(n)) == pytest.approx(np.cos(np.pi / n), abs=ACCURACY)
        clients = n - 1
        if n > 2:
            assert slem(FMMC(), network.star(n)) == pytest.approx(1 - 1 / clients, abs=ACCURACY)
            assert slem(FDLA(), network.star(n)) == pytest.approx(clients / (clients + 2), abs=ACCURACY)

    def test_weights_may_be_negative(self):
        assert spectrum(FDLA()(GRAPHS["star"])).nonnegative is False
        assert spectrum(FMMC()(GRAPHS["star"])).nonnegative is True

    def test_fdla_works_in_a_network(self):
        certificate = Network(9, GRAPHS["lollipop"], FDLA()).certificate()
        assert certificate["doubly_stochastic"]
        assert certificate["weights"] == "gossipsim.network.FDLA"

    @pytest.mark.parametrize("weights", [FDLA(), FMMC()])
    def test_disconnected_graphs_are_left_to_the_network(self, weights):
        W = weights(nx.Graph([(0, 1), (2, 3)]))
        assert spectrum(W).slem == pytest.approx(1, abs=ACCURACY)


@pytest.mark.parametrize("weights", [FDLA(), FMMC()])
def test_fastest_weights_with_one_node(weights):
    assert weights(network.ring(1)).toarray().tolist() == [[1.0]]


@pytest.mark.parametrize("weights", [FDLA(), FMMC()])
def test_directed_graphs_are_rejected(weights):
    with pytest.raises(ValueError, match="needs an undirected graph"):
        weights(network.directed_ring(4))


def test_missing_cvxpy_error_has_install_command(monkeypatch):
    def missing(name, *rest):
        if name == "cvxpy":
            raise ModuleNotFoundError("No module named 'cvxpy'", name="cvxpy")
        return builtins.__import__(name, *rest)

    monkeypatch.delitem(sys.modules, "cvxpy", raising=False)
    monkeypatch.setattr(importlib, "import_module", missing)
    with pytest.raises(ValueError, match=r"FDLA needs cvxpy, which is not installed: pip install cvxpy"):
        Network(4, network.ring(4), FDLA()).matrix(0)
