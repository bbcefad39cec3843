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
attacks = {"no attack": None, "2 of 12 flip signs": {"nodes": [0, 1], "attack": "sign_flip"}}

figure, axes = plt.subplots(1, 2, figsize=(6, 3.2), sharey=True, layout="constrained")
for ax, (title, byzantine) in zip(axes, attacks.items(), strict=True):
    results = gs.train(
        gs.models.LogisticRegression,
        gs.tasks.DigitsSupervisedTask(),
        nodes=12,
        topology="complete",
        partition=gs.data.Dirichlet(0.5),
        byzantine=byzantine,
        strategy=gs.sweep(**methods),
        optimizer=torch.optim.SGD,
        lr=0.3,
        batch_size=16,
        steps=200,
        eval_every="auto",
        seeds=range(3),
    )
    results.plot("test_accuracy", x="step", ax=ax).set_title(title)
figure.savefig("attacks.png", dpi=150)
