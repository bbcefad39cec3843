"""The law of the user's loop: strategies and optimizers of several kinds, against the simulator."""

from __future__ import annotations

from typing import Any

import pytest

from gossipsim import testing
from gossipsim.integrations.own_loop.engine import UserLoopEngine
from tests.helpers import DIGITS, SGD, spec
from tests.subjects import TREES, experiment

ADAMW = spec("torch.optim.AdamW", lr=0.01) | {
    "schedule": spec("torch.optim.lr_scheduler.ExponentialLR", gamma=0.9) | {"every": "step"}
}


def _with_optimizer(optimizer: dict[str, Any], strategy: str = "LocalThenGossip", nodes: int = 4) -> dict[str, Any]:
    config = experiment(strategy=strategy, topology="star" if strategy in TREES else "ring", nodes=nodes)
    model = spec("gossipsim.models.MLP", hidden=[8])
    return config | {"tasks": [{"task": DIGITS, "models": [model], "optimizers": [optimizer]}]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "optimizer"), [("LocalAndGossip", "AdamW"), ("streaming DiLoCo", "AdamW"), ("AD-PSGD", "SGD")]
)
def test_kinds_of_rounds(strategy: str, optimizer: str) -> None:
    """The script resumes after step 7, which is within a round of 2 or 3 local steps."""
    testing.own_loop(_with_optimizer({"SGD": SGD, "AdamW": ADAMW}[optimizer], strategy, nodes=3))


@pytest.mark.slow
@pytest.mark.parametrize(
    "network",
    [
        {"strategy": "gossipsim.strategies.PushSum", "topology": "gossipsim.network.exponential"},
        {
            "strategy": spec(
                "gossipsim.strategies.FedAvg", local_steps=3, client_weights="samples", error_feedback=True
            ),
            "compression": spec("gossipsim.compression.TopK", fraction=0.2),
        },
    ],
)
def test_directed_graph_and_compressed_server(network: dict[str, Any]) -> None:
    config = _with_optimizer(ADAMW, nodes=3)
    config["strategy"] = network["strategy"]
    config["network"] |= {key: value for key, value in network.items() if key != "strategy"}
    testing.own_loop(config)


@pytest.mark.slow
def test_optimizer_with_state_and_a_closure() -> None:
    testing.own_loop(experiment("STORM", "LocalThenGossip", nodes=2), steps=6)


@pytest.mark.slow
def test_law_notices_a_lost_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UserLoopEngine, "_take_plain_step", lambda _: None)
    with pytest.raises(testing.LawBroken, match="differs from the simulator"):
        testing.own_loop(_with_optimizer(SGD))


def test_law_does_not_apply_to_gradients_on_whole_shards() -> None:
    with pytest.raises(ValueError, match="does not apply to gradients on whole shards"):
        testing.own_loop(_with_optimizer(SGD, "GT-SARAH"))
