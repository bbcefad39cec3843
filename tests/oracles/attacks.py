"""Small quadratic problems, with and without attackers."""

from __future__ import annotations

from typing import Any

import numpy as np

from gossipsim import testing
from gossipsim.testing.first_run import parts_of
from tests.helpers import FULL_BATCHES, config, spec

N, LR, STEPS = 7, 0.05, 6
C = np.random.default_rng(0).normal(size=(N, 4))
BAD, HONEST = [0, 4], [1, 2, 3, 5, 6]
TOP_2 = spec("gossipsim.compression.TopK", k=2)


def method(name: str, **params: Any) -> dict[str, Any]:
    return spec(f"gossipsim.strategies.{name.partition(',')[0]}", **params)


def small(strategy: Any = "gossipsim.strategies.DSGD", trainer: Any = (), **network: Any) -> dict[str, Any]:
    task = spec("gossipsim.tasks.QuadraticTask", centers=C.tolist())
    return config(task, strategy=strategy, trainer=FULL_BATCHES | dict(trainer), network={"nodes": N, **network})


def attacked(strategy: Any, attack: Any, nodes: Any = BAD) -> dict[str, Any]:
    return small(strategy, topology="gossipsim.network.complete", byzantine={"nodes": nodes, "attack": attack})


def final(experiment: Any) -> np.ndarray:
    return testing.rounds.trajectory(parts_of(experiment), STEPS)[-1]
