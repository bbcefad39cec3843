"""AdaGrad over feasible sets: each step solves AdaGrad's subproblem approximately by Frank-Wolfe steps.

    m <- momentum m + (1 - momentum) g,   s <- s + m^2,   H = sqrt(s) + eps
    Q(y) = <m, y> + ||y - x||_H^2 / (2 lr)
    x <- `inner_steps` Frank-Wolfe steps with exact line search on Q, from y = x

Parameters without a set take AdaGrad's step, x - lr m / H, the exact solution of the subproblem. One node: the cited
method. In a network it needs gradient tracking, like :class:`~gossipsim.optim.frank_wolfe.FrankWolfe`.

Source: Combettes, Spiegel, Pokutta, Projection-Free Adaptive Gradients for Large-Scale Optimization, 2020, arXiv
2009.14114; momentum and defaults as in the authors' PyTorch code.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from gossipsim.optim.constrained import Block, LmoOptimizer, Member, Params, Sets, split_rows
from gossipsim.optim.ranges import check_ranges
from gossipsim.spec.ranges import Momentum, NonNegative, Positive, PositiveInt


class AdaGradSFW(LmoOptimizer):
    """AdaGrad over feasible sets without projections, with one oracle call per parameter and inner step.

    `fw_gap` is the gap of the first inner step, <m, x - lmo(m)>. The state is twice as large as the parameters.

    Args:
        params: Tensors or parameter groups.
        constraint: Feasible set for all parameters, a list with one set per parameter, or a function of
            (name, shape).
        lr: Learning rate.
        momentum: Weight of the old value in m, in [0, 1). 0 disables momentum.
        inner_steps: Number of Frank-Wolfe steps per subproblem.
        eps: Constant added to H for stability, > 0.

    Raises:
        ValueError: For an argument out of range, and for an automatic radius without :meth:`for_model`.
    """

    def __init__(
        self,
        params: Params,
        constraint: Sets,
        lr: NonNegative = 1e-2,
        momentum: Momentum = 0.9,
        inner_steps: PositiveInt = 2,
        eps: Positive = 1e-8,
    ) -> None:
        defaults = {"lr": lr, "momentum": momentum, "inner_steps": inner_steps, "eps": eps}
        super().__init__(params, constraint, defaults)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a group as in torch, with its own `constraint` if it has one."""
        super().add_param_group(param_group)
        check_ranges(AdaGradSFW, self.param_groups[-1])

    def _update(self, block: Block) -> None:
        for member in block.members:
            state, momentum = member.state, block.group["momentum"]
            if "sum" not in state:
                state["sum"] = torch.zeros_like(member.x)
                if momentum:
                    state["momentum"] = member.g.clone()
            elif momentum:
                state["momentum"].lerp_(member.g, 1 - momentum)
            m = state["momentum"] if momentum else member.g
            state["sum"].addcmul_(m, m)
            for x, g, total in split_rows([member.x, m, state["sum"]], self.stacked):
                part = member._replace(x=x, g=g)
                self._solve_subproblem(part, total.sqrt().add_(block.group["eps"]), block.group)

    def _solve_subproblem(self, member: Member, scale: Tensor, group: dict[str, Any]) -> None:
        """Replaces x by an approximate minimizer of Q over the set."""
        x, m, lr = member.x, member.g, group["lr"]
        v = self._find_vertex(member)  # the gradient of Q at x is m
        if v is None:
            x.addcdiv_(m, scale, value=-lr)
            return
        y, gradient = x.clone(), lr * m  # gradient of lr Q: a schedule may reduce lr to 0
        for k in range(group["inner_steps"]):
            if k:
                torch.sub(y, x, out=gradient).mul_(scale).add_(m, alpha=lr)
                v = self._call_oracle(member._replace(g=gradient))
            direction = v - y
            curvature = member.dots(scale * direction, direction)
            gamma = torch.where(curvature == 0, 0, -member.dots(gradient, direction) / curvature)
            y.lerp_(v, gamma.clamp(0, 1))
        x.copy_(y)
