"""Frank-Wolfe with a schedule on a graph gives the same weights and warnings, however it is passed."""

import json
import warnings
from functools import partial
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import TensorDataset

import gossipsim as gs
from gossipsim.optim import StochasticFrankWolfe
from gossipsim.optim.constraints import L2
from tests.helpers import spec
from tests.integrations.own_loop.ranks import run_on_ranks

A = torch.randn(3, 4, 2, generator=torch.Generator().manual_seed(0))  # node, sample, feature
B = torch.randn(3, 4, 1, generator=torch.Generator().manual_seed(1))
START = [3.0, 4.0]  # outside the unit ball
STEPS = 4
PERIOD = 40  # too long for the run
SETTINGS = {"lr": 0.3, "momentum": 0.0, "rescale": None}
OPTIMIZER = spec("StochasticFrankWolfe", constraint=spec("L2", radius=1.0), **SETTINGS)
SCHEDULE = spec("CosineAnnealingLR", T_max=PERIOD)


def compute_expected():
    W = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3
    X = np.tile(START, (3, 1)) / 5
    for step in range(STEPS):
        G = np.stack([a.T @ (a @ x - b[:, 0]) for a, b, x in zip(A.numpy(), B.numpy(), X, strict=True)])
        rate = 0.3 * (1 + np.cos(np.pi * step / PERIOD)) / 2
        X = W @ (X + rate * (-G / np.linalg.norm(G, axis=1, keepdims=True) - X))
    return X


class Sites:
    input_shape = (2,)
    num_classes = 1
    homogeneous = False

    def __init__(self):
        self.train = TensorDataset(A.flatten(0, 1), B.flatten(0, 1))
        self.shards = list(torch.arange(12).chunk(3))

    def loss_fn(self, output, target):
        return (output - target).square().mean()


def build_model():
    model = nn.Linear(2, 1, bias=False)
    model.weight.data = torch.tensor([START])
    return model


def build_optimizer(parameters):
    return StochasticFrankWolfe(parameters, L2(1.0), **SETTINGS)


def build_schedule(optimizer):
    return CosineAnnealingLR(optimizer, PERIOD)


def train(optimizer, schedule, topology, model=build_model):
    options = {"nodes": 3, "steps": STEPS, "batch_size": None, "schedule_every": "step", "engine": "loop"}
    options |= {"strategy": "LocalThenGossip", "topology": topology}
    return gs.train(model, Sites, optimizer=optimizer, schedule=schedule, **options)


def train_objects():
    model = build_model()
    optimizer = build_optimizer(model.parameters())
    return train(optimizer, build_schedule(optimizer), nx.path_graph(3), model)


def run_file():
    nx.write_gml(nx.path_graph(3), "path.gml")
    optimizer = OPTIMIZER | {"schedule": SCHEDULE | {"every": "step"}}
    config = {
        "name": "file",
        "tasks": [{"task": f"{__name__}.Sites", "models": [f"{__name__}.build_model"], "optimizers": [optimizer]}],
        "trainer": spec("SupervisedTrainer", steps=STEPS, batch_size=None, engine="loop"),
        "network": {"nodes": 3, "topology": "path.gml"},
        "strategy": "LocalThenGossip",
    }
    Path("file.json").write_text(json.dumps(config))
    return gs.run("file.json", processes=1, report=False)


FORMS = {
    "objects": train_objects,
    "functions": partial(train, build_optimizer, build_schedule, nx.path_graph),
    "file": run_file,
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_objects_functions_and_files_give_the_same_weights_and_warnings(form, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        (run,) = FORMS[form]().runs
    np.testing.assert_allclose(run.parameters(), compute_expected(), atol=1e-6)
    assert run.summary["start_moved"] == pytest.approx(4, abs=0.005)
    expected = ["use gossipsim.strategies.DeFW", "too few for CosineAnnealingLR"]
    for text, warning in zip(expected, caught, strict=True):
        assert text in str(warning.message)


def train_own_loop(rank, *, projects):
    model = build_model()
    if projects:
        optimizer = StochasticFrankWolfe.for_model(model, L2(1.0), **SETTINGS)
    else:
        model.weight.data *= 10  # too far to come back within the run
        optimizer = build_optimizer(model.parameters())
    schedule = build_schedule(optimizer)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        gossip = gs.Decentralized(model, optimizer, topology="path")
        for _ in range(STEPS):
            optimizer.zero_grad()
            Sites().loss_fn(model(A[rank]), B[rank]).backward()
            optimizer.step()
            schedule.step()
        gossip.close(mean=False)
    return model.weight[0].tolist(), any("ends outside" in str(each.message) for each in caught)


@pytest.mark.slow
def test_own_loop_gives_the_same_weights():
    rows, warned = zip(*run_on_ranks(3, partial(train_own_loop, projects=True)), strict=True)
    np.testing.assert_allclose(rows, compute_expected(), atol=1e-6)
    assert not any(warned)


def test_own_loop_that_ends_outside_its_set_warns():
    row, warned = train_own_loop(0, projects=False)
    assert np.linalg.norm(row) > 1
    assert warned
