"""DiLoCo with other optimizers outside: the laws for those that see matrices, and what is told before a run."""

from __future__ import annotations

from typing import Any

import pytest

from gossipsim import testing
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.spec.config import ConfigError, plan
from tests.subjects import experiment

CNN = "CNN with dropout, SGD momentum"


def _outside(optimizer: Any, learner: str = CNN, **params: Any) -> dict[str, Any]:
    strategy = {"class": "gossipsim.strategies.DiLoCo", "params": {"local_steps": 2, "outer_optimizer": optimizer}}
    strategy["params"] |= params
    return experiment(learner, nodes=4) | {"strategy": strategy}


@pytest.mark.slow
def test_laws_hold_with_muon_as_outer_optimizer() -> None:
    """It sees matrices, the output layer among them, and keeps a momentum that a resumed run has too."""
    config = _outside({"class": "gossipsim.optim.Muon", "params": {"lr": 0.02}}, over="graph")
    testing.degenerate(config, steps=5)
    testing.layout(config, processes=(1, 2))
    assert testing.resume(config, hosted=((2, "loop"), (1, "loop"), (1, "loop"))) == 2


@pytest.mark.slow
def test_absent_nodes_keep_their_outer_optimizer() -> None:
    config = _outside({"class": "torch.optim.AdamW", "params": {"lr": 0.01}}, over="graph")
    absences = [{"nodes": [1], "leave": 1, "back": 2}]
    config["network"]["links"] = {"class": "gossipsim.network.Links", "params": {"absences": absences}}
    testing.layout(config, processes=(1, 2))
    assert testing.resume(config) == 2


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        (
            {"class": "torch.optim.AdamW", "params": {"lr": -1.0}},
            "strategy.params.outer_optimizer: torch.optim.AdamW: Invalid learning rate: -1.0",
        ),
        (
            {"class": "torch.optim.AdamW", "params": {"rl": 1.0}},
            "strategy.params.outer_optimizer.params.rl: torch.optim.AdamW takes no 'rl'",
        ),
        ({"class": "torch.optim.LBFGS", "params": {}}, "strategy: LBFGS re-evaluates gradients"),
    ],
)
def test_invalid_outer_optimizer_is_reported_with_its_path(optimizer: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as told:
        preflight(plan(_outside(optimizer)))
    assert any(message in error for error in told.value.errors), told.value.errors
