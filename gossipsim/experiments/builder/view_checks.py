"""Checks `rank_by`, `figures` and `within` before training, and requests the records that they need."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossipsim.data.problem import Problem
from gossipsim.experiments.builder.checks import find_target_error
from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.probe import probe
from gossipsim.results import Run
from gossipsim.results.files import LABELS
from gossipsim.results.matching import list_axis_settings, resolve_figure, resolve_within, run_matches
from gossipsim.results.metrics import (
    COST_COUNTERS,
    COUNTERS,
    KNOWN_METRICS,
    MEAN_SQUARE_DISTANCE,
    RELATIVE,
    format_unknown_mode,
    get_base_metric,
    is_cost,
    is_number,
)
from gossipsim.results.rank_by import add_targets, name_without_test_data
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.targets import parse_cost, target_columns
from gossipsim.spec.config import NETWORK, ConfigError, Figure, Issue, Plan, RunSpec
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

    if not has_user_code(run.deciding):  # which can record any name
        is_of_set = get_base_metric(field) != field
        if not is_of_set and field not in _USUAL_NAMES:
            costs = f"; a cost begins with one of {', '.join(COST_COUNTERS)}" if "_to_" in field else suggestion
            return f"no run records {field!r}{costs}"
        for split in ("val", "test"):
            if split in field.split("_") and split not in facts.task.splits:
                return f"{field} needs a {split} set; pass one, or rank by train_loss"
        needs_optimum = field in ("suboptimality", "distance", MEAN_SQUARE_DISTANCE)
        if needs_optimum and Problem(objects.data.task).optimum is None:
            return f"{field} needs a task with a known optimum; rank by train_loss instead"

    if resolve_metric(field, is_recorded=True).mode(modes) is not None:
        return None
    units = [unit for unit, counter in COST_COUNTERS.items() if counter == field]
    if units:
        return f"{field} has no direction; rank by the cost of a target, such as {units[0]}_to_train_loss_0.5"
    return format_unknown_mode(field, suggestion)


# The `figures` and `within` of an experiment must refer to its runs and metrics.


def expand_figures(plan: Plan) -> Plan:
    """The plan with the full paths of the axes and panels of its `figures`."""
    swept = [path for path in plan.swept if path not in LABELS]
    return replace(plan, figures=[resolve_figure(figure, swept) for figure in plan.figures])


def expand_within(plan: Plan) -> Plan:
    """The plan with the full paths of `within`, which stay valid if further settings are swept later.

    Raises:
        ConfigError: for a name that no run has.
    """
    try:
        return replace(plan, within=resolve_within(plan.within or (), _describe_runs(plan)))
    except ValueError as error:
        raise ConfigError([plan.runs[0].origins.locate(Issue.at("within", str(error)))]) from None


def _describe_runs(plan: Plan) -> list[Run]:
    """The runs as views will see them, without records."""
    return [
        Run(
            Path(),
            "",
            run.seed,
            run.labels,
            run.cell,
            spec=run.resolved(),
            tuned=run.tuned,
            swept_labels=run.swept_labels,
        )
        for run in plan.runs
    ]


def find_figure_errors(plan: Plan) -> list[Issue]:
    """The errors in `figures`."""
    runs = _describe_runs(plan)
    return [
        plan.runs[0].origins.locate(Issue.at(f"figures[{index}].{path}", message))
        for index, figure in enumerate(plan.figures)
        for path, message in _check_figure(plan, runs, figure)
    ]


def _check_figure(plan: Plan, runs: Sequence[Run], figure: Figure) -> Iterator[tuple[str, str]]:
    over_counter = figure.over in COUNTERS
    settings = [*LABELS[:3], *plan.swept]
    axes = list_axis_settings([path for path in plan.swept if path not in LABELS])
    if not over_counter and figure.over not in axes.values():
        suggestion = did_you_mean(figure.over, [*COUNTERS, *axes])
        yield "over", f"{figure.over!r} is neither a counter ({', '.join(COUNTERS)}) nor a swept path{suggestion}"
        return
    positions = [run.swept[figure.over] for run in runs if figure.over in run.swept]  # a baseline has none
    has_numbers = bool(positions) and all(map(is_number, positions))
    if not over_counter and not has_numbers:
        for key in figure.list_line_options():
            yield key, f"needs numbers on the horizontal axis, but the values of {figure.over!r} are names; remove it"
        if figure.lines:
            return
    if error := _find_metric_error(plan, figure, over_counter):
        yield "metric", error
    if figure.panels is not None and figure.panels not in settings:
        suggestion = did_you_mean(figure.panels, [name for name, path in axes.items() if path in settings])
        yield "panels", f"{figure.panels!r} is neither swept nor task, model or optimizer{suggestion}"
    figure_runs = _select_runs(runs, figure.where)
    if not figure_runs:
        yield "where", f"no run matches {_format_conditions(figure.where)}"
        return
    for index, line in enumerate(figure.lines):
        line_runs = _select_runs(figure_runs, line.where)
        if not line_runs:
            yield f"lines[{index}].where", f"no run matches {_format_conditions(figure.where | line.where)}"
        elif cell_count := _count_overlapping_cells(line_runs, figure):
            conditions = _format_conditions(line.where)
            message = f"{conditions} matches {cell_count} cells at the same place of the axis, instead of one"
            yield f"lines[{index}].where", f"{message}; add a condition in which they differ"


def _find_metric_error(plan: Plan, figure: Figure, over_counter: bool) -> str | None:
    """An error if the metric cannot exist. Tasks can define metrics of their own."""
    metric = figure.metric
    resolved = resolve_metric(metric, is_recorded=metric in plan.metrics)
    if over_counter and (resolved.is_summary or resolved.source == "held"):
        return f"{metric!r} has one value per run; set 'over' to a swept path"
    if is_cost(metric):
        return find_target_error(metric, plan)
    if metric.startswith(NETWORK):
        certificate = probe(plan.runs[0])[0].algorithm.network.certificate()
        known = [f"{NETWORK}{name}" for name, value in certificate.items() if value]
        known += [f"{NETWORK}exact_after"]
        return None if metric in known else f"networks have no {metric!r}{did_you_mean(metric, known)}"
    name = resolved.field.removeprefix(RELATIVE)
    if name in KNOWN_METRICS or name in plan.metrics or get_base_metric(name) != name:
        return None
    by_split = [f"{split}_{quantity}" for split in ("train", "val", "test") for quantity in ("loss", "accuracy")]
    names = [*KNOWN_METRICS, *target_columns(plan.targets), *by_split]
    return f"no run records {metric!r}{did_you_mean(metric, names)}"


def _select_runs(runs: Sequence[Run], where: Mapping[str, Any]) -> list[Run]:
    return [run for run in runs if all(run_matches(run, key, value) for key, value in where.items())]


def _count_overlapping_cells(runs: Sequence[Run], figure: Figure) -> int:
    """The maximum number of cells of a line at one position in its panel, or 0 if it is 1."""
    positions = {}
    for run in runs:
        cell = (run.tuned or run.labels)["optimizer"], run.labels["task"], run.labels["model"], run.labels["cell"]
        panel = run.swept.get(str(figure.panels), run.labels.get(str(figure.panels)))
        positions[cell] = run.swept.get(figure.over), str(panel)
    max_count = max(Counter(positions.values()).values())
    return max_count if max_count > 1 else 0


def _format_conditions(where: Mapping[str, Any]) -> str:
    return ", ".join(f"{key}={value}" for key, value in where.items()) or "the selection"
