"""Dropped messages and absent nodes: the corrected W, frequencies, and schedules of absences."""

import networkx as nx
import numpy as np
import pytest
import torch
from scipy import sparse

from gossipsim.mixing import Mix
from gossipsim.network import Links, MetropolisHastings, Network, PerEdge, Push, exponential, messages, ring
from gossipsim.network.spectrum import as_matrix
from gossipsim.world import World

N = 12
GRAPH = nx.erdos_renyi_graph(N, 0.4, seed=5)
W = MetropolisHastings()(GRAPH)
PUSH = Push()(exponential(N))
LOPSIDED = as_matrix(np.linspace(0.1, 1, 144).reshape(N, N) * (nx.to_numpy_array(GRAPH) + np.eye(N)))
"""On the same graph, with sums of rows and columns that are all different."""


def delivered(links, W, rounds=40, seed=0):
    return [links.deliver(W, t, seed) for t in range(rounds)]


@pytest.mark.parametrize("M", [W, PUSH, LOPSIDED], ids=["symmetric", "directed", "lopsided"])
@pytest.mark.parametrize("renormalise", ["receiver", "sender"])
@pytest.mark.parametrize("symmetric", [True, False])
def test_dropped_weight_moves_to_the_diagonal(M, renormalise, symmetric):
    links = Links(drop=0.3, symmetric=symmetric, renormalise=renormalise, absences=[{"nodes": [2, 5], "back": 20}])
    dense, lossless = M.toarray(), messages(M)
    for t, delivery in enumerate(delivered(links, M)):
        found = delivery.W.toarray()
        off = ~np.eye(N, dtype=bool)
        lost = off & (found == 0) & (dense != 0)
        assert lost.any()
        np.testing.assert_array_equal(found[off & ~lost], dense[off & ~lost])
        axis = 1 if renormalise == "receiver" else 0
        np.testing.assert_allclose(found.sum(axis), dense.sum(axis), atol=1e-14)
        np.testing.assert_allclose(np.diag(found), np.diag(dense) + (dense * lost).sum(axis), atol=1e-14)
        if t < 20:
            away = [2, 5]
            assert lost[away][dense[away] * off[away] != 0].all()
            assert lost[:, away][(dense * off)[:, away] != 0].all()
            gone = np.count_nonzero((dense * off)[away]) + np.count_nonzero((dense * off)[:, away])
            both = np.count_nonzero((dense * off)[np.ix_(away, away)])
            assert delivery.messages == lossless - gone + both
        else:
            assert delivery.messages == lossless


@pytest.mark.parametrize(("symmetric", "doubly"), [(True, True), (False, False)])
def test_symmetric_losses_keep_a_symmetric_w_symmetric(symmetric, doubly):
    for renormalise in ("receiver", "sender"):
        links = Links(drop=0.3, symmetric=symmetric, renormalise=renormalise, churn={"leave": 0.1, "back": 0.3})
        rounds = [delivery.W.toarray() for delivery in delivered(links, W)]
        assert all(np.allclose(found, found.T, rtol=0, atol=1e-15) for found in rounds) == doubly
        unit = {axis: all(np.allclose(found.sum(axis), 1, rtol=0, atol=1e-14) for found in rounds) for axis in (0, 1)}
        assert unit == {0: doubly or renormalise == "sender", 1: doubly or renormalise == "receiver"}


def test_isolated_node_keeps_its_row_bitwise():
    """Even if the weights sum to one only up to rounding."""
    thirds = as_matrix(np.full((3, 3), 1 / 3) + np.diag([0.0, 1e-16, -1e-16]))
    tenths = as_matrix(np.full((10, 10), 0.1))
    for M in (thirds, tenths):
        n = M.shape[0]
        found = Links(absences=[{"nodes": list(range(1, n))}]).deliver(M, 0, 0).W.toarray()
        np.testing.assert_array_equal(found, np.eye(n))


