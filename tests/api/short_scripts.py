"""A short script for each way to start from Python, as users write them."""

from tests.docs.blocks import ROOT, blocks

(TRAIN,) = [block.text for block in blocks(ROOT / "README.md") if block.language == "python"]

OWN_LOOP = """
import torch
from torch import nn

import gossipsim as gs

model = nn.Linear(64, 10)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
gossip = gs.Decentralized(model, optimizer, strategy=gs.strategies.GradientTracking(), topology="ring")
for x, y in [(torch.randn(32, 64), torch.randint(10, (32,)))]:  # your loader
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()
with gossip.mean_model():
    torch.save(model.state_dict(), f"model_{gossip.rank}.pt")
gossip.close()
"""

MINIMIZE = """
import torch

import gossipsim as gs

targets = torch.randn(8, 20, generator=torch.manual_seed(0))
results = gs.minimize(
    [lambda x, c=c: (x - c).square().sum() for c in targets],
    torch.zeros(20),
    constraint=lambda g: -0.2 * g.sign(),
    strategy=gs.strategies.DeFW(),
    topology=gs.sweep("ring", "complete"),
    steps=200,
)
results.plot("fw_gap", x="lmo_calls")
"""
