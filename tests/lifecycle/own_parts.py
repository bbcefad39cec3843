"""A script whose strategy, optimizer, model and callback all keep state in attributes."""

from collections import deque

import numpy as np
import torch
from torch import nn

import gossipsim as gs


class NoisyNet(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 4))
        self.noise = torch.Generator().manual_seed(1)

    def forward(self, x):
        if self.training:
            x = x + 0.1 * torch.randn(x.shape, generator=self.noise)
        return super().forward(x)


class OuterMomentum:
    claims = {"needs": "doubly_stochastic"}  # noqa: RUF012

    def init(self, nodes, mix):
        self.Z = nodes.X.clone()
        self.outer = torch.optim.SGD([self.Z], lr=0.7, momentum=0.5)
        self.rng = np.random.default_rng(0)

    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        self.Z.grad = self.rng.uniform(0.5, 1) * (self.Z - mix(nodes.X))
        self.outer.step()
        nodes.X[:] = self.Z


class NormalizedSGD(torch.optim.Optimizer):
    def __init__(self, params, lr=0.05):
        super().__init__(params, {"lr": lr})
        self.norms = deque(maxlen=12)

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            self.norms.append(p.grad.norm().item())
            p.sub_(p.grad, alpha=self.param_groups[0]["lr"] / (0.1 + np.mean(self.norms)))


class RecentNorms:
    def __init__(self):
        self.norms = deque([0.0], maxlen=50)

    def on_step(self, run):
        self.norms.append(run.parameters().norm().item())

    def metrics(self, run):
        return {"recent_norm": np.mean(self.norms)}


def train(**options):
    x = torch.randn(512, 784, generator=torch.Generator().manual_seed(0))
    x = (x - x.mean()) / x.std()  # large enough to start the threads of torch
    parts = {"optimizer": NormalizedSGD, "strategy": OuterMomentum(), "callbacks": [RecentNorms()]}
    return gs.train(NoisyNet, (x, x[:, :4].argmax(1)), nodes=4, batch_size=16, **parts, **options)


if __name__ == "__main__":
    train(epochs=2)
