"""Steps learning-rate schedules, and checks that they fit the length of a run."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any, NamedTuple

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from gossipsim.engines.optimizer_state import restore_scheduler, scheduler_to_tree
from gossipsim.spec.build import Spec
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.origins import config_error
from gossipsim.spec.config.runs import is_step_rule
from gossipsim.trainers.early_stopping import MetricScheduler
from gossipsim.utils.named_warnings import explain_no_effect
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.spelling import spell_entry
from gossipsim.utils.text import format_error_line

COUNTER_PARAMS = frozenset({"epoch", "step", "iteration", "t", "num_updates"})
"""Parameter names for the number of the epoch or step in `step` of a scheduler."""

METRIC_PARAMS = frozenset({"metrics", "metric", "loss", "val_loss"})
"""Parameter names for the watched metric in `step` of a scheduler."""

LENGTH_ATTRIBUTES = ("total_steps", "total_iters", "total_size", "T_max", "T_0", "t_initial")
"""Attributes of the schedulers of torch and timm: length of a phase in steps."""

MILESTONE_ATTRIBUTES = ("milestones", "_milestones", "step_size", "decay_t")
"""Attributes of the schedulers of torch and timm: steps at which the learning rate jumps."""

MAX_SIMULATED_STEPS = 200_000
"""Maximum number of steps to try before a run, which take about two seconds."""

MAX_COSINE_OVERSHOOT = 0.05
"""Allowed steps beyond the minimum of a cosine, relative to its length: it rises by less than 1 % of its height."""

NEGLIGIBLE_RATE = 1e-9
"""A rate below this share of the highest one is zero, up to rounding."""

MAX_ZERO_SHARE = 0.25
MAX_WARM_UP_SHARE = 0.6
"""Shares of a run. A warm-up may begin with one rate of zero, and a triangular schedule rises for half of the run."""

MAX_LENGTH_RATIO = 64
MAX_FURTHER_STEPS = 20_000
"""Limits of the search for the end of a schedule. One that was sized for a single node is N times too long."""

SIMILAR_LENGTH = 1.5
"""Lengths within this factor count as equal. A script may round the batches of an epoch up where the run does not."""


class CountingScheduler:
    """Steps a scheduler whose `step` requires the number of the epoch or step, as all of timm's do.

    timm's count in epochs with `step` or in steps with `step_update`, and ignore the other one.
    """

    def __init__(self, scheduler: Any) -> None:
        self.scheduler, self.count = scheduler, 0

    def step(self) -> None:
        self.count += 1
        self.scheduler.step(self.count)
        if hasattr(self.scheduler, "step_update"):
            self.scheduler.step_update(self.count)

    def state_dict(self) -> dict[str, Any]:
        return {"number": self.count, "scheduler": scheduler_to_tree(self.scheduler)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state["number"]
        restore_scheduler(self.scheduler, state["scheduler"])


def wrap_scheduler(name: str, scheduler: Any) -> Any:
    """The scheduler, wrapped if its `step` requires the number of the epoch or step, or a metric.

    Raises:
        ValueError: for a scheduler that needs other arguments.
    """
    parameters = get_signature(scheduler.step).parameters.values()
    required = [p.name for p in parameters if p.default is p.empty and p.kind < p.VAR_POSITIONAL]
    if not required:
        return scheduler
    if len(required) == 1 and required[0] in COUNTER_PARAMS:
        return CountingScheduler(scheduler)
    if len(required) == 1 and required[0] in METRIC_PARAMS:
        return MetricScheduler(scheduler)
    raise ValueError(f"{name}.step needs {', '.join(required)}; it can get either `epoch` or `metrics`")


def build_rule_scheduler(rule: Callable[[int], Any], optimizer: Optimizer) -> LambdaLR:
    """A scheduler that multiplies the rates by a rule of the step.

    Raises:
        ValueError: The rule divides by zero at the start.
    """
    remedy = "it counts from 0, so write k + 1 in place of k"

    def compute_factor(step: int) -> float:
        try:
            factor = float(rule(step))
        except ZeroDivisionError as error:
            if step > 0:
                raise
            raise ValueError(f"the rule divides by zero at k = 0; {remedy}") from error
        if not math.isfinite(factor):  # numpy and torch divide by zero without an error
            problem = f"the rule gives {factor} at k = {step}"
            raise ValueError(problem if step > 0 else f"{problem}; {remedy}")
        return factor

    return LambdaLR(optimizer, compute_factor)


def _is_run_of_steps(run: RunSpec) -> bool:
    given = {name for name, value in run.trainer["params"].items() if value is not None}
    return "steps" in given or ("budget" in given and "epochs" not in given)


def lacks_scheduler_unit(run: RunSpec) -> bool:
    """Whether a run of steps has a scheduler, and does not say when to step it."""
    return counts_epochs_by_default(run) and _is_run_of_steps(run)


def counts_epochs_by_default(run: RunSpec) -> bool:
    """Whether a run has a scheduler, and does not say when to step it."""
    schedule = run.optimizer.get("schedule")
    if schedule is None or is_step_rule(schedule) or schedule["every"] == "step":
        return False
    return not run.origins.is_written(("optimizer", "schedule", "every"))


def check_scheduler_unit(run: RunSpec, trace: ScheduleTrace | None, epoch_length: int | None) -> None:
    """Refuses a scheduler without a unit in a run of steps, if the unit matters: `T_max=100` may count either."""
    if trace is None or trace.mode is not None or epoch_length in (None, 1) or not lacks_scheduler_unit(run):
        return
    choices = " or ".join(spell_entry("optimizer.schedule.every", unit) for unit in ("step", "epoch"))
    problem = f"in a run of steps, a scheduler may count steps or epochs of {epoch_length} steps"
    raise config_error("optimizer.schedule", f"{problem}; set {choices}")


def check_scheduler_length(run: RunSpec, trace: ScheduleTrace | None, steps: int | None) -> None:
    """Refuses a scheduler that would advance once per epoch by default, but is about as long as the run's steps."""
    if trace is None or trace.length is None or steps is None:
        return
    if _is_run_of_steps(run) or not counts_epochs_by_default(run):
        return
    fits_steps = steps / SIMILAR_LENGTH <= trace.length <= steps * SIMILAR_LENGTH
    if fits_steps and trace.length > trace.steps * SIMILAR_LENGTH:
        per_step, per_epoch = (spell_entry("optimizer.schedule.every", unit) for unit in ("step", "epoch"))
        raise config_error(
            "optimizer.schedule",
            f"its length of {trace.length:g} fits the run's {steps} steps, but it would advance once per epoch, "
            f"{trace.steps} times in all; set {per_step}, or {per_epoch} if it does count epochs",
        )


