"""An optimizer with `train()` and `eval()`."""

from typing import Any

import torch


class Averaged(torch.optim.Optimizer):
    """Steps z at y, and evaluates x, the mean of all z, in the manner of the package schedulefree."""

    elementwise = True

    def __init__(self, params: Any, lr: float = 1.0, beta: float = 0.9) -> None:
        super().__init__(params, {"lr": lr, "beta": beta, "k": 0, "training": False})

    def _go(self, *, training: bool) -> None:
        for group in self.param_groups:
            for p in group["params"] if group["training"] != training else ():
                if "z" in self.state[p]:
                    p.data.lerp_(self.state[p]["z"], 1 - group["beta"] if training else 1 - 1 / group["beta"])
            group["training"] = training

    def train(self) -> None:
        self._go(training=True)

    def eval(self) -> None:
        self._go(training=False)

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            assert group["training"], "a step outside of train mode"
            group["k"] += 1
            for p in group["params"]:
                z = self.state[p].setdefault("z", p.clone())
                p.lerp_(z, 1 / group["k"]).add_(p.grad, alpha=group["lr"] * (group["beta"] * (1 - 1 / group["k"]) - 1))
                z.sub_(p.grad, alpha=group["lr"])
