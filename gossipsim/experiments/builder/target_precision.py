"""Refuses a target for `suboptimality` that rounding would decide.

The suboptimality is the difference of two losses. Below the last digit of the optimum's loss, a run reaches a target
when its loss happens to round down: too early, too late or never.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch

from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.optimum import find_optimum
from gossipsim.experiments.builder.trial_rounds import build_nodes, build_trial_config
from gossipsim.results.targets import parse_cost
from gossipsim.spec.config import Plan
from gossipsim.spec.config.origins import config_error
from gossipsim.tasks.functions import FunctionTask
from gossipsim.trainers import SupervisedTrainer
from gossipsim.utils.spelling import get_spelling, spell_entry

METRIC = "suboptimality"


def check_target_precision(plan: Plan, objects: RunObjects, facts: Facts) -> None:
    """Raises ConfigError for a target that the run's type cannot resolve at the optimum's value."""
    targets = list(_list_targets(plan, objects.trainer))
    if not targets:
        return
    minimum = _find_minimum(objects, facts)
    if minimum is None:
        return
    dtype = objects.models.dtype
    resolution = torch.finfo(dtype).eps * abs(minimum)
    path, target = min(targets, key=lambda entry: entry[1])
    if minimum == 0 or not target < resolution:  # a minimum that is NaN proves nothing
        return
    remedy = f"choose a target above {resolution:.2g}"
    if target >= torch.finfo(torch.float64).eps * abs(minimum):
        remedy = f"{_advise_float64(objects)}, or {remedy}"
    name = str(dtype).removeprefix("torch.")
    problem = f"{name} cannot resolve a {METRIC} of {target:g} at the optimum's loss of {minimum:.4g}"
    raise config_error(path, f"{problem}, so rounding would decide when a run reaches it; {remedy}")


def _list_targets(plan: Plan, trainer: object) -> Iterator[tuple[str, float]]:
    """The targets that the user has written, each with its setting."""
    if (cost := parse_cost(plan.rank_by or "")) and cost.metric == METRIC:
        yield "rank_by", cost.value
    for value in plan.targets.get(METRIC, ()):
        yield "targets", value
    if isinstance(trainer, SupervisedTrainer) and trainer.until and METRIC in trainer.until:
        yield "trainer.params.until", trainer.until[METRIC]


def _find_minimum(objects: RunObjects, facts: Facts) -> float | None:
    """The loss at the optimum; None if it is unknown."""
    optimum = find_optimum(objects)
    if optimum is None:
        return None
    if not math.isnan(optimum.value):
        return optimum.value
    if optimum.x is None or not facts.model.may_try_loss:
        return None
    config = build_trial_config(objects, facts)
    nodes, _ = build_nodes(objects, config, range(objects.algorithm.nodes), objects.models.device)
    return float(nodes.loss(optimum.x.to(nodes.X).expand_as(nodes.X), "shard").mean())


def _advise_float64(objects: RunObjects) -> str:
    if isinstance(objects.data.task, FunctionTask):
        return "pass x0 in float64"
    if get_spelling().name_argument is not None:  # gs.train has no argument for it
        return 'pass overrides={"trainer.params.dtype": "float64"}'
    return f"set {spell_entry('trainer.params.dtype', 'float64')} in the params of the trainer"
