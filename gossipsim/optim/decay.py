"""Learning-rate schedules: polynomial decay, and cosine or step decay after a warm-up.

The warm-up is linear. Its length, and that of the later phases, is given as a fraction of the run.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Annotated

from annotated_types import Interval
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from gossipsim.spec.ranges import Fraction, NonNegativeInt, Positive, Probability
from gossipsim.spec.signature import checked
from gossipsim.utils.spelling import spell_entry

Warmup = Annotated[float, Interval(ge=0, lt=1)]


@checked
class PowerDecay:
    """The factor (offset / (offset + t))^power for step t = 0, 1, ...

    As a `schedule`, it multiplies the learning rate. For example, lr / sqrt(k) for k = 1, 2, ... has power 0.5, and
    a / (b + t) has lr = a / b and offset b.

    Args:
        power: Exponent, > 0: 1 decays like 1/t, 0.5 like 1/sqrt(t).
        offset: Number of steps after which the rate is halved for power 1; > 0.

    Raises:
        ValueError: If an argument is not positive.

    >>> [PowerDecay()(t) for t in (0, 1, 3)]
    [1.0, 0.5, 0.25]
    """

    def __init__(self, power: Positive = 1.0, offset: Positive = 1.0) -> None:
        self.power, self.offset = power, offset

    def __call__(self, step: int) -> float:
        return float((self.offset / (self.offset + step)) ** self.power)


class StepRule:
    """The user's function of the step. In a spec, a bare function would be called with the optimizer."""

    def __init__(self, function: Callable[[int], float]) -> None:
        self.function = function

    def __call__(self, step: int) -> float:
        return self.function(step)


class _Warmup(LRScheduler):
    """The factor (t + 1) / (w + 1) for the first w steps t = 0, 1, ..., and `_decay(t)` afterwards."""

    spans_run = True
    """A configuration sets `length` to that of the run."""

    def __init__(self, optimizer: Optimizer, warmup: float, length: int | None) -> None:
        if length is None:
            raise ValueError('length is required unless this class is the schedule of a run; use a number or "=steps"')
        if length == 0:
            raise ValueError(
                "the run is shorter than an epoch; "
                f"add {spell_entry('optimizer.schedule.every', 'step')} to the schedule"
            )
        self.length, self.warmup_steps = length, min(round(warmup * length), length - 1)
        super().__init__(optimizer)

    def get_lr(self) -> list[float | Tensor]:
        """The learning rates of the parameter groups."""
        step = self.last_epoch
        factor = (step + 1) / (self.warmup_steps + 1) if step < self.warmup_steps else self._decay(step)
        return [rate * factor for rate in self.base_lrs]

    def _decay(self, step: int) -> float:
        raise NotImplementedError


@checked
class WarmupCosine(_Warmup):
    """A linear warm-up, followed by half a cosine until the end of the run.

    Args:
        optimizer: The optimizer, whose learning rate is the peak.
        warmup: Length of the warm-up, as a fraction of the run.
        final: Learning rate at the end, as a fraction of the peak.
        length: Number of steps of the schedule. Default: the length of the run, in the unit of "every".
    """

    def __init__(
        self,
        optimizer: Optimizer,
        warmup: Warmup = 0.05,
        final: Probability = 0.0,
        length: NonNegativeInt | None = None,
    ) -> None:
        self.final = final
        super().__init__(optimizer, warmup, length)

    def _decay(self, step: int) -> float:
        progress = min(1.0, (step - self.warmup_steps) / (self.length - self.warmup_steps))
        return self.final + (1 - self.final) * (1 + math.cos(math.pi * progress)) / 2


@checked
class WarmupStepDecay(_Warmup):
    """A linear warm-up, followed by a constant learning rate that drops at milestones.

    Args:
        optimizer: The optimizer, whose learning rate is the peak.
        warmup: Length of the warm-up, as a fraction of the run.
        milestones: Times of the drops, as fractions of the run.
        gamma: Factor of each drop.
        length: Number of steps of the schedule. Default: the length of the run, in the unit of "every".
    """

    def __init__(
        self,
        optimizer: Optimizer,
        warmup: Warmup = 0.05,
        milestones: Sequence[Fraction] = (0.5, 0.75),
        gamma: Fraction = 0.1,
        length: NonNegativeInt | None = None,
    ) -> None:
        self.drops, self.gamma = list(milestones), gamma
        super().__init__(optimizer, warmup, length)

    def _decay(self, step: int) -> float:
        return self.gamma ** sum(step >= max(1, round(drop * self.length)) for drop in self.drops)
