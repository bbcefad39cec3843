"""EquiTopo against dense versions of the paper's basis matrices and its bounds on the consensus rate."""

import numpy as np
import pytest

from gossipsim.network import DEquiStatic, MetropolisHastings, Network, ODEquiDyn, OUEquiDyn, Own, UEquiStatic
from gossipsim.network.spectrum import spectrum

SIZES = [1, 2, 3, 4, 5, 8, 9, 16, 17, 30]
STATIC = [DEquiStatic, UEquiStatic]
DYNAMIC = [ODEquiDyn, OUEquiDyn]


def basis(n, hop):
    """A_u: node i receives from node i - u."""
    A = np.eye(n) / n
    for i in range(n):
        A[i, (i - hop) % n] += (n - 1) / n
    return A


def matrices(topology, rounds):
    net = Network(topology.n, topology, Own())
    return [net.matrix(t).toarray() for t in range(rounds)]


@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("seed", [0, 1])
def test_static_graphs_are_the_mean_of_their_basis(n, seed):
    directed, undirected = DEquiStatic(n, M=4, seed=seed), UEquiStatic(n, M=4, seed=seed)
    assert directed.hops == undirected.hops
    expected = np.mean([basis(n, hop) for hop in directed.hops], axis=0) if n > 1 else np.eye(1)
    np.testing.assert_allclose(matrices(directed, 1)[0], expected, rtol=0, atol=1e-15)
    np.testing.assert_allclose(matrices(undirected, 1)[0], (expected + expected.T) / 2, rtol=0, atol=1e-15)


def test_all_hops_together_give_the_exact_mean():
    n = 7
    assert np.abs(np.mean([basis(n, hop) for hop in range(1, n)], axis=0) - 1 / n).max() < 1e-15


@pytest.mark.slow
@pytest.mark.parametrize("make", STATIC)
@pytest.mark.parametrize("n", SIZES)
def test_static_graphs_are_connected_and_doubly_stochastic(n, make):
    for seed in range(6):
        certificate = Network(n, make(n, seed=seed), Own()).certificate()
        assert certificate["connected"]
        assert certificate["doubly_stochastic"]
        assert certificate["nonnegative"]
        assert certificate["symmetric"] or make is DEquiStatic
        assert certificate["slem"] < 1


@pytest.mark.parametrize("make", STATIC)
@pytest.mark.parametrize("n", [8, 30, 60])
def test_consensus_rate_of_static_graphs(n, make):
    """At most rho with probability 1 - p, for M >= 8 ln(2 n / p) / (3 rho^2), whatever n."""
    rho, p, draws = 0.5, 0.5, 10
    M = int(np.ceil(8 * np.log(2 * n / p) / (3 * rho**2)))
    rates = [spectrum(make(n, M=M, seed=seed).matrix(0)).slem for seed in range(draws)]
    assert np.mean(np.array(rates) <= rho) >= 1 - p
    assert np.mean(rates) > 0.1  # sampled hops, not all of them


@pytest.mark.slow
@pytest.mark.parametrize("n", SIZES)
def test_a_round_of_od_equidyn_is_one_basis_matrix(n):
    eta = 0.3
    topology = ODEquiDyn(n, eta=eta)
    seen = set()
    for W in matrices(topology, 60):
        hop = next((u for u in range(1, n) if W[u, 0] > 0), None)
        expected = (1 - eta) * np.eye(n) + eta * basis(n, hop) if n > 1 else np.eye(1)
        np.testing.assert_allclose(W, expected, rtol=0, atol=1e-15)
        seen.add(hop)
    assert len(seen) > (n - 1) / 2


def pairing(n, hop, first):
    """The paper's algorithm, with one-based indices."""
    partner = {}
    for i in [*range(first, n + 1), *range(1, first)]:
        j = (i + hop) % n or n
        if i not in partner and j not in partner:
            partner[i], partner[j] = j, i
    P = np.zeros((n, n))
    for i in range(1, n + 1):
        P[i - 1, partner.get(i, i) - 1] = 1
    return P


@pytest.mark.parametrize("n", [2, 3, 4, 5, 8, 9, 16])
def test_a_round_of_ou_equidyn_is_a_greedy_pairing(n):
    eta = 0.5
    possible = [
        (1 - eta) * np.eye(n) + eta * (np.eye(n) / n + (n - 1) / n * pairing(n, hop, first))
        for hop in range(1, n)
        for first in range(1, n + 1)
    ]
    for W in matrices(OUEquiDyn(n), 40):
        assert min(np.abs(W - each).max() for each in possible) < 1e-15


