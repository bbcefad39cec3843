"""How many bytes does compression save?"""

import matplotlib.pyplot as plt
import torch

import gossipsim as gs
from gossipsim.compression import Sign, TopK
from gossipsim.strategies import CHOCO

methods = {
    "uncompressed": "LocalThenGossip",
    "top 10%": CHOCO(TopK(0.1), gamma=0.4),
    "signs": CHOCO(Sign(), gamma=0.6),
}
results = gs.train(
    gs.models.MLP,
    gs.tasks.DigitsSupervisedTask(),
    nodes=8,
    topology="ring",
    partition=gs.data.Dirichlet(1.0),
    strategy=gs.sweep(**methods),
    optimizer=torch.optim.SGD,
    lr=0.2,
    batch_size=16,
    steps=400,
    eval_every="auto",
    seeds=range(3),
)

figure, ax = plt.subplots(figsize=(5.4, 3.4), layout="constrained")
results.plot("local_test_accuracy_mean", x="bytes_sent", ax=ax)
ax.set_xscale("log", nonpositive="mask")
ax.set_ylim(0.3, 1)
figure.savefig("compression.png", dpi=150)
