"""One step for all nodes has the bits of separate steps."""

from functools import partial

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.engines.joint_steps import JointOptimizer
from gossipsim.optim.constraints import NuclearBall

pytestmark = pytest.mark.usefixtures("in_tmp_path")

INPUTS = torch.randn(64, 6, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS[:, 0] > 0).long()


class Branching(nn.Module):
    """No engine compiles it. With `skips`, a layer has no gradient for some batches."""

    def __init__(self, skips=False):
        super().__init__()
        self.skips = skips
        self.first, self.second, self.head = nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 2)

    def forward(self, x):
        h = self.first(x).tanh()
        return self.head(h if x[0, 0].item() > 1.7 and self.skips else self.second(h))


CASES = {
    "muon": {"optimizer": gs.optim.Muon},
    "skipped_layer": {"optimizer": "AdamW", "model": partial(Branching, skips=True), "epochs": 8},
    "defw": {"optimizer": partial(gs.optim.StochasticFrankWolfe, constraint=NuclearBall(5.0)), "strategy": "DeFW"},
    "reset_adam": {
        "optimizer": "Adam",
        "strategy": gs.strategies.FedAvg(local_steps=3, reset_optimizer=True),
        "epochs": 6,
    },
}


@pytest.mark.parametrize(
    "name", [name if name == "muon" else pytest.param(name, marks=pytest.mark.slow) for name in CASES]
)
def test_records_equal_those_of_the_loop(name, monkeypatch):
    joint_steps, step = [], JointOptimizer.try_step
    monkeypatch.setattr(JointOptimizer, "try_step", lambda self: joint_steps.append(step(self)) or joint_steps[-1])
    options = {"model": Branching, "train": (INPUTS, LABELS), "nodes": 4, "batch_size": 8, "epochs": 2} | CASES[name]
    (loop,) = gs.train(engine="loop", **options).runs
    assert not joint_steps
    (joint,) = gs.train(**options).runs
    assert any(joint_steps)
    for file in ("history.jsonl", "steps.jsonl"):
        assert (joint.directory / file).read_text() == (loop.directory / file).read_text()
