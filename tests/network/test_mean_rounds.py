"""Mean traffic and contraction of networks that change: the first round is not representative."""

from types import SimpleNamespace

import numpy as np
import pytest

from gossipsim import network
from gossipsim.network import CECA, BaseGraph, Network, OnePeerExponential, PairwiseGossip, RandomMatching

RANDOM = {
    "matching": RandomMatching,
    "one edge": lambda n: PairwiseGossip(n, "ring"),
    "matcha": lambda n: network.Matcha(n, "torus", budget=0.4),
    "one hop": network.ODEquiDyn,
    "pairs of a hop": lambda n: network.OUEquiDyn(n, M=3),
}


@pytest.mark.parametrize("topology", [BaseGraph(6), BaseGraph(7, 2), OnePeerExponential(6), CECA(6)])
def test_a_known_period_is_counted_exactly(topology):
    net = Network(topology.n, topology)
    sent = [net.messages(t) for t in range(3 * net.period)]
    assert [net.messages_within(t) for t in range(len(sent))] == [sum(sent[:t]) for t in range(len(sent))]
    assert net.mean_messages == pytest.approx(sum(sent) / len(sent), rel=1e-15)
    assert net.mean_slem == net.certificate()["slem"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["matcha", "pairs of a hop"])
def test_closed_forms_match_means_over_many_rounds(name):
    """Without closed forms, sampled rounds give the same values within five standard errors."""
    topology = RANDOM[name](9)
    known = Network(9, topology)
    examined = Network(9, SimpleNamespace(**_protocol(topology)))
    sent = np.array([known.messages(t) for t in range(300)])
    assert known.messages_within(10) == 10 * topology.expected_messages
    assert abs(sent.mean() - known.mean_messages) <= 5 * sent.std() / np.sqrt(len(sent))
    assert examined.messages_within(200) == sent[:200].sum()
    assert known.mean_slem == topology.expected_slem
    assert abs(examined.mean_slem - known.mean_slem) <= 0.03


def _protocol(topology):
    own = {"matrix": topology.matrix} if hasattr(topology, "matrix") else {}
    return {"graph": topology.graph, **own}


@pytest.mark.slow
def test_one_node_sends_nothing():
    for make in (RANDOM["matching"], RANDOM["one hop"], RANDOM["pairs of a hop"], network.Matcha):
        net = Network(1, make(1))
        assert (net.mean_messages, net.mean_slem, net.messages_within(5)) == (0, 0, 0)
