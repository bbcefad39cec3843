"""Checks `rank_by` before training, and requests the records that rankings and figures need."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from gossipsim.data.problem import Problem
from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.probe import probe
from gossipsim.results.metrics import (
    COST_COUNTERS,
    KNOWN_METRICS,
    MEAN_SQUARE_DISTANCE,
    RELATIVE,
    format_unknown_mode,
    get_base_metric,
    is_cost,
)
from gossipsim.results.rank_by import add_targets, name_without_test_data
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.targets import parse_cost
from gossipsim.spec.config import ConfigError, Issue, Plan, RunSpec
from gossipsim.trainers.model_metrics import parse_pruned_metric
from gossipsim.utils.text import did_you_mean

_MODEL_SIZES = ("nonzeros", "nonzeros_per_node", "rank")
_OF_SETS = ("accuracy", "loss")
_USUAL_NAMES = (
    *(name for name in KNOWN_METRICS if name not in _OF_SETS),
    *(f"{split}_{name}" for split in ("val", "test") for name in _OF_SETS),
    "train_loss",
)


def declare_target(plan: Plan) -> Plan:
    """The plan with the target of a cost in `rank_by`, and with the standard spelling of that cost."""
    cost = parse_cost(plan.rank_by or "")
    if cost is None:
        return plan
    return replace(plan, rank_by=cost.name, targets=add_targets(plan.targets, [plan.rank_by or ""]))


def request_all_evaluations(plan: Plan) -> Plan:
    """The plan whose runs evaluate as for a target, if a cost or a best value ranks or selects."""
    names = [name for name in (plan.rank_by, plan.selection.get("metric")) if name]
    if not any(resolve_metric(name, is_recorded=name in plan.metrics).is_summary for name in names):
        return plan
    return replace(plan, runs=[replace(run, has_targets=True) for run in plan.runs])


def request_metrics(plan: Plan) -> Plan:
    """The plan with the built-in metrics that `rank_by` needs, if they are recorded only on request."""
    assert plan.rank_by is not None
    field = resolve_metric(plan.rank_by).measured_field.removeprefix(RELATIVE)
    entry: dict[str, Any] = {"class": None, "params": {}, "mode": None}
    metrics = dict(plan.metrics)
    notes = set(plan.notes)
    if parse_pruned_metric(field) and field.startswith(("val_", "test_")):
        metrics.setdefault(field, entry)
        run_by_task = {repr(run.task): run for run in plan.runs}
        if any("val" in facts.task.splits for _, facts in map(probe, run_by_task.values())):
            # A stored run that lacks only the counterpart is still reused.
            metrics.setdefault(name_without_test_data(field), entry | {"is_optional": True})
    elif field not in _MODEL_SIZES:
        return plan
    elif field not in metrics:
        _, facts = probe(plan.runs[0])
        if field not in facts.task.metric_modes:  # otherwise it is the task's own metric
            metrics[field] = entry | {"mode": "min"}
            notes.add(f"rank_by: lower {field} counts as better; `metrics` can set the direction")
    runs = [replace(run, metrics=metrics) for run in plan.runs]
    return replace(plan, metrics=metrics, runs=runs, notes=notes)


def check_rank_by(plan: Plan) -> None:
    """Raises a ConfigError if `rank_by` can rank none of the runs."""
    assert plan.rank_by is not None
    problems = []
    for run in plan.runs:
        problem = _find_problem(plan.rank_by, run)
        if problem is None:
            return
        problems.append(problem)
    raise ConfigError([plan.runs[0].origins.locate(Issue.at("rank_by", problems[0]))])


def warn_missing_gap(rank_by: str | None, objects: RunObjects, facts: Facts) -> list[Issue]:
    """A warning if `rank_by` needs the Frank-Wolfe gap, and a run will have none."""
    if rank_by is None or resolve_metric(rank_by).measured_field.removeprefix(RELATIVE) != "fw_gap":
        return []
    optimizer = facts.optimizer
    if optimizer.oracles.has_gap or "fw_gap" in facts.task.metric_modes or _may_record_own_gap(objects):
        return []
    if optimizer.oracles.is_constrained:
        cause = "its feasible set has no linear oracle lmo(g)"
    elif optimizer.is_built_in or optimizer.oracles.belong_to_task:
        cause = "it has no bounded feasible set; rank by train_loss to include it"
    else:
        cause = "it declares no feasible set; add a method constraints() that returns its (parameter, set) pairs"
    return [
        Issue.at(
            "rank_by",
            f"{optimizer.name} will have no fw_gap and will not be ranked, since {cause}",
            name="missing-metric",
        )
    ]


def _may_record_own_gap(objects: RunObjects) -> bool:
    """Whether the user's code can add any field to a record. If it adds no gap, a caveat names the cell afterwards."""
    run = objects.run
    recorders = [run.trainer["params"].get("callbacks"), run.strategy]
    if Problem(objects.data.task).parameter_metrics is not None:
        recorders += [{"class": run.task["class"], "params": {}}, run.task["params"].get("metrics")]
    return has_user_code(recorders)


def _find_problem(name: str, run: RunSpec) -> str | None:
    if is_cost(name) and parse_cost(name) is None:
        return f"{name!r} must end with the value of its target, as in steps_to_suboptimality_1e-6"
    objects, facts = probe(run)
    modes = facts.task.metric_modes
    field = resolve_metric(name, is_recorded=name in modes).measured_field.removeprefix(RELATIVE)
    suggestion = "" if field in _USUAL_NAMES else did_you_mean(field, _USUAL_NAMES)

    if not has_user_code(run.key_fields):  # which can record any name
        is_of_set = get_base_metric(field) != field
        if not is_of_set and field not in _USUAL_NAMES:
            costs = f"; a cost begins with one of {', '.join(COST_COUNTERS)}" if "_to_" in field else suggestion
            return f"no run records {field!r}{costs}"
        for split in ("val", "test"):
            if split in field.split("_") and split not in facts.task.splits:
                return f"{field} needs a {split} set; {facts.task.advise_on_set(split)}, or rank by train_loss"
        needs_optimum = field in ("suboptimality", "distance", MEAN_SQUARE_DISTANCE)
        if needs_optimum and Problem(objects.data.task).optimum is None:
            return f"{field} needs a task with a known optimum; rank by train_loss instead"

    if resolve_metric(field, is_recorded=True).mode(modes) is not None:
        return None
    units = [unit for unit, counter in COST_COUNTERS.items() if counter == field]
    if units:
        return f"{field} has no direction; rank by the cost of a target, such as {units[0]}_to_train_loss_0.5"
    return format_unknown_mode(field, suggestion)
