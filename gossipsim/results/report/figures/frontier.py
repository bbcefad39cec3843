"""Final values over a cost, such as the bytes sent.

Each cell is a point: the mean over its seeds, with a bar of one standard deviation. A line joins the budgets of one
method. These are the cells whose strategies have the same name up to a comma or a parenthesis, such as "CHOCO, top 1%",
and whose parts are of the same classes. So each compressor has a line.
"""

import itertools
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D

from gossipsim.results.cells import Cell, label_metric
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.files import safe_name
from gossipsim.results.frontier import is_entry, list_frontier, read_cost
from gossipsim.results.lead import Lead
from gossipsim.results.metrics import format_label, is_finite, is_number
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.facets import MAX_LINES, MAX_PANELS, Facets, add_dependent, count_values, list_settings
from gossipsim.results.report.figures.axes import (
    compute_bars,
    nest_markers,
    place_zeros,
    scale_horizontally,
    scale_vertically,
)
from gossipsim.results.report.figures.chart import Chart, format_call, render_chart
from gossipsim.results.report.figures.names import fit_names
from gossipsim.results.report.figures.saving import Plot, save_plot
from gossipsim.results.report.figures.settings import scale_line, scale_marker
from gossipsim.results.report.provenance import Provenance
from gossipsim.results.report.scales import add_margin
from gossipsim.results.report.style import MARKERS, Style, Styles
from gossipsim.results.rivals import METHODS, list_conditions
from gossipsim.spec.build import is_spec
from gossipsim.spec.config.names import format_spec, shorten_paths
from gossipsim.utils.containers import get_nested, group_by

_BUDGET_PATHS = ("strategy.params", "network.compression")
_FRONTIER_LOOK: dict[str, Any] = {"color": "#d9d9d9", "linewidth": 3.0, "drawstyle": "steps-post", "zorder": 1.6}
_ENTRY_LOOK: dict[str, Any] = {"marker": "*", "markersize": 13, "markeredgecolor": "black", "zorder": 4}
_LOST_LOOK: dict[str, Any] = {"marker": "o", "markersize": 11, "color": "#c00000", "fillstyle": "none", "linestyle": ""}
_MARKERS = [marker for marker in MARKERS if marker != _ENTRY_LOOK["marker"]]


def draw_trade_off(
    directory: Path, cells: Sequence[Cell], styles: Styles, parts: Composition, provenance: Provenance, lead: Lead
) -> Iterator[Plot]:
    """The figure that opens a report if costs differ widely, with a panel per condition."""
    chart = chart_trade_off(cells, styles, parts, lead)
    if chart is None or lead.metric is None or lead.cost is None:
        return
    labels = cells[0].labels
    title = f"final {label_metric(lead.metric, chart.cells)} against {format_label(lead.cost)}"
    png = directory / f"final_{safe_name(lead.metric)}_vs_{lead.cost}.png"
    call = format_call(lead.metric, x=lead.cost, final=True, panels=list(chart.facets.paths))
    plot = Plot(labels["task"], labels["model"], "final", title, lead.cost, png, chart.caption, call=call)
    save_plot(render_chart(chart), plot, provenance)
    yield plot


def chart_trade_off(cells: Sequence[Cell], styles: Styles, parts: Composition, lead: Lead) -> Chart | None:
    """The leading metric over the cost; None unless costs differ widely, and the figure has room for all cells."""
    if lead.metric is None or lead.cost is None:
        return None
    all_cells = cells
    cells = select_priced_cells(all_cells, lead.metric, lead.cost)
    settings = list_settings(cells, styles, parts, without=METHODS)
    conditions = add_dependent(cells, settings, [path for path in settings if path in list_conditions(cells)])
    facets = Facets.split(styles, parts, conditions)
    if not cells or count_values(cells, facets.keys) > MAX_PANELS or len(_group_methods(cells, facets)) > MAX_LINES:
        return None
    chart = chart_costs(cells, facets, lead.metric, lead.cost)
    return replace(chart, handles=[*chart.handles, *_build_missing_handles(all_cells, facets)])


def _build_missing_handles(cells: Sequence[Cell], facets: Facets) -> Iterator[Line2D]:
    """An entry of the legend for each method without a complete run, such as "CHOCO, QSGD (failed)"."""
    methods = _group_methods(cells, facets)
    labels = fit_names(methods)
    for name, members in methods.items():
        statuses = dict.fromkeys(run.status for cell in members for run in cell.runs)
        if "complete" not in statuses:
            yield Line2D([], [], linestyle="", label=f"{labels[name]} ({', '.join(statuses)})")


