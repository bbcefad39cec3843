"""What do slow nodes cost?"""

import matplotlib.pyplot as plt
import torch

import gossipsim as gs
from gossipsim.network import Links, Stragglers

# A step takes 10 ms, and a slow step ten times as long.
delays = {"5% of all steps slow": Stragglers(0.01, probability=0.05), "one slow node": Stragglers(0.01, nodes=[0])}
methods = {"all-reduce": "AllReduce", "gossip": "LocalAndGossip", "asynchronous": "ADPSGD"}

figure, axes = plt.subplots(1, 2, figsize=(6, 3.2), sharey=True, layout="constrained")
for ax, (title, compute) in zip(axes, delays.items(), strict=True):
    results = gs.train(
        gs.models.LogisticRegression,
        gs.tasks.DigitsSupervisedTask(),
        nodes=32,
        topology="ring",
        links=Links(compute=compute, latency=0.001),
        strategy=gs.sweep(**methods),
        optimizer=torch.optim.SGD,
        lr=0.5,
        batch_size=16,
        steps=100,
        eval_every="auto",
        seeds=range(3),
    )
    results.plot("test_loss", x="sim_time", ax=ax).set_title(title)
figure.savefig("stragglers.png", dpi=150)
