"""The interactive curves of report.html: numbers for the script, names for the HTML.

The numbers contain no names, which could otherwise be taken for code. The script refers to curves by position.
"""

import itertools
import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from keyword import iskeyword
from typing import Any

from markupsafe import Markup

from gossipsim.results.cell_names import CellNames
from gossipsim.results.cells import (
    Cell,
    build_grid,
    cache_per_cell,
    count_incomplete_plotted,
    label_metric,
    list_plotted_metrics,
)
from gossipsim.results.coordinates import TOPOLOGY, Coordinates, Grid, is_name
from gossipsim.results.files import LABELS
from gossipsim.results.labels import Label
from gossipsim.results.lead import Lead
from gossipsim.results.metrics import COUNTERS, CURVE_AXES, is_finite
from gossipsim.results.report import metrics as report_metrics
from gossipsim.results.report.curves import Curve, build_curve, choose_x_axis, thin_indices
from gossipsim.results.report.facets import MAX_LINES, Facets
from gossipsim.results.report.labels import join_labels
from gossipsim.results.report.opening import choose_unfinished_metric
from gossipsim.results.report.page import svg
from gossipsim.results.report.provenance import format_count
from gossipsim.results.report.scales import compute_limits, is_bounded, shows_start, spans_decades
from gossipsim.results.report.style import DASHES, MARKERS, PALETTE, Style
from gossipsim.results.within_round import select_for_axis
from gossipsim.spec.build import is_spec
from gossipsim.spec.config.names import format_spec, shorten_paths

MAX_NUMBERS = 160_000  # of all sections together: about 1.2 MB
MAX_POINTS, MIN_POINTS = 250, 24  # of a curve
MAX_METRICS = 24

_CLASS_PATH = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)+$")


@dataclass(frozen=True)
class Filter:
    """A dimension in which curves differ, and its values in order of appearance."""

    title: str
    path: str
    grid: Grid

    def read(self, cell: Coordinates) -> str:
        return self.grid.label(cell, self.path) or "–"

    @property
    def is_selectable(self) -> bool:
        """Whether `where(title=value)` selects exactly the cells that have this value here."""
        if not self.title.isidentifier() or iskeyword(self.title) or self.title in ("seed", "status"):
            return False
        if self.path == TOPOLOGY and any(cell.graph_replacement for cell in self.grid.cells):
            return False
        return all(self.grid.label(cell, self.path) for cell in self.grid.cells)

    @cached_property
    def values(self) -> list[str]:
        return list(dict.fromkeys(map(self.read, self.grid.cells)))


@dataclass(frozen=True)
class LegendItem:
    """A curve in the legend; ``tags`` are the positions of its values in the filters, ``visible``: initially
    visible."""

    number: int
    text: str
    title: str
    sample: Markup
    tags: list[int]
    visible: bool
    cell: str


@dataclass(frozen=True)
class LegendGroup:
    """The curves of one optimizer, or of one panel."""

    title: str
    items: list[LegendItem]


@dataclass(frozen=True)
class LostCell:
    """A cell without a curve. ``text`` has its name and the reason; ``tags`` are as in a :class:`LegendItem`."""

    text: str
    tags: list[int]


@dataclass(frozen=True)
class Choice:
    """A metric, recorded per evaluation or per step."""

    label: str
    per_step: bool
    name: str


@dataclass(frozen=True)
class Explorer:
    """The curves of one task and model; ``left_out`` are metrics omitted for lack of space.

    ``incomplete`` is the number of runs that are drawn although they are not complete. ``panels`` are the titles of the
    panels row by row, in ``columns`` columns, and ``panel_settings`` the filters that they show.
    """

    metrics: list[Choice]
    axes: list[str]
    filters: list[Filter]
    groups: list[LegendGroup]
    left_out: list[str]
    data: Markup
    panels: list[str]
    columns: int
    incomplete: int = 0
    panel_settings: Sequence[str] = ()
    lost: Sequence[LostCell] = ()

    @property
    def items(self) -> int:
        return sum(len(group.items) for group in self.groups)

    @property
    def visible(self) -> int:
        """The number of curves that are visible at first."""
        return sum(item.visible for group in self.groups for item in group.items)


