"""The interactive curves of report.html: numbers for the script, names for the HTML.

The numbers contain no names, which could otherwise be taken for code. The script refers to curves by position.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from gossipsim.config.names import display, short_paths
from gossipsim.report import metrics as names
from gossipsim.report.curves import Curve, curve, horizontal
from gossipsim.report.figures.frame import MOST_LINES
from gossipsim.report.page import svg
from gossipsim.report.scales import limits, shows_start, spans_decades
from gossipsim.report.style import Style, Styles
from gossipsim.results import COUNTERS, LABELS, Cell, is_finite, is_number, recorded
from gossipsim.results.metrics import AXES
from gossipsim.spec import is_spec

MOST_NUMBERS = 160_000  # of all sections together: about 1.2 MB
MOST_POINTS, FEWEST_POINTS = 250, 24  # of a curve
MOST_METRICS = 24

_CLASS_PATH = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)+$")


@dataclass(frozen=True)
class Filter:
    """A dimension in which curves differ, and its values in order of appearance."""

    title: str
    values: list[str]


@dataclass(frozen=True)
class Item:
    """A curve in the legend; ``tags`` are the positions of its values in the filters, ``shown``: initially visible."""

    number: int
    text: str
    title: str
    sample: Markup
    tags: list[int]
    shown: bool


@dataclass(frozen=True)
class Group:
    """The curves of one optimizer."""

    title: str
    colour: str | None
    items: list[Item]


@dataclass(frozen=True)
class Choice:
    """A metric, recorded per evaluation or per step."""

    label: str
    per_step: bool


@dataclass(frozen=True)
class Explorer:
    """The curves of one task and model; ``left_out`` are metrics omitted for lack of space."""

    metrics: list[Choice]
    axes: list[str]
    filters: list[Filter]
    groups: list[Group]
    left_out: list[str]
    data: Markup

    @property
    def items(self) -> int:
        return sum(len(group.items) for group in self.groups)

    @property
    def shown(self) -> int:
        """The number of curves that are visible at first."""
        return sum(item.shown for group in self.groups for item in group.items)


def explorer(cells: Sequence[Cell], styles: Styles, swept: Sequence[str], *, room: int) -> Explorer | None:
    """The curves of the cells of one task and model, in about `room` numbers at most; None if there are none."""
    drawn = [cell for cell in cells if cell.complete]
    points = max(FEWEST_POINTS, min(MOST_POINTS, room // (2 * names.MOST_MAIN * max(len(drawn), 1))))
    pool = _Pool()
    choices: list[Choice] = []
    payload: list[dict[str, Any]] = []
    left_out: list[str] = []
    places = [_places(cell) for cell in drawn]
    for records, metric in _metrics(drawn):
        if len(choices) >= names.MOST_MAIN and pool.size > room:
            left_out.append(names.label(metric))
            continue
        lines = _lines(drawn, places, metric, records, pool, points)
        if lines:
            choices.append(Choice(names.label(metric), records == "steps"))
            known = [line for cell in drawn if (line := curve(cell, "step", metric, records=records))]
            payload.append({"scale": "log" if spans_decades(known, metric) else "linear", "lines": lines})
    if not choices:
        return None
    first = horizontal([run for cell in drawn for run in cell.complete])
    found = {axis for one in payload for axis in one["lines"]}
    axes = sorted((axis for axis in AXES if axis in found), key=lambda axis: axis != first)
    looks = [styles(cell.labels["optimizer"], cell.labels["cell"]) for cell in drawn]
    filters, groups = _legend(drawn, looks, swept, styles.optimizers)
    curves = [_look(style, cell) for style, cell in zip(looks, drawn, strict=True)]
    return Explorer(
        choices, axes, filters, groups, left_out, script_json(arrays=pool.arrays, metrics=payload, curves=curves)
    )


def script_json(**values: Any) -> Markup:
    """JSON for a ``<script type="application/json">``, escaped so that it cannot end the element.

    >>> str(script_json(a=["</script>", 1]))
    '{"a":["\\\\u003c/script\\\\u003e",1]}'
    """
    text = json.dumps(values, separators=(",", ":"), allow_nan=False)
    return Markup(text.replace("&", "\\u0026").replace("<", "\\u003c").replace(">", "\\u003e"))


def rounded(values: Iterable[float], digits: int = 5) -> list[float | None]:
    """Values with few digits; None for non-finite ones.

    >>> rounded([0.123456789, 20480.0, float("nan")])
    [0.12346, 20480, None]
    """
    short = (float(f"{value:.{digits}g}") if math.isfinite(value) else None for value in values)
    return [int(value) if value is not None and value.is_integer() else value for value in short]


def dimensions(swept: Sequence[str]) -> dict[str, str]:
    """The swept paths with their short names, without whole tasks, models and optimizers, which have labels."""
    return {path: short for path, short in zip(swept, short_paths(swept), strict=True) if path not in LABELS}


def value_text(value: Any) -> str:
    """The display name of a swept value.

    >>> value_text("networkx.cycle_graph"), value_text({"class": "a.B", "params": {"k": 1}}), value_text(0.1)
    ('cycle_graph', 'B(k=1)', '0.1')
    """
    if is_spec(value) or (isinstance(value, str) and _CLASS_PATH.match(value)):
        return display(value)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


class _Pool:
    """Arrays shared by several curves: means against bytes equal those against steps."""

    def __init__(self) -> None:
        self.arrays: list[list[float | None]] = []
        self.size = 0
        self._known: dict[tuple[float | None, ...], int] = {}

    def add(self, values: list[float | None]) -> int:
        position = self._known.setdefault(tuple(values), len(self.arrays))
        if position == len(self.arrays):
            self.arrays.append(values)
            self.size += len(values)
        return position


def _metrics(cells: Sequence[Cell]) -> Iterator[tuple[str, str]]:
    """(kind of records, metric), most important first."""
    runs = [run for cell in cells for run in cell.complete]
    first = names.curve_metrics(recorded(cells), COUNTERS, MOST_METRICS, cells[0].modes if cells else None)
    yield from (("history", name) for name in first)
    logged = dict.fromkeys(name for run in runs for record in run.steps for name in record if is_number(record[name]))
    yield from (("steps", name) for name in logged if name not in COUNTERS)
    local = [name for name in recorded(cells) if name.startswith(("local_", "own_")) and name not in first]
    yield from (("history", name) for name in local)


def _places(cell: Cell) -> dict[str, dict[int, float]]:
    """The position of each step on the axes where all complete seeds agree."""
    found = {}
    for axis in AXES:
        seeds = [
            {record["step"]: float(record[axis]) for record in run.history if is_finite(record.get(axis))}
            for run in cell.complete
        ]
        common = set.intersection(*map(set, seeds))
        if common and all(seed[step] == seeds[0][step] for seed in seeds[1:] for step in common):
            found[axis] = seeds[0]
    return found


def _lines(
    cells: Sequence[Cell],
    places: Sequence[Mapping[str, Mapping[int, float]]],
    metric: str,
    records: str,
    pool: _Pool,
    points: int,
) -> dict[str, dict[int, list[int | None]]]:
    """For each axis and curve the positions of x, mean, std and axis limits in the pool."""
    lines: dict[str, dict[int, list[int | None]]] = {}
    curves = {
        number: line for number, cell in enumerate(cells) if (line := curve(cell, "step", metric, records=records))
    }
    start = not curves or shows_start(list(curves.values()))
    for number, by_step in curves.items():
        cell = cells[number]
        steps = [int(step) for step in by_step.x]
        heights = _heights(by_step, pool, points, start=start)
        for axis in AXES if records == "history" else ("step",):
            at = places[number].get(axis, {})
            if axis == "step":
                x, above = list(by_step.x), heights
            elif all(step in at for step in steps):
                x, above = [at[step] for step in steps], heights
            elif line := curve(cell, axis, metric, records=records):
                x, above = list(line.x), _heights(line, pool, points, start=start)
            else:
                continue
            if x[-1] > x[0]:
                kept = _thinned(len(x), points)
                lines.setdefault(axis, {})[number] = [pool.add(rounded((x[k] for k in kept), digits=8)), *above]
    return lines


def _heights(line: Curve, pool: _Pool, points: int, *, start: bool) -> tuple[int, int | None, int]:
    """The positions of mean, std and axis limits in the pool."""
    kept = _thinned(len(line.x), points)
    std = None if line.std is None else pool.add(rounded(line.std[kept].tolist(), digits=3))
    ends = rounded(math.nan if end is None else end for end in limits(line, start=start))
    return pool.add(rounded(line.mean[kept].tolist())), std, pool.add(ends)


def _thinned(length: int, points: int) -> list[int]:
    return sorted({*range(0, length, -(-length // points)), length - 1})


def _look(style: Style, cell: Cell) -> dict[str, Any]:
    dash, symbol = style.plotly_dash, style.plotly_symbol
    return {"colour": svg.ink(style.colour), "dash": dash, "symbol": symbol, "seeds": len(cell.complete)}


def _legend(
    cells: Sequence[Cell], looks: Sequence[Style], swept: Sequence[str], order: Sequence[str]
) -> tuple[list[Filter], list[Group]]:
    """The filters, and the curves grouped by optimizer in the `order` of the configuration."""
    titles = dimensions(swept)
    values = [
        {"optimizer": cell.labels["optimizer"]}
        | {title: value_text(cell.swept[path]) for path, title in titles.items() if path in cell.swept}
        for cell in cells
    ]
    filters = []
    for title in ["optimizer", *titles.values()]:
        distinct = list(dict.fromkeys(one.get(title, "–") for one in values))
        if len(distinct) > 1:
            filters.append(Filter(title, distinct))
    there = {cell.labels["optimizer"] for cell in cells}
    optimizers = [optimizer for optimizer in order if optimizer in there]
    groups = [Group(optimizer, None, []) for optimizer in optimizers]
    differing = [one.title for one in filters if one.title != "optimizer"]
    for number, (cell, style, value) in enumerate(zip(cells, looks, values, strict=True)):
        optimizer, label = cell.labels["optimizer"], cell.labels["cell"]
        parts = [_short(title, value.get(title, "–")) for title in differing]
        item = Item(
            number,
            " · ".join(parts) or (label if len(cells) > len(optimizers) else ""),
            " · ".join(filter(None, (optimizer, label))),
            svg.sample(style),
            [one.values.index(value.get(one.title, "–")) for one in filters],
            number < MOST_LINES,
        )
        groups[optimizers.index(optimizer)].items.append(item)
    return filters, groups


def _short(title: str, value: str) -> str:
    """Names are shown alone, numbers as ``name=value``."""
    return value if re.match(r"[^\W\d]", value) and value not in ("null", "true", "false") else f"{title}={value}"
