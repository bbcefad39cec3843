"""MATCHA: matchings, probabilities and edge weight against other solvers and the definition of E[W^T W]."""

import itertools

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.optimize import linprog

from gossipsim import network
from gossipsim.network import BestConstant, Matcha, MetropolisHastings, Network, Own
from gossipsim.network.matcha import color_edges
from gossipsim.network.spectrum import spectrum
from tests.covering import cover_values

GRAPHS = {
    "path": (network.path(7), 2),
    "even ring": (network.ring(8), 2),
    "odd ring": (network.ring(7), 3),
    "star": (network.star(6), 5),
    "torus": (network.torus(16), 4),
    "complete": (network.complete(6), 6),
    "barbell": (network.barbell(12), 5),
    "lollipop": (network.lollipop(9), 5),
    "binary tree": (network.binary_tree(10), 3),
    "random": (network.erdos_renyi(12, seed=1), None),
}
BUDGETS = [0.2, 0.5, 0.9]


def laplacian(n, edges):
    return nx.laplacian_matrix(network.topologies.build_undirected(n, edges)).toarray().astype(float)


def laplacians(matcha):
    return np.array([laplacian(matcha.n, matching) for matching in matcha.matchings])


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(n=st.integers(1, 11), seed=st.integers(0, 10**6), density=st.floats(0, 1))
def test_edge_coloring_is_proper_and_short(n, seed, density):
    """Vizing's bound, and König's for bipartite graphs."""
    graph = nx.gnp_random_graph(n, density, seed=seed)
    matchings = color_edges(graph)
    assert sorted(itertools.chain(*matchings)) == sorted((min(edge), max(edge)) for edge in graph.edges)
    for matching in matchings:
        ends = [node for edge in matching for node in edge]
        assert len(ends) == len(set(ends)) > 0
    degree = max(dict(graph.degree).values())
    assert len(matchings) <= degree + (not nx.is_bipartite(graph))


@pytest.mark.parametrize("name", GRAPHS)
def test_numbers_of_matchings(name):
    graph, expected = GRAPHS[name]
    if expected is not None:
        assert len(color_edges(graph)) <= expected


def cutting_planes(parts, budget):
    """max lambda_2(sum p_j L_j) by Kelley's method: every centered unit vector v gives lambda_2 <= v^T L(p) v."""
    count = len(parts)
    basis = np.linalg.svd(np.eye(parts.shape[1]) - 1 / parts.shape[1])[0][:, :-1]
    p, cuts, best = np.full(count, budget), [], 0.0
    for _ in range(200):
        values, vectors = np.linalg.eigh(basis.T @ np.tensordot(p, parts, axes=1) @ basis)
        best = max(best, values[0])
        cuts.extend(np.einsum("ki,jkl,li->ij", basis @ vectors, parts, basis @ vectors))
        rows = np.column_stack([-np.array(cuts), np.ones(len(cuts))])
        limit = np.append(np.ones(count), 0)[None]
        found = linprog(
            np.append(np.zeros(count), -1.0),
            A_ub=np.concatenate([rows, limit]),
            b_ub=np.append(np.zeros(len(cuts)), budget * count),
            bounds=[(0, 1)] * count + [(0, None)],
        )
        p = found.x[:-1]
        if -found.fun - best < 1e-6 * best:
            break
    return best, -found.fun


@pytest.mark.slow
@pytest.mark.parametrize(("name", "budget"), cover_values(GRAPHS, BUDGETS))
def test_probabilities_maximize_lambda_2(name, budget):
    """Optimal up to 2e-4, the effect of smoothing lambda_2, by the upper bound of cutting planes."""
    graph, _ = GRAPHS[name]
    matcha = Matcha(len(graph), graph, budget)
    parts = laplacians(matcha)
    assert matcha.probabilities.min() >= 0
    assert matcha.probabilities.max() <= 1
    assert matcha.probabilities.sum() <= budget * len(parts) + 1e-6 * len(parts)
    reached = np.sort(np.linalg.eigvalsh(np.tensordot(matcha.probabilities, parts, axes=1)))[1]
    _, bound = cutting_planes(parts, budget)
    assert bound * (1 - 2e-4) <= reached <= bound * (1 + 2e-6)


