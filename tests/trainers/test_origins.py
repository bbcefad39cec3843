"""A non-finite value is traced to its node, its step and its kind, although averaging spreads it."""

import math
import re

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.strategies import LocalThenGossip
from gossipsim.trainers.divergence import ORIGIN_DEBUGGER
from tests import helpers

BAD, SAMPLE = 2, 3


class Net(nn.Linear):
    """Only training takes the square root."""

    def forward(self, x):
        return super().forward((x + 100).sqrt() - 10 if self.training else x)


def distance(output, target):
    return (output - target).square().sum(1).sqrt().mean()


def make_shards(value=None):
    """With -1000, the loss of node BAD is NaN in training. With 0, only its gradient is."""
    shards = [(x, x[:, :1].clone()) for x in torch.randn(4, 8, 3, generator=torch.Generator().manual_seed(0))]
    if value is not None:
        shards[BAD][0][SAMPLE], shards[BAD][1][SAMPLE] = value, 0.0
    return shards


def train(shards, model=None, log_every=1, **options):
    torch.manual_seed(0)
    options["overrides"] = {"trainer.params.log_every": log_every, "trainer.params.eval_every": log_every}
    settings = {"loss": distance, "topology": "ring", "steps": 12, "batch_size": None, "lr": 0.01, "processes": 1}
    (run,) = gs.train(model or Net(3, 1, bias=False), gs.per_node(shards), new=True, **settings | options).runs
    return run


def read_origin(capsys):
    """The node, the step and the kind in the message."""
    output = " ".join("".join(capsys.readouterr()).split())
    assert "smaller" not in output
    ((node, step, kind),) = re.findall(r"node (\d+) is not finite from step (\d+) on, first in its (\w+)", output)
    return int(node), int(step), kind


@pytest.fixture
def scenes():
    """What the debugger gets, and what its `loss` returns."""
    found = []
    token = ORIGIN_DEBUGGER.set(lambda message, scene: found.append((scene, scene.loss())))
    yield found
    ORIGIN_DEBUGGER.reset(token)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "engine", "strategy"),
    [
        ((0.0, "gradient"), "loop", "GradientTracking"),
        ((0.0, "gradient"), "stacked", "AllReduce"),
        ((-1000.0, "loss"), "loop", "LocalThenGossip"),
        ((-1000.0, "loss"), "stacked", "GradientTracking"),
    ],
)
def test_origin_is_named_instead_of_a_neighbor(fault, engine, strategy, capsys):
    value, kind = fault
    run = train(make_shards(value), engine=engine, strategy=strategy, log_every=5)
    assert run.summary["diverged"] == {"node": BAD, "step": 1}
    assert read_origin(capsys) == (BAD, 1, kind)


@pytest.mark.slow
def test_origin_does_not_depend_on_the_processes(capsys, monkeypatch):
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    train(make_shards(0.0), strategy="GradientTracking", processes=2)
    assert read_origin(capsys) == (BAD, 1, "gradient")


class Spoiling(torch.optim.SGD):
    """Divides by zero in the third step of node BAD, whose gradient is the only large one."""

    def step(self):
        super().step()
        (p,) = self.param_groups[0]["params"]
        self.state[p]["count"] = self.state[p].get("count", 0) + 1
        if self.state[p]["count"] == 3 and p.grad.abs().max() > 100:
            p.data.mul_(0).div_(0)


def test_optimizer_that_spoils_finite_gradients_is_blamed_on_the_weights(capsys):
    shards = make_shards(1e4)
    train(shards, nn.Linear(3, 1, bias=False), optimizer=Spoiling, lr=1e-9, engine="loop")
    assert read_origin(capsys) == (BAD, 3, "weights")


class SpoilsRow(LocalThenGossip):
    def round(self, nodes, mix):
        super().round(nodes, mix)
        if nodes.step == 2:
            nodes.X[BAD] = math.inf


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["loop", "stacked"])
def test_row_that_the_strategy_spoils_is_not_blamed_on_the_loss(engine, capsys, scenes):
    train(make_shards(), strategy=SpoilsRow(), engine=engine, log_every=10)
    assert read_origin(capsys) == (BAD, 3, "weights")
    ((scene, _),) = scenes
    assert scene.model.weight.isfinite().all()


