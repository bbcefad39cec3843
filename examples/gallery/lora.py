"""How much traffic does LoRA save?"""

from copy import deepcopy

import matplotlib.pyplot as plt
import torch
from sklearn.datasets import load_digits

import gossipsim as gs

digits = load_digits()
images = torch.tensor(digits.images / 16).float()
labels = torch.tensor(digits.target)
settings = {"optimizer": torch.optim.Adam, "steps": 200, "eval_every": "auto"}

# Pretrain on one node with 600 upright digits. Then fine-tune on a ring with the others, mirrored.
torch.manual_seed(0)
mlp = gs.models.MLP((8, 8), 10, hidden=[128, 128])
base = gs.train(mlp, (images[:600], labels[:600]), nodes=1, lr=0.003, **settings).model()
adapters = {f"LoRA, rank {rank}": gs.models.LoRA(deepcopy(base), rank=rank, alpha=2 * rank) for rank in (4, 1)}
results = gs.train(
    gs.sweep(**{"all weights": base}, **adapters),
    (images[600:].flip(2), labels[600:]),
    test=0.25,
    nodes=4,
    topology="ring",
    lr=0.01,
    seeds=range(3),
    **settings,
)

figure, ax = plt.subplots(figsize=(5.4, 3.4), layout="constrained")
results.plot("test_accuracy", x="bytes_sent", ax=ax)
ax.set_xscale("log", nonpositive="mask")
figure.savefig("lora.png", dpi=150)
