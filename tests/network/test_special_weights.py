"""Push, Sinkhorn and weights from files: claims on random graphs, and independent constructions."""

import networkx as nx
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from gossipsim import network
from gossipsim.network import FromFile, MetropolisHastings, Network, Push, Sinkhorn
from gossipsim.network.spectrum import as_matrix, compute_properties, restore_unit_sums, spectrum


@st.composite
def graphs(draw, directed=False):
    n = draw(st.integers(1, 9))
    pairs = [(i, j) for i in range(n) for j in range(n) if i != j and (directed or i < j)]
    kept = draw(st.lists(st.sampled_from(pairs), unique=True)) if pairs else []
    graph = nx.DiGraph() if directed else nx.Graph()
    graph.add_nodes_from(range(n))
    graph.add_edges_from(kept)
    return graph


def sinkhorn_knopp(B, rounds):
    """Normalizes rows and columns in turn."""
    W = B.copy()
    for _ in range(rounds):
        W /= W.sum(axis=1, keepdims=True)
        W /= W.sum(axis=0, keepdims=True)
    return W


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(graph=graphs())
def test_sinkhorn_is_the_symmetric_doubly_stochastic_scaling(graph):
    W = Sinkhorn()(graph).toarray()
    B = nx.to_numpy_array(graph) + np.eye(len(graph))
    assert np.array_equal(W, W.T)
    np.testing.assert_allclose(W.sum(axis=1), 1, rtol=0, atol=1e-14)
    assert np.array_equal(W > 0, B > 0)
    # D B D: the diagonal gives D, D gives the rest.
    scale = np.sqrt(np.diag(W))
    np.testing.assert_allclose(W, np.outer(scale, scale) * B, rtol=0, atol=1e-13)
    measured = spectrum(W)
    assert all(getattr(measured, claim) for claim in Sinkhorn.claims["undirected"])


@pytest.mark.parametrize("name", ["path", "star", "lollipop", "binary_tree", "karate", "les_miserables"])
def test_sinkhorn_is_the_limit_of_the_textbook_iteration(name):
    graph = getattr(network, name)() if name in ("karate", "les_miserables") else network.resolve(name)(9)
    reference = sinkhorn_knopp(nx.to_numpy_array(graph, weight=None) + np.eye(len(graph)), 4000)
    np.testing.assert_allclose(Sinkhorn()(graph).toarray(), reference, rtol=0, atol=1e-13)


def test_sinkhorn_of_a_three_node_path():
    """x (x + y) = 1 and y (2 x + y) = 1 with x at the ends: the diagonal is (sqrt 5 - 1) / 2 and sqrt 5 - 2."""
    golden = (np.sqrt(5) - 1) / 2
    W = Sinkhorn()(network.path(3))
    np.testing.assert_allclose(W.diagonal(), [golden, np.sqrt(5) - 2, golden], atol=1e-15)


@pytest.mark.parametrize("name", ["ring", "complete", "hypercube", "torus"])
def test_sinkhorn_of_a_regular_graph_is_metropolis_hastings(name):
    graph = network.resolve(name)(16)
    np.testing.assert_allclose(Sinkhorn()(graph).toarray(), MetropolisHastings()(graph).toarray(), atol=1e-15)


@pytest.mark.parametrize("make", [network.path, network.star, network.barabasi_albert])
def test_sinkhorn_of_a_large_graph(make):
    W = Sinkhorn()(make(2000))
    assert np.abs(W.sum(axis=1) - 1).max() <= 1e-14
    assert abs(W - W.T).nnz == 0
    assert W.data.min() > 0


def test_sinkhorn_rejects_directed_graphs():
    with pytest.raises(ValueError, match="Sinkhorn needs an undirected graph"):
        Sinkhorn()(network.directed_ring(4))


@pytest.mark.slow
@pytest.mark.parametrize("directed", [False, True])
def test_push_matches_its_formula(directed):
    @settings(max_examples=40, deadline=None)
    @given(graph=graphs(directed=directed))
    def check(graph):
        W = Push()(graph).toarray()
        A = nx.to_numpy_array(graph)  # A[j, i]: j sends to i
        expected = ((A + np.eye(len(graph))) / (1 + A.sum(axis=1, keepdims=True))).T
        np.testing.assert_allclose(W, expected, rtol=0, atol=1e-15)
        measured = spectrum(W)
        assert measured.column_stochastic
        assert measured.nonnegative

    check()


def test_push_sum_finds_the_mean_that_push_alone_misses():
    graph = nx.DiGraph([*network.directed_ring(10).edges, (0, 5), (3, 9), (3, 6)])
    W = Push()(graph).toarray()
    x, w = np.arange(10.0), np.ones(10)
    for _ in range(3000):
        x, w = W @ x, W @ w
    np.testing.assert_allclose(x / w, 4.5, rtol=1e-10)
    assert np.abs(x - 4.5).max() > 0.1


def test_column_stochastic_error_suggests_push():
    needs = frozenset({"connected", "column_stochastic"})
    graph = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])
    errors, _ = Network(3, graph).problems(needs)
    assert "use gossipsim.network.Push" in errors[0]
    assert Network(3, graph, Push()).problems(needs) == ([], [])


