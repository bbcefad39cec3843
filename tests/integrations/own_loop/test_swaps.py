"""Swaps between two nodes, with letters that the test delivers in a fixed order."""

from collections import deque
from unittest.mock import Mock

import networkx as nx
import pytest
import scipy.sparse as sp
import torch

from gossipsim.integrations.own_loop.mailbox import Letter
from gossipsim.integrations.own_loop.swaps import SwappingMix, Swaps
from gossipsim.integrations.own_loop.trace import Trace
from gossipsim.mixing import Traffic
from gossipsim.network import Network
from gossipsim.world import World

W = sp.csr_array([[0.75, 0.25], [0.25, 0.75]])
LOW = torch.tensor([1.0])
HIGH = torch.tensor([9.0])


class Mailbox:
    def __init__(self, incoming, outgoing):
        self.incoming = incoming
        self.outgoing = outgoing
        self.peers = []

    def open(self, header_length):
        self.header_length = header_length
        return self

    def listen(self, peers):
        self.peers = peers

    def send(self, peer, letter):
        header, data = letter
        assert (len(header), [peer]) == (self.header_length, self.peers)
        self.outgoing.append(Letter(header, data.clone()))
        return Mock()

    def count_unread(self, peer):
        return len(self.incoming)

    def read(self, peer):
        if not self.incoming:
            raise BlockingIOError
        return self.incoming.popleft()


@pytest.fixture
def pair():
    queues = [deque(), deque()]
    return [Swaps(W, node, 2, Mailbox(queues[node], queues[1 - node]).open, Trace()) for node in (0, 1)]


def test_node_sends_once_and_waits_only_at_the_maximum_age(pair):
    a, b = pair
    for round_ in (5, 6):
        a.offer("X", LOW, round_)
        assert a.collect("X", round_) is None
    with pytest.raises(BlockingIOError):
        a.collect("X", 7)
    assert b.collect("X", 0) is None
    b.offer("X", HIGH, 0)
    assert (a.collect("X", 7), b.collect("X", 0)) == (2, -2)
    assert a.traffic == b.traffic == Traffic(2, 8)


def test_pause_closes_answered_swaps_and_drops_the_others(pair):
    a, b = pair
    a.offer("X", LOW, 0)
    a.offer("Y", LOW, 0)
    b.offer("X", HIGH, 0)
    b.begin_pause()
    assert a.collect("Y", 9) is None
    a.offer("Z", LOW, 9)
    a.begin_pause()
    assert (a.settle(), b.settle()) == ({"X": 2}, {"X": -2})
    for swaps, row in ((a, HIGH), (b, LOW)):
        swaps.finish_pause([[2, 8], [1, 4]])
        swaps.offer("Y", row, 9)
    assert b.collect("Y", 9) == 2


def test_mix_adds_the_answers_unless_it_is_muted(pair):
    a, b = pair
    rows = LOW[None].clone()
    world = World(2, Mock(rank=0, size=2, device=torch.device("cpu")))
    mix = SwappingMix(world, Network(2, nx.path_graph(2)), 0, a, lambda: {"X": rows})
    with a.mute():
        assert mix(rows) == 1
    assert a.own_counts == [0, 0]
    assert mix(rows) == 1
    b.offer("X", HIGH, 0)
    with a.mute():
        assert mix(rows) == 1
    mix.update(rows)
    assert (rows, mix.traffic) == (3, Traffic(2, 8))
    with pytest.raises(ValueError, match="may only call mix"):
        mix(rows.clone())
