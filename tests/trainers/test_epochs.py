"""The field `epoch` counts passes over the data, whatever a step of the strategy is."""

import pytest
import torch
from torch import nn

import gossipsim as gs

SAMPLES = 64


class TwoGradients:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.apply(nodes.grad(at=nodes.X - 0.1 * nodes.grad()))
        nodes.X[:] = mix(nodes.X)


class EvenNodes(TwoGradients):
    def round(self, nodes, mix):
        with nodes.only(torch.arange(4).numpy() % 2 == 0):
            nodes.descend()
        nodes.X[:] = mix(nodes.X)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "passes"),
    [
        (gs.strategies.FedAvg(2), 2),
        (TwoGradients(), 2),
        (EvenNodes(), 1),
        (gs.strategies.FedAvg(2, participation=0.25), 0.5),
        (gs.strategies.FedAvg(local_epochs=2), 16),
        (gs.strategies.FedBuff(buffer=2, local_steps=3), 3),
    ],
)
def test_epoch_counts_passes_over_the_data(strategy, passes, tmp_path, monkeypatch):
    """A pass takes 16 batches, and the run has 8 steps."""
    monkeypatch.chdir(tmp_path)
    data = torch.randn(SAMPLES, 3, generator=torch.Generator().manual_seed(0)), torch.arange(SAMPLES) % 2
    options = {"nodes": 4, "batch_size": 4, "steps": 8, "engine": "loop", "links": gs.network.Links(compute=1.0)}
    (run,) = gs.train(lambda: nn.Linear(3, 2), data, strategy=strategy, **options).runs
    assert (run.history[0]["epoch"], run.last["epoch"]) == (0, passes)