def check_rule_unit(run: RunSpec) -> None:
    """Refuses a rule without a unit in a run of epochs: `lambda epoch: ...` is as likely as `lambda step: ...`."""
    if not is_step_rule(run.optimizer.get("schedule")) or run.origins.is_written(("optimizer", "schedule", "every")):
        return
    if _is_run_of_steps(run):
        return
    choices = " or ".join(spell_entry("optimizer.schedule.every", unit) for unit in ("step", "epoch"))
    raise config_error("optimizer.schedule", f"in a run of epochs, a rule may count steps or epochs; set {choices}")


def describe_rule_starts(starts: Collection[tuple[str, float]]) -> Iterator[str]:
    """A line for each unit that rules count, from the unit and the first rate of each run."""
    for unit in sorted({unit for unit, _ in starts}):
        rates = sorted({rate for counted, rate in starts if counted == unit})
        first = f"{rates[0]:g}" if len(rates) == 1 else f"{rates[0]:g} to {rates[-1]:g}"
        yield f"the schedule multiplies lr and counts {unit}s from 0: the first rate is {first}"


def warn_replaced_rate(spec: Spec, optimizer: Optimizer) -> Iterator[str]:
    """Muon's `adam_lr`, if a scheduler such as OneCycleLR has given all groups one rate instead."""
    rates = {group.get("initial_lr") for group in optimizer.param_groups}
    adam_lr = spec["params"].get("adam_lr")
    if adam_lr is not None and len(rates) == 1 and rates.isdisjoint({None, adam_lr}):
        reason = "the schedule sets the rates; give it a list of two, for Muon and for Adam"
        yield explain_no_effect("optimizer", reason, "adam_lr")


