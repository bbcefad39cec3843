"""The length of a run as a cost. The builder turns it into steps before the run."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from gossipsim.mixing import Mix
from gossipsim.spec.config.trainer_options import COST_NAMES, WORK_COUNTERS
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import advise_on_rounds
from gossipsim.utils.text import did_you_mean

Costs = dict[str, float]
"""The `bytes_sent` of a run, its `sim_time` if it has a clock, and its counters of work if they are needed."""

TIME_ROUNDING = 1e-10
"""Relative error of a sum of durations. Three rounds of 0.1 s must fit into 0.3 s."""


class RehearsedLength(NamedTuple):
    """The last end of a round at which a rehearsal is within its budget.

    Attributes:
        spends_budget: Whether the budget ends the run, rather than the given steps or epochs.
    """

    steps: int
    rounds: int
    costs: Costs
    spends_budget: bool = True


@dataclass
class Budget:
    """The option `budget` of the trainer.

    Attributes:
        limits: The most that a run may spend.
        has_step_limit: Whether `steps` or `epochs` are given, too.
        rehearsed: The length of the run; None before its rehearsal.
    """

    limits: Mapping[str, float]
    has_step_limit: bool
    rehearsed: RehearsedLength | None = None

    def __post_init__(self) -> None:
        expected = f'expected limits of {", ".join(COST_NAMES)}, as in {{"bytes_sent": 1e9}}'
        if not self.limits:
            raise ValueError(f"budget is empty; {expected}")
        for name, limit in self.limits.items():
            if name not in COST_NAMES:
                hint = did_you_mean(name, COST_NAMES)
                raise ValueError(f"budget: unknown cost {name!r}{hint}; {expected}{advise_on_rounds(name)}")
            if not 0 < limit < math.inf:
                raise ValueError(f"budget: {name} must be positive and finite, got {limit}")

    @property
    def limits_work(self) -> bool:
        """Whether it limits gradients or oracle calls."""
        return not self.limits.keys().isdisjoint(WORK_COUNTERS)

    def list_exceeded(self, costs: Costs) -> list[str]:
        """The names of the costs that are above their limits."""
        allowed = dict(self.limits)
        if "sim_time" in allowed:
            allowed["sim_time"] *= 1 + TIME_ROUNDING
        return [name for name, limit in allowed.items() if costs[name] > limit]

    def warn_about_spending(self, mix: Mix, last_record: Mapping[str, Any], *, has_all_steps: bool) -> Iterator[str]:
        """Warnings about a finished run whose costs differ from its rehearsal."""
        assert self.rehearsed is not None
        costs = read_costs(mix) | {name: last_record.get(name, 0) for name in WORK_COUNTERS}
        exceeded = self.list_exceeded(costs)
        should_be_spent = has_all_steps and self.rehearsed.spends_budget
        cause = "its costs depend on the data, which the rehearsal does not see; set steps instead"
        for name, limit in self.limits.items():
            spent = f"{name} is {costs[name]:g} instead of {limit:g}"
            mean_round = costs[name] / max(mix.round, 1)
            if name in exceeded:
                yield WarningText("budget-mismatch", f"the run exceeds its budget: {spent}, because {cause}")
            elif should_be_spent and costs[name] + mean_round < self.rehearsed.costs[name]:
                yield WarningText("budget-mismatch", f"the run does not use up its budget: {spent}, because {cause}")


def read_costs(mix: Mix) -> Costs:
    """The costs so far."""
    costs: Costs = {"bytes_sent": mix.traffic.bytes_sent}
    if mix.clock is not None:
        costs["sim_time"] = mix.clock.now
    return costs
