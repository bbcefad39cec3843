"""Can honest nodes learn next to attackers?"""

import matplotlib.pyplot as plt
import torch

import gossipsim as gs
from gossipsim.strategies import ClippedGossip, TrimmedMean

methods = {
    "plain mean": "LocalThenGossip",
    "trimmed mean": TrimmedMean(tolerated=2),
    "clipping": ClippedGossip(radius="adaptive"),
}
attacks = {"flipped signs": gs.network.SignFlip(), "added noise": gs.network.Noise(std=3.0)}

figure, axes = plt.subplots(1, 2, figsize=(5.4, 3.4), sharey=True, layout="constrained")
for ax, (title, attack) in zip(axes, attacks.items(), strict=True):
    results = gs.train(
        gs.models.LogisticRegression,
        gs.tasks.DigitsSupervisedTask(),
        nodes=12,
        topology="complete",
        partition=gs.data.Dirichlet(0.5),
        byzantine={"nodes": [0, 1], "attack": attack},
        strategy=gs.sweep(**methods),
        optimizer=torch.optim.SGD,
        lr=0.3,
        batch_size=16,
        steps=100,
        eval_every="auto",
        seeds=range(3),
    )
    results.plot("test_accuracy", x="step", ax=ax)
    ax.set(title=title, ylim=(0, 1))
    ax.label_outer()
    ax.get_legend().remove()
figure.legend(*axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
figure.savefig("attacks.png", dpi=150)
