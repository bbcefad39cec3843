"""Checks that the `figures` of an experiment refer to its runs and metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from gossipsim.builder import Parts
from gossipsim.builder.metric_checks import no_target
from gossipsim.config import NETWORK, Figure, Plan
from gossipsim.results import COUNTERS, LABELS, Run, is_number, matches, target_columns
from gossipsim.results.metrics import RELATIVE, TABLE, is_cost, metric_of
from gossipsim.spec import did_you_mean


def figure_problems(plan: Plan) -> list[str]:
    """Errors in `figures`, one line each."""
    if not plan.figures:
        return []
    of = plan.runs[0].origins.of
    runs = [Run(Path(), "", run.seed, run.labels, run.cell, spec=run.resolved(), tuned=run.tuned) for run in plan.runs]
    found = []
    for number, figure in enumerate(plan.figures):
        for at, message in _problems(plan, runs, figure):
            found.append(f"{of(f'figures[{number}].{at}')}: {message}")
    return found


def _problems(plan: Plan, runs: Sequence[Run], figure: Figure) -> Iterator[tuple[str, str]]:
    counted = figure.over in COUNTERS
    if not counted and not all(is_number(run.swept.get(figure.over)) for run in runs):
        near = did_you_mean(figure.over, [*COUNTERS, *plan.swept])
        yield "over", f"{figure.over!r} is neither a counter ({', '.join(COUNTERS)}) nor a swept number{near}"
        return
    if wrong := _metric_problem(plan, figure, counted):
        yield "metric", wrong
    if figure.panels is not None and figure.panels not in (*LABELS[:3], *plan.swept):
        near = did_you_mean(figure.panels, [*LABELS[:3], *plan.swept])
        yield "panels", f"{figure.panels!r} is neither swept nor task, model or optimizer{near}"
    chosen = _selected(runs, figure.where)
    if not chosen:
        yield "where", f"no run matches {_shown(figure.where)}"
        return
    for number, line in enumerate(figure.lines):
        found = _selected(chosen, line.where)
        if not found:
            yield f"lines[{number}].where", f"no run matches {_shown(figure.where | line.where)}"
        elif several := _cells_at_one_place(found, figure):
            message = f"{_shown(line.where)} matches {several} cells at the same place of the axis, instead of one"
            yield f"lines[{number}].where", f"{message}; add a condition in which they differ"


def _metric_problem(plan: Plan, figure: Figure, counted: bool) -> str | None:
    """An error if the metric cannot exist. Tasks can define metrics of their own."""
    metric, columns = figure.metric, target_columns(plan.targets)
    if is_cost(metric):
        return f"{metric!r} has one value per run; set 'over' to a swept number" if counted else no_target(metric, plan)
    if metric.startswith(NETWORK):
        known = [f"{NETWORK}{name}" for name, value in Parts(plan.runs[0]).network.certificate().items() if value]
        known += [f"{NETWORK}exact_after"]
        return None if metric in known else f"networks have no {metric!r}{did_you_mean(metric, known)}"
    name = metric.removeprefix(RELATIVE)
    if name in TABLE or name in plan.metrics or metric_of(name) != name:
        return None
    names = [
        *TABLE,
        *columns,
        *(f"{split}_{one}" for split in ("train", "val", "test") for one in ("loss", "accuracy")),
    ]
    return f"no run records {metric!r}{did_you_mean(metric, names)}"


def _selected(runs: Sequence[Run], where: Mapping[str, Any]) -> list[Run]:
    return [run for run in runs if all(matches(run, key, value) for key, value in where.items())]


def _cells_at_one_place(runs: Sequence[Run], figure: Figure) -> int:
    """The maximum number of cells of a line at one place of its panel, or 0 if it is 1."""
    cells = {
        (
            run.tuned["optimizer"] if run.tuned else run.labels["optimizer"],
            run.labels["task"],
            run.labels["model"],
            run.labels["cell"],
        ): (run.swept.get(figure.over), str(run.swept.get(str(figure.panels), run.labels.get(str(figure.panels)))))
        for run in runs
    }
    most = max(Counter(cells.values()).values())
    return most if most > 1 else 0


def _shown(where: Mapping[str, Any]) -> str:
    return ", ".join(f"{key}={value}" for key, value in where.items()) or "the selection"