def build_explorer(cells: Sequence[Cell], facets: Facets, lead: Lead, *, max_numbers: int) -> Explorer | None:
    """The curves of the cells of one task and model, in about `max_numbers` numbers at most; None if there are none."""
    plotted_cells = [cell for cell in cells if cell.plotted]
    points = _choose_point_count(len(plotted_cells), max_numbers)
    pool = _ArrayPool()
    choices: list[Choice] = []
    payload: list[dict[str, Any]] = []
    left_out: list[str] = []
    positions = [_map_step_positions(cell) for cell in plotted_cells]
    first = f"local_{lead.averaged}_mean" if lead.averaged else lead.metric or choose_unfinished_metric(cells)
    for records, metric in sorted(_iter_metrics(plotted_cells), key=lambda pair: pair != ("history", first)):
        # The main metrics come first, and are included even if they exceed the budget.
        if len(choices) >= report_metrics.MAX_MAIN_METRICS and pool.size > max_numbers:
            left_out.append(label_metric(metric, plotted_cells, is_curve=True))
            continue
        step_curves = [build_curve(cell, "step", metric, records=records) for cell in plotted_cells]
        curves = {index: curve for index, curve in enumerate(step_curves) if curve}
        if lines := _pool_lines(plotted_cells, curves, positions, metric, records, pool, points):
            choices.append(Choice(label_metric(metric, plotted_cells, is_curve=True), records == "steps", metric))
            scale = "log" if spans_decades(list(curves.values()), metric) else "linear"
            payload.append({"scale": scale, "lines": lines, "isBounded": is_bounded(list(curves.values()), metric)})
    if not choices:
        return None

    axes = _list_axes(plotted_cells, payload, lead.budget)
    cell_styles = [facets.styles.of(cell) for cell in plotted_cells]
    filters = _build_filters(cells)
    groups = _build_legend(plotted_cells, cell_styles, filters, facets)
    panels, columns = facets.arrange(plotted_cells)
    curves_json = [_describe_curve(cell, facets, panels) for cell in plotted_cells]
    graph_filter = next((index for index, each in enumerate(filters) if each.path == TOPOLOGY), None)
    looks = [_style_to_json(Style(*look)) for look in zip(PALETTE, itertools.cycle(DASHES), itertools.cycle(MARKERS))]
    data = format_script_json(
        arrays=pool.arrays, metrics=payload, curves=curves_json, looks=looks, graphFilter=graph_filter
    )
    return Explorer(
        choices,
        axes,
        filters,
        groups,
        left_out,
        data,
        panels,
        columns,
        count_incomplete_plotted(cells),
        _list_panel_settings(facets, filters),
        list(_list_lost_cells(cells, filters)),
    )


def _list_lost_cells(cells: Sequence[Cell], filters: Sequence[Filter]) -> Iterator[LostCell]:
    if all(cell.plotted for cell in cells):  # naming many cells is slow
        return
    names = CellNames(cell.coordinates.keep_labels(("optimizer", "cell")) for cell in cells).full
    for cell, name in zip(cells, names, strict=True):
        if not cell.plotted:
            states = Counter(run.status for run in cell.runs)
            reason = ", ".join(f"{format_count(count, 'run')} {status}" for status, count in states.items())
            yield LostCell(f"{name} ({reason})", _tag_cell(cell, filters))


def _describe_curve(cell: Cell, facets: Facets, panels: Sequence[str]) -> dict[str, Any]:
    styles = facets.styles
    return _style_to_json(styles.of(cell)) | {
        "panel": panels.index(facets.get_title(cell)),
        "seeds": len(cell.plotted),
        "graphColour": svg.to_css_color(styles.color_topology(styles.topology(cell.labels["cell"]))),
    }


def _list_panel_settings(facets: Facets, filters: Sequence[Filter]) -> list[str]:
    titles = []
    for path in facets.paths:
        # The title of a graph includes its parameters.
        titles += [
            each.title for each in filters if each.path == path or (path == TOPOLOGY and each.path.startswith(path))
        ]
    return titles


def _choose_point_count(cell_count: int, max_numbers: int) -> int:
    """The points per curve with which the main metrics of all cells fit the budget, at two numbers per point."""
    curve_count = report_metrics.MAX_MAIN_METRICS * max(cell_count, 1)
    affordable = max_numbers // (2 * curve_count)
    return max(MIN_POINTS, min(MAX_POINTS, affordable))