@pytest.mark.slow
@pytest.mark.parametrize("graph", ["ring", "small_world"])
def test_large_graphs_are_solved_on_subspaces(graph, monkeypatch):
    dense = Matcha(100, graph, budget=0.5)
    monkeypatch.setattr("gossipsim.network.matcha.DENSE_LIMIT", 10)
    sparse = Matcha(100, graph, budget=0.5)
    parts = laplacians(dense)
    reached = [np.linalg.eigvalsh(np.tensordot(m.probabilities, parts, axes=1))[1] for m in (dense, sparse)]
    assert reached[1] == pytest.approx(reached[0], rel=1e-3)
    assert sparse.alpha == pytest.approx(dense.alpha, rel=1e-2)
    exactly = np.sqrt(np.linalg.norm(moment(sparse) - 1 / 100, 2))
    assert sparse.expected_slem == pytest.approx(exactly, abs=1e-7)
    assert sparse.expected_slem <= dense.expected_slem + 1e-5


def moment(matcha):
    """E[W^T W]."""
    parts, p = laplacians(matcha), matcha.probabilities
    mean = np.tensordot(p, parts, axes=1)
    second = mean @ mean + 2 * np.tensordot(p * (1 - p), parts, axes=1)
    return np.eye(matcha.n) - 2 * matcha.alpha * mean + matcha.alpha**2 * second


def second_moment(matcha, alpha):
    """E[W^T W] by enumerating all sets of matchings."""
    n = matcha.n
    mean = np.zeros((n, n))
    for used in itertools.product([False, True], repeat=len(matcha.matchings)):
        chance = np.prod(np.where(used, matcha.probabilities, 1 - matcha.probabilities))
        W = np.eye(n) - alpha * laplacian(n, [e for m, u in zip(matcha.matchings, used, strict=True) if u for e in m])
        mean += chance * W.T @ W
    return mean


@pytest.mark.parametrize("budget", BUDGETS)
@pytest.mark.parametrize("name", ["path", "even ring", "odd ring", "star", "torus", "complete", "barbell"])
def test_alpha_minimizes_the_expected_contraction(name, budget):
    graph, _ = GRAPHS[name]
    matcha = Matcha(len(graph), graph, budget)

    def squared(alpha):
        return np.linalg.norm(second_moment(matcha, alpha) - 1 / matcha.n, 2)

    assert matcha.expected_slem == pytest.approx(np.sqrt(squared(matcha.alpha)), abs=1e-12)
    assert matcha.expected_slem < 1
    others = matcha.alpha * np.array([0.9, 0.99, 1.01, 1.1])
    assert min(map(squared, others)) >= squared(matcha.alpha)


@pytest.mark.parametrize("name", GRAPHS)
def test_full_budget_gives_the_best_constant_weight(name):
    graph, _ = GRAPHS[name]
    matcha = Matcha(len(graph), graph, budget=1)
    best = BestConstant()(graph)
    assert (matcha.probabilities == 1).all()
    for t in (0, 5):
        np.testing.assert_allclose(matcha.matrix(t).toarray(), best.toarray(), rtol=0, atol=2e-5)
    assert matcha.expected_slem == pytest.approx(spectrum(best).slem, abs=1e-5)


@pytest.mark.parametrize("budget", BUDGETS)
def test_bottleneck_edges_are_used_most(budget):
    matcha = Matcha(10, "two_cliques", budget)
    (bridge,) = nx.bridges(matcha.support)
    with_bridge = [bridge in matching for matching in matcha.matchings]
    assert matcha.probabilities[with_bridge] > 1.5 * budget or matcha.probabilities[with_bridge] == 1
    assert matcha.probabilities[with_bridge] == matcha.probabilities.max()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["even ring", "barbell", "torus"])
