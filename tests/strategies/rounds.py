"""Rounds of a strategy without a run around them, on f_i(x) = ||x - c_i||^2 / 2. A call takes milliseconds."""

from __future__ import annotations

from functools import cache

import numpy as np

from gossipsim.testing.first_run import parts_of
from gossipsim.testing.rounds import states
from tests.helpers import FULL_BATCHES, config, spec

N = 5
LR = 0.3


def make_centers(nodes=N):
    return np.random.default_rng(0).normal(size=(nodes, 3))


def make_ring(nodes=N):
    return sum(np.roll(np.eye(nodes), shift, 0) for shift in (-1, 0, 1)) / 3


@cache
def build_parts(nodes=N, topology="ring", *, constrained=False, **links):
    task = spec("gossipsim.tasks.QuadraticTask", centers=make_centers(nodes).tolist())
    network = {"nodes": nodes, "topology": f"gossipsim.network.{topology}"}
    if links:
        network["links"] = spec("gossipsim.network.Links", **links)
    optimizer = spec("torch.optim.SGD", lr=LR)
    if constrained:
        optimizer = spec("gossipsim.optim.FrankWolfe", constraint=spec("gossipsim.optim.constraints.L2", radius=2.0))
    return parts_of(config(task, optimizer=optimizer, trainer=FULL_BATCHES | {"engine": "loop"}, network=network))


def run_rounds(strategy, rounds=4, **network):
    """The rows after each round, (rounds, nodes, 3). They start at zero."""
    parts = build_parts(**network)
    trajectory = []
    for nodes, mix in states(parts, rounds, strategy=strategy):
        mix.catch_up()
        trajectory.append(nodes.X.numpy().copy())
    return np.stack(trajectory)