def _list_axes(cells: Sequence[Cell], payload: Sequence[Mapping[str, Any]], budget: str | None) -> list[str]:
    """The x axes for which any metric has lines, with the counter of a budget first, or else the main axis."""
    runs = [run for cell in cells for run in cell.plotted]
    main_axis = choose_x_axis(runs)
    available = {axis for metric_data in payload for axis in metric_data["lines"]}
    if any(run.own_loop for run in runs):  # whose seconds include more than training
        available.discard("train_seconds")
    return sorted(
        (axis for axis in CURVE_AXES if axis in available), key=lambda axis: (axis != budget, axis != main_axis)
    )


def format_script_json(**values: object) -> Markup:
    """JSON for a ``<script type="application/json">``, escaped so that it cannot end the element.

    >>> str(format_script_json(a=["</script>", 1]))
    '{"a":["\\\\u003c/script\\\\u003e",1]}'
    """
    text = json.dumps(values, separators=(",", ":"), allow_nan=False)
    return Markup(text.replace("&", "\\u0026").replace("<", "\\u003c").replace(">", "\\u003e"))


def round_values(values: Iterable[float], digits: int = 5) -> list[float | None]:
    """Values with few digits; None for non-finite ones.

    >>> round_values([0.123456789, 20480.0, float("nan")])
    [0.12346, 20480, None]
    """
    short = (float(f"{value:.{digits}g}") if math.isfinite(value) else None for value in values)
    return [int(value) if value is not None and value.is_integer() else value for value in short]


def name_dimensions(swept: Sequence[str]) -> dict[str, str]:
    """The swept paths with their short names, without whole tasks, models and optimizers, which have labels."""
    return {path: short for path, short in zip(swept, shorten_paths(swept), strict=True) if path not in LABELS}


def format_swept_value(value: Any) -> str:
    """The display name of a swept value.

    >>> format_swept_value("networkx.cycle_graph"), format_swept_value(0.1)
    ('cycle_graph', '0.1')
    >>> format_swept_value({"class": "a.B", "params": {"k": 1}})
    'B(k=1)'
    """
    if isinstance(value, Label):
        return str(value)
    if is_spec(value) or (isinstance(value, str) and _CLASS_PATH.match(value)):
        return format_spec(value)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


class _ArrayPool:
    """Arrays shared by several curves: means against bytes equal those against steps."""

    def __init__(self) -> None:
        self.arrays: list[list[float | None]] = []
        self.size = 0
        self._positions: dict[tuple[float | None, ...], int] = {}

    def add(self, values: list[float | None]) -> int:
        position = self._positions.setdefault(tuple(values), len(self.arrays))
        if position == len(self.arrays):
            self.arrays.append(values)
            self.size += len(values)
        return position


def _iter_metrics(cells: Sequence[Cell]) -> Iterator[tuple[str, str]]:
    """(kind of records, metric), most important first."""
    recorded = list_plotted_metrics(cells)
    plotted = report_metrics.select_curve_metrics(recorded, COUNTERS, MAX_METRICS, cells[0].modes if cells else None)
    yield from (("history", name) for name in plotted)
    yield from (("steps", name) for name in report_metrics.list_step_metrics(cells))
    local = [name for name in recorded if name.startswith(("local_", "own_")) and name not in plotted]
    yield from (("history", name) for name in local)


def _map_step_positions(cell: Cell) -> dict[str, dict[int, float]]:
    """The position of each step on the axes where all complete seeds agree."""
    positions = {}
    for axis in CURVE_AXES:
        histories = [select_for_axis(run.history_with_costs, axis) for run in cell.plotted]
        seeds = [
            {record["step"]: float(record[axis]) for record in history if is_finite(record.get(axis))}
            for history in histories
        ]
        common = set.intersection(*map(set, seeds))
        if common and all(seed[step] == seeds[0][step] for seed in seeds[1:] for step in common):
            positions[axis] = {step: seeds[0][step] for step in common}
    return positions


