"""A run of the last release is reused, unless a correction may affect it."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import gossipsim as gs
from gossipsim.results.files import read_json, write_json
from gossipsim.results.run_record import PREVIOUS_REVISION, REVISION
from tests.stored.own_study import X, Y
from tests.stored.records import read_files


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 2)
        self.register_buffer("mean", torch.zeros(4))

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.mean(0), 0.1)
        out = self.norm(x)
        out += x - self.mean
        return self.head(out)


class Centered(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.mean = np.zeros(4, dtype="float32")

    def forward(self, x):
        if self.training:
            self.mean[:] = 0.9 * self.mean + 0.1 * x.mean(0).numpy()
        return super().forward(x - torch.tensor(self.mean))


CALLS = {"count": 0}


def plain_loss(output, target):
    return functional.cross_entropy(output, target)


def counting_loss(output, target):
    CALLS["count"] += 1
    return functional.cross_entropy(output, target)


def printing_loss(output, target):
    print(end="")
    return functional.cross_entropy(output, target)


def time_nodes(*names):
    return {"links": gs.network.Links(compute=gs.network.durations.PerNode(dict.fromkeys(names, 1.0)))}


PLATEAU = {
    "schedule": partial(torch.optim.lr_scheduler.ReduceLROnPlateau),
    "strategy": gs.strategies.LocalThenGossip(local_steps=2),
    "val": (X, Y),
}
OFFLINE = {"links": gs.network.Links(absences=[{"nodes": [1], "leave": 1}])}

CASES = {
    "own model with buffers": (None, {"model": Residual, "loss": plain_loss}),
    "clipping": (None, {"clip_grad_norm": 1.0}),
    "momentum": (None, {"strategy": "DmSGD"}),
    "plateau at the ends of rounds": (None, PLATEAU | {"eval_every": 2}),
    "names of nodes": (None, time_nodes("node1", "node2")),
    "clipping and momentum": ("clipped_momentum", {"strategy": "DmSGD", "clip_grad_norm": 1.0}),
    "plateau within rounds": ("plateau_within_round", PLATEAU | {"eval_every": 1}),
    "numbered nodes": ("per_node_order", time_nodes("node2", "node10")),
    "state in an array": ("unsaved_state", {"model": Centered}),
    "counter": ("shared_counter", {"loss": counting_loss}),
    "print": ("printing_loss", {"loss": printing_loss}),
    "sampled clients": ("irregular_epochs", {"strategy": gs.strategies.FedAvg(participation=0.5)}),
    "offline node": ("irregular_epochs", OFFLINE),
}


def train(model=partial(nn.Linear, 4, 2), **options):  # noqa: B008
    return gs.train(model, (X, Y), nodes=2, steps=4, lr=0.1, engine="loop", name="study", resume=True, **options)


@pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")
@pytest.mark.parametrize(("correction", "options"), CASES.values(), ids=CASES)
def test_only_an_affected_run_is_trained_again(correction, options, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (first,) = train(**options).runs
    record = first.directory / "run.json"
    write_json(record, read_json(record) | {"revision": PREVIOUS_REVISION})
    before = read_files(first.directory)

    (second,) = train(**options).runs
    assert read_files(first.directory) == before
    if correction is None:
        assert second.revision == PREVIOUS_REVISION
    else:
        assert second.revision == REVISION
        assert f"the correction {correction} in" in " ".join(capsys.readouterr().out.split())
        assert f"| `{correction}` | {REVISION} |" in (Path(__file__).parents[2] / "CHANGELOG.md").read_text()
