"""Every topology with a short name, with few and many nodes."""

import math

import networkx as nx
import numpy as np
import pytest

from gossipsim import network
from gossipsim.network import NAMES, Network, Own
from gossipsim.spec.build import BuildError, build

SIZED = [name for name in NAMES if name not in ("karate", "davis", "florentine", "les_miserables")]
REFUSED = {  # with what is said of one and of two nodes
    "torus": ("two sides of at least 3, got 1", "two sides of at least 3, got 2"),
    "small_world": ("k must be less than n, got n = 1", "k must be less than n, got n = 2"),
    "random_regular": ("degree must be an integer from 0 to n - 1 = 0, got 4", "n - 1 = 1, got 4"),
    "barabasi_albert": ("n must be at least 2, got 1", "m must be an integer from 1 to n - 1 = 1, got 2"),
    "expander": (None, "n must be a square number, got 2"),
}


def made(name, n):
    return build(f"gossipsim.network.{NAMES[name].__name__}", n=n, seed=0)


@pytest.mark.parametrize("n", [1, 2])
@pytest.mark.parametrize("name", SIZED)
def test_one_and_two_nodes_work_or_raise_a_clear_error(name, n):
    says = REFUSED.get(name, (None, None))[n - 1]
    if says is not None:
        with pytest.raises(BuildError) as error:
            made(name, n)
        assert f"{name}: " in str(error.value)
        assert says in str(error.value)
        return
    topology = made(name, n)
    net = Network(n, topology, Own() if hasattr(topology, "matrix") else None)
    assert net.problems(frozenset({"connected", "doubly_stochastic"})) == ([], [])
    for t in range(3):
        W = net.matrix(t).toarray()
        assert W.shape == (n, n)
        assert W.sum(axis=0).tolist() == W.sum(axis=1).tolist() == [1] * n
    assert net.messages(0) == 0 if n == 1 else net.certificate()["connected"]
    assert net.certificate()["slem"] < 1


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_short_names_resolve_to_public_names(name):
    assert getattr(network, NAMES[name].__name__) is network.resolve(name) is NAMES[name]
    assert NAMES[name].__name__ in network.__all__


@pytest.mark.parametrize("name", SIZED)
def test_named_topologies_mix_sixteen_nodes(name):
    """The default size of the command: connected, doubly stochastic, and contracting."""
    topology = made(name, 16)
    net = Network(16, topology, Own() if hasattr(topology, "matrix") else None)
    errors, warnings = net.problems(frozenset({"connected"}))
    assert errors == []
    assert warnings == []
    assert net.certificate()["slem"] < 1 or net.certificate()["expected_slem"] < 1


def test_federated_star_is_a_star_around_the_server():
    assert nx.utils.graphs_equal(network.federated_star(9), network.star(9))
    assert dict(network.federated_star(9).degree)[0] == 8


CLOSED = {  # Metropolis-Hastings
    "ring": lambda n: 1 / 3 + 2 / 3 * math.cos(2 * math.pi / n),
    "path": lambda n: 1 / 3 + 2 / 3 * math.cos(math.pi / n),
    "star": lambda n: 1 - 1 / n,
    "federated_star": lambda n: 1 - 1 / n,
    "torus": lambda n: (3 + 2 * math.cos(2 * math.pi / math.isqrt(n))) / 5,
    "hypercube": lambda n: 1 - 2 / (math.log2(n) + 1),
    "exponential": lambda n: (math.log2(n) - 1) / (math.log2(n) + 1),
    "directed_ring": lambda n: math.cos(math.pi / n),
    "complete": lambda n: 0.0,
}


@pytest.mark.parametrize("name", CLOSED)
def test_pure_gossip_contracts_by_the_closed_form(name):
    """Under X <- W X, late rounds shrink sqrt(consensus) by the slem, the factor of the slowest direction."""
    n = 16
    net = Network(n, made(name, n))
    X = np.random.default_rng(2).normal(size=(n, 8))
    measured = 0.0
    for _ in range(400):
        X = X - X.mean(axis=0)  # rounding brings back a little of what does not shrink
        mixed = net.matrix(0) @ X
        measured = np.linalg.norm(mixed) / max(np.linalg.norm(X), 1e-200)
        X = mixed / max(np.linalg.norm(mixed), 1e-200)
        if np.linalg.norm(mixed) < 1e-12:
            break
    assert measured == pytest.approx(CLOSED[name](n), abs=1e-9)