def test_w_is_unchanged_without_drops():
    assert not Links().loses
    assert not Links(latency=1.0, compute=1.0).loses
    late = Links(absences=[{"nodes": [0], "leave": 5}])
    assert late.loses
    assert late.deliver(W, 4, 0).W is W
    assert late.deliver(W, 4, 0).messages == messages(W)


@pytest.mark.slow
@pytest.mark.parametrize("symmetric", [True, False])
def test_drop_frequencies(symmetric):
    """Each direction with probability p; both at once with p (symmetric) or p^2."""
    p, rounds = 0.3, 1000
    links = Links(drop=p, symmetric=symmetric)
    kept = np.array([delivery.W.toarray() != 0 for delivery in delivered(links, W, rounds)])
    lost = ~kept
    receivers, senders = np.array(GRAPH.edges).T
    one_way, other_way = lost[:, receivers, senders], lost[:, senders, receivers]
    deviation = np.sqrt(p * (1 - p) / rounds)
    for frequencies in (one_way.mean(0), other_way.mean(0)):
        assert np.abs(frequencies - p).max() < 4.5 * deviation
    assert one_way.mean() == pytest.approx(p, abs=4 * deviation / np.sqrt(len(receivers)))
    both = (one_way & other_way).mean()
    expected = p if symmetric else p**2
    assert both == pytest.approx(expected, abs=4 * np.sqrt(expected / rounds / len(receivers)))
    # of one edge from round to round, and of two edges in a round, nothing follows
    assert abs(np.corrcoef(one_way[1:].ravel(), one_way[:-1].ravel())[0, 1]) < 4 / np.sqrt(one_way.size)
    assert abs(np.corrcoef(one_way[:, 0], one_way[:, 1])[0, 1]) < 4 / np.sqrt(rounds)


@pytest.mark.slow
def test_drop_frequencies_of_single_edges():
    rng = np.random.default_rng(0)
    chances = rng.uniform(0, 0.9, (N, N))
    lost = np.zeros((N, N))
    rounds = 1000
    for delivery in delivered(Links(drop=PerEdge(chances.tolist()), symmetric=False), W, rounds):
        lost += (delivery.W.toarray() == 0) & (W.toarray() != 0)
    for u, v in [*GRAPH.edges, *(edge[::-1] for edge in GRAPH.edges)]:
        p = chances[u, v]  # u sends to v
        assert lost[v, u] / rounds == pytest.approx(p, abs=4.5 * np.sqrt(p * (1 - p) / rounds) + 1e-9)
    halved = (chances + chances.T) / 2
    links = Links(drop=PerEdge(halved.tolist()))
    assert all(abs(delivery.W - delivery.W.T).max() < 1e-15 for delivery in delivered(links, W))


def test_drops_depend_only_on_seed_and_round():
    links = Links(drop=0.5)
    patterns = {(t, s): links.deliver(W, t, s).W.indices.tobytes() for t in range(5) for s in range(5)}
    assert len(set(patterns.values())) == 25
    again = Links(drop=0.5)
    assert {(t, s): again.deliver(W, t, s).W.indices.tobytes() for s in range(5) for t in range(4, -1, -1)} == patterns


def test_absences_leave_return_and_join():
    links = Links(
        absences=[{"nodes": [0, 3], "leave": 2, "back": 4}, {"nodes": [1], "back": 3}, {"nodes": [2], "leave": 5}]
    )
    assert not list(links.problems(5))
    there = np.array([links.present(t, 5, seed=7) for t in range(8)])
    expected = np.ones((8, 5), dtype=bool)
    expected[2:4, [0, 3]] = expected[:3, 1] = expected[5:, 2] = False
    np.testing.assert_array_equal(there, expected)
    assert Links(drop=0.5).present(3, 5, seed=0) is None


