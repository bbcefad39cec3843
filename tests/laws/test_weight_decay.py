"""A weight decay in SGD means the same as its term in the loss, also if the strategy keeps the momentum."""

import copy
import warnings
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.optim.constraints import L2
from gossipsim.strategies import DecentLaM, DmSGD, QGDSGDm
from gossipsim.testing.first_run import parts_of
from gossipsim.testing.reference_loop import plain_loop
from gossipsim.testing.rounds import trajectory
from tests.helpers import spec
from tests.integrations.own_loop.ranks import run_on_ranks
from tests.subjects import OWN_STEPS, STRATEGIES

WITH_MOMENTUM = ["DmSGD", "QGDSGDm", "DecentLaM"]


class OwnSGD(torch.optim.SGD):
    pass


class WithUnused(nn.Module):
    def __init__(self):
        super().__init__()
        self.used = nn.Linear(64, 10)
        self.unused = nn.Parameter(torch.ones(2))

    def forward(self, inputs):
        return self.used(inputs.flatten(1))


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def minimize(strategy, steps, *, penalty=0.0, optimizer=torch.optim.SGD, overrides=None, **options):
    """The final rows of two nodes with the loss |x - 2|^2 / 2 + penalty |x|^2 / 2, and the warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        results = gs.minimize(
            [lambda x: ((x - 2) ** 2 + penalty * x**2).sum() / 2] * 2,
            torch.zeros(2, dtype=torch.float64),
            topology="path",
            strategy=strategy,
            optimizer=partial(optimizer, lr=0.1, **options),
            steps=steps,
            eval_every=None,
            overrides=overrides,
        )
    return np.asarray(results.runs[0].parameters()), " ".join(str(warning.message) for warning in caught)


IN_CI = ["GT-SARAH", "QG-DSGDm", "SCAFFOLD"]


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.slow if name in IN_CI else pytest.mark.release) for name in STRATEGIES],
)
def test_decay_and_its_term_in_the_loss_end_at_the_same_point(name):
    decayed, _ = minimize(STRATEGIES[name], 240, weight_decay=1.0)
    penalized, _ = minimize(STRATEGIES[name], 240, penalty=1.0)
    np.testing.assert_allclose(decayed, penalized, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("name", OWN_STEPS)
def test_strategy_that_ignores_the_decay_warns(name):
    optimizer = partial(gs.optim.ProjectedSGD, constraint=L2(9.0)) if "FW" in name else torch.optim.SGD
    assert "weight_decay has no effect" in minimize(OWN_STEPS[name], 2, optimizer=optimizer, weight_decay=1.0)[1]


def build_parts(strategy, optimizer="torch.optim.SGD", model=None, nodes=3, options=(), **trainer):
    task = {
        "task": spec("DigitsSupervisedTask", train_size=48),
        "models": [model or spec("MLP", hidden=[4])],
        "optimizers": [spec(optimizer, lr=0.1, weight_decay=0.3, **dict(options))],
    }
    return parts_of(
        {
            "name": "decay",
            "tasks": [task],
            "strategy": strategy,
            "network": {"nodes": nodes},
            "trainer": spec("SupervisedTrainer", steps=4, batch_size=8, dtype="float64", **trainer),
        }
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "options"),
    [
        pytest.param({"engine": "loop", "model": f"{__name__}.WithUnused"}, {}, id="unused"),
        pytest.param({"engine": "stacked"}, {}, id="stacked"),
        pytest.param({"engine": "fast"}, {}, id="fast"),
        pytest.param({"engine": "loop"}, {"maximize": True}, id="maximize"),
        pytest.param({"engine": "loop", "optimizer": f"{__name__}.OwnSGD"}, {}, id="subclass"),
        pytest.param({"engine": "loop", "optimizer": "ProjectedSGD"}, {"constraint": spec("L2", radius=1)}, id="set"),
    ],
)
def test_dmsgd_equals_gossip_with_the_momentum_of_sgd(settings, options):
    expected = trajectory(build_parts("LocalThenGossip", options=options | {"momentum": 0.9}, **settings), 4)
    np.testing.assert_allclose(trajectory(build_parts("DmSGD", options=options, **settings), 4), expected, atol=1e-13)


@pytest.mark.parametrize("strategy", WITH_MOMENTUM)
def test_one_node_with_personal_parameters_equals_the_plain_loop(strategy):
    parts = build_parts(strategy, nodes=1, engine="loop", personal=["*bias"])
    np.testing.assert_array_equal(trajectory(parts, 4)[-1][0], plain_loop(parts, 4))


@pytest.mark.parametrize("strategy", [DmSGD, DecentLaM])
def test_own_loop_decays_by_group_and_keeps_the_settings(strategy):
    initial = WithUnused().double()

    def train(momentum):
        model = copy.deepcopy(initial)
        scale = nn.Parameter(torch.ones(()))  # outside the model, so the strategy gives it no momentum
        groups = [
            {"params": [model.used.weight, model.unused]},
            {"params": [model.used.bias], "weight_decay": 0},
            {"params": [scale], "momentum": 0},
        ]
        optimizer = torch.optim.SGD(groups, lr=0.01, momentum=momentum, weight_decay=0.3)
        with nullcontext() if momentum else gs.Decentralized(model, optimizer, strategy=strategy()):
            for _ in range(4):
                optimizer.zero_grad()
                (scale * model(torch.ones(1, 64).double())).square().mean().backward()
                optimizer.step()
                assert [group["weight_decay"] for group in optimizer.state_dict()["param_groups"]] == [0.3, 0, 0.3]
        return [*model.parameters(), scale]

    torch.testing.assert_close(train(0), train(0.9))


@pytest.mark.slow
def test_own_loop_on_two_ranks_with_a_subclass_and_a_parameter_that_one_rank_uses():
    def train(rank, strategy, decay, penalty):
        model = nn.ParameterList(torch.ones(2, dtype=torch.float64) for _ in range(3))
        optimizer = OwnSGD(model.parameters(), lr=0.1, weight_decay=decay)
        with gs.Decentralized(model, optimizer, strategy=strategy, topology="path"):
            for _ in range(4):
                optimizer.zero_grad()
                sum(((x - 3 * rank) ** 2 + penalty * x**2).sum() / 2 for x in model[: rank + 1]).backward()
                optimizer.step()
            return [x.tolist() for x in model]

    def script(rank):
        return [[train(rank, name, *terms) for name in WITH_MOMENTUM] for terms in ((0.3, 0), (0, 0.3))]

    for decayed, penalized in run_on_ranks(2, script):
        np.testing.assert_allclose(decayed, penalized, rtol=1e-13)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["DmSGD", "DecentLaM"])
def test_order_is_clipping_decay_momentum(strategy):
    x = 0.0
    buffer = 0.0
    for _ in range(12):
        buffer = 0.9 * buffer + (x - 2) * min(1, 2.5 / (2**0.5 * abs(x - 2) + 1e-6)) + 3 * x
        x -= 0.1 * buffer
    rows, _ = minimize(strategy, 12, weight_decay=3.0, overrides={"optimizer.clip_grad_norm": 2.5})
    np.testing.assert_allclose(rows, x, rtol=1e-12)


@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"engine": "stacked"}, marks=pytest.mark.slow),
        pytest.param({"personal": ["2.*"]}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_clipped_momentum_of_the_strategy_equals_that_of_the_optimizer(options):
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)).double()
    inputs = torch.randn(48, 4, dtype=torch.float64)
    train = partial(gs.train, model, (inputs, inputs[:, :3].argmax(1)), nodes=3, steps=6, batch_size=4, **options)
    # Personal parameters take plain steps, so only a run without momentum can be compared.
    momentum = 0.0 if "personal" in options else 0.9
    sgd = partial(torch.optim.SGD, lr=0.1, weight_decay=0.1)
    own = train(strategy=DmSGD(momentum), optimizer=sgd, clip_grad_norm=0.2)
    plain = train(optimizer=partial(sgd, momentum=momentum), clip_grad_norm=0.2)
    np.testing.assert_allclose(own.runs[0].parameters(), plain.runs[0].parameters(), rtol=1e-10)


class Smoothed(DmSGD):
    def round(self, nodes, mix):
        wrapper = SimpleNamespace(X=nodes.X, rows=nodes.rows, apply=nodes.apply, move_decay=nodes.move_decay)
        wrapper.grad = lambda: nodes.rows("average").lerp_(nodes.grad(), 0.5)
        super().round(wrapper, mix)


class Narrow(DmSGD):
    def round(self, nodes, mix):
        super().round(SimpleNamespace(X=nodes.X, rows=nodes.rows, apply=nodes.apply, grad=nodes.grad), mix)


class FadingSGD(torch.optim.SGD):
    def step(self, closure=None):
        super().step(closure)
        self.param_groups[0]["weight_decay"] *= 0.9


@pytest.mark.slow
def test_decay_stays_out_of_the_state_of_a_wrapper():
    rows, text = minimize(Smoothed(0.1), 40, weight_decay=1.0)
    np.testing.assert_allclose(rows, 1, atol=1e-4)
    assert "weight_decay" not in text


@pytest.mark.parametrize("decay", [0.0, 1.0])
def test_wrapper_without_move_decay_warns(decay):
    assert ("nodes.move_decay" in minimize(Narrow(), 2, weight_decay=decay)[1]) == bool(decay)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [FadingSGD, OwnSGD])
def test_step_that_sets_the_decay_warns(optimizer):
    _, text = minimize("DmSGD", 2, optimizer=optimizer, weight_decay=1.0)
    assert ("step sets weight_decay" in text) == (optimizer is FadingSGD)


@pytest.mark.parametrize(("strategy", "make_optimizer"), [(Narrow, OwnSGD), (DmSGD, FadingSGD)])
def test_own_loop_has_both_warnings(strategy, make_optimizer):
    model = nn.Linear(1, 1)
    optimizer = make_optimizer(model.parameters(), weight_decay=0.1)
    with gs.Decentralized(model, optimizer, strategy=strategy()):
        model(torch.ones(1)).backward()
        with pytest.warns(Warning, match="weight_decay"):
            optimizer.step()


def test_nesterov_form_follows_its_recursion_and_its_polynomial():
    strategy = QGDSGDm(0.8, mu=0.6, nesterov=True)
    points = [0.0]
    buffer = 0.0
    for _ in range(5):
        gradient = points[-1] - 2 + points[-1]
        direction = gradient + 0.8 * (0.8 * buffer + gradient)
        points.append(points[-1] - 0.1 * direction)
        buffer = 0.6 * buffer + 0.4 * direction
    np.testing.assert_allclose(minimize(strategy, 5, weight_decay=1.0)[0], points[-1], rtol=1e-13)
    residuals = np.convolve(np.array(points) - 1, strategy.claims.characteristic(1, 0.2), "valid")
    np.testing.assert_allclose(residuals, 0, atol=1e-14)


@pytest.mark.parametrize("name", WITH_MOMENTUM)
@pytest.mark.parametrize(("own", "of_sgd"), [(0.9, 0.9), (0.9, 0), (0, 0.9)])
def test_only_two_momenta_warn(name, own, of_sgd, recwarn):
    model = nn.Linear(1, 1)
    optimizers = [torch.optim.SGD([model.weight], momentum=of_sgd), torch.optim.RMSprop([model.bias], momentum=0.5)]
    gs.Decentralized(model, optimizers, strategy=spec(name, momentum=own)).close()
    assert any('optimizer="SGD"' in str(warning.message) for warning in recwarn) == bool(own and of_sgd)