def test_rounds_are_unions_of_sampled_matchings(name):
    graph, _ = GRAPHS[name]
    n = len(graph)
    matcha = Matcha(n, graph, 0.5, seed=2)
    net = Network(n, matcha, Own())
    counts = np.zeros(len(matcha.matchings))
    rounds = 100
    for t in range(rounds):
        used = set(net.graph(t).edges)
        chosen = [set(matching) <= used for matching in matcha.matchings]
        assert used == {edge for c, m in zip(chosen, matcha.matchings, strict=True) if c for edge in m}
        np.testing.assert_allclose(net.matrix(t).toarray(), np.eye(n) - matcha.alpha * laplacian(n, used), atol=1e-14)
        counts += chosen
    p = matcha.probabilities
    assert (np.abs(counts / rounds - p) <= 4 * np.sqrt(p * (1 - p) / rounds) + 1e-9).all()
    again = Matcha(n, graph, 0.5, seed=2)
    assert all(set(again.graph(t).edges) == set(net.graph(t).edges) for t in (7, 1))
    assert any(set(Matcha(n, graph, 0.5, seed=3).graph(t).edges) != set(net.graph(t).edges) for t in range(10))


@pytest.mark.slow
def test_messages_keep_to_the_budget():
    matcha = Matcha(16, "torus", budget=0.25)
    net = Network(16, matcha, Own())
    mean = np.mean([net.messages(t) for t in range(150)])
    assert mean == pytest.approx(0.25 * 64, rel=0.1)


@pytest.mark.slow
def test_measured_contraction_matches_expectation():
    """The mean contraction of the slowest vector over many rounds is the expected one."""
    matcha = Matcha(8, "ring", budget=0.5, seed=1)
    slowest = np.linalg.eigh(second_moment(matcha, matcha.alpha) - 1 / 8)[1][:, -1]
    squares = [((matcha.matrix(t) @ slowest) ** 2).sum() for t in range(200)]
    error = np.std(squares) / np.sqrt(len(squares))
    assert abs(np.mean(squares) - matcha.expected_slem**2) < 4 * error
    assert error < 0.06


@pytest.mark.slow
def test_certificate_and_problems():
    """A few rounds may neither connect the graph nor contract; the underlying graph and the expectation decide."""
    net = Network(60, Matcha(60, "path", budget=0.1), Own())
    certificate = net.certificate()
    assert certificate["connected"]
    assert certificate["edges"] == 59
    assert certificate["expected_slem"] < 1
    assert certificate["symmetric"]
    assert certificate["doubly_stochastic"]
    assert net.problems(frozenset({"connected", "doubly_stochastic", "symmetric"})) == ([], [])
    _, (warning,) = Network(60, Matcha(60, "path"), MetropolisHastings()).problems(frozenset({"connected"}))
    assert "use gossipsim.network.Own" in warning


@pytest.mark.parametrize("n", [1, 2])
def test_matcha_supports_few_nodes(n):
    matcha = Matcha(n, budget=0.5)
    assert len(matcha.matchings) == n - 1
    assert Network(n, matcha, Own()).certificate()["expected_slem"] == pytest.approx([0, np.sqrt(0.5)][n - 1], abs=1e-9)


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda: Matcha(8, budget=0), "budget: expected a number in (0, 1], got 0"),
        (lambda: Matcha(8, budget=1.5), "got 1.5"),
        (lambda: Matcha(8, "karate"), "matcha: graph: has 34 nodes, but there are 8 in the network"),
        (lambda: Matcha(8, nx.empty_graph(8)), "matcha: graph: must be connected"),
    ],
)
def test_matcha_rejects_invalid_arguments(call, says):
    with pytest.raises(ValueError) as error:
        call()
    assert says in str(error.value)
