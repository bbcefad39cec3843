"""Which method copes with skewed data?"""

import matplotlib.pyplot as plt
import torch

import gossipsim as gs

partitions = {"random shards": gs.data.IID(), "sorted by label": gs.data.Sorted()}

figure, axes = plt.subplots(1, 2, figsize=(6, 3.2), sharey=True, layout="constrained")
for ax, (title, partition) in zip(axes, partitions.items(), strict=True):
    results = gs.train(
        gs.models.LogisticRegression,
        gs.tasks.DigitsSupervisedTask(),
        nodes=16,
        topology="ring",
        partition=partition,
        strategy=gs.sweep(gossip="LocalThenGossip", tracking="GradientTracking", centralized="AllReduce"),
        optimizer=torch.optim.SGD,
        lr=0.2,
        batch_size=16,
        steps=400,
        eval_every="auto",
        seeds=range(3),
    )
    results.plot("local_test_accuracy_mean", x="step", ax=ax).set_title(title)
figure.savefig("skewed_data.png", dpi=150)
