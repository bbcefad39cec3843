"""The law of costs: a run on one node records the backward passes that a plain loop with its optimizer computes."""

from __future__ import annotations

import copy
import inspect
from functools import partial

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.optim.constraints import L2
from gossipsim.optim.step_sizes import Backtracking, LineSearch

STEPS = 5
INPUTS, TARGETS = torch.randn(2, 12, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


class SAM(torch.optim.Optimizer):
    """Reads the gradient, and then calls its closure at another point."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    @torch.no_grad()
    def step(self, closure):
        (group,) = self.param_groups
        starts = [p.clone() for p in group["params"]]
        for p in group["params"]:
            p.add_(p.grad, alpha=0.05)
        with torch.enable_grad():
            closure()
        for p, start in zip(group["params"], starts, strict=True):
            p.copy_(start - group["lr"] * p.grad)


class BlockDescent(torch.optim.Optimizer):
    """Differentiates only one tensor in each step."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1, "count": 0})

    def step(self, closure):
        (group,) = self.param_groups
        group["count"] += 1
        for index, p in enumerate(group["params"]):
            p.requires_grad_(index == group["count"] % 2)
        closure()
        for p in group["params"]:
            if p.grad is not None:
                p.data.sub_(p.grad, alpha=group["lr"])
            p.requires_grad_(True)


class Scaled(nn.Linear):
    def __init__(self):
        super().__init__(4, 4, dtype=torch.float64)
        self.register_buffer("scale", torch.tensor(1.0, dtype=torch.float64))

    def forward(self, x):
        return self.scale * super().forward(x)


def make_annealing(model):
    def anneal(*arguments):
        model.scale.mul_(0.7)

    optimizer = torch.optim.LBFGS(model.parameters(), lr=0.5, max_iter=3)
    optimizer.register_step_pre_hook(anneal)
    return optimizer


@pytest.mark.slow
@pytest.mark.parametrize("make_optimizer", [lambda model: BlockDescent(model.parameters()), make_annealing])
def test_closure_repeats_the_pass_if_the_step_has_changed_the_model(make_optimizer):
    model = Scaled()
    plain = copy.deepcopy(model)
    optimizer = make_optimizer(plain)

    def closure():
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(plain(INPUTS), TARGETS)
        loss.backward()
        return loss

    for _ in range(3):
        optimizer.step(closure)
    options = {"loss": nn.MSELoss(), "nodes": 1, "steps": 3, "batch_size": None}
    results = gs.train(model, (INPUTS, TARGETS), optimizer=make_optimizer(model), **options)
    torch.testing.assert_close(results.model().weight, plain.weight, rtol=1e-12, atol=1e-12)


BALL = {"constraint": L2(9.0)}
OPTIMIZERS = {
    "STORM": partial(gs.optim.StochasticFrankWolfe, estimator="storm", **BALL),
    "Backtracking": partial(gs.optim.FrankWolfe, step_size=Backtracking(), **BALL),
    "LineSearch": partial(gs.optim.FrankWolfe, step_size=LineSearch(), **BALL),
    "LBFGS": partial(torch.optim.LBFGS, lr=0.1, max_iter=3),
    "SAM": SAM,
    "FrankWolfe": partial(gs.optim.FrankWolfe, **BALL),
    "StochasticFrankWolfe": partial(gs.optim.StochasticFrankWolfe, **BALL),
    "AdaGradSFW": partial(gs.optim.AdaGradSFW, **BALL),
    "ProjectedSGD": partial(gs.optim.ProjectedSGD, lr=0.1, **BALL),
    "ProximalSGD": partial(gs.optim.ProximalSGD, lr=0.1, regularizer=gs.optim.regularizers.L1(0.01)),
    "Adam": partial(torch.optim.Adam, lr=0.01),
    "SGD": partial(torch.optim.SGD, lr=0.1),
    "UnconstrainedScion": partial(gs.optim.UnconstrainedScion, lr=0.01, **BALL),
    "Muon": partial(gs.optim.Muon, lr=0.01),
    "Scion": partial(gs.optim.Scion, lr=0.01, **BALL),
}


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5, bias=False), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 4)).double()


def train_plainly(name):
    """The model, and the number of backward passes."""
    model = make_model()
    optimizer = OPTIMIZERS[name](model.parameters())
    passes = []
    model[0].weight.register_hook(passes.append)

    def closure():
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(INPUTS), TARGETS)
        loss.backward()
        return loss

    for _ in range(STEPS):
        if name == "SAM":
            closure()
        optimizer.step(closure)
    return model, len(passes)


def make_factory(name):
    """A function, so that the start is that of the plain loop, without `for_model`."""
    return lambda params: OPTIMIZERS[name](list(params))


def train(name, /, **options):
    options = {"nodes": 1, "steps": STEPS, "batch_size": None, "eval_every": None, "on_error": "raise"} | options
    return gs.train(make_model(), (INPUTS, TARGETS), optimizer=make_factory(name), **options)


def test_table_has_every_built_in_optimizer():
    classes = [value for value in map(partial(getattr, gs.optim), gs.optim.__all__) if inspect.isclass(value)]
    built_in = {cls for cls in classes if issubclass(cls, torch.optim.Optimizer) and not inspect.isabstract(cls)}
    assert built_in - {gs.optim.constrained.ConstrainedOptimizer} <= {
        getattr(make, "func", make) for make in OPTIMIZERS.values()
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_recorded_gradients_are_those_of_a_plain_loop(name):
    model, passes = train_plainly(name)
    (run,) = train(name, links=gs.network.Links(compute=1.0)).runs
    assert (run.last["gradient_evals"], run.last["sample_gradients"]) == (passes, passes * len(INPUTS))
    assert run.last["sim_time"] == pytest.approx(passes)
    torch.testing.assert_close(run.model().state_dict(), model.state_dict())


class Edits:
    """Changes the gradient or the row between the pass and the step, or takes the pass in the round before."""

    claims = gs.strategies.Claims(closure=True)

    def __init__(self, change):
        self.change = change

    def init(self, nodes, mix):
        if self.change == "early":
            nodes.rows("G")[:] = nodes.grad()

    def round(self, nodes, mix):
        G = nodes.rows("G") if self.change == "early" else nodes.grad()
        if self.change == "gradient":
            G *= 2
        if self.change == "row":
            nodes.X *= 0.9
        nodes.apply(G)
        mix.update(nodes.X)
        if self.change == "early":
            G[:] = nodes.grad()


@pytest.mark.slow
@pytest.mark.parametrize(("change", "further"), [(None, 0), ("gradient", STEPS), ("row", STEPS)])
def test_closure_computes_again_after_a_change_by_the_strategy(change, further):
    assert train("STORM", strategy=Edits(change)).runs[0].last["gradient_evals"] == 2 * STEPS - 1 + further


@pytest.mark.slow
def test_pass_of_an_earlier_round_survives_a_resume(monkeypatch, capsys):
    options = {"strategy": Edits("early"), "overrides": {"trainer.params.checkpoint_every": 1}}
    expected = train("STORM", name="whole", **copy.deepcopy(options)).runs[0]
    monkeypatch.setenv("GOSSIPSIM_FAULTS", "raise:node=0,step=3")
    with pytest.raises(Exception, match="injected"):
        train("STORM", **copy.deepcopy(options))
    monkeypatch.delenv("GOSSIPSIM_FAULTS")
    assert train("STORM", resume=True, **options).runs[0].history == expected.history
    assert "resuming" in capsys.readouterr().out