def _pool_lines(
    cells: Sequence[Cell],
    curves: Mapping[int, Curve],
    positions: Sequence[Mapping[str, Mapping[int, float]]],
    metric: str,
    records: str,
    pool: _ArrayPool,
    points: int,
) -> dict[str, dict[int, list[int | None]]]:
    """For each axis and curve the positions of x, mean, std and axis limits in the pool. `curves` are over steps."""
    lines: dict[str, dict[int, list[int | None]]] = {}
    start = not curves or shows_start(list(curves.values()))
    for index, by_step in curves.items():
        cell = cells[index]
        steps = [int(step) for step in by_step.x]
        heights = _pool_heights(by_step, pool, points, start=start)
        axes = _list_recorded_axes(cell) if records == "history" else ["step"]
        for axis in axes:
            step_to_x = positions[index].get(axis, {})
            if axis == "step":
                x, y_arrays = list(by_step.x), heights
            elif all(step in step_to_x for step in steps):
                x, y_arrays = [step_to_x[step] for step in steps], heights
            elif line := build_curve(cell, axis, metric, records=records):
                x, y_arrays = list(line.x), _pool_heights(line, pool, points, start=start)
            else:
                continue
            if x[-1] > x[0]:
                x_array = pool.add(round_values((x[k] for k in thin_indices(len(x), points)), digits=8))
                lines.setdefault(axis, {})[index] = [x_array, *y_arrays]
    return lines


@cache_per_cell
def _list_recorded_axes(cell: Cell) -> list[str]:
    names = {name for run in cell.plotted for record in run.history_with_costs for name in record}
    return [axis for axis in CURVE_AXES if axis in names]


def _pool_heights(line: Curve, pool: _ArrayPool, points: int, *, start: bool) -> tuple[int, int | None, int]:
    """The positions of mean, std and axis limits in the pool."""
    indices = thin_indices(len(line.x), points)
    std = None if line.std is None else pool.add(round_values(line.std[indices].tolist(), digits=3))
    ends = round_values(math.nan if end is None else end for end in compute_limits(line, start=start))
    return pool.add(round_values(line.mean[indices].tolist())), std, pool.add(ends)


def _style_to_json(style: Style) -> dict[str, Any]:
    return {
        "colour": svg.to_css_color(style.color),
        "dash": style.plotly_dash,
        "symbol": style.plotly_symbol,
        "sample": svg.draw_pattern(style),
    }


def _build_filters(cells: Sequence[Cell]) -> list[Filter]:
    """A filter for each setting in which the cells differ."""
    grid = build_grid(cells)
    paths = [path for path in ("optimizer", *grid.paths) if grid.count([path]) > 1]
    return [Filter(grid.cells[0].name_label(grid.shorten(path)), path, grid) for path in paths]


def _tag_cell(cell: Cell, filters: Sequence[Filter]) -> list[int]:
    return [each.values.index(each.read(cell.coordinates)) for each in filters]


def _build_legend(
    cells: Sequence[Cell], cell_styles: Sequence[Style], filters: Sequence[Filter], facets: Facets
) -> list[LegendGroup]:
    """The curves in the order of the configuration, grouped by optimizer or else by panel."""
    present = {cell.labels["optimizer"] for cell in cells}
    optimizers = [optimizer for optimizer in facets.styles.optimizers if optimizer in present]
    by_panel = bool(facets.paths) and len(optimizers) == 1
    groups = {name: LegendGroup(name, []) for name in (facets.arrange(cells)[0] if by_panel else optimizers)}
    differing = [each for each in filters if each.path != "optimizer"]
    for index, (cell, style) in enumerate(zip(cells, cell_styles, strict=True)):
        optimizer, label = cell.labels["optimizer"], cell.labels["cell"]
        if by_panel:
            title = facets.get_title(cell)
            parts = [facets.name_line(cell)]
        else:
            title = optimizer
            parts = [_format_filter_value(filter_.title, filter_.read(cell.coordinates)) for filter_ in differing]
        text = " · ".join(parts) or (label if len(cells) > len(optimizers) else "")
        item = LegendItem(
            index,
            text if cell.complete else f"{text or title} (unfinished)",
            join_labels([optimizer, label]),
            svg.draw_legend_sample(style),
            _tag_cell(cell, filters),
            index < MAX_LINES,
            label,
        )
        groups[title].items.append(item)
    return list(groups.values())


def _format_filter_value(title: str, value: str) -> str:
    """Names are shown alone, numbers as ``name=value``."""
    return value if is_name(value) else f"{title}={value}"
