"""The weights among the survivors, against matrices computed by hand and against a random walk."""

from __future__ import annotations

import itertools

import networkx as nx
import numpy as np
import pytest

from gossipsim.network import Network, OnePeerExponential, directed_ring, ring, star
from gossipsim.network.survivors import SurvivingNetwork


def test_survivors_keep_the_weight_of_a_dropped_edge() -> None:
    network = SurvivingNetwork(Network(5, ring(5)), [0, 1, 3, 4])
    expected = np.array([[1, 1, 0, 1], [1, 2, 0, 0], [0, 0, 2, 1], [1, 0, 1, 1]]) / 3
    assert not network.bridges
    np.testing.assert_allclose(network.matrix(0).toarray(), expected)


def test_bridges_are_the_walks_through_dead_nodes() -> None:
    whole, alive = Network(7, ring(7)), np.isin(np.arange(7), [0, 3, 4, 6])
    W = whole.matrix(0).toarray()
    walks = W @ np.linalg.matrix_power(np.where(alive[:, None], np.eye(7), W), 500)  # they stop at a survivor
    network = SurvivingNetwork(whole, [0, 3, 4, 6])
    assert network.bridges
    np.testing.assert_allclose(network.matrix(0).toarray(), walks[alive][:, alive], atol=1e-12)


@pytest.mark.parametrize("topology", [ring, star, directed_ring, OnePeerExponential])
def test_any_survivors_keep_their_mean_and_stay_connected(topology) -> None:
    whole = Network(5, topology(5))
    for survivors in itertools.chain.from_iterable(itertools.combinations(range(5), k) for k in range(1, 5)):
        network = SurvivingNetwork(whole, survivors)
        matrices = np.array([network.matrix(t).toarray() for t in range(network.period)])
        assert matrices.min() >= 0
        np.testing.assert_allclose([matrices.sum(axis=1), matrices.sum(axis=2)], 1)
        assert nx.is_strongly_connected(nx.DiGraph(matrices.sum(axis=0))), survivors