@pytest.mark.slow
def test_churn_is_a_markov_chain():
    leave, back, n, rounds = 0.1, 0.3, 50, 2000
    links = Links(churn={"leave": leave, "back": back})
    there = np.array([links.present(t, n, seed=3) for t in range(rounds)])
    assert there[0].all()
    before, after = there[:-1], there[1:]
    for of, p, event in ((before, leave, before & ~after), (~before, back, ~before & after)):
        assert event.sum() / of.sum() == pytest.approx(p, abs=4 * np.sqrt(p * (1 - p) / of.sum()))
    # stationary share; a round tells about (leave + back) / (2 - leave - back) of an independent one
    share, effective = back / (leave + back), n * rounds * (leave + back) / (2 - leave - back)
    assert there[50:].mean() == pytest.approx(share, abs=4 * np.sqrt(share * (1 - share) / effective))
    nodes = np.corrcoef(there.T)[np.triu_indices(n, 1)]
    assert abs(nodes.mean()) < 4 / np.sqrt(rounds * len(nodes)) * 2
    fresh = Links(churn={"leave": leave, "back": back})
    for t in (700, 3, 1999, 0, 1500):  # in any order, and for several seeds between
        fresh.present(t, n, seed=4)
        np.testing.assert_array_equal(fresh.present(t, n, seed=3), there[t])
    assert (fresh.present(700, n, seed=4) != there[700]).any()


@pytest.mark.slow
def test_churn_and_drops_are_independent():
    rounds, edges = 1000, np.nonzero(np.triu(W.toarray(), 1))
    links = Links(churn={"leave": 0.5, "back": 0.5})
    there = np.array([links.present(t, N, 0) for t in range(rounds)])
    lost = np.array([delivery.W.toarray()[edges] == 0 for delivery in delivered(Links(drop=0.5), W, rounds)])
    changes = there[1:] != there[:-1]
    correlations = np.corrcoef(changes.T, lost[1:].T)[:N, N:]
    assert np.abs(correlations).max() < 0.2  # between independent draws, one in a million pairs is beyond 0.16


def test_churn_and_absences_add_up():
    churn = Links(churn={"leave": 0.2, "back": 0.2})
    both = Links(churn={"leave": 0.2, "back": 0.2}, absences=[{"nodes": [0, 1], "leave": 3, "back": 9}])
    for t in range(20):
        expected = churn.present(t, 6, 0).copy()
        if 3 <= t < 9:
            expected[:2] = False
        np.testing.assert_array_equal(both.present(t, 6, 0), expected)


def gossip(links, network, rounds, X):
    """X after pure gossip in the simulator."""
    mix = Mix(World(network.nodes), network, links, seed=1)
    X = torch.from_numpy(X)
    for _ in range(rounds):
        X = mix(X)
        mix.round += 1
    return X.numpy()


X0 = np.random.default_rng(1).normal(size=(N, 3))


@pytest.mark.slow
def test_symmetric_losses_and_absences_keep_the_mean():
    network = Network(N, GRAPH)
    links = Links(drop=0.4, churn={"leave": 0.1, "back": 0.4}, absences=[{"nodes": [1, 2], "back": 30}])
    X = gossip(links, network, 600, X0)
    np.testing.assert_allclose(X.mean(0), X0.mean(0), rtol=0, atol=1e-12)
    np.testing.assert_allclose(X, np.tile(X0.mean(0), (N, 1)), rtol=0, atol=1e-9)


@pytest.mark.slow
def test_one_sided_drops_lose_either_mean_or_consensus():
    network = Network(N, GRAPH)
    X = gossip(Links(drop=0.4, symmetric=False), network, 400, X0)
    assert np.ptp(X, axis=0).max() < 1e-9  # rows keep their sums: they agree
    assert np.abs(X.mean(0) - X0.mean(0)).max() > 1e-2  # and not on the mean
    X = gossip(Links(drop=0.4, symmetric=False, renormalise="sender"), network, 400, X0)
    np.testing.assert_allclose(X.sum(0), X0.sum(0), rtol=0, atol=1e-12)  # columns do: the sum is kept
    assert np.ptp(X, axis=0).max() > 1e-2  # and they do not agree


