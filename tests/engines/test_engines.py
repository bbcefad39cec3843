"""The engines: `stacked` equals `loop` up to rounding, and what cannot be stacked says why."""

from __future__ import annotations

import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import gossipsim
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from gossipsim.world import World
from tests import helpers

DIGITS = "gossipsim.tasks.DigitsSupervisedTask"
SGD = {"class": "torch.optim.SGD", "params": {"lr": 0.05, "momentum": 0.9}}


def _config(
    task: Any = DIGITS, model: Any = "gossipsim.models.MLP", optimizer: Any = SGD, *, nodes: int = 6, **trainer: Any
) -> dict[str, Any]:
    params = {"steps": 7, "batch_size": 8, "log_every": 2, "eval_every": 3, "local_eval": 2} | trainer
    ring = "networkx.cycle_graph"
    return helpers.config(task, model, optimizer, name="engines", nodes=nodes, topology=ring, trainer=params)


def _nodes(config: dict[str, Any]) -> Nodes:
    parts = Parts(plan(config).runs[0])
    world = World(parts.count)
    train, _ = parts.tensors(world.device, parts.dtype)
    return Nodes(world, parts.task, replace(parts.recipe(), findings={}), parts.shards, train)


def _assert_same_run(config: dict[str, Any], folder: Path) -> None:
    """The parameters and the recorded metrics of both engines agree in float64."""
    config = copy.deepcopy(config)
    runs = []
    for engine in ("loop", "stacked"):
        config["trainer"]["params"] |= {"engine": engine, "dtype": "float64"}
        (run,) = gossipsim.run(config, workflow=folder / engine, processes=1, new=True).runs
        assert run.status == "complete", run.error
        assert run.timing[0]["engine"].startswith(engine)
        runs.append(run)
    loop, stacked = runs
    torch.testing.assert_close(stacked.parameters(), loop.parameters(), rtol=0, atol=1e-10)
    for found, expected in zip(stacked.history, loop.history, strict=True):
        assert found == pytest.approx(expected, rel=1e-9)


LOGISTIC = {"class": "gossipsim.tasks.LogisticTask", "params": {"samples": 190, "dim": 7}}
FRANK_WOLFE = {
    "class": "gossipsim.optim.FrankWolfe",
    "params": {"constraint": {"class": "gossipsim.optim.constraints.L1", "params": {"radius": "auto*3"}}},
}
STOCHASTIC_FRANK_WOLFE = {
    "class": "gossipsim.optim.StochasticFrankWolfe",
    "params": {
        "constraint": {"class": "gossipsim.optim.constraints.L2", "params": {"radius": "auto*2"}},
        "rescale": "gradient",
    },
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "strategy"),
    [
        (_config(optimizer=STOCHASTIC_FRANK_WOLFE), "LocalThenGossip"),
        (_config(optimizer=SGD | {"clip_grad_norm": 0.1}, augment=["gossipsim.data.Mixup"]), "GradientTracking"),
    ],
    ids=["stochastic Frank-Wolfe", "clipping"],
)
def test_stacked_run_equals_the_loop(config: dict[str, Any], strategy: str, tmp_path: Path) -> None:
    _assert_same_run(config | {"strategy": f"gossipsim.strategies.{strategy}"}, tmp_path)


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (_config(optimizer={"class": "torch.optim.LBFGS"}), "LBFGS"),
        (_config(optimizer=FRANK_WOLFE | {"params": FRANK_WOLFE["params"] | {"lazy": True}}), "keeps an active set"),
        (_config(optimizer=helpers.with_params(SGD, fused=True)), "SGD is fused"),
        (
            _config(optimizer="gossipsim.optim.Muon", init="independent"),
            "Muon may depend on the initial parameters",
        ),
        (_config(optimizer_state="mixed"), 'optimizer_state is "mixed"'),
        (_config() | {"strategy": "gossipsim.strategies.RandomParticipation"}, "nodes miss steps"),
    ],
)
def test_stacked_nodes_are_refused_with_a_reason(config: dict[str, Any], reason: str) -> None:
    config = copy.deepcopy(config)
    config["trainer"]["params"]["engine"] = "stacked"
    with pytest.raises(ValueError, match=reason):
        _nodes(config)


@pytest.mark.parametrize("name", ["SGD", "Adam", "Adagrad"])
@pytest.mark.parametrize("flags", [{"foreach": True}, {"foreach": False}, {"maximize": True}])
def test_stacked_nodes_follow_optimizer_flags(name: str, flags: dict[str, bool]) -> None:
    optimizer = {"class": f"torch.optim.{name}", "params": {"lr": 0.05, "weight_decay": 0.1} | flags}
    _assert_same_steps(optimizer)


def test_stacked_scion_takes_the_steps_of_the_loop() -> None:
    """Whole runs differ more, since it amplifies the rounding of gradients with a low rank by 1e8."""
    _assert_same_steps("gossipsim.optim.Scion")


def _assert_same_steps(optimizer: Any) -> None:
    """With equal gradients, both engines have equal bits."""
    loop, stacked = (_nodes(_config(optimizer=optimizer, engine=engine)) for engine in ("loop", "stacked"))
    for _ in range(2):
        G = loop.grad()
        stacked.apply(G.clone())
        loop.apply(G)
    assert torch.equal(loop.X, stacked.X)


@pytest.mark.slow
def test_requested_stacked_engine_is_refused_before_the_run(tmp_path: Path) -> None:
    config = _config(optimizer=helpers.with_params(SGD, fused=True), engine="stacked")
    with pytest.raises(gossipsim.ConfigError, match=r"trainer.params.engine: .*SGD is fused.*\"auto\" or \"loop\""):
        gossipsim.run(config, workflow=tmp_path)
    assert not list(tmp_path.iterdir())


class _Recurrent(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm = torch.nn.LSTM(8, 10, batch_first=True)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.lstm(inputs.reshape(-1, 8, 8))[0][:, -1]


@pytest.mark.slow
def test_unstackable_operation_is_refused_before_training(tmp_path: Path) -> None:
    config = _config(model=f"{__name__}._Recurrent", engine="stacked")
    with pytest.raises(gossipsim.ConfigError, match=r"trainer.params.engine: .*is not supported for stacked nodes"):
        gossipsim.run(config, workflow=tmp_path)
    assert not list(tmp_path.iterdir())


def test_stacked_engine_raises_if_a_strategy_excludes_nodes() -> None:
    nodes = _nodes(_config(engine="stacked"))
    some = torch.arange(6).numpy() < 3
    with nodes.only(some), pytest.raises(ValueError, match=r"set trainer\.params\.engine to .loop."):
        nodes.grad()


def test_stacked_nodes_with_drops_equal_the_loop(tmp_path: Path) -> None:
    config = _config(LOGISTIC, "gossipsim.models.LogisticRegression")
    config["network"]["links"] = helpers.spec("gossipsim.network.Links", drop=0.3)
    _assert_same_run(config, tmp_path)
