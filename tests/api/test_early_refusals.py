"""Targets, optimizers and oracles that cannot work get advice before a run, and similar ones that can are accepted."""

import functools
import sys
import types

import pytest
import torch
from torch.nn import functional
from torch.utils.data import default_collate

import gossipsim as gs
from gossipsim.optim import FrankWolfe, ProjectedSGD
from gossipsim.optim.constraints import ConstraintSet, OracleSet
from gossipsim.trainers import SupervisedTrainer
from tests.api.small import X, Y, assert_equals_loop, net, train

ONE_HOT = functional.one_hot(Y)
FORMS = pytest.mark.parametrize(
    "form", [{}, {"collate": lambda samples: default_collate(list(samples))}], ids=["held", "loaded"]
)


@FORMS
@pytest.mark.parametrize(
    "arguments",
    [
        {"data": (X, ONE_HOT)},
        {"data": (X, ONE_HOT.bool())},
        {"test": (X, ONE_HOT)},
        {"val": (X, ONE_HOT), "loss": functional.cross_entropy},
    ],
)
def test_one_hot_integers_get_advice(arguments, form):
    with pytest.raises(gs.ConfigError, match=r"the targets are integers or Booleans .* argmax .* pass a loss"):
        train(**arguments, **form)


def test_advised_loss_trains_on_several_labels():
    def loss(output, target):
        return functional.binary_cross_entropy_with_logits(output, target.float())

    model = net()
    run = train(model, (X, 1 - ONE_HOT), loss=loss, batch_size=None, engine="loop")
    assert_equals_loop(run, model, step=lambda model, _: loss(model(X), 1 - ONE_HOT))


def test_optimizer_of_opacus_points_to_privacy(monkeypatch):
    class DPOptimizer(torch.optim.SGD):
        """A stand-in, since importing Opacus takes seconds."""

    module = types.ModuleType("opacus.optimizers")
    module.DPOptimizer = DPOptimizer
    monkeypatch.setitem(sys.modules, module.__name__, module)
    with pytest.raises(gs.ConfigError, match=r"DPOptimizer works only in your own .* set privacy"):
        train(optimizer=lambda model: DPOptimizer(model.parameters(), lr=0.1))


def test_threads_have_a_limit():
    with pytest.raises(ValueError, match="threads: expected an integer from 1 to 1024, got 1025"):
        SupervisedTrainer(threads=1025)


class Copt:
    def lmo(self, u, x, active_set=None):
        return u.sign() - x, None, None, 1.0


class CoptSet(Copt, ConstraintSet):
    pass


class CoptWithProjection(Copt):
    def project(self, x):
        return x.clamp(-1, 1)


@pytest.mark.parametrize(
    "oracle", [Copt(), Copt().lmo, CoptSet(), CoptWithProjection(), lambda g, *, radius: -radius * g.sign()]
)
def test_oracle_with_more_arguments_is_refused(oracle):
    with pytest.raises(ValueError, match="called with the gradient alone"):
        FrankWolfe(net().parameters(), oracle)
    with pytest.raises(gs.ConfigError, match="called with the gradient alone"):
        gs.minimize([torch.sum], torch.zeros(2), constraint=oracle, steps=1)


def scaled_sign(g, radius):
    return -radius * g.sign()


@pytest.mark.parametrize(
    "oracle",
    [
        lambda g, radius=1.0, *, sign=-1: sign * radius * g.sign(),
        functools.partial(scaled_sign, radius=1.0),
        functools.partial(torch.mul, other=-0.5),
        types.SimpleNamespace(lmo=functools.wraps(scaled_sign)(lambda g: scaled_sign(g, 1.0))),
    ],
)
def test_oracle_that_takes_the_gradient_alone_is_accepted(oracle):
    x = torch.zeros(2, requires_grad=True)
    optimizer = FrankWolfe([x], oracle)
    x.grad = torch.tensor([2.0, -2.0])
    optimizer.step()
    assert x.tolist() == [-1.0, 1.0]


def test_projected_method_needs_no_oracle():
    run = train(optimizer=functools.partial(ProjectedSGD, constraint=CoptWithProjection(), lr=50.0), engine="loop")
    assert max(p.abs().max() for p in run.model().parameters()) == 1


@pytest.mark.parametrize("code", ["L1(1.0)", "lambda g: -g.sign()"])
def test_string_of_code_is_refused(code):
    optimizer = {"class": "gossipsim.optim.FrankWolfe", "params": {"constraint": code}}
    with pytest.raises(gs.ConfigError, match="strings are not run as Python code"):
        train(optimizer=optimizer)
    with pytest.raises(ValueError, match="strings are not run as Python code"):
        OracleSet(code)
