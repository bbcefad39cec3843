"""The resume law: a run that other processes or another engine resume writes the same bytes."""

from __future__ import annotations

import itertools
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from gossipsim import testing
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from gossipsim.world import World
from tests import helpers
from tests.covering import cover_values
from tests.engines.small import copy_states
from tests.subjects import OPTIMIZERS, SOME, STRATEGIES, TREES, experiment

CNN, QUADRATIC = "CNN with dropout, SGD momentum", "noisy quadratic, SGD with schedule and clipping"
STACKABLE = ["MLP, stochastic Frank-Wolfe", "Muon, exact"]
"""Learners whose nodes can be stacked."""

LOOP, STACKED = (1, "loop"), (1, "stacked")


def _on_its_graph(strategy: str) -> str:
    return "star" if strategy in TREES else "Erdos-Renyi"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_every_strategy_resumes(strategy: str) -> None:
    assert testing.resume(experiment(QUADRATIC, strategy, _on_its_graph(strategy), nodes=5, engine="loop")) in (2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["GT-SARAH", "FedAvg", "AD-PSGD", "stale gossip"])
def test_strategies_resume_with_dropout(strategy: str) -> None:
    """They repeat a step's draws, skip nodes, or keep gradients between rounds."""
    assert testing.resume(experiment(CNN, strategy, _on_its_graph(strategy), nodes=5)) in (2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("learner", ["STORM", "backtracking, blended pairwise"])
def test_optimizers_with_a_closure_resume(learner: str) -> None:
    assert testing.resume(experiment(learner, nodes=4)) == 3


@pytest.mark.slow
@pytest.mark.parametrize(("learner", "strategy"), cover_values(OPTIMIZERS, SOME)[2::3])
def test_optimizers_resume_with_a_strategy(learner: str, strategy: str) -> None:
    assert testing.resume(experiment(learner, strategy, "star", nodes=3)) in (2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("learner", STACKABLE)
def test_stacked_nodes_resume(learner: str) -> None:
    config = experiment(learner, "GT-atc", nodes=5, local_eval=False)
    assert testing.resume(config, hosted=[STACKED] * 3) == 3
    _assert_engines_share_optimizer_states(config)


def _assert_engines_share_optimizer_states(config: dict[str, Any]) -> None:
    """With the state of the other engine and its gradients, the loop and stacked nodes take the same steps."""
    parts = Parts(plan(config).runs[0])
    world = World(parts.count)
    train, _ = parts.tensors(world.device, parts.dtype)
    for engines in itertools.permutations(("loop", "stacked")):
        recipes = (replace(parts.recipe(), engine=engine) for engine in engines)
        first, second = (Nodes(world, parts.task, recipe, parts.shards, train) for recipe in recipes)
        for step in range(6):
            if step == 3:
                second.load_state_dict(first.state_dict(), copy_states(first))
            G = first.grad()
            for nodes in (first, second) if step >= 3 else (first,):
                nodes.apply(G.clone())
                nodes.step_schedulers()
        assert torch.equal(first.X, second.X)


@pytest.mark.slow
def test_any_number_of_processes_resumes() -> None:
    hosted = (LOOP, (3, "loop"), (2, "loop"))
    assert testing.resume(experiment("away steps", "AD-PSGD", nodes=4), hosted=hosted) in (2, 3)


_TORCH: dict[str, dict[str, Any]] = {
    "Adam": {"amsgrad": True},
    "ASGD": {"t0": 2},
    "NAdam": {},
}


def _mlp(optimizer: Any, **changes: Any) -> dict[str, Any]:
    config = experiment("MLP, stochastic Frank-Wolfe", nodes=3, local_eval=False)
    config["tasks"][0] = config["tasks"][0] | {"optimizers": [optimizer]}
    return config | changes


@pytest.mark.slow
@pytest.mark.parametrize("kind", _TORCH)
def test_torch_optimizers_resume_on_both_engines(kind: str) -> None:
    optimizer = {"class": f"torch.optim.{kind}", "params": {"lr": 0.01} | _TORCH[kind]}
    for engine in (LOOP, STACKED):
        assert testing.resume(_mlp(optimizer), hosted=[engine] * 3) == 3
    _assert_engines_share_optimizer_states(_mlp(optimizer))


@pytest.mark.slow
def test_lbfgs_resumes_with_lists_in_its_state() -> None:
    assert testing.resume(_mlp({"class": "torch.optim.LBFGS", "params": {"lr": 0.1, "history_size": 3}})) == 3


_MADE_OF_OTHERS = [
    {"class": "torch.optim.lr_scheduler.LinearLR", "params": {"total_iters": 2}},
    {"class": "torch.optim.lr_scheduler.LambdaLR", "params": {"lr_lambda": {"class": "gossipsim.optim.PowerDecay"}}},
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "schedule",
    [
        {
            "class": "torch.optim.lr_scheduler.SequentialLR",
            "params": {"schedulers": _MADE_OF_OTHERS, "milestones": [2]},
        },
        {"class": "torch.optim.lr_scheduler.OneCycleLR", "params": {"max_lr": 0.1, "total_steps": 9}},
    ],
    ids=lambda spec: spec["class"].rpartition(".")[2],
)
def test_schedules_resume(schedule: dict[str, Any]) -> None:
    sgd = {"class": "torch.optim.SGD", "params": {"lr": 0.05, "momentum": 0.9}}
    scheduled = sgd | {"schedule": schedule | {"every": "step"}}
    for engine in (LOOP, STACKED):
        assert testing.resume(_mlp(scheduled), hosted=[engine] * 3) == 3
    _assert_engines_share_optimizer_states(_mlp(scheduled))


@pytest.mark.slow
def test_relative_target_survives_resume() -> None:
    """It is the first record that counts, not the first after resuming."""
    until = {"relative_distance": 0.5}
    config = helpers.config(trainer=helpers.FULL_BATCHES | {"steps": 60, "eval_every": 2, "until": until})
    assert testing.resume(config) > 1


@pytest.mark.slow
def test_networks_resume_with_clock_drops_and_absences() -> None:
    durations = {"compute": {"class": "gossipsim.network.durations.LogNormal", "params": {"median": 1.0, "sigma": 0.5}}}
    links = {"drop": 0.2, "churn": {"leave": 0.2, "back": 0.5}, "compute": 0, "latency": 0.01}
    config = experiment(CNN, "3 local steps", nodes=4, batch_size=4)
    config["network"]["links"] = {"class": "gossipsim.network.Links", "params": links}
    assert testing.resume(config) == 3
    asynchronous = experiment(QUADRATIC, "AD-PSGD", nodes=4)
    for shared in ({}, {"latency": 0.1, "uplink": 100.0}, {"uplink": 4.0, "overlap": True}):  # the last: busy for steps
        asynchronous["network"]["links"] = {"class": "gossipsim.network.Links", "params": durations | shared}
        assert testing.resume(asynchronous) == 3


@pytest.mark.slow
def test_compression_and_mixed_optimizer_state_resume() -> None:
    config = experiment(CNN, nodes=4, optimizer_state="mixed")
    config["network"]["compression"] = {"class": "gossipsim.compression.RandK", "params": {"fraction": 0.5}}
    assert testing.resume(config, hosted=((2, "loop"), LOOP, LOOP)) == 3


class TestClassesOfOthers:
    """What keeps its state where torch would is resumed; a strategy that hides it is found out."""

    @pytest.mark.slow
    @pytest.mark.parametrize("optimizer", ["Counting", "Wrapping", "SpeaksForItself"])
    def test_user_optimizers_resume(self, optimizer: str, theirs: None) -> None:
        assert testing.resume(_mlp({"class": f"theirs.{optimizer}", "params": {"lr": 0.05}})) == 3

    @pytest.mark.slow
    def test_model_with_buffers_resumes(self, theirs: None) -> None:
        config = experiment(CNN, nodes=4)
        config["tasks"][0] = config["tasks"][0] | {"models": ["theirs.Normalised"]}
        assert testing.resume(config) == 3

    @pytest.mark.slow
    @pytest.mark.parametrize("strategy", ["SaysSo", "HasAnAttribute"])
    def test_strategy_with_state_resumes(self, strategy: str, theirs: None) -> None:
        assert testing.resume(experiment(QUADRATIC) | {"strategy": f"theirs.{strategy}"}) == 3

    @pytest.mark.slow
    @pytest.mark.parametrize("engine", [LOOP, STACKED], ids=["loop", "stacked"])
    def test_strategy_with_a_pending_batch_resumes(self, engine: Any, theirs: None) -> None:
        config = _mlp({"class": "torch.optim.SGD", "params": {"lr": 0.1}}, strategy="theirs.LooksAhead")
        assert testing.resume(config, hosted=[engine] * 3) == 3

    @pytest.mark.slow
    def test_unsaved_strategy_state_breaks_the_resume_law(self, theirs: None) -> None:
        with pytest.raises(testing.LawBroken, match=r"resume: history\.jsonl differs if the run is interrupted"):
            testing.resume(experiment(QUADRATIC) | {"strategy": "theirs.Forgets"})


@pytest.fixture
def theirs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "theirs.py").write_text(_THEIRS)
    monkeypatch.chdir(tmp_path)


_THEIRS = '''
import torch
from torch import nn


class Counting(torch.optim.SGD):
    """Keeps numbers, tensors and a list of its own."""

    def __init__(self, params, lr):
        super().__init__(params, lr)
        self.steps, self.recent = 0, []
        self.kept = [torch.zeros_like(p) for p in self.param_groups[0]["params"]]

    def step(self, closure=None):
        self.steps += 1
        self.recent = [*self.recent, 1.0 / self.steps][-2:]
        for p, kept in zip(self.param_groups[0]["params"], self.kept):
            kept.mul_(0.9).add_(p.grad)
            p.grad = kept * sum(self.recent)
        super().step()


class Wrapping(torch.optim.Optimizer):
    """Steps another optimizer, as lookahead methods do."""

    def __init__(self, params, lr):
        super().__init__(list(params), {"lr": lr})
        self.inner = torch.optim.Adam(self.param_groups[0]["params"], lr=lr)
        self.slow, self.calls = [p.detach().clone() for p in self.inner.param_groups[0]["params"]], 0

    @torch.no_grad()
    def step(self, closure=None):
        self.calls += 1
        self.inner.step()
        if self.calls % 2 == 0:
            for p, slow in zip(self.inner.param_groups[0]["params"], self.slow):
                slow.lerp_(p, 0.5)
                p.copy_(slow)


class Memory:
    def __init__(self):
        self.total = 0.0


class SpeaksForItself(torch.optim.SGD):
    """What it keeps is no plain value, but it has a state_dict that says so."""

    def __init__(self, params, lr):
        super().__init__(params, lr, momentum=0.5)
        self.memory = Memory()

    def step(self, closure=None):
        self.memory.total += float(self.param_groups[0]["params"][0].grad.abs().sum())
        self.param_groups[0]["lr"] = 0.1 / (1 + self.memory.total)
        super().step()

    def state_dict(self):
        return super().state_dict() | {"total": self.memory.total}

    def load_state_dict(self, state):
        self.memory.total = state.pop("total")
        super().load_state_dict(state)


class Normalised(nn.Module):
    def __init__(self, input_shape, num_classes):
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, num_classes))

    def forward(self, x):
        return self.layers(x)


class _Decaying:
    claims = {"sends": 1}

    def init(self, nodes, mix):
        self.scale = 1.0

    def round(self, nodes, mix):
        self.scale *= 0.9
        nodes.apply(self.scale * nodes.grad())
        nodes.X[:] = mix(nodes.X)


class Forgets(_Decaying):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


class HasAnAttribute(_Decaying):
    pass


class SaysSo(_Decaying):
    def state_dict(self):
        return {"scale": self.scale}

    def load_state_dict(self, state):
        self.scale = state["scale"]


class LooksAhead:
    """Draws the next round's batch at the end of a round."""

    claims = {"sends": 1}

    def init(self, nodes, mix):
        nodes.rows("G")[:] = nodes.grad()

    def round(self, nodes, mix):
        nodes.apply((nodes.rows("G") + nodes.grad()) / 2)
        nodes.X[:] = mix(nodes.X)
        nodes.rows("G")[:] = nodes.grad()
'''


class RowsInAnAttribute:
    def init(self, nodes, mix):
        self.V = 0 * nodes.X

    def round(self, nodes, mix):
        self.V += nodes.grad()
        nodes.apply(self.V.clone())


class CountsRounds:
    count = 0

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        self.count += 1
        nodes.apply(nodes.grad() / self.count)


@pytest.mark.slow
def test_number_in_an_attribute_keeps_the_resume_law() -> None:
    assert testing.resume(experiment(QUADRATIC) | {"strategy": CountsRounds}, after=1) == 1


@pytest.mark.slow
def test_run_that_starts_again_breaks_the_resume_law() -> None:
    with pytest.raises(testing.LawBroken, match="starts again from step 0"):
        testing.resume(experiment(QUADRATIC) | {"strategy": RowsInAnAttribute})
