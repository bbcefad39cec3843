"""Checks that the `figures` and `within` of an experiment refer to its runs and metrics, and expands their paths."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossipsim.experiments.builder.checks import find_target_error
from gossipsim.experiments.builder.probe import probe
from gossipsim.results import Run
from gossipsim.results.files import LABELS
from gossipsim.results.matching import list_axis_settings, resolve_figure, resolve_within, run_matches
from gossipsim.results.metrics import COUNTERS, KNOWN_METRICS, RELATIVE, get_base_metric, is_cost, is_number
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.targets import target_columns
from gossipsim.spec.config import NETWORK, ConfigError, Figure, Issue, Plan
from gossipsim.utils.text import did_you_mean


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
