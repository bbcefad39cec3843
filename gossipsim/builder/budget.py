"""Turns a budget into the steps of a run: the last end of a round at which its rehearsal is within the budget.

The spec and the key of a run keep the budget, and not the steps. So seeds of different lengths are one cell.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any

from gossipsim.algorithm.checks import check_algorithm
from gossipsim.algorithm.rounds import RoundRunner
from gossipsim.builder.checks import find_setting_errors
from gossipsim.builder.facts import Facts
from gossipsim.builder.probe import RunObjects
from gossipsim.builder.rehearsal import RehearsalFailed, read_final_costs, rehearse
from gossipsim.config.build_errors import BuildErrors, config_error
from gossipsim.nodes import OutOfSteps
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.budget import Budget, Costs
from gossipsim.utils.spelling import spell_setting

PATH = "trainer.params.budget"

MAX_STEPS = 10_000_000
"""A budget that lasts longer is probably in the wrong unit, and its rehearsal alone would take many minutes."""

PACE_STEPS = 10_000
"""Steps over which the pace of spending is measured. They outlast the silent phases of usual schedules."""


def fit_to_budget(trainer: SupervisedTrainer, draft: RunObjects, facts: Facts) -> None:
    """Sets the steps of a trainer with a budget.

    Args:
        draft, facts: The probe of its run, with the given or the default length.

    Raises:
        ConfigError: No number of steps fits.
    """
    budget = trainer.budget_option
    assert budget is not None
    step_limit = draft.algorithm.steps if budget.has_step_limit else None
    direct = partial(_find_last_round, budget=budget, step_limit=step_limit, merges=trainer.merge)
    try:
        findings = rehearse(draft, facts, "budget", direct)
    except RehearsalFailed as failure:
        _check_settings(draft, facts)
        raise config_error(PATH, f"{failure}; set steps instead") from None
    if "refusal" in findings:
        raise config_error(PATH, findings["refusal"])
    budget.rehearsed = findings["costs"]
    budget.rounds = findings["rounds"]
    budget.ends_run = findings["ends_run"]
    trainer.set_steps(findings["steps"])


def _check_settings(draft: RunObjects, facts: Facts) -> None:
    """Raises the errors that the run has without a budget, too. They explain a failed rehearsal best."""
    errors = BuildErrors()
    errors.attempt(check_algorithm, draft.algorithm, facts.optimizer)
    errors.extend(find_setting_errors(draft.algorithm, facts.optimizer, facts.settings))
    errors.raise_if_any()


def _find_last_round(runner: RoundRunner, budget: Budget, step_limit: int | None, *, merges: bool) -> dict[str, Any]:
    """The "steps", "rounds" and "costs" at its end, and whether the budget "ends_run"; or a "refusal"."""
    if "sim_time" in budget.limits and runner.mix.clock is None:
        example = "Links(compute=0.01, latency=0.02, uplink=12.5e6)"
        return {"refusal": f"sim_time needs {spell_setting('network.links')} with durations, such as {example}"}
    nodes = runner.nodes
    max_steps = step_limit or MAX_STEPS
    nodes.step_clock.total = max_steps + 1  # a round may end with a gradient after its last step
    pace = _Pace(budget)
    last: dict[str, Any] = {"steps": 0}
    exceeded: list[str] = []
    while True:
        try:
            runner.run_round()
        except OutOfSteps:
            break
        costs = read_final_costs(runner, merges=merges)
        exceeded = budget.list_exceeded(costs)
        if exceeded or nodes.step > max_steps:
            break
        if nodes.step > last["steps"]:  # a run ends with its last step, before any rounds without steps
            last = {"steps": nodes.step, "rounds": runner.mix.round, "costs": costs}
        if step_limit is None and (refusal := pace.explain_endless_run(nodes.step, costs)):
            return {"refusal": refusal}
    if last["steps"]:
        return last | {"ends_run": bool(exceeded)}
    if exceeded:
        needed = " and ".join(f"{name} {costs[name]:g}" for name in exceeded)
        return {"refusal": f"it is less than one round of {runner.name}, which needs {needed}; raise it"}
    return {"refusal": f"{max_steps} steps are less than one round of {runner.name}; raise or remove steps and epochs"}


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
