"""Does Frank-Wolfe work with plain gossip?"""

import matplotlib.pyplot as plt
import torch

import gossipsim as gs
from gossipsim.optim.constraints import L1

# Least squares over an L1 ball. The 8 nodes share three features, and each has a further one of its own.
torch.manual_seed(0)
A = torch.randn(8, 40, 30).double()
data = [(A[i], A[i, :, :3].sum(1) + A[i, :, 3 + i]) for i in range(8)]

methods = {"plain gossip": "LocalThenGossip", "with tracking (DeFW)": "DeFW", "centralized": "AllReduce"}
results = gs.minimize(
    lambda x, A, b: (A @ x - b).square().mean() / 2,
    torch.zeros(30).double(),
    data=data,
    constraint=L1(2.5),
    topology="ring",
    strategy=gs.sweep(**methods),
    steps=1000,
    eval_every="auto",
)

figure, ax = plt.subplots(figsize=(5.4, 3.4), layout="constrained")
results.plot("fw_gap", x="step", best_so_far=True, ax=ax)
figure.savefig("frank_wolfe.png", dpi=150)
