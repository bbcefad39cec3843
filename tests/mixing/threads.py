"""Ranks as threads that take turns. They use the code for real networks, and start in a millisecond."""

import math
from unittest.mock import Mock

import torch

from gossipsim.integrations.own_loop.thread_ranks import Turns, Wires, _Group, _Transport
from gossipsim.world import World
from gossipsim.world.timeout import ProgressWatch


def on_threads(ranks, nodes, function):
    """The result of `function(world)` on each rank. A deadlock fails at once."""
    turns = Turns([Mock()] * ranks)  # they share the state of the process
    wires = Wires(turns, ranks)
    results = [None] * ranks

    def run_rank(rank):
        transport = _Transport(_Group(wires, 0), rank, ranks, torch.device("cpu"), ProgressWatch(math.inf))
        results[rank] = function(World(nodes, transport))

    turns.run(run_rank)
    if turns.error is not None:
        raise turns.error
    assert not turns.unfinished, "these ranks wait for a message that nobody sends"
    return results