@pytest.mark.parametrize("n", [2, 3, 4, 5, 8, 9, 16])
def test_expected_contraction_is_that_of_all_possible_rounds(n):
    """Enumerates all hops, and for pairs all first nodes."""
    for eta in (0.5, 0.8):
        directed = [(1 - eta) * np.eye(n) + eta * basis(n, hop) for hop in range(1, n)]
        pairs = [pairing(n, hop, first) for hop in range(1, n) for first in range(1, n + 1)]
        undirected = [(1 - eta) * np.eye(n) + eta * (np.eye(n) / n + (n - 1) / n * P) for P in pairs]
        for make, rounds in ((ODEquiDyn, directed), (OUEquiDyn, undirected)):
            squared = np.linalg.norm(np.mean([W.T @ W for W in rounds], axis=0) - 1 / n, 2)
            assert make(n, eta=eta).expected_slem == pytest.approx(np.sqrt(squared), abs=1e-12)


@pytest.mark.parametrize("n", [4, 9, 16, 33])
@pytest.mark.parametrize("M", [None, 5])
def test_consensus_rate_of_one_peer_graphs(n, M):
    """(1 + rho) / 2 and (2 + rho) / 3 for the squared error; rho = 0 with all hops."""
    hops = DEquiStatic(n, M=5)
    rho = {DEquiStatic: 0.0, UEquiStatic: 0.0}
    if M is not None:
        assert ODEquiDyn(n, M).hops == OUEquiDyn(n, M).hops == hops.hops
        rho = {make: spectrum(make(n, M=M).matrix(0)).slem for make in rho}
    # For a symmetric W the bound holds with its largest eigenvalue, which the slem is not below.
    assert ODEquiDyn(n, M).expected_slem ** 2 <= (1 + rho[DEquiStatic]) / 2
    assert OUEquiDyn(n, M).expected_slem ** 2 <= (2 + rho[UEquiStatic]) / 3


@pytest.mark.slow
@pytest.mark.parametrize("make", DYNAMIC)
def test_measured_contraction_per_round(make):
    """The mean of ||W x||^2 over many rounds from the same start is at most the expected contraction."""
    topology = make(16, seed=3)
    x = np.cos(2 * np.pi * np.arange(16) * 3 / 16)
    squares = [((W @ x) ** 2).sum() / (x @ x) for W in map(topology.matrix, range(300))]
    error = np.std(squares) / np.sqrt(len(squares))
    assert np.mean(squares) <= topology.expected_slem**2 + 4 * error


@pytest.mark.slow
@pytest.mark.parametrize("make", DYNAMIC)
def test_dynamic_graphs_have_one_peer_and_reproducible_rounds(make):
    net = Network(15, make(15, seed=1), Own())
    again = make(15, seed=1)
    for t in (0, 3, 2, 7):
        assert set(net.graph(t).edges) == set(again.graph(t).edges)
    degrees = [max(dict(net.graph(t).degree).values()) for t in range(20)]
    assert set(degrees) == ({2} if make is ODEquiDyn else {1})  # one in and one out
    assert len({frozenset(net.graph(t).edges) for t in range(20)}) > 5
    other = make(15, seed=2)
    assert any(set(net.graph(t).edges) != set(other.graph(t).edges) for t in range(20))
    assert net.certificate()["expected_slem"] == again.expected_slem
    other_weights = Network(15, again, MetropolisHastings())
    assert "expected_slem" not in other_weights.certificate()  # nothing is known of them


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda: DEquiStatic(8, M=0), "M: expected an integer >= 1 or null, got 0"),
        (lambda: UEquiStatic(8, M=True), "M: expected an integer >= 1 or null, got true"),
        (lambda: ODEquiDyn(8, eta=0), "eta: expected a number in (0, 1], got 0"),
        (lambda: OUEquiDyn(8, eta=1.5), "got 1.5"),
        (lambda: OUEquiDyn(0), "n: expected an integer >= 1, got 0"),
    ],
)
def test_equitopo_rejects_invalid_arguments(call, says):
    with pytest.raises(ValueError) as error:
        call()
    assert says in str(error.value)
