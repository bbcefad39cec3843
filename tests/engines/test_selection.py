"""Candidates are asked in their order, and a requested engine is checked before the run."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from gossipsim.engines import selection
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.plans import CANDIDATES, Candidate, Plan
from gossipsim.engines.refusals import Refusal
from gossipsim.engines.selection import check_requested_engine, is_compiled_by_auto
from gossipsim.nodes import NodeConfig, Nodes
from gossipsim.world import World
from tests.engines.tasks import Softmax

TRAIN = torch.randn(12, 5, generator=torch.Generator().manual_seed(0)), torch.arange(12) % 3
SHARDS = list(torch.arange(12).chunk(2))


def build_recipe(engine, layer=nn.ReLU, **settings):
    def model():
        return nn.Sequential(nn.Linear(5, 4), layer(), nn.Linear(4, 3))

    return NodeConfig(model, lambda m: (torch.optim.SGD(m.parameters(), 0.1), None), engine=engine, **settings)


@pytest.mark.parametrize(
    ("answer", "description"),
    [
        (Plan(LoopEngine, "mine", "it comes first"), "mine: it comes first"),
        (Refusal("not today"), "fast: compiled layers, equal up to rounding"),
    ],
)
def test_the_first_candidate_with_a_plan_takes_the_run(answer, description, monkeypatch):
    monkeypatch.setattr(selection, "CANDIDATES", [Candidate(lambda _: answer, ("auto",)), *CANDIDATES])
    assert Nodes(World(2), Softmax(), build_recipe("auto"), SHARDS, TRAIN).engine_choice == description


def test_an_obstacle_to_several_engines_is_named_once():
    shards = list(torch.arange(12).chunk(4))
    nodes = Nodes(World(4), Softmax(), build_recipe("auto", accumulate=2), shards, TRAIN)
    assert nodes.engine_choice == "loop: accumulate is above 1"


@pytest.mark.parametrize(
    ("engine", "layer", "machine", "reason"),
    [
        ("auto", nn.LogSigmoid, "cpu", None),
        ("fast", nn.ReLU, "cpu", None),
        ("fast", nn.LogSigmoid, "cpu", "log_sigmoid has no kernel"),
        ("fast", nn.LogSigmoid, "unused gpu", None),
        ("fast", nn.LogSigmoid, "gpu", None),
        ("closed", nn.ReLU, "cpu", "Sequential is not a linear model of the inputs"),
        ("closed", nn.ReLU, "gpu", "it runs only on CPUs"),
        ("stacked", nn.ReLU, "cpu", None),
        ("stacked", lambda: nn.BatchNorm1d(4), "cpu", None),
        ("stacked", nn.AlphaDropout, "cpu", "alpha_dropout is not supported for stacked nodes"),
        ("stacked", nn.AlphaDropout, "gpu", None),
        ("stacked", lambda: nn.Linear(4, 4).requires_grad_(False), "unused gpu", "Sequential has frozen parameters"),
    ],
)
def test_requested_engine_is_checked_before_the_run(engine, layer, machine, reason, monkeypatch):
    monkeypatch.setattr(selection, "list_gpus", lambda _: [] if machine == "cpu" else [0])
    if machine != "cpu" or engine == "stacked":
        monkeypatch.setattr(torch.autograd, "grad", lambda *_, **__: pytest.fail("a backward pass prevents forks"))
    refusal = check_requested_engine(build_recipe(engine, layer), Softmax(), TRAIN, SHARDS[0], on_gpu=machine == "gpu")
    assert refusal is None if reason is None else refusal.reason.startswith(reason)


def test_auto_is_known_to_compile_whatever_the_recipe_requests():
    assert is_compiled_by_auto(build_recipe("loop"), Softmax(), TRAIN)
    assert not is_compiled_by_auto(build_recipe("loop", nn.LogSigmoid), Softmax(), TRAIN)
