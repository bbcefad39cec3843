"""Which settings make a run compute the averaged model, and how to change them if that sends too much."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Set
from typing import TYPE_CHECKING

from gossipsim.trainers.record_schedule import (
    AUTO_EVALUATIONS,
    LOG_SPACED,
    SCALAR_FIELDS,
    SNAPSHOTS_KEY,
    Snapshots,
    find_next_due,
)
from gossipsim.utils.spelling import spell_setting

if TYPE_CHECKING:
    from gossipsim.trainers.options import CheckedOptions


ADVISED_SHARE = 0.1
"""The advice leaves evaluations this share of the algorithm's bytes, well below the share that causes a note."""


def plan_snapshots(
    trainer: CheckedOptions, nodes: int, epoch_length: int, parameters: int, *, has_idle_clients: bool
) -> Snapshots:
    """The steps with a snapshot. If a step moves only some rows, a mean of all rows would cost more than that step."""
    snapshots = trainer.snapshots(nodes, epoch_length, parameters=parameters)
    if has_idle_clients and trainer.snapshots_every is None:
        return snapshots.keep_evaluations()
    return snapshots


def plan_evaluation_fields(
    trainer: CheckedOptions, plotted: Collection[str], *, has_idle_clients: bool
) -> frozenset[str]:
    """The fields of steps.jsonl that are written only at evaluations; see :func:`plan_snapshots`."""
    fields = trainer.list_evaluation_fields(plotted)
    if has_idle_clients:
        fields |= trainer.frequencies.keys() - SCALAR_FIELDS - {*plotted, *trainer.requested}
    return fields


class MonitoringPlan:
    """The means of all rows that a run computes between its first and its last step, which have one in any case.

    Args:
        parameters: Length of a row.
        round_steps: Steps per round; None if they vary.
        mean_bytes: The bytes between ranks for one mean.

    Attributes:
        total: Steps of the run.
    """

    def __init__(
        self,
        trainer: CheckedOptions,
        *,
        nodes: int,
        epoch_length: int,
        parameters: int,
        round_steps: int | None,
        mean_bytes: int,
        has_idle_clients: bool = False,
    ) -> None:
        self.total = trainer.total(epoch_length)
        self._unit = epoch_length if trainer.steps is None else 1  # of `eval_every`
        self._round_steps = round_steps or 1
        self._mean_bytes = mean_bytes

        # The steps between two means, by cause; 0 means never.
        self._evaluation_period = trainer.evaluation_length(epoch_length) or 0
        if self._evaluation_period and trainer.waits_for_rounds(nodes):
            self._evaluation_period = max(self._evaluation_period, self._round_steps)
        snapshots = plan_snapshots(trainer, nodes, epoch_length, parameters, has_idle_clients=has_idle_clients)
        periods = trainer.frequencies | {SNAPSHOTS_KEY: snapshots.every}
        self._logged_periods = {name: periods[name] for name in trainer.requested if name not in SCALAR_FIELDS}
        is_light = trainer.is_light or has_idle_clients
        self._default_periods = set() if is_light else {periods["consensus"], snapshots.every}

    def count_bytes(self) -> int:
        """The bytes between ranks for all these means."""
        return self._count_means() * self._mean_bytes

    def advise(self, algorithm_bytes: float) -> str | None:
        """The causes and their remedy, given the algorithm's bytes in the whole run. None if the means send little."""
        affordable = int(ADVISED_SHARE * algorithm_bytes / self._mean_bytes)
        evaluations = self._count_steps({self._evaluation_period})
        settings = []
        if evaluations > affordable:
            settings.append(f"{spell_setting('trainer.params.eval_every')}={self._choose_interval(affordable)}")
        # Records that now share the mean of an evaluation would need their own with fewer evaluations.
        if self._count_steps(self._default_periods) > affordable:
            settings.append(f'{spell_setting("trainer.params.monitor")}="light"')
        remedies = [f"set {' and '.join(settings)}"] if settings else []
        logged = [name for name, period in self._logged_periods.items() if self._count_steps({period}) > affordable]
        if logged:
            remedies.append(f"remove {', '.join(logged)} from {spell_setting('trainer.params.log')}")
        if not remedies:
            return None
        counts = {"evaluation": evaluations, "record": self._count_means() - evaluations}
        causes = [f"{count:,} {name}{'s' * (count > 1)}" for name, count in counts.items() if count]
        return f"all models are averaged for {' and '.join(causes)} during the run; {', and '.join(remedies)}"

    def _choose_interval(self, affordable: int) -> int:
        """An `eval_every` that leaves at most this many evaluations."""
        length = self.total // self._unit
        # Even an evaluation that sends little makes all ranks wait many times.
        interval = math.ceil(length / min(affordable + 1, AUTO_EVALUATIONS))
        whole_rounds = math.lcm(self._round_steps, self._unit) // self._unit
        if whole_rounds <= interval:  # targets and early stopping repeat an evaluation that falls within a round
            interval += -interval % whole_rounds
        return min(interval, length)

    def _count_means(self) -> int:
        return self._count_steps({self._evaluation_period, *self._default_periods, *self._logged_periods.values()})

    def _count_steps(self, periods: Set[int]) -> int:
        """The steps before the last at which one of these periods is due, by inclusion and exclusion."""
        regular = [period for period in periods if period > 0]
        count = 0
        for size in range(1, len(regular) + 1):
            common = sum((self.total - 1) // math.lcm(*some) for some in itertools.combinations(regular, size))
            count += common if size % 2 else -common
        if LOG_SPACED in periods:
            step = 0
            while (step := find_next_due(step, LOG_SPACED)) < self.total:
                count += all(step % period for period in regular)
        return count
