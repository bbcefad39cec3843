"""`nodes.read_optimizer_state` and `nodes.write_optimizer_state` against optimizers in a plain loop."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector

import gossipsim as gs

pytestmark = pytest.mark.usefixtures("in_tmp_path")

INPUTS = torch.randn(2, 8, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
SHARDS = [(inputs, inputs[:, :3].argmax(1)) for inputs in INPUTS]
START = 0.25
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.9)
slow = partial(pytest.param, marks=pytest.mark.slow)


class Anchored(torch.optim.Optimizer):
    """Creates all its state at once, with a copy of the parameter."""

    def __init__(self, params, lr=0.1):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            state = self.state[p]
            if "anchor" not in state:
                state.update(anchor=p.clone(), sum=torch.zeros_like(p), count=0)
            state["count"] += 1
            state["sum"] += p.grad
            p.sub_(state["sum"] / state["count"] + p - state["anchor"], alpha=self.defaults["lr"])


class AverageState:
    """Starts with a state of `START`, and averages that state after each step."""

    def __init__(self, name):
        self.name = name

    def init(self, nodes, mix):
        assert not nodes.read_optimizer_state(self.name).any()
        nodes.write_optimizer_state(self.name, torch.full_like(nodes.X, START))

    def round(self, nodes, mix):
        nodes.descend()
        nodes.write_optimizer_state(self.name, mix.average(nodes.read_optimizer_state(self.name)))


class Steps:
    def __init__(self, step):
        self.step = step

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        self.step(nodes)


def train(strategy, model, **options):
    options = {"steps": 3, "batch_size": None, "optimizer": SGD, "on_error": "raise", "eval_every": None} | options
    return gs.train(model, gs.per_node(SHARDS), strategy=strategy, **options).runs[0]


def build_muon(parameters):
    """Without the model, Muon takes all matrices, even those of the output layer."""
    return gs.optim.Muon(parameters, lr=0.1)


def start_adam(p):
    return {"step": torch.tensor(0.0), "exp_avg": torch.zeros_like(p), "exp_avg_sq": torch.zeros_like(p)}


@pytest.mark.parametrize(
    ("make", "name", "start", "engine"),
    [
        (SGD, "momentum_buffer", lambda p: {}, "loop"),
        (partial(torch.optim.Adam, lr=0.1), "exp_avg", start_adam, "loop"),
        slow(partial(torch.optim.Adam, lr=0.1), "exp_avg_sq", start_adam, "stacked"),
        slow(partial(torch.optim.Adam, lr=0.1), "exp_avg", start_adam, "fast"),
        slow(SGD, "momentum_buffer", lambda p: {}, "auto"),
        slow(build_muon, "momentum", lambda p: {} if p.dim() > 1 else None, "auto"),
        slow(Anchored, "sum", lambda p: {"anchor": p.detach().clone(), "count": 0}, "auto"),
    ],
)
def test_averaged_state_equals_a_plain_loop(make, name, start, engine):
    first = nn.Sequential(nn.Linear(4, 5), nn.ReLU(), nn.Linear(5, 5), nn.ReLU(), nn.Linear(5, 3)).double()
    run = train(AverageState(name), first, optimizer=make, engine=engine)

    models = [copy.deepcopy(first) for _ in SHARDS]
    optimizers = [make(model.parameters()) for model in models]
    for model, optimizer in zip(models, optimizers, strict=True):
        for p in model.parameters():
            if (state := start(p)) is not None:
                optimizer.state[p] = state | {name: torch.full_like(p, START)}
    for _ in range(3):
        for model, optimizer, (inputs, targets) in zip(models, optimizers, SHARDS, strict=True):
            optimizer.zero_grad()
            functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
        for p, q in zip(*(model.parameters() for model in models), strict=True):
            if name in optimizers[0].state[p]:
                optimizers[1].state[q][name].copy_(
                    optimizers[0].state[p][name].lerp_(optimizers[1].state[q][name], 0.5)
                )
    expected = [parameters_to_vector(model.parameters()).detach() for model in models]
    np.testing.assert_allclose(run.parameters(), expected, rtol=1e-8, atol=1e-12)


def write_first_node(nodes):
    nodes.descend()
    before = nodes.read_optimizer_state("momentum_buffer")
    with nodes.only(np.array([True, False])):
        nodes.write_optimizer_state("momentum_buffer", torch.ones_like(nodes.X[0]))
    after = nodes.read_optimizer_state("momentum_buffer")
    assert (after[0] == 1).all()
    assert before[1].any()
    assert torch.equal(after[1], before[1])


@pytest.mark.parametrize("personal", [None, slow(["bias"])])
def test_write_affects_only_the_acting_nodes(personal):
    assert (
        train(Steps(write_first_node), partial(nn.Linear, 4, 3), personal=personal, engine="loop").status == "complete"
    )


@pytest.mark.parametrize(
    "step",
    [
        lambda nodes: (nodes.read_optimizer_state("momentum"), nodes.descend()),
        lambda nodes: (nodes.descend(), nodes.read_optimizer_state("momentum")),
        lambda nodes: nodes.write_optimizer_state("momentum", nodes.X),
    ],
)
def test_unknown_name_is_refused_within_the_first_step(step):
    with pytest.raises((ValueError, gs.ConfigError), match=r"SGD has no state 'momentum'.*it has 'momentum_buffer'"):
        train(Steps(step), partial(nn.Linear, 4, 3), steps=1, engine="loop")
