"""When should a node keep a layer to itself?"""

import matplotlib.pyplot as plt
import torch
from torch import nn

import gossipsim as gs

# All labels depend on the same 2 of 40 directions, but each of the 16 nodes weights these in its own way.
torch.manual_seed(0)
inputs = torch.randn(16, 240, 40)
labels = (inputs @ torch.randn(40, 2) @ torch.randn(16, 2, 1) > 0).long().squeeze()
train = gs.per_node([(x[:40], y[:40]) for x, y in zip(inputs, labels, strict=True)])
test = gs.per_node([(x[40:], y[40:]) for x, y in zip(inputs, labels, strict=True)])

# The nodes must send something, so the bias of the first layer is always shared.
personal = {"no layer": None, "last layer": ["1.*"], "both layers": ["0.weight", "1.*"]}
results = gs.train(
    lambda: nn.Sequential(nn.Linear(40, 2), nn.Linear(2, 2)),
    train,
    test=test,
    personal=gs.sweep(**personal),
    topology="complete",
    optimizer=torch.optim.SGD,
    lr=0.2,
    batch_size=20,
    steps=200,
    eval_every="auto",
    seeds=range(3),
)

figure, ax = plt.subplots(figsize=(5.4, 3.4), layout="constrained")
results.plot("own_test_accuracy_mean", x="step", ax=ax)
ax.set(ylabel="accuracy on own test data", ylim=(0.35, 0.95))
figure.savefig("personal_layers.png", dpi=150)
