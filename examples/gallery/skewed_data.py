"""What helps if the nodes' data are skewed?"""

import torch

import gossipsim as gs

partitions = {"random": gs.data.IID(), "three classes": gs.data.ClassesPerNode(3), "sorted": gs.data.Sorted()}
results = gs.train(
    gs.models.LogisticRegression,
    gs.tasks.DigitsSupervisedTask(),
    nodes=16,
    topology="ring",
    partition=gs.sweep(**partitions),
    strategy=gs.sweep(gossip="LocalThenGossip", tracking="GradientTracking"),
    optimizer=torch.optim.SGD,
    lr=0.2,
    batch_size=16,
    steps=200,
    eval_every="auto",
    seeds=range(3),
)

ax = results.plot("local_test_accuracy_mean", x="step", panels="strategy")
ax.figure.set_size_inches(5.4, 3.4)
ax.figure.savefig("skewed_data.png", dpi=150)
