"""Checks that the `figures` of an experiment refer to its runs and metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from gossipsim.builder.checks import find_target_error
from gossipsim.builder.probe import probe
from gossipsim.config import NETWORK, Figure, Issue, Plan
from gossipsim.results import COUNTERS, LABELS, Run, is_number, run_matches, target_columns
from gossipsim.results.metrics import KNOWN_METRICS, RELATIVE, get_base_metric, is_cost
from gossipsim.spec import did_you_mean


def find_figure_errors(plan: Plan) -> list[Issue]:
    """The errors in `figures`."""
    if not plan.figures:
        return []
    runs = [Run(Path(), "", run.seed, run.labels, run.cell, spec=run.resolved(), tuned=run.tuned) for run in plan.runs]
    errors = []
    for index, figure in enumerate(plan.figures):
        for path, message in _check_figure(plan, runs, figure):
            errors.append(plan.runs[0].origins.locate(Issue.at(f"figures[{index}].{path}", message)))
    return errors


def _check_figure(plan: Plan, runs: Sequence[Run], figure: Figure) -> Iterator[tuple[str, str]]:
    over_counter = figure.over in COUNTERS
    if not over_counter and not all(is_number(run.swept.get(figure.over)) for run in runs):
        suggestion = did_you_mean(figure.over, [*COUNTERS, *plan.swept])
        yield "over", f"{figure.over!r} is neither a counter ({', '.join(COUNTERS)}) nor a swept number{suggestion}"
        return
    if error := _find_metric_error(plan, figure, over_counter):
        yield "metric", error
    if figure.panels is not None and figure.panels not in (*LABELS[:3], *plan.swept):
        suggestion = did_you_mean(figure.panels, [*LABELS[:3], *plan.swept])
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
    metric, columns = figure.metric, target_columns(plan.targets)
    if is_cost(metric):
        return (
            f"{metric!r} has one value per run; set 'over' to a swept number"
            if over_counter
            else find_target_error(metric, plan)
        )
    if metric.startswith(NETWORK):
        certificate = probe(plan.runs[0])[0].algorithm.network.certificate()
        known = [f"{NETWORK}{name}" for name, value in certificate.items() if value]
        known += [f"{NETWORK}exact_after"]
        return None if metric in known else f"networks have no {metric!r}{did_you_mean(metric, known)}"
    name = metric.removeprefix(RELATIVE)
    if name in KNOWN_METRICS or name in plan.metrics or get_base_metric(name) != name:
        return None
    names = [
        *KNOWN_METRICS,
        *columns,
        *(f"{split}_{quantity}" for split in ("train", "val", "test") for quantity in ("loss", "accuracy")),
    ]
    return f"no run records {metric!r}{did_you_mean(metric, names)}"


def _select_runs(runs: Sequence[Run], where: Mapping[str, Any]) -> list[Run]:
    return [run for run in runs if all(run_matches(run, key, value) for key, value in where.items())]


def _count_overlapping_cells(runs: Sequence[Run], figure: Figure) -> int:
    """The maximum number of cells of a line at one position in its panel, or 0 if it is 1."""
    cells = {
        (
            run.tuned["optimizer"] if run.tuned else run.labels["optimizer"],
            run.labels["task"],
            run.labels["model"],
            run.labels["cell"],
        ): (run.swept.get(figure.over), str(run.swept.get(str(figure.panels), run.labels.get(str(figure.panels)))))
        for run in runs
    }
    max_count = max(Counter(cells.values()).values())
    return max_count if max_count > 1 else 0


def _format_conditions(where: Mapping[str, Any]) -> str:
    return ", ".join(f"{key}={value}" for key, value in where.items()) or "the selection"