def chart_costs(
    cells: Sequence[Cell], facets: Facets, metric: str, x: str, first_experiment: Path | None = None
) -> Chart:
    """The chart of cells that have final values of both. Those of other experiments than the first are stars."""
    draw = partial(_draw_over_cost, cells=cells, facets=facets, metric=metric, x=x, first_experiment=first_experiment)
    note = "A point is the mean of a cell, with one standard deviation. A line joins the budgets of one method."
    return Chart(cells, facets, draw, _build_handles(cells, facets, metric, first_experiment), notes=[note])


def select_priced_cells(cells: Sequence[Cell], metric: str, x: str) -> list[Cell]:
    """The cells that have final values of both."""
    return [cell for cell in cells if is_finite(cell.statistics(metric)[0]) and read_cost(cell, x) is not None]


def _build_handles(
    cells: Sequence[Cell], facets: Facets, metric: str, first_experiment: Path | None = None
) -> list[Line2D]:
    """The entries of the legend."""
    _, looks = _style_methods(cells, facets, first_experiment)
    labels = fit_names(looks)
    handles = [Line2D([], [], label=labels[name], **look) for name, look in looks.items()]
    handles.append(Line2D([], [], label="best for its cost", **_FRONTIER_LOOK))
    if any(cell.is_biased(metric) for cell in cells):
        handles.append(Line2D([], [], label="has lost seeds", **_LOST_LOOK))
    return handles


def _style_methods(
    cells: Sequence[Cell], facets: Facets, first_experiment: Path | None
) -> tuple[dict[str, list[Cell]], dict[str, dict[str, Any]]]:
    """The cells and the look of each method, by its name among its peers."""
    peers, indices = facets.styles.add_styled_peers(cells)
    all_methods = _group_methods(peers, facets)
    looks = _choose_looks(all_methods, facets.styles, first_experiment)
    names = {id(peer): name for name, members in all_methods.items() for peer in members}
    methods: dict[str, list[Cell]] = {}
    for cell, index in zip(cells, indices, strict=True):
        methods.setdefault(names[id(peers[index])], []).append(cell)
    return methods, {name: looks[name] for name in methods}


def _choose_looks(
    methods: Mapping[str, Sequence[Cell]], styles: Styles, first_experiment: Path | None
) -> dict[str, dict[str, Any]]:
    """The colors and markers of the other figures. Only if these do not identify the lines does each get new ones."""
    options = [{_get_mark(cell, styles) for cell in members} for members in methods.values()]
    marks = [mark for own in options for mark in own]
    graphs = [styles.topology(members[0].labels["cell"]) for members in methods.values()]
    if len(set(marks)) != len(marks) or len(marks) != len(methods):
        marks = list(itertools.islice(zip(itertools.cycle(styles.palette), itertools.cycle(_MARKERS)), len(methods)))
        if len(set(graphs)) == len(graphs):
            marks = [(styles.color_topology(graph), styles.mark_topology(graph)) for graph in graphs]
    looks: dict[str, dict[str, Any]] = {}
    for (name, members), (color, marker) in zip(methods.items(), marks, strict=True):
        style = styles.paint(members[0], Style(color, "-", marker))
        looks[name] = {
            "color": style.color,
            "marker": marker,
            "linewidth": scale_line(1),
            "markersize": scale_marker(5),
        }
        if all(is_entry(cell, first_experiment) for cell in members):
            looks[name] |= _ENTRY_LOOK
    return looks


def _get_mark(cell: Cell, styles: Styles) -> tuple[str, str]:
    """A cell's color and marker. A point has no dashes, so its marker shows the graph."""
    style = styles.of(cell)
    if styles.color_dimension != "topology" and len(styles.names("topology")) > 1:
        return style.color, styles.mark_topology(styles.topology(cell.labels["cell"]))
    return style.color, style.marker


def _draw_over_cost(
    panels: Mapping[str, Axes],
    cells: Sequence[Cell],
    facets: Facets,
    metric: str,
    x: str,
    first_experiment: Path | None = None,
) -> None:
    """Draws cells that have both values on the axes of their panels."""
    points = [_build_curve([cell], metric, x) for cell in cells]
    for axes in panels.values():
        scale_horizontally(axes, points, x)
        if axes.get_xscale() == "log":  # room for the markers at both ends
            axes.set_xlim(*np.exp(add_margin(*np.log(axes.get_xlim()))))
        scale_vertically(axes, points, metric, cells, bands=True)

    methods, looks = _style_methods(cells, facets, first_experiment)
    for name, look in looks.items():
        for title, line in group_by(methods[name], facets.get_title).items():
            _draw_method(panels[title], line, metric, x, look)
    for axes in panels.values():
        nest_markers(axes)

    baselines = [cell for cell in cells if not is_entry(cell, first_experiment)]
    for title, members in group_by(baselines, facets.get_title).items():
        _draw_frontier(panels[title], members, metric, x)
    for cell, point in zip(cells, points, strict=True):
        if cell.is_biased(metric):
            panels[facets.get_title(cell)].plot(point.x, point.mean, **_LOST_LOOK)


