"""A parameter that a step does not use stays as it is, and so does its optimizer state, as in PyTorch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from gossipsim import testing
from gossipsim.engines.refusals import Unstackable
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from gossipsim.world import World
from tests import helpers

MOMENTUM = {"class": "torch.optim.SGD", "params": {"lr": 0.05, "momentum": 0.9, "weight_decay": 0.01}}
ADAMW = {"class": "torch.optim.AdamW", "params": {"lr": 0.01}}


class Experts(nn.Module):
    """Every step trains one of two layers, which is drawn; a third is never used."""

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(64, num_classes) for _ in range(3))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.layers[int(torch.randint(2, ())) if self.training else 0](inputs.flatten(1))


class InTurn(Experts):
    """The same layers, one after the other: without a draw."""

    def __init__(self, num_classes: int) -> None:
        super().__init__(num_classes)
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.steps += self.training
        return self.layers[int(self.steps) % 2](inputs.flatten(1))


def _config(model: str, optimizer: Any, nodes: int = 5, **trainer: Any) -> dict[str, Any]:
    digits = helpers.spec("gossipsim.tasks.DigitsSupervisedTask", train_size=200)
    params = {"steps": 8, "batch_size": 8, "eval_every": 8} | trainer
    return helpers.config(digits, f"{__name__}.{model}", optimizer, name="unused", nodes=nodes, trainer=params)


def _nodes(config: dict[str, Any]) -> Nodes:
    parts = Parts(plan(config).runs[0])
    world = World(parts.count)
    train, _ = parts.tensors(world.device, parts.dtype)
    return Nodes(world, parts.task, parts.recipe(), parts.shards, train)


def _from_a_copy(nodes: Nodes) -> None:
    G = nodes.grad()
    nodes.apply(2 * G - G)


STEPS: dict[str, Callable[[Nodes], None]] = {
    "descend": Nodes.descend,
    "apply": lambda nodes: nodes.apply(nodes.grad()),
    "a copy": _from_a_copy,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "engine", "optimizer"), [("Experts", "loop", ADAMW), ("InTurn", "stacked", MOMENTUM)]
)
def test_local_step_variants_are_bitwise_identical(model: str, engine: str, optimizer: Any) -> None:
    rows = {}
    for name in (*STEPS, "in turn"):
        nodes = _nodes(_config(model, optimizer, engine=engine))
        start = nodes.X.clone()
        for k in range(6):
            (STEPS[name] if name in STEPS else list(STEPS.values())[k % 3])(nodes)
        rows[name] = nodes.X.clone()
        never = nodes.layout.slices[4]
        assert torch.equal(nodes.X[:, never], start[:, never])
    assert all(torch.equal(found, rows["descend"]) for found in rows.values())


def test_nonzero_direction_updates_unused_parameters() -> None:
    """Such as a tracked gradient: it is about all parameters."""
    nodes = _nodes(_config("Experts", MOMENTUM, engine="loop"))
    start = nodes.X.clone()
    nodes.apply(nodes.grad() + 1)
    assert (start != nodes.X).all()


@pytest.mark.slow
def test_models_that_draw_random_numbers_are_not_stacked() -> None:
    nodes = _nodes(_config("Experts", MOMENTUM, engine="stacked"))
    with pytest.raises(Unstackable, match="the model or its loss draws random numbers"):
        nodes.descend()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["LocalThenGossip", "AllReduce"])
def test_unused_parameters_are_restored_on_resume(strategy: str) -> None:
    config = _config("Experts", MOMENTUM, nodes=3, log_every=2) | {"strategy": f"gossipsim.strategies.{strategy}"}
    assert testing.resume(config) == 5


@pytest.mark.slow
def test_mixed_optimizer_state_covers_unused_parameters() -> None:
    """Where neighbours average their momentum, every node has one for every parameter."""
    testing.layout(_config("Experts", MOMENTUM, nodes=3, optimizer_state="mixed"), processes=(1, 2))
