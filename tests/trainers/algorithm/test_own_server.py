"""An own method with a server treats BatchNorm like the built-in ones, or is told that it does not."""

import pytest
import torch
from torch import nn

import gossipsim as gs


class OwnFedAvg:
    claims = {"over": "server", "needs": [], "full_participation": False}  # noqa: RUF012

    def __init__(self, buffers):
        self.buffers = buffers

    def init(self, nodes, mix):
        nodes.server("x")[:] = nodes.mean(nodes.X)

    def round(self, nodes, mix):
        X, x = nodes.X, nodes.server("x")
        chosen = nodes.uniform("participation", mix.round).argsort().argsort() < 2
        X[:] = mix.from_server(x, chosen, buffers=self.buffers)
        with nodes.only(chosen):
            for _ in range(2):
                nodes.apply(nodes.grad())
        x[:] = mix.to_server(X, chosen, buffers=self.buffers)
        X[:] = x


def build_network():
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


def train(strategy, **options):
    x = 5 + torch.randn(64, 3, generator=torch.manual_seed(0))
    options = {"nodes": 4, "steps": 6, "batch_size": 8, "engine": "loop", "eval_every": None} | options
    return gs.train(build_network, (x, (x[:, 0] > 5).long()), strategy=strategy, lr=0.1, **options).runs[0]


@pytest.mark.slow
def test_buffers_travel_as_in_the_built_in_fedavg(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    own = train(OwnFedAvg(buffers=True), processes=2)
    built_in = train(gs.strategies.FedAvg(local_steps=2, participation=0.5))
    assert own.summary["warnings"] == []
    assert own.last["bytes_sent"] == built_in.last["bytes_sent"]
    torch.testing.assert_close(own.model().state_dict(), built_in.model().state_dict(), rtol=0, atol=0)


@pytest.mark.slow
def test_buffers_that_stay_behind_get_a_warning(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.warns(gs.ExperimentWarning, match="pass buffers=True"):
        train(OwnFedAvg(buffers=False))
