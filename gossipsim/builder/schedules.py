"""Steps learning-rate schedules, and checks that they fit the length of a run."""

from __future__ import annotations

import inspect
import warnings
from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, NamedTuple

from gossipsim.config import RunSpec
from gossipsim.engines.node import restore_scheduler, scheduler_tree
from gossipsim.spec import build, in_one_line
from gossipsim.spec.formulas import is_about_rounds, variables, with_rounds
from gossipsim.strategies import rounds_within
from gossipsim.trainers.early_stopping import OnMetric

NUMBERS = frozenset({"epoch", "step", "iteration", "t", "num_updates"})
"""Parameter names for the number of the epoch or step in `step` of a scheduler."""

METRICS = frozenset({"metrics", "metric", "loss", "val_loss"})
"""Parameter names for the watched metric in `step` of a scheduler."""

LENGTHS = ("total_steps", "total_iters", "total_size", "T_max", "T_0", "t_initial")
"""Attributes of the schedulers of torch and timm: length of a phase in steps."""

CHANGES = ("milestones", "_milestones", "step_size", "decay_t")
"""Attributes of the schedulers of torch and timm: steps at which the learning rate jumps."""

MOST = 200_000
"""Maximum number of steps to try before a run, which take about two seconds."""

RISE = 0.05
"""Allowed steps beyond the minimum of a cosine, relative to its length: it rises by less than 1 % of its height."""


class Numbered:
    """Steps a scheduler whose `step` requires the number of the epoch or step, as all of timm's do.

    timm's count in epochs with `step` or in steps with `step_update`, and ignore the other one.
    """

    def __init__(self, scheduler: Any) -> None:
        self.scheduler, self.number = scheduler, 0

    def step(self) -> None:
        self.number += 1
        self.scheduler.step(self.number)
        if hasattr(self.scheduler, "step_update"):
            self.scheduler.step_update(self.number)

    def state_dict(self) -> dict[str, Any]:
        return {"number": self.number, "scheduler": scheduler_tree(self.scheduler)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.number = state["number"]
        restore_scheduler(self.scheduler, state["scheduler"])


def steppable(name: str, scheduler: Any) -> Any:
    """The scheduler, wrapped if its `step` requires the number of the epoch or step, or a metric.

    Raises:
        ValueError: for a scheduler that needs other arguments.
    """
    parameters = inspect.signature(scheduler.step).parameters.values()
    required = [
        p.name for p in parameters if p.default is p.empty and p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)
    ]
    if not required:
        return scheduler
    if len(required) == 1 and required[0] in NUMBERS:
        return Numbered(scheduler)
    if len(required) == 1 and required[0] in METRICS:
        return OnMetric(scheduler)
    raise ValueError(f"{name}.step needs {', '.join(required)}; it can get either `epoch` or `metrics`")


class ScheduleTrace(NamedTuple):
    """The progress of a run in its schedule.

    Attributes:
        times: Number of steps of the schedule.
        ahead: Phases that the run does not reach or leaves before half of them, such as "LinearLR(total_iters=20)".
        rising: (length, length of its phase) for cosines that reach their minimum early and rise again.
        rates: The sum of the groups' learning rates after each step.
        mode: "min" or "max" for a scheduler that follows a metric.
    """

    times: int
    ahead: tuple[str, ...]
    rising: tuple[tuple[float, int], ...]
    rates: list[float]
    mode: str | None


def simulate_schedule(optimizer: Any, scheduler: Any, times: int) -> ScheduleTrace:
    """Steps a scheduler as often as in the run, without steps of its optimizer.

    Raises:
        ValueError: if it fails before the end.
    """
    mode = getattr(scheduler.scheduler, "mode", "min") if isinstance(scheduler, OnMetric) else None
    course = ScheduleTrace(times, tuple(_ahead(scheduler, times)), tuple(_rising(scheduler, times)), [], mode)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns of steps of the scheduler before those of the optimizer
        for done in range(min(times, MOST)):
            try:
                scheduler.step()
            except Exception as error:
                reason = f"the run steps the schedule {times} times, and it fails after {done}: {in_one_line(error)}"
                remedy = 'make it as long as the run; in its params, "=steps" and "=epochs" are that length'
                raise ValueError(f"{reason.rstrip('.')}; {remedy}") from error
            course.rates.append(sum(float(group.get("lr") or 0) for group in optimizer.param_groups))
    return course


def _ahead(scheduler: Any, times: int) -> Iterator[str]:
    """Phases that are not reached within `times` steps."""
    kind = type(scheduler).__name__
    for name in CHANGES:
        given = getattr(scheduler, name, ())
        if late := [each for each in ([given] if isinstance(given, int | float) else given) if each >= times]:
            yield f"{kind}({name.lstrip('_')}={late[0] if len(late) == 1 else late})"
    for name in LENGTHS:
        length = getattr(scheduler, name, None)
        if isinstance(length, int | float) and times < length / 2:
            yield f"{kind}({name}={length:g})"
    for inner, start, _ in _parts(scheduler, times):
        yield from _ahead(inner, times - start)


def _rising(scheduler: Any, times: int) -> Iterator[tuple[float, int]]:
    length = getattr(scheduler, "T_max", None)
    if isinstance(length, int | float) and times - 1 - length > RISE * length:
        yield length, times
    for inner, start, end in _parts(scheduler, times):
        yield from _rising(inner, end - start)


def _parts(scheduler: Any, times: int) -> Iterator[tuple[Any, int, int]]:
    """The schedulers inside this one that the run reaches, with their first and last steps."""
    inner = [scheduler.scheduler] if isinstance(scheduler, Numbered) else getattr(scheduler, "_schedulers", [])
    milestones = getattr(scheduler, "_milestones", None)
    starts = [0] * len(inner) if milestones is None else [0, *milestones]
    ends = [times] * len(inner) if milestones is None else [*milestones, times]
    for one, start, end in zip(inner, starts, ends, strict=True):
        if start < times:
            yield one, start, min(end, times)


# The number of rounds of a run, for formulas such as "=1-round/rounds".


def rounds_of_run(run: RunSpec, steps: int) -> int:
    """The number of complete rounds in `steps` local steps, at least 1.

    If the local steps depend on this number themselves, it is the least one that the run does not exceed.
    """

    def played(rounds: int) -> int:
        spec = run.strategy
        if is_about_rounds(spec, run.cell):
            spec = with_rounds(spec, {**run.cell, "rounds": rounds})
        found = rounds_within(build(spec), steps, run.seed)
        return steps if found is None else found

    def suffices(rounds: int) -> bool:
        try:
            return played(rounds) <= rounds
        except ValueError:  # the formula may be undefined beyond the last round
            return False

    if "rounds" not in variables(run.strategy):
        return max(1, played(steps))
    return bisect_left(range(steps), True, lo=1, key=suffices)
