"""Stochastic Frank-Wolfe: Frank-Wolfe with a gradient estimate that averages over steps.

    momentum    m <- beta m + (1 - beta) g                              d = m
    nesterov    m <- beta m + (1 - beta) g                              d = beta m + (1 - beta) g
    storm       m <- g(x_t) + beta (m - g(x_{t-1})), on the same batch    d = m

    x <- x + gamma (lmo(d) - x)

At the first step m = g. One node: the cited methods. In a network it needs gradient tracking, like
:class:`~gossipsim.optim.frank_wolfe.FrankWolfe`.

The step has a compiled copy in `engines/fast/frank_wolfe.py`, which is used only while the Python code is unedited.
`engines/edits.py` lists the copied methods.

Source: Pokutta, Spiegel, Zimmer, Deep Neural Network Training with Frank-Wolfe, 2020, arXiv 2010.07243 (momentum,
rescaling, as in the authors' PyTorch code); Mokhtari, Hassani, Karbasi, JMLR 21, 2020, arXiv 1804.09554 (1 - beta_t =
4/(t+8)^(2/3)); Cutkosky and Orabona, NeurIPS 2019, arXiv 1905.10018, and for Frank-Wolfe Zhang, Shen, Mokhtari,
Hassani, Karbasi, AISTATS 2020, arXiv 1910.04322 (storm).
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any, Literal

import torch
from torch import Tensor

from gossipsim.optim.constrained import Block, Gamma, Member, Params, RuledOptimizer, Sets
from gossipsim.optim.constraints import ConstraintSet, Unconstrained
from gossipsim.optim.ranges import check_ranges
from gossipsim.optim.step_sizes import Rule, StepClosure
from gossipsim.spec.ranges import Momentum, NonNegative
from gossipsim.utils.named_warnings import WarningText, issue_warning

DECREASING_MOMENTUM = "4/(t+8)^(2/3)"


class StochasticFrankWolfe(RuledOptimizer):
    """Frank-Wolfe with a momentum estimate of the gradient: x <- x + gamma (lmo(m) - x).

    Parameters with the set Unconstrained take the step x <- x - gamma d without rescaling and without an oracle call.
    `fw_gap` is the gap of the estimate, <d, x - lmo(d)>.

    Args:
        params: Tensors or parameter groups.
        constraint: Feasible set for all parameters, a list with one set per parameter, or a function of
            (name, shape).
        lr: Learning rate. gamma is `lr` times the factor of `rescale`, clipped to [0, 1].
        momentum: Weight beta of the previous estimate in [0, 1); 0 disables momentum. Or "4/(t+8)^(2/3)", which is
            1 - beta_t in step t = 0, 1, ...
        rescale: Multiplier of the learning rate. "diameter": 1/D for a set with L2 diameter D; "gradient":
            ||d||/||x - v||; None: 1.
        step_size: A rule as for :class:`~gossipsim.optim.frank_wolfe.FrankWolfe`, except rules that evaluate the
            objective. It replaces `lr` and `rescale`; schedulers then change a factor that starts at 1.
        estimator: "momentum", "nesterov" or "storm", for all groups. "storm" needs a closure and evaluates the gradient
            twice per step.

    Raises:
        ValueError: For an argument out of range, and for an automatic radius without :meth:`for_model`.
    """

    def __init__(
        self,
        params: Params,
        constraint: Sets,
        lr: NonNegative = 0.1,
        momentum: Momentum | Literal["4/(t+8)^(2/3)"] = 0.9,
        rescale: Literal["diameter", "gradient"] | None = "diameter",
        step_size: Rule | None = None,
        *,
        estimator: Literal["momentum", "nesterov", "storm"] = "momentum",
    ) -> None:
        if step_size is not None and lr != 0.1:
            issue_warning(
                WarningText("unused-optimizer-setting", f"lr={lr} is ignored, since step_size={step_size!r} is given"),
                UserWarning,
                stacklevel=2,
            )
        check_ranges(StochasticFrankWolfe, {"estimator": estimator})
        self._estimator = estimator
        super().__init__(params, constraint, {"lr": lr, "momentum": momentum, "rescale": rescale}, step_size)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        group = dict(param_group)
        if group.get("step_size", self._rule) is not None:
            group.setdefault("lr", 1.0)
        if group.pop("estimator", self._estimator) != self._estimator:
            raise ValueError(f"estimator must be the same for all parameter groups, {self._estimator!r}")
        super().add_param_group(group)
        group, rule = self.param_groups[-1], self._rules[-1]
        check_ranges(StochasticFrankWolfe, group)
        pairs = zip(self._sets[-1], group["params"], strict=True)
        if (
            self._rules[-1] is None
            and group["rescale"] == "diameter"
            and any(math.isnan(own.diameter(p.shape)) for own, p in pairs)
        ):
            raise ValueError('rescale="diameter" needs the diameter of the set; add it, or use rescale="gradient"')
        if rule is not None and rule.needs_closure:
            raise ValueError(
                f"step_size: {rule} needs a descent direction, which the averaged gradient may not give; use "
                "FrankWolfe, or here an open-loop step size or ShortStep(L)"
            )

    @property
    def needs_closure(self) -> bool:
        """True for "storm", which evaluates the gradient at two points."""
        return self._estimator == "storm"

    def _prepare(self, objective: StepClosure | None) -> None:
        super()._prepare(objective)
        if self._estimator == "storm":
            assert objective is not None
            self._update_storm_momentum(objective)

    def _update_storm_momentum(self, objective: StepClosure) -> None:
        """m <- g(x_t) + beta (m - g(x_{t-1})) for all parameters at once; restores every x exactly."""
        entries = [
            (p, self.state[p], self._get_beta(group))
            for group in self.param_groups
            for p in group["params"]
            if p.grad is not None
        ]
        iterates = [p.clone() for p, _, _ in entries]
        for p, state, beta in entries:
            if "previous" in state:
                state["momentum"].mul_(beta).add_(p.grad)
                p.copy_(state["previous"])
            else:
                state["momentum"] = p.grad.clone()
        if any("previous" in state for _, state, _ in entries):
            objective.evaluate()
        for (p, state, beta), x in zip(entries, iterates, strict=True):
            if "previous" in state:
                if p.grad is not None:
                    state["momentum"].sub_(p.grad, alpha=beta)
                p.copy_(x)
            state["previous"] = x

    def _get_beta(self, group: dict[str, Any]) -> float:
        """The weight beta_t of the previous estimate."""
        if group["momentum"] != DECREASING_MOMENTUM:
            return float(group["momentum"])
        t = self.state[group["params"][0]].get("t", 0)
        return float(max(0.0, 1 - 4 / (t + 8) ** (2 / 3)))

    def _update(self, block: Block) -> None:
        # Until this step is edited, the engine "fast" runs its compiled copy in engines/fast/frank_wolfe.py.
        group = block.group
        beta = self._get_beta(group)
        members = [member._replace(g=self._estimate_gradient(member, beta, group)) for member in block.members]
        if self._rules[block.index] is not None:
            self._approach_vertices(dataclasses.replace(block, members=members))
            return
        for part in (part for member in members for part in member.parts()):
            v = self._find_vertex(part)
            part.approach(v, rescale_lr(group, part, v))

    def _estimate_gradient(self, member: Member, beta: float, group: dict[str, Any]) -> Tensor:
        """Updates m and returns d."""
        g, state = member.g, member.state
        if self._estimator != "storm":
            if group["momentum"] == 0:
                return g
            if "momentum" in state:
                state["momentum"].lerp_(g, 1 - beta)
            else:
                state["momentum"] = g.clone()
        m: Tensor = state["momentum"]
        return torch.lerp(g, m, beta) if self._estimator == "nesterov" else m

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_estimator": self._estimator}


def rescale_lr(group: dict[str, Any], member: Member, v: Tensor | None) -> Gamma:
    """lr times the factor of `rescale`, clipped to [0, 1]; `lr` for unconstrained parameters."""
    if v is None or group["rescale"] != "gradient":
        return rescale_lr_for_set(group, member.one, member.shape)
    distances = member.norms(member.x - v)
    gammas = (float(group["lr"]) * member.norms(member.g) / distances).clamp(max=1).masked_fill(distances == 0, 0)
    # A Python float is not rounded to 16 bits, and on a CPU the conversion needs no sync.
    return float(gammas) if gammas.is_cpu and not member.stacked else gammas.to(v.dtype)


def rescale_lr_for_set(group: dict[str, Any], feasible_set: ConstraintSet, shape: Sequence[int]) -> float:
    """:func:`rescale_lr` for the factors that do not depend on the gradient."""
    lr = float(group["lr"])
    if isinstance(feasible_set, Unconstrained):
        return lr
    if group["rescale"] == "diameter":
        diameter = feasible_set.diameter(shape)
        return min(lr / diameter, 1.0) if diameter > 0 else 0.0  # the set is a single point
    return min(lr, 1.0)
