"""Turns a budget into the steps of a run: the last end of a round at which its rehearsal is within the budget.

The spec and the key of a run keep the budget, and not the steps. So seeds of different lengths are one cell.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial

from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.rehearsal import Rehearsal, RehearsalFailed, RunRefused, read_final_costs, rehearse
from gossipsim.network.speeds import warn_about_units
from gossipsim.nodes.step_clock import OutOfSteps
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.origins import BuildErrors, config_error
from gossipsim.spec.config.trainer_options import WORK_COUNTERS
from gossipsim.spec.formulas import find_variables
from gossipsim.trainers.algorithm.checks import check_algorithm
from gossipsim.trainers.algorithm.rules import find_refusals
from gossipsim.trainers.budget import Budget, Costs, RehearsedLength
from gossipsim.utils.spelling import spell_setting

PATH = "trainer.params.budget"

MAX_STEPS = 10_000_000
"""A budget that lasts longer is probably in the wrong unit, and its rehearsal alone would take many minutes."""

PACE_STEPS = 10_000
"""Steps over which the pace of spending is measured. They outlast the silent phases of usual schedules."""


def draft_run(run: RunSpec) -> RunSpec:
    """The run to rehearse. It has no lr_scheduler, which would need the length.

    Raises:
        ConfigError: The costs depend on the length.
    """
    if "rounds" in find_variables([run.strategy, run.network["topology"]]):
        raise config_error(
            PATH,
            "a formula of the strategy or the topology needs `rounds`, but the length follows from their costs; write "
            "a number in its place, or set steps instead",
        )
    return replace(run, optimizer={name: value for name, value in run.optimizer.items() if name != "schedule"})


def fit_to_budget(budget: Budget, draft: RunObjects, facts: Facts) -> RehearsedLength:
    """The length of a run with a budget.

    Args:
        draft, facts: The probe of :func:`draft_run`, with the given or the default length.

    Raises:
        ConfigError: No number of steps fits.
    """
    step_limit = draft.algorithm.steps if budget.has_step_limit else None
    direct = partial(_find_last_round, budget=budget, step_limit=step_limit, merges=draft.trainer.merge)
    try:
        purpose = "budget", facts.shards.sizes if budget.limits_work else None  # the shards can depend on the seed
        return RehearsedLength(*rehearse(draft, facts, purpose, direct))
    except RunRefused as refusal:
        # A wrong unit explains a budget that is far too small, but warnings are only shown without errors.
        units = list(warn_about_units(getattr(draft.algorithm.links, "speed_models", {})))
        raise config_error(PATH, ", or check the links: ".join([str(refusal), *units[:1]])) from None
    except RehearsalFailed as failure:
        _check_settings(draft, facts)
        raise config_error(PATH, f"{failure}; set steps instead") from None


def _check_settings(draft: RunObjects, facts: Facts) -> None:
    """Raises the errors that the run has without a budget, too. They explain a failed rehearsal best."""
    errors = BuildErrors()
    errors.attempt(check_algorithm, draft.algorithm, facts.optimizer)
    errors.extend(find_refusals(draft.algorithm, facts.optimizer, facts.settings))
    errors.raise_if_any()


def _find_last_round(rehearsal: Rehearsal, budget: Budget, step_limit: int | None, *, merges: bool) -> RehearsedLength:
    """Runs rounds until one exceeds a limit. Raises RunRefused if the first one does, or if none ever will."""
    runner = rehearsal.runner
    if "sim_time" in budget.limits and runner.mix.clock is None:
        example = "Links(compute=0.01, latency=0.02, uplink=12.5e6)"
        raise RunRefused(f"sim_time needs {spell_setting('network.links')} with durations, such as {example}")
    nodes = runner.nodes
    max_steps = step_limit or MAX_STEPS
    nodes.step_clock.total = max_steps + 1  # a round may end with a gradient after its last step
    pace = _Pace(budget)
    last = RehearsedLength(steps=0, rounds=0, costs={})
    exceeded: list[str] = []
    while True:
        continues_step = nodes.step_clock.has_partial_step
        try:
            rehearsal.run_round()
        except OutOfSteps:
            break
        costs = read_final_costs(runner, merges=merges)
        if budget.limits_work:
            work = nodes.count_work()
            costs |= {name: work.get(name, 0) for name in WORK_COUNTERS}
        exceeded = budget.list_exceeded(costs)
        steps = nodes.step + nodes.step_clock.has_partial_step  # the last step of an asynchronous run can be short
        if exceeded or steps > max_steps:
            break
        if steps > last.steps or continues_step:  # a run ends with its last step, before any rounds without steps
            last = RehearsedLength(steps, runner.mix.round, costs)
        if step_limit is None and (refusal := pace.explain_endless_run(nodes.step, costs)):
            raise RunRefused(refusal)
    if last.steps:
        return last._replace(spends_budget=bool(exceeded))
    if exceeded:
        needed = " and ".join(f"{name} {costs[name]:g}" for name in exceeded)
        raise RunRefused(f"it is less than one round of {runner.name}, which needs {needed}; raise it")
    raise RunRefused(f"{max_steps} steps are less than one round of {runner.name}; raise or remove steps and epochs")


class _Pace:
    """Notices a run that spends its budget too slowly to end."""

    def __init__(self, budget: Budget) -> None:
        self._limits = budget.limits
        self._step = 0
        self._costs: Costs = dict.fromkeys(budget.limits, 0)

    def explain_endless_run(self, step: int, costs: Costs) -> str | None:
        """Call it after each round. Returns None unless the recent pace leads beyond MAX_STEPS."""
        elapsed = step - self._step
        if elapsed < PACE_STEPS:
            return None
        total = math.inf
        for name, limit in self._limits.items():
            per_step = (costs[name] - self._costs[name]) / elapsed
            if per_step > 0:
                total = min(total, step + (limit - costs[name]) / per_step)
        self._step = step
        self._costs = costs
        if total == math.inf:
            names = " or ".join(self._limits)
            return f"a run never spends it, since {elapsed:,} steps add no {names}; also set steps or epochs"
        if total > MAX_STEPS:
            return f"it would last about {total:.1e} steps; lower it, or also set steps or epochs"
        return None
