"""Do local steps save communication?"""

import matplotlib.pyplot as plt
import torch

import gossipsim as gs
from gossipsim.strategies import SCAFFOLD, FedAvg

# Least squares on 8 nodes. Each has its own solution, and the features differ in scale.
torch.manual_seed(0)
A = torch.randn(8, 40, 10).double() * torch.linspace(0.2, 1, 10)
b = (A @ (1 + 0.2 * torch.randn(8, 10, 1).double())).squeeze()
optimum = torch.linalg.lstsq(A.flatten(0, 1), b.flatten()).solution

# Gradients use all samples of a node, so a local epoch is one step, and `steps` counts rounds.
methods = {
    "FedAvg, 1 step": FedAvg(local_epochs=1),
    "FedAvg, 5 steps": FedAvg(local_epochs=5),
    "FedAvg, 20 steps": FedAvg(local_epochs=20),
    "SCAFFOLD, 20 steps": SCAFFOLD(local_epochs=20),
}
results = gs.minimize(
    lambda x, A, b: (A @ x - b).square().mean() / 2,
    torch.zeros(10).double(),
    data=list(zip(A, b, strict=True)),
    optimum=optimum,
    strategy=gs.sweep(**methods),
    lr=0.2,
    steps=60,
    eval_every="auto",
)

figure, ax = plt.subplots(figsize=(5.4, 3.4), layout="constrained")
results.plot("suboptimality", x="round", ax=ax)
figure.savefig("local_steps.png", dpi=150)