@pytest.mark.slow
def test_compiled_step_names_the_node_of_a_nan_gradient(capsys):
    shards = make_shards()
    shards[BAD][0][SAMPLE, 0] = math.inf  # tanh saturates, and its slope of 0 times infinity is NaN
    run = train(shards, nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1)), loss=nn.MSELoss(), engine="fast")
    assert run.status == "diverged"
    assert read_origin(capsys) == (BAD, 1, "gradient")


class Skipping(torch.optim.SGD):
    def step(self):
        if all(p.grad.isfinite().all() for p in self.param_groups[0]["params"]):
            super().step()


class SkipsThenFails(LocalThenGossip):
    """Node 0 has a NaN gradient in step 1, and the row of node 3 overflows in step 6."""

    def round(self, nodes, mix):
        G = nodes.grad()
        if nodes.step == 5:
            G[3] = 3e38
        nodes.apply(G)
        mix.update(nodes.X)


@pytest.mark.slow
def test_skipped_gradient_neither_ends_a_run_nor_takes_the_blame(capsys):
    options = {"optimizer": Skipping, "strategy": SkipsThenFails(), "batch_size": 2, "lr": 2.0, "engine": "loop"}
    assert train(make_shards(0.0), steps=5, **options).status == "complete"
    capsys.readouterr()
    train(make_shards(0.0), steps=8, **options)
    assert read_origin(capsys) == (3, 6, "weights")


def test_first_evaluation_names_the_node_with_bad_data(capsys, scenes):
    run = train(make_shards(math.nan), batch_size=2)
    assert run.summary["diverged"] == {"node": BAD, "step": 0}
    assert "check that node's data" in " ".join("".join(capsys.readouterr()).split())
    ((scene, loss),) = scenes
    assert scene.batch[0].isnan().any(1).sum() == 1
    assert len(scene.batch[0]) == 2
    assert loss.isnan()


@pytest.mark.slow
def test_first_evaluation_that_fails_everywhere_points_to_the_model(capsys):
    run = train(make_shards(), loss=lambda output, target: (-output.square() - 1).log().mean())
    assert run.summary["diverged"] == {"node": None, "step": 0}
    assert "check the model and its start" in " ".join("".join(capsys.readouterr()).split())


@pytest.mark.slow
def test_minimize_advises_no_smaller_rate_for_a_nan_at_the_start():
    functions = [lambda x, c=c: (x - c).square().sum() for c in (0.0, math.nan, 1.0)]
    with pytest.warns(gs.ExperimentWarning, match="before the first step") as caught:
        (run,) = gs.minimize(functions, torch.zeros(2), lr=0.1, steps=5, processes=1, new=True).runs
    assert run.summary["diverged"] == {"node": 1, "step": 0}
    assert not any("smaller" in str(warning.message) for warning in caught)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["loop", "stacked"])
def test_debugger_gets_the_model_and_the_batch_before_the_nan(engine, scenes):
    shards = make_shards(0.0)
    run = train(shards, engine=engine, batch_size=1, log_every=10)
    ((scene, loss),) = scenes
    step = run.summary["diverged"]["step"]
    assert step > 1
    before = train(shards, engine=engine, batch_size=1, steps=step - 1)
    assert scene.model.weight.flatten().tolist() == before.parameters()[BAD].tolist()
    assert torch.equal(scene.batch[0], shards[BAD][0][SAMPLE : SAMPLE + 1])
    assert loss.isfinite()
    assert torch.autograd.grad(loss, scene.model.weight)[0].isnan().all()


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["fast", "closed"])
def test_copies_for_the_debugger_keep_the_bits(engine, scenes, tmp_path):
    def fit():
        task, model = helpers.spec("gossipsim.tasks.QuadraticTask", dim=4), "gossipsim.models.Vector"
        if engine != "closed":
            task, model = "gossipsim.tasks.DigitsSupervisedTask", "gossipsim.models.MLP"
        trainer = {"steps": 12, "engine": engine}
        config = helpers.config(task, model, helpers.spec("torch.optim.SGD", lr=0.01), nodes=4, trainer=trainer)
        return gs.run(config, processes=1, workflow=tmp_path, new=True).runs[0].parameters().tolist()

    with_copies = fit()
    ORIGIN_DEBUGGER.set(None)
    assert fit() == with_copies
    assert not scenes