@pytest.mark.parametrize("suffix", ["npy", "csv"])
def test_weights_from_a_file(tmp_path, suffix):
    W = MetropolisHastings()(network.star(5)).toarray()
    file = tmp_path / f"W.{suffix}"
    if suffix == "npy":
        np.save(file, W)
    else:
        np.savetxt(file, W, delimiter=",", fmt="%.17g")
    net = Network(5, network.star(5), FromFile(str(file)))
    assert np.array_equal(net.matrix(0).toarray(), W)
    assert net.problems(frozenset({"doubly_stochastic"})) == ([], [])
    with pytest.raises(ValueError, match=r"shape \(6, 6\), got \(5, 5\)"):
        Network(6, network.star(6), FromFile(str(file))).matrix(0)
    with pytest.raises(ValueError, match="does not send to node"):
        Network(5, network.ring(5), FromFile(str(file))).matrix(0)


def test_one_number_is_a_matrix_for_one_node(tmp_path):
    (tmp_path / "W.csv").write_text("1.0\n")
    assert FromFile(str(tmp_path / "W.csv"))(network.ring(1)).toarray().tolist() == [[1.0]]


@pytest.mark.parametrize("weights", [Push(), Sinkhorn()])
def test_special_weights_with_one_node(weights):
    assert weights(network.ring(1)).toarray().tolist() == [[1.0]]


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("W.json", "1", r"must end in \.npy or \.csv"),
        ("missing.csv", None, "no mixing matrix in"),
        ("W.csv", "1,2\n3\n", "no mixing matrix in"),
        ("W.csv", "1,2\n", "square"),
        ("W.csv", "0.5,nan\n0.5,0.5\n", "finite"),
        ("W.npy", "no array", "no mixing matrix in"),
    ],
)
def test_files_without_a_matrix_are_rejected(tmp_path, name, content, says):
    if content is not None:
        (tmp_path / name).write_text(content)
    with pytest.raises(ValueError, match=says):
        FromFile(str(tmp_path / name))


def test_pickled_arrays_are_refused(tmp_path):
    np.save(tmp_path / "W.npy", np.array([[object()]], dtype=object), allow_pickle=True)
    with pytest.raises(ValueError, match="no mixing matrix in"):
        FromFile(str(tmp_path / "W.npy"))


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@example(graph=nx.gnp_random_graph(7, 0.5, seed=7), saved=9, symmetric=False, seed=0)
@given(graph=graphs(), saved=st.sampled_from(["float32", 3, 6, 9]), symmetric=st.booleans(), seed=st.integers(0, 9))
def test_rounded_sums_are_restored_to_one(graph, saved, symmetric, seed):
    W = MetropolisHastings()(graph).toarray()
    if not symmetric:
        W = W[np.random.default_rng(seed).permutation(len(W))]  # of a permutation: rows and columns still sum to one
    rounded = W.astype(np.float32).astype(float) if saved == "float32" else W.round(saved)
    found, notes = restore_unit_sums(as_matrix(rounded))
    assert compute_properties(found).doubly_stochastic
    assert compute_properties(found).nonnegative
    assert abs(found.toarray() - W).max() <= (1e-6 if saved == "float32" else 2 * 10.0**-saved)
    assert (found.toarray() == rounded).all() or "up to rounding" in notes[0]
    if symmetric:
        assert abs(found - found.T).max() == 0


def test_sums_beyond_rounding_are_left_unchanged():
    for W in ([[0.5, 0.502], [0.5, 0.5]], [[0.9, 0.1], [0.2, 0.8]], [[1.0, 0.0], [0.0, 1.0]]):
        found, notes = restore_unit_sums(as_matrix(W))
        assert found.toarray().tolist() == W
        assert notes == []
    receivers, notes = restore_unit_sums(as_matrix([[0.3333, 0.6666], [0.25, 0.75]]))
    assert abs(receivers.sum(axis=1) - 1).max() < 1e-15
    assert notes[0].startswith("rows sum to one only up to rounding")


def test_network_warns_about_rescaled_weights(tmp_path):
    np.save(tmp_path / "W.npy", np.full((3, 3), 1 / 3, dtype=np.float32))
    (tmp_path / "edges.txt").write_text("0 1 0.5\n1 2 0.25\n2 0 1\n")
    net = Network(3, network.edge_list(str(tmp_path / "edges.txt")), FromFile(str(tmp_path / "W.npy")))
    errors, warnings = net.problems(frozenset({"connected", "doubly_stochastic", "symmetric"}))
    assert errors == []
    assert "the weights in the file are ignored" in warnings[0]
    assert "rows and columns sum to one only up to rounding" in warnings[1]
    almost = Network(2, network.ring(2), lambda graph: np.array([[0.5, 0.5], [0.50001, 0.5]]))
    assert "rows sum to 1 ... 1.00001" in almost.problems(frozenset({"doubly_stochastic"}))[0][0]