def _draw_method(axes: Axes, cells: Sequence[Cell], metric: str, x: str, look: Mapping[str, Any]) -> None:
    """A line through its budgets. Those that are swept numbers, such as local steps, stand at their points."""
    curve = _build_curve(cells, metric, x)
    heights = place_zeros(axes, curve.mean)
    axes.errorbar(curve.x, heights, compute_bars(axes, curve), elinewidth=0.8, **look)
    in_order = sorted(cells, key=lambda cell: read_cost(cell, x) or 0.0)
    for cell, price, height in zip(in_order, curve.x, heights, strict=True):
        numbers = [value for path, value in cell.swept.items() if path.startswith(_BUDGET_PATHS) and is_number(value)]
        if numbers and len(cells) > 1:
            text = ", ".join(f"{number:g}" for number in numbers)
            axes.annotate(text, (price, height), (3, -7), textcoords="offset points", color=look["color"], size="small")


def _build_curve(cells: Sequence[Cell], metric: str, x: str) -> Curve:
    """A point per cell, in the order of their costs."""
    points = np.array([(read_cost(cell, x), *cell.statistics(metric)) for cell in cells], dtype=np.float64)
    cost, mean, std = points[np.argsort(points[:, 0], kind="stable")].T
    return Curve("", "", cost, mean, np.nan_to_num(std))


def _draw_frontier(axes: Axes, cells: Sequence[Cell], metric: str, x: str) -> None:
    if frontier := [cell for _, cell in list_frontier(cells, metric, x)]:
        curve = _build_curve(frontier, metric, x)
        axes.plot([*curve.x, axes.get_xlim()[1]], [*curve.mean, curve.mean[-1]], **_FRONTIER_LOOK)


def _group_methods(cells: Sequence[Cell], facets: Facets) -> dict[str, list[Cell]]:
    """The cells that differ only in their budget or their panel, by name."""
    rows = {id(cell): _list_settings(cell, facets) for cell in cells}
    naming = _list_naming_settings(list(rows.values()))
    if "strategy" not in naming and all(name.startswith(_BUDGET_PATHS) for name in naming):
        naming.insert(0, "strategy")  # or a cell without a compressor would have no name
    usual, count = Counter(cell.labels["optimizer"] for cell in cells).most_common(1)[0]
    if "strategy" in naming and count > len(cells) / 2:  # only the exceptions name their optimizer
        for row in rows.values():
            if row.get("optimizer") == usual:
                del row["optimizer"]
    return group_by(cells, lambda cell: ", ".join(filter(None, map(rows[id(cell)].get, naming))))


def _list_naming_settings(rows: list[dict[str, str]]) -> list[str]:
    """The settings that vary. One that the method determines, such as a graph of its own, needs no mention."""
    by_method = list(group_by(rows, lambda row: tuple(map(row.get, METHODS))).values())
    names = []
    for name in dict.fromkeys(name for row in rows for name in row):
        groups = [rows] if name in METHODS else by_method
        if any(len({row.get(name) for row in group}) > 1 for group in groups):
            names.append(name)
    return names


def _list_settings(cell: Cell, facets: Facets) -> dict[str, str]:
    """The texts that name a cell, without its budget and its panel."""
    run = cell.runs[0]
    strategy = str(run.labeled_values.get("strategy") or format_spec(run.spec.get("strategy", "")))
    settings = {"strategy": re.split(r"[,(]", strategy)[0]}
    for path in _BUDGET_PATHS:
        settings |= _name_parts(get_nested(run.spec, path), path)
    settings |= {name: cell.labels[name] for name in ("optimizer", "model", "task")}
    swept = cell.coordinates.swept
    paths = [path for path in swept if path not in settings and not path.startswith(_BUDGET_PATHS)]
    for path, short in zip(paths, shorten_paths(paths), strict=True):
        settings[path] = f"{short}={swept[path].label}"
    if TOPOLOGY in settings:
        settings[TOPOLOGY] = cell.coordinates.graph_replacement or swept[TOPOLOGY].label
    return {name: text for name, text in settings.items() if name not in facets.paths}


def _name_parts(value: Any, path: str) -> dict[str, str]:
    """The classes and words in a setting, by their paths. Its numbers are budgets."""
    if isinstance(value, str):
        return {path: format_spec(value)}
    if is_spec(value):
        return {path: format_spec({"class": value["class"]})} | _name_parts(value.get("params"), f"{path}.params")
    if isinstance(value, list):
        value = dict(enumerate(value))
    names: dict[str, str] = {}
    if isinstance(value, Mapping):
        for key, item in value.items():
            names |= _name_parts(item, f"{path}.{key}")
    return names
