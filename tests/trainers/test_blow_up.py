"""An exception of the user's code is divergence if the model has blown up, and otherwise a failure."""

import math

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

import gossipsim as gs
from gossipsim.engines.blow_up import BlowUpGuard
from gossipsim.world import PeerLost


@pytest.fixture(autouse=True)
def _use_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def processes(request, monkeypatch):
    if request.param == "gloo":
        monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
        monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    return 1 if request.param == "one process" else 2


def check(values):
    if not (values.abs() < 100).all():
        raise ValueError("refused")
    return values


class SetsLastNode(gs.strategies.LocalThenGossip):
    """Local steps. After step 3, all weights of node 2 get a value."""

    def __init__(self, value, local_steps=4, queries=False):
        super().__init__(local_steps)
        self.value = value
        self.queries = queries

    def round(self, nodes, mix):
        for _ in range(self.local_steps):
            if self.queries:
                nodes.loss()
                nodes.apply(nodes.grad())
            else:
                nodes.descend()
            if nodes.step == 3 and 2 in nodes.ids:
                nodes.X[-1] = float(self.value)
        mix.update(nodes.X)


class StrictLinear(nn.Linear):
    def forward(self, x):
        return check(super().forward(x))


class StrictSGD(torch.optim.SGD):
    def step(self):
        check(self.param_groups[0]["params"][0])
        super().step()


class StrictCallback:
    def on_step(self, run):
        check(run.nodes.X)  # at first on one rank only, while the other one enters a collective
        run.mean_model()

    def metrics(self, run):
        return {"largest": check(run.parameters()).max()}


def strict_loss(output, target):
    return mse_loss(check(output), target)


def strict_step(model, batch):
    return strict_loss(model(batch[0]), batch[1])


PARTS = {
    "model": {"model": StrictLinear},
    "queries": {"loss": strict_loss, "queries": True},
    "optimizer": {"optimizer": StrictSGD},
    "metric": {"metrics": {"strict_loss": strict_loss}, "watch": "val_strict_loss", "patience": 9, "eval_every": 8},
    "callback": {"callbacks": [StrictCallback]},
    "training_step": {"training_step": strict_step, "loss": None},
    "record": {"loss": strict_loss, "overrides": {"trainer.params.on_divergence": "record"}},
}


def train(value, model=nn.Linear, local_steps=4, queries=False, **options):
    x = torch.randn(24, 3, generator=torch.manual_seed(0))
    data = x, x[:, :2].clone()
    defaults = {"loss": mse_loss, "optimizer": torch.optim.SGD, "steps": 12, "eval_every": None, "engine": "loop"}
    strategy = SetsLastNode(value, local_steps, queries)
    options = defaults | options
    (run,) = gs.train(model(3, 2), data, val=data, nodes=3, batch_size=4, lr=0.01, strategy=strategy, **options).runs
    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "value", "processes"),
    [
        ("model", "nan", "one process"),
        ("queries", "nan", "one process"),
        ("optimizer", "nan", "one process"),
        ("training_step", "nan", "one process"),
        ("model", "nan", "gloo"),
        ("callback", "1e12", "gloo"),
    ],
    indirect=["processes"],
)
def test_exception_on_a_blown_up_model_is_divergence(part, value, processes):
    run = train(value, processes=processes, **PARTS[part])
    assert run.status == "diverged", run.error
    assert run.history[0].keys() <= run.history[-1].keys()
    if value == "nan":
        assert run.summary["diverged"] == {"node": 2, "step": 4}
        assert run.history[-1]["val_loss"] is None


@pytest.mark.slow
@pytest.mark.parametrize("part", ["metric", "record"])
def test_exception_on_a_sound_model_is_a_failure(part):
    with pytest.raises(Exception, match="refused"):
        train("200", on_error="raise", **PARTS[part])


@pytest.mark.slow
@pytest.mark.parametrize("processes", ["gloo"], indirect=True)
def test_local_steps_do_not_delay_the_end(processes):
    run = train("nan", local_steps=100, steps=1000, monitor="light", processes=processes)
    assert run.summary["diverged"] == {"node": 2, "step": 4}
    assert run.summary["steps"] <= 100


def strict_square(x):
    return -torch.distributions.Normal(x, 1.0).log_prob(torch.zeros(2)).sum()


@pytest.mark.slow
def test_sweep_continues_after_a_function_refuses_nan():
    rates = gs.sweep(1e9, 0.5)
    results = gs.minimize(strict_square, torch.ones(2), nodes=3, lr=rates, steps=12, eval_every=None, processes=1)
    assert [run.status for run in results.runs] == ["diverged", "complete"]
    assert results.runs[1].parameters() == pytest.approx(0.5**12, rel=1e-3)  # each step halves x


def test_guard_needs_a_run_and_evidence():
    guard = BlowUpGuard()
    error = ValueError("refused\nat length")
    nan = torch.tensor([1.0, math.nan, 2.0])
    assert not guard.excuses(error, nan)
    guard.enable([torch.tensor([-100.0])], torch.float32)
    guard.max_loss = 1e6
    assert not guard.excuses(error, torch.tensor([1e8]), loss=1e6)
    assert not guard.excuses(PeerLost("rank 1 is gone"), nan)
    assert guard.excuses(error, nan)
    assert guard.excuses(error, torch.tensor([-1e9]))
    assert guard.excuses(error, loss=2e6)
    assert guard.first_error == "ValueError: refused"


def test_error_on_the_way_to_a_distant_optimum_is_a_failure():
    def misread(run):
        return {}["typo"] if run.step == 8 else {}

    options = {"lr": 0.1, "steps": 10, "eval_every": 1, "callbacks": [misread], "on_error": "raise"}
    with pytest.raises(KeyError, match="typo"):
        gs.minimize([lambda x: (x - 2e7).square().sum()] * 2, torch.zeros(2), **options)


@pytest.mark.slow
def test_diverged_trial_can_be_pruned():
    import optuna

    def prune(run):
        if run.step:
            raise optuna.TrialPruned

    with pytest.raises(optuna.TrialPruned):
        gs.minimize([lambda x: x.square().sum()] * 2, torch.ones(2), lr=1e20, steps=2, callbacks=[prune])