@pytest.mark.slow
@pytest.mark.parametrize("absences", [(), [{"nodes": [4], "leave": 3, "back": 50}]])
def test_push_sum_finds_the_mean_with_sender_renormalization(absences):
    """X / w, with push weights for both, on a directed graph."""
    network = Network(N, exponential(N), Push())
    both = np.concatenate([X0, np.ones((N, 1))], axis=1)
    links = Links(drop=0.4, symmetric=False, renormalise="sender", absences=absences)
    pushed = gossip(links, network, 300, both)
    np.testing.assert_allclose(pushed[:, :3] / pushed[:, 3:], np.tile(X0.mean(0), (N, 1)), rtol=0, atol=1e-12)
    received = gossip(Links(drop=0.4, symmetric=False, absences=absences), network, 300, both)
    assert np.abs(received[:, :3] / received[:, 3:] - X0.mean(0)).max() > 1e-2


def test_mix_uses_the_delivered_matrix():
    links, network = Links(drop=0.3, symmetric=False), Network(N, GRAPH)
    X = X0
    for t in range(5):
        X = links.deliver(network.matrix(t), t, 1).W.toarray() @ X
    np.testing.assert_allclose(gossip(links, network, 5, X0), X, rtol=0, atol=1e-14)


def test_traffic_counts_dropped_but_not_unsent_messages():
    network = Network(8, ring(8))
    sent = {}
    for name, links in {"none": None, "drop": Links(drop=0.5), "away": Links(absences=[{"nodes": [3]}])}.items():
        mix = Mix(World(8), network, links)
        mix(torch.zeros(8, 5, dtype=torch.float64))
        sent[name] = (mix.traffic.messages, mix.traffic.bytes_sent)
    assert sent == {"none": (16, 640), "drop": (16, 640), "away": (12, 480)}


def cautions(links, needs=("doubly_stochastic",), over="graph", symmetric=True, column=True, row=True):
    certificate = {"symmetric": symmetric, "column_stochastic": column, "row_stochastic": row}
    return [text.split(",")[0] for text in links.cautions(certificate, frozenset(needs), over)]


MEAN_MOVES = "missing messages change the column sums of W"
ROWS_CHANGE = "missing messages change the row sums of W"


def test_unshared_bandwidth_warns_unless_the_graph_is_as_sparse_as_a_ring():
    links = Links(bandwidth=1e6, compute=0)
    (text,) = cautions(links, over="server")
    assert text == "messages of a node do not slow each other down with `bandwidth`"
    assert cautions(links, over="complete") == [text]
    assert cautions(links) == cautions(Links(bandwidth=1e6, uplink=1e6, compute=0), over="server") == []
    (text,) = links.cautions({"max_degree": 7}, frozenset(), "graph")
    assert "complete graph is as fast as a ring" in text


