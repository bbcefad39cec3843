"""The strategies for deep networks in examples/papers have the numbers of their authors' code, and obey the laws.

deep_papers.json has what that code has computed in float64 for the model, the data and the clients of this file.
For FedMuon, its Newton-Schulz iteration ran without the rounding to bfloat16, and without 1e-7 added to the norm.
"""

import json
import pkgutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim import testing
from tests.helpers import config, spec

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_tmp_path")]

ANSWERS = json.loads(Path(__file__).with_name("deep_papers.json").read_text())
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.9, weight_decay=0.01)


@pytest.fixture(autouse=True)
def examples_on_path(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples" / "papers")


def make_values(offset, *shape):
    """Irregular numbers that do not depend on a random generator."""
    return torch.arange(torch.Size(shape).numel(), dtype=torch.float64).square().add(offset).sin().view(shape)


def train(name, params, norm=nn.Identity, **options):
    model = nn.Sequential(nn.Linear(3, 3), norm(3), nn.Tanh(), nn.Linear(3, 3)).double()
    for index, p in enumerate(model.parameters()):
        p.data.copy_(make_values(10 + index, *p.shape))
    shards = [(make_values(i, size, 3), (torch.arange(size) // 4 + i) % 3) for i, size in enumerate([6, 8, 7, 9])]
    options |= {"strategy": pkgutil.resolve_name(name)(**params), "batch_size": None, "eval_every": None}
    return gs.train(model, gs.per_node(shards), on_error="raise", **options).runs[0]


def flatten(model):
    return torch.cat([values.flatten() for values in model.state_dict().values() if values.is_floating_point()])


def test_ccl_equals_its_authors_code():
    run = train("ccl.CCL", {"lambda_m": 0.3, "lambda_d": 0.5}, optimizer=partial(SGD, nesterov=True), steps=6)
    np.testing.assert_allclose(run.parameters(), ANSWERS["ccl"], rtol=0, atol=1e-12)


def test_moon_equals_its_authors_code():
    run = train("moon.MOON", {"mu": 2.0, "clients": 2, "local_epochs": 2}, nn.BatchNorm1d, optimizer=SGD, steps=4)
    np.testing.assert_allclose(flatten(run.model()), ANSWERS["moon"], rtol=0, atol=1e-12)


def test_liu_fedmuon_equals_its_authors_code():
    def build_muon(parameters):
        adam = {"adam_lr": 0.03, "adam_betas": (0.9, 0.95), "adam_eps": 1e-10, "adam_weight_decay": 0.01}
        return gs.optim.Muon(parameters, lr=0.06, momentum=0.98, weight_decay=0.01, **adam)

    def follow_cosine(optimizer):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: (1 + np.cos(np.pi * (step // 3) / 4)) / 2)

    options = {"schedule": follow_cosine, "schedule_every": "step", "clip_grad_norm": 10, "steps": 12}
    params = {"gamma": 0.4, "clients": 2, "local_steps": 3}
    run = train("liu_fedmuon.LiuFedMuon", params, optimizer=build_muon, **options)
    np.testing.assert_allclose(flatten(run.model()), ANSWERS["liu_fedmuon"], rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("law", "strategy", "optimizer"),
    [
        (testing.resume, spec("ccl.CCL"), spec("torch.optim.SGD", lr=0.1, momentum=0.9)),
        (testing.resume, spec("moon.MOON", clients=2, local_epochs=1), spec("torch.optim.SGD", lr=0.1)),
        (testing.own_loop, spec("liu_fedmuon.LiuFedMuon", clients=1, local_steps=2), spec("gossipsim.optim.Muon")),
    ],
    ids=["ccl", "moon", "liu_fedmuon"],
)
def test_strategy_obeys_the_law(law, strategy, optimizer):
    task = spec("gossipsim.tasks.DatasetTask", train=(make_values(0, 24, 3).float(), torch.arange(24) % 3))
    trainer = {"steps": 4, "batch_size": 4}
    law(config(task, spec("MLP", hidden=[3]), optimizer, nodes=3, strategy=strategy, trainer=trainer))