def has_replaced_rates(optimizer: Optimizer) -> bool:
    """Whether no group has kept the constructor's rate, as under OneCycleLR. Most schedulers only scale that rate."""
    given = optimizer.defaults.get("lr")
    return all(group.get("initial_lr", group.get("lr")) != given for group in optimizer.param_groups)


class ScheduleTrace(NamedTuple):
    """The progress of a run in its schedule.

    Attributes:
        steps: Number of steps of the schedule.
        unreached_phases: Phases that the run does not reach or leaves before half of them, such as
            "LinearLR(total_iters=20)".
        rising_cosines: (length, length of its phase) for cosines that reach their minimum early and rise again.
        rates: The sum of the groups' learning rates after each step.
        misfit: What the rates show if the schedule does not fit the run, such as "is negative after 30 of 60 steps".
        mode: "min" or "max" for a scheduler that follows a metric.
        first_rate: The learning rate of the first group in the first step.
        length: The number of steps that the schedule is made for; None if that is not known, or was not asked.
    """

    steps: int
    unreached_phases: tuple[str, ...]
    rising_cosines: tuple[tuple[float, int], ...]
    rates: list[float]
    mode: str | None
    misfit: str | None = None
    first_rate: float = 0.0
    length: float | None = None


def simulate_schedule(optimizer: Optimizer, scheduler: Any, steps: int, max_length: int = 0) -> ScheduleTrace:
    """Steps a scheduler as often as in the run, without steps of its optimizer.

    Args:
        max_length: The number of steps up to which to search for the schedule's length. 0: no search.

    Raises:
        ValueError: if it fails before the end.
    """
    mode = getattr(scheduler.scheduler, "mode", "min") if isinstance(scheduler, MetricScheduler) else None
    trace = ScheduleTrace(
        steps, tuple(_find_unreached_phases(scheduler, steps)), tuple(_find_rising_cosines(scheduler, steps)), [], mode
    )
    trace = trace._replace(first_rate=float(optimizer.param_groups[0].get("lr") or 0))
    first_sum = _sum_rates(optimizer)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns of steps of the scheduler before those of the optimizer
        for step in range(min(steps, MAX_SIMULATED_STEPS)):
            try:
                scheduler.step()
            except Exception as error:
                reason = f"the run steps the schedule {steps} times, and it fails after {step}"
                remedy = 'make it as long as the run; in its params, "=steps" and "=epochs" are that length'
                raise ValueError(f"{reason}: {format_error_line(error).rstrip('.')}; {remedy}") from error
            trace.rates.append(_sum_rates(optimizer))
        has_rates = any(group.get("initial_lr") or group.get("lr") for group in optimizer.param_groups)
        if mode is not None or not has_rates or steps > MAX_SIMULATED_STEPS:
            return trace
        rates = [first_sum, *trace.rates]
        misfit = _judge_rates(rates) or _find_later_end(optimizer, scheduler, rates)
        length = _find_length(optimizer, scheduler, rates, max_length) if max_length else None
        return trace._replace(misfit=misfit, length=length)


def _sum_rates(optimizer: Optimizer) -> float:
    return sum(float(group.get("lr") or 0) for group in optimizer.param_groups)


def _judge_rates(rates: list[float]) -> str | None:
    """The misfit that the rates before and after each step of a schedule show, whatever its class."""
    used = rates[:-1] or rates  # training ends before the last one
    steps = len(used)
    peak = max(rates)
    negligible = NEGLIGIBLE_RATE * peak
    for step, rate in enumerate(used):
        if rate < -negligible:
            return f"is negative after {step} of {steps} steps of the schedule"
    if (zeros := used.count(0)) > MAX_ZERO_SHARE * steps:
        return f"is zero for {zeros} of {steps} steps of the schedule"
    warm_up = rates.index(peak)
    if sum(before < after for before, after in pairwise(rates[: warm_up + 1])) > MAX_WARM_UP_SHARE * steps:
        return f"is still in its warm-up for {warm_up} of {steps} steps of the schedule"
    return None


