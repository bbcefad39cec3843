"""Local steps by a rule: every strategy that has `local_steps` takes as many in each round as the rule says."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossipsim.strategies
from tests.oracles.federated import ETA, START, Array, N, play, spec
from tests.oracles.quadratics import D, gradient

GROWING = spec("GrowingSteps", first=1, growth=2)
IDENTITY = {"class": "gossipsim.compression.Identity", "params": {}}
STEPS = 1 + 3 + 5 + 7 + 4


def _to_the_mean(steps: list[int], correct: bool = False) -> Array:
    """FedAvg with everyone, or SCAFFOLD, with so many steps in each round."""
    X, C = np.full((N, D), START), np.zeros((N, D))
    for own in steps:
        before = X
        for _ in range(own):
            X = X - ETA * (gradient(X) - C + C.mean(0))
        C = C - C.mean(0) + (before - X) / (own * ETA) if correct else C
        X = np.tile(X.mean(0), (N, 1))
    return X


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "correct"),
    [
        (spec("FedAvg", local_steps=GROWING), False),
        (spec("LocalThenGossip", local_steps=GROWING), False),
        (spec("CHOCO", local_steps=GROWING, compressor=IDENTITY), False),
        (spec("DiLoCo", local_steps=GROWING, outer_lr=1.0, outer_momentum=0.0), False),
        (spec("DiLoCo", local_steps=GROWING, outer_lr=1.0, outer_momentum=0.0, over="graph"), False),
        (
            spec(
                "StreamingDiLoCo",
                local_steps=GROWING,
                fragments=1,
                delay=0,
                alpha=0.0,
                outer_lr=1.0,
                outer_momentum=0.0,
            ),
            False,
        ),
        (spec("SCAFFOLD", local_steps=GROWING), True),
    ],
    ids=lambda value: value["class"].rpartition(".")[2] if isinstance(value, dict) else "",
)
def test_growing_rounds_match_their_recursion(strategy: dict[str, Any], correct: bool, tmp_path: Path) -> None:
    found = play(tmp_path, strategy, STEPS, "complete").parameters()
    assert np.abs(found - _to_the_mean([1, 3, 5, 7, 4], correct)).max() <= 1e-12


@pytest.mark.slow
@pytest.mark.parametrize(
    ("local_steps", "message"),
    [
        ("3", "local_steps: expected an integer >= 1 or LocalSteps or a formula, got"),
        (True, "local_steps: expected an integer >= 1 or LocalSteps or a formula, got"),
        (2.5, "local_steps: expected an integer >= 1 or LocalSteps or a formula, got"),
        (0, "local_steps: expected an integer >= 1 or LocalSteps or a formula, got 0"),
    ],
)
@pytest.mark.parametrize("name", ["FedAvg", "LocalThenGossip", "DiLoCo", "StreamingDiLoCo", "SCAFFOLD"])
def test_invalid_local_steps_are_rejected(name: str, local_steps: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        getattr(gossipsim.strategies, name)(local_steps=local_steps)


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"first": 0}, "first: expected an integer >= 1, got 0"),
        ({"growth": -1}, "growth: expected an integer >= 0, got -1"),
        ({"every": 0}, "every: expected an integer >= 1, got 0"),
        ({"first": 5, "most": 4}, "most must be at least first, here 5, got 4"),
    ],
)
def test_local_step_rule_validates_its_parameters(params: dict[str, int], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        gossipsim.strategies.GrowingSteps(**params)


def test_local_step_rule_that_returns_no_step_is_reported() -> None:
    strategy = gossipsim.strategies.LocalThenGossip(local_steps=lambda round_: 0)
    with pytest.raises(ValueError, match="function must return an integer >= 1, got 0 for round 0"):
        gossipsim.strategies.round_lengths.rounds_within(strategy, 10, seed=0)
