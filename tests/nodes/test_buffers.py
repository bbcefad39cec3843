"""Averaging writes to a buffer, and to nothing else."""

import pytest
import torch
from torch import nn

import gossipsim as gs

X = torch.randn(16, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


class Remembering(nn.Linear):
    """Its buffer does not affect its outputs."""

    def __init__(self, kind):
        super().__init__(3, 2)
        self.kind = kind
        self.register_buffer("last", torch.zeros(3))

    def forward(self, x):
        if self.training and self.kind == "expanded":
            self.last = x.mean().expand(3)
        if self.training and self.kind == "weight":
            self.last = self.weight.detach()[0]
        return super().forward(x)


def train(kind, **options):
    settings = {"nodes": 4, "steps": 3, "batch_size": None, "engine": "loop", "on_error": "raise"}
    return gs.train(lambda: Remembering(kind), (X, Y), **settings, **options).runs[0]


@pytest.fixture(autouse=True)
def _work_elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_an_expanded_buffer_is_averaged():
    run = train("expanded", topology="complete")
    torch.testing.assert_close(run.model(0).last, X.mean().expand(3))


def test_averaging_a_view_of_a_weight_leaves_the_weights_alone():
    averaged = train("weight")
    local = train("weight", average_buffers=False)
    assert averaged.last["bytes_sent"] > local.last["bytes_sent"]
    assert (averaged.parameters() == local.parameters()).all()