def test_cautions_name_the_sums_that_drops_change():
    one_sided = {"drop": 0.1, "symmetric": False}
    assert cautions(Links(drop=0.1, churn={"leave": 0.1, "back": 0.1})) == []
    assert cautions(Links(), symmetric=False) == []
    assert cautions(Links(**one_sided)) == [MEAN_MOVES]
    assert cautions(Links(**one_sided, renormalise="sender")) == [ROWS_CHANGE]
    assert cautions(Links(drop=0.1), symmetric=False) == [MEAN_MOVES]
    assert cautions(Links(absences=[{"nodes": [0]}]), symmetric=False) == [MEAN_MOVES]
    assert cautions(Links(**one_sided), column=False) == []  # there was no mean to keep
    push = {"needs": ("connected", "column_stochastic"), "symmetric": False, "row": False}
    assert cautions(Links(**one_sided), **push) == [MEAN_MOVES]
    assert cautions(Links(**one_sided, renormalise="sender"), **push) == []
    assert cautions(Links(**one_sided, renormalise="sender"), **(push | {"row": True})) == []
    assert cautions(Links(latency=1.0, compute=0), over="complete") == []
    assert len(cautions(Links(drop=0.1, absences=[{"nodes": [0]}]), over="complete")) == 2
    assert len(cautions(Links(drop=0.1, absences=[{"nodes": [0]}]), over="server")) == 1


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"drop": 1.0}, r"drop: expected a number in \[0, 1\) or PerEdge, got 1.0"),
        ({"drop": -0.1}, "drop: expected"),
        ({"drop": float("nan")}, "drop: expected"),
        ({"drop": True}, "drop: expected"),
        ({"drop": "0.1"}, "drop: expected"),
        ({"drop": PerEdge([[0, 1], [1, 0]])}, "drop must lie in"),
        ({"drop": PerEdge([[0, 0.1], [0.2, 0]])}, "edge 0-1; set symmetric to false"),
        ({"renormalise": "both"}, '"receiver", "sender", got "both"'),
        ({"absences": [{"leave": 3}]}, 'needs a list of nodes, got .* write {"nodes"'),
        ({"absences": [{"nodes": []}]}, "needs a list of nodes"),
        ({"absences": [3]}, "needs a list of nodes"),
        ({"absences": [{"nodes": [0], "return": 4}]}, "'return' is unknown"),
        ({"absences": [{"nodes": [-1]}]}, "integers >= 0, got -1"),
        ({"absences": [{"nodes": [0], "leave": 2.5}]}, "integers >= 0, got 2.5"),
        ({"absences": [{"nodes": [0], "leave": 4, "back": 4}]}, "back must come after leave, got 4 and 4"),
        ({"absences": [{"nodes": [0], "back": 0}]}, "back must come after leave, got 0 and 0"),
        ({"churn": {"leave": 0.1}}, 'churn must be {"leave": probability, "back": probability}'),
        ({"churn": {"leave": 0.1, "back": 1.1}}, "churn: back must be a probability"),
        ({"churn": 0.1}, "churn must be"),
        ({"bandwidth": 0}, "bandwidth must be above 0"),
        ({"latency": -1}, "latency must be a number >= 0, got -1"),
        ({"compute": True}, "compute must be a number"),
        ({"compute": "fast"}, "compute must be a number or a model of steps such as Stragglers, got 'fast'"),
        ({"compute": PerEdge([[1]])}, "compute must be .* got PerEdge"),
    ],
)
def test_links_reject_values_out_of_range(params, message):
    with pytest.raises(ValueError, match=message):
        Links(**params)


@pytest.mark.parametrize(
    ("params", "problem"),
    [
        ({"absences": [{"nodes": [4]}]}, ("absences", "nodes are numbered 0 ... 3, got 4")),
        (
            {"absences": [{"nodes": [0, 1], "leave": 2}, {"nodes": [2, 3], "leave": 5, "back": 6}]},
            ("absences", "all nodes are absent in round 5; keep at least one"),
        ),
        ({"absences": [{"nodes": [0, 1], "leave": 2, "back": 5}, {"nodes": [2, 3], "leave": 5}]}, None),
        (
            {"drop": PerEdge(np.zeros((3, 3)).tolist())},
            ("drop", "PerEdge has a matrix of shape (3, 3) for 4 nodes; give a row and a column per node"),
        ),
    ],
)
def test_problems_report_mismatches_with_the_network(params, problem):
    assert list(Links(**params).problems(4)) == ([] if problem is None else [problem])


def test_deliver_does_not_modify_w():
    before = (W.data.copy(), W.indices.copy(), W.indptr.copy())
    delivered(Links(drop=0.5, churn={"leave": 0.2, "back": 0.2}), W)
    for array, expected in zip((W.data, W.indices, W.indptr), before, strict=True):
        np.testing.assert_array_equal(array, expected)
    assert isinstance(Links(drop=0.5).deliver(W, 0, 0).W, sparse.csr_array)
