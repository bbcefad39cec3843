"""CECA: exact mean for every n after ceil(log2 n) one-peer rounds, and the strategy against its recursion in numpy."""

import math
from typing import Any

import numpy as np
import pytest

import gossipsim
from gossipsim import network
from gossipsim.network import CECA, MetropolisHastings, Network
from tests import helpers

N, D, ETA = 6, 3, 0.1


def hops(n: int) -> list[tuple[int, int, int]]:
    """(digit, m, hop) of every round, from the binary digits of n - 1."""
    found, m = [], 0
    for digit in map(int, bin(n - 1)[2:]):
        found.append((digit, m, m + digit))
        m = 2 * m + digit
    assert m == n - 1
    return found


def peers(n: int, ports: int, m: int, hop: int) -> np.ndarray[Any, Any]:
    P = np.zeros((n, n))
    for j in range(n):
        if ports == 2:
            P[(j + hop) % n, j] = 1
        elif j % 2:
            i = (j + 2 * m + 1) % n
            P[i, j] = P[j, i] = 1
    return P


def exchange(X: Any, Y: Any, P: Any, digit: int, m: int) -> tuple[Any, Any]:
    if digit:
        return (X + P @ X) / 2, (m * Y + (m + 1) * (P @ X)) / (2 * m + 1)
    return ((m + 1) * X + m * (P @ Y)) / (2 * m + 1), (Y + P @ Y) / 2


SIZES = [(n, 2) for n in range(2, 33)] + [(n, 1) for n in range(2, 33, 2)]


@pytest.mark.parametrize(("n", "ports"), SIZES)
def test_graphs_have_one_peer_per_round(n: int, ports: Any) -> None:
    net = Network(n, CECA(n, ports))
    assert net.period == math.ceil(math.log2(n))
    for t, (digit, m, hop) in enumerate(hops(n)):
        assert (net.topology.digits[t], net.topology.heard[t]) == (digit, m)
        P = peers(n, ports, m, hop)
        assert (P.sum(axis=0) == 1).all()
        assert (P.sum(axis=1) == 1).all()
        assert np.array_equal(net.matrix(t).toarray(), (np.eye(n) + P) / 2)


@pytest.mark.parametrize(("n", "ports"), SIZES)
def test_two_rows_per_node_give_the_exact_mean(n: int, ports: Any) -> None:
    """After ceil(log2 n) rounds on the package's graphs, from any Y; every round preserves the mean."""
    rng = np.random.default_rng(n)
    X = start = rng.normal(size=(n, 4))
    Y = rng.normal(size=(n, 4))
    net = Network(n, CECA(n, ports))
    for t in range(math.ceil(math.log2(n))):
        P = 2 * net.matrix(t).toarray() - np.eye(n)
        X, Y = exchange(X, Y, P, net.topology.digits[t], net.topology.heard[t])
        np.testing.assert_allclose(X.mean(axis=0), start.mean(axis=0), atol=1e-14)
    assert np.abs(X - start.mean(axis=0)).max() < 1e-14


@pytest.mark.parametrize("n", range(3, 33))
def test_one_row_per_node_is_exact_for_powers_of_two_only(n: int) -> None:
    assert Network(n, CECA(n)).certificate()["exact_after"] == (n.bit_length() - 1 if n & (n - 1) == 0 else None)


@pytest.mark.parametrize("n", [3, 5, 7, 9, 15])
def test_no_circulant_product_is_exact_for_odd_n(n: int) -> None:
    """Its smallest singular value is at least that of I/2 + P^u/2 with the best u, so not 0."""
    frequencies = np.exp(2j * np.pi * np.outer(np.arange(1, n), np.arange(1, n)) / n)
    assert np.abs(1 + frequencies).min() / 2 >= np.sin(np.pi / (2 * n)) * (1 - 1e-12)
    a = np.linspace(-2, 3, 101)
    assert np.abs(1 - a[:, None, None] + a[:, None, None] * frequencies).min() > 0


def quadratics() -> tuple[Any, Any]:
    rng = np.random.default_rng(5)
    A = np.concatenate([np.tile(np.eye(D), (N, 1, 1)), 0.5 * rng.normal(size=(N, 2, D))], axis=1)
    return A, 3 * rng.normal(size=(N, D + 2))


def config(folder: Any, steps: int = 20, nodes: int = N, **topology: Any) -> dict[str, Any]:
    A, b = quadratics()
    np.savez(folder / "problem.npz", A=A[:nodes], b=b[:nodes])
    return helpers.config(
        helpers.spec("gossipsim.tasks.QuadraticTask", path=str(folder / "problem.npz")),
        helpers.spec("gossipsim.models.Vector", dim=D, init=0.7),
        helpers.spec("torch.optim.SGD", lr=ETA),
        name="ceca",
        workflow=str(folder / "out"),
        nodes=nodes,
        topology=helpers.spec("gossipsim.network.CECA", **topology),
        trainer={"steps": steps, "batch_size": None, "dtype": "float64", "eval_every": None},
        strategy="gossipsim.strategies.ceca.CECA",
    )


def recursion(steps: int, ports: int, nodes: int = N) -> Any:
    """One local step for X and Y, at the row that is sent, then one exchange."""
    A, b = (part[:nodes] for part in quadratics())
    X, Y = np.full((nodes, D), 0.7), np.zeros((nodes, D))
    rounds = hops(nodes)
    for t in range(steps):
        digit, m, hop = rounds[t % len(rounds)]
        G = np.einsum("nmd,nm->nd", A, np.einsum("nmd,nd->nm", A, X if digit else Y) - b)
        X, Y = exchange(X - ETA * G, Y - ETA * G, peers(nodes, ports, m, hop), digit, m)
    return X


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "ports"), [(6, 2), (6, 1), (5, 2), (3, 2), (2, 1)])
def test_ceca_strategy_matches_its_recursion(nodes: int, ports: int, tmp_path: Any) -> None:
    results = gossipsim.run(config(tmp_path, steps=110, nodes=nodes, ports=ports))
    assert results.runs[0].status == "complete", results.runs[0].error
    np.testing.assert_allclose(results.runs[0].parameters(), recursion(110, ports, nodes), rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("network_", "says"),
    [
        ({"topology": "gossipsim.network.ring"}, "CECA needs its own topology, not gossipsim.network.ring"),
        ({"weights": "gossipsim.network.Lazy"}, "CECA needs weights of 1/2"),
    ],
)
def test_strategy_refuses_other_exchanges(network_: dict[str, Any], says: str, tmp_path: Any) -> None:
    told = config(tmp_path)
    told["network"] |= network_
    with pytest.raises(gossipsim.ConfigError, match=says):
        gossipsim.run(told)


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda: CECA(5, ports=1), "ceca: ports = 1 pairs all nodes, so n must be even, got 5; use ports = 2"),
        (lambda: CECA(4, ports=3), "ports: expected one of 1, 2, got 3"),
        (lambda: CECA(0), "n: expected an integer >= 1, got 0"),
    ],
)
def test_ceca_rejects_invalid_arguments(call: Any, says: str) -> None:
    with pytest.raises(ValueError) as error:
        call()
    assert says in str(error.value)


def test_ceca_with_one_node() -> None:
    assert Network(1, CECA(1)).matrix(3).toarray().tolist() == [[1.0]]
    assert MetropolisHastings()(network.CECA(1, ports=1).graph(0)).toarray().tolist() == [[1.0]]