def _find_later_end(optimizer: Optimizer, scheduler: Any, rates: list[float]) -> str | None:
    """Steps beyond the run, to find a decay to zero of which the run takes less than half."""
    steps = len(rates) - 1
    peak = max(rates)
    if rates[-1] <= peak / 2:
        return None
    with suppress(Exception):  # a schedule need not be defined there
        for step in range(steps + 1, min(MAX_LENGTH_RATIO * steps, steps + MAX_FURTHER_STEPS) + 1):
            scheduler.step()
            rates.append(_sum_rates(optimizer))
            if rates[-1] <= NEGLIGIBLE_RATE * peak:
                has_end = rates[step // 2] > peak / 10  # an exponential decay has none, and is far lower by then
                if has_end and step > 2 * steps:
                    return f"decays over {step} steps of the schedule, but the run takes only {steps}"
                break
    return None


def _find_length(optimizer: Optimizer, scheduler: Any, rates: list[float], max_length: int) -> float | None:
    """The length that a scheduler states, or else the step at which its first gradual decay ends.

    Args:
        rates: Those before and after each of its steps so far. Further ones are appended.
    """
    inner = scheduler.scheduler if isinstance(scheduler, CountingScheduler) else scheduler
    for name in LENGTH_ATTRIBUTES:
        if isinstance(length := getattr(inner, name, None), int | float):
            return length
    start = None
    for step in range(min(max_length + 1, MAX_SIMULATED_STEPS)):
        if step + 1 == len(rates):
            try:
                scheduler.step()
            except Exception:  # a schedule need not be defined there
                return None if start is None else step
            rates.append(_sum_rates(optimizer))
        is_falling = rates[step] > max(rates[step + 1], 0)
        if start is None and is_falling:
            start = step
        if start is not None and not is_falling:
            # A single drop is a milestone. An exponential decay ends only by underflow, and is far lower halfway.
            is_gradual = step > start + 1 and rates[(start + step) // 2] > rates[start] / 100
            return step if is_gradual else None
    return None


def _find_unreached_phases(scheduler: object, steps: int) -> Iterator[str]:
    """Phases that are not reached within `steps` steps."""
    class_name = type(scheduler).__name__
    for name in MILESTONE_ATTRIBUTES:
        milestones: Any = getattr(scheduler, name, ())
        if isinstance(milestones, int | float):
            milestones = [milestones]
        if unreached := [step for step in milestones if step >= steps]:
            yield f"{class_name}({name.lstrip('_')}={unreached[0] if len(unreached) == 1 else unreached})"
    for name in LENGTH_ATTRIBUTES:
        length = getattr(scheduler, name, None)
        if isinstance(length, int | float) and steps < length / 2:
            yield f"{class_name}({name}={length:g})"
    for inner, start, _ in _list_inner_schedulers(scheduler, steps):
        yield from _find_unreached_phases(inner, steps - start)


def _find_rising_cosines(scheduler: object, steps: int) -> Iterator[tuple[float, int]]:
    length = getattr(scheduler, "T_max", None)
    if isinstance(length, int | float) and steps - 1 - length > MAX_COSINE_OVERSHOOT * length:
        yield length, steps
    for inner, start, end in _list_inner_schedulers(scheduler, steps):
        yield from _find_rising_cosines(inner, end - start)


def _list_inner_schedulers(scheduler: object, steps: int) -> Iterator[tuple[object, int, int]]:
    """The schedulers inside this one that the run reaches, with their first and last steps."""
    inner = [scheduler.scheduler] if isinstance(scheduler, CountingScheduler) else getattr(scheduler, "_schedulers", [])
    milestones = getattr(scheduler, "_milestones", None)
    starts = [0] * len(inner) if milestones is None else [0, *milestones]
    ends = [steps] * len(inner) if milestones is None else [*milestones, steps]
    for phase, start, end in zip(inner, starts, ends, strict=True):
        if start < steps:
            yield phase, start, min(end, steps)
