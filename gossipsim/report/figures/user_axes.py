"""Figures of an experiment on the user's own matplotlib axes, for notebooks and papers: :meth:`Results.plot`."""

import itertools
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from gossipsim.caller import ExperimentWarning
from gossipsim.config import Figure as FigureConfig
from gossipsim.config.models import AXIS_ALIASES
from gossipsim.config.names import shorten_paths
from gossipsim.report.composition import Composition
from gossipsim.report.curves import build_curve, choose_x_axis, explain_missing_axis
from gossipsim.report.facets import Facets, add_dependent, choose_facets, list_settings
from gossipsim.report.figures.axes import label_best_so_far
from gossipsim.report.figures.compose import draw_panels
from gossipsim.report.figures.dots import (
    build_handles,
    build_strips,
    draw_strips,
    estimate_panel_width,
    merge_sparse_panels,
)
from gossipsim.report.figures.frontier import build_cost_handles, draw_over_cost, select_priced_cells
from gossipsim.report.figures.graph_properties import build_property_handles, draw_over_property, select_drawable_cells
from gossipsim.report.figures.levels import build_level_handles, build_levels
from gossipsim.report.figures.lines import Line
from gossipsim.report.figures.names import fit_names
from gossipsim.report.provenance import format_count
from gossipsim.report.references import split_references
from gossipsim.report.style import DASHES, MARKERS, PALETTE, Style, Styles, make_distinct
from gossipsim.results import COUNTERS, Cell, Results, Run
from gossipsim.results.cell_names import name_lines
from gossipsim.results.cells import build_grid
from gossipsim.results.coordinates import COMPONENTS, TOPOLOGY, Coordinates
from gossipsim.results.files import LABELS
from gossipsim.results.metrics import DERIVED_COUNTERS, GRAPH_PROPERTIES, format_label, format_unknown_mode
from gossipsim.results.run_metrics import find_metric
from gossipsim.results.within_round import advise_on_axis
from gossipsim.spec import did_you_mean
from gossipsim.utils.containers import group_by

Panels = str | Sequence[str] | bool

_PANEL_WIDTH, _PANEL_HEIGHT, _MARGIN = 2.6, 2.2, 0.8  # inches; the margin holds labels and legend
_HANDLE_WIDTH, _LETTER_WIDTH = 0.9, 0.08  # inches, in a legend
_ENTRY_HEIGHT = 0.22
_MAX_TITLE_LENGTH = 32
_MIN_WIDTH = 3.6  # inches, of final values: scaled to a column of a paper, their text has 8 points
_MAX_WIDTH = 12.0  # inches, of a row of panels


def plot(
    results: Results,
    metric: str,
    x: str = "epoch",
    ax: Any = None,
    *,
    best_so_far: bool = False,
    panels: Panels = False,
    final: bool = False,
    colors: str | None = None,
) -> Axes:
    """Draws a metric against `x`: a line for each cell, the mean over its seeds, in a band of one standard deviation.

    With `final`, or if `x` is a setting or a property of the graph, draws the final values instead.

    Returns:
        The axes of the first panel. All panels share its limits and scales.

    Raises:
        ValueError: for a metric or a counter that no run has recorded, or panels of a setting that is not swept.
    """
    resolved = find_metric(metric, results.runs)
    path = _list_axis_settings(results).get(x)
    if ax is not None and panels:
        raise ValueError("panels need a figure of their own; give either panels or ax")
    if path is None and resolved.has_curve and not final:
        return _plot_curves(
            results, resolved.name, _resolve_axis(results, x), ax, panels, colors, best_so_far=best_so_far
        )
    if colors is not None:
        raise ValueError("colors needs curves; final values have a color per method")
    if best_so_far and path is not None:
        raise ValueError(f"best_so_far needs a counter such as x='step'; x={x!r} shows final values")
    if best_so_far:
        raise ValueError("best_so_far needs curves; final=True shows final values")
    if path is None:
        return _plot_over_cost(results, resolved.name, _resolve_axis(results, x), ax, panels)
    if path in GRAPH_PROPERTIES:
        return _plot_over_property(results, resolved.name, path, ax, panels)
    return _plot_final_values(results, resolved.name, path, ax, panels)


def _plot_curves(
    results: Results, metric: str, x: str, ax: Axes | None, panels: Panels, colors: str | None, *, best_so_far: bool
) -> Axes:
    cells = results.cells
    if best_so_far and all(cell.mode(metric) is None for cell in cells):
        raise ValueError(f"best_so_far: {format_unknown_mode(metric)}")
    facets = _choose_panels(results, panels).share_baselines(cells)
    lines, remarks = _build_lines(cells, facets, x, metric, colors, best_so_far=best_so_far)
    advice = advise_on_axis(cells, x)
    if not lines:
        reasons = "; ".join([*remarks, *advice])
        raise ValueError(f"no finished run has two values of {metric} to draw a line through: {reasons}")
    for text in advice:
        warnings.warn(text, ExperimentWarning, stacklevel=4)
    if any(explain_missing_axis(cell, x) for cell in cells) and remarks:
        warnings.warn(f"not drawn over {x}: {'; '.join(remarks)}", stacklevel=4)
    all_axes = _create_axes(*facets.arrange(cells)) if ax is None else {"": ax}
    by_axes = {axes: [line for line in lines if line.panel == title] for title, axes in all_axes.items()}
    draw_panels(by_axes, cells, metric, x, start=True)
    if best_so_far:
        for axes in by_axes:
            label_best_so_far(axes)
    first = _keep_outer_labels(all_axes)
    if len(cells) > 1:
        by_name = {handle.get_label(): handle for axes in by_axes for handle in axes.get_legend_handles_labels()[0]}
        handles = [*by_name.values(), *(Line2D([], [], ls="", label=text) for text in remarks)]
        _add_legend(first, handles, below=len(all_axes) > 1, handle_length=3.5)  # fits every dash pattern
    return first


def _list_axis_settings(results: Results) -> dict[str, str]:
    """The paths of the settings by their names. A counter keeps its name, such as "bits"."""
    paths = {name: name for name in GRAPH_PROPERTIES if name not in results.metrics}
    paths |= dict(zip(shorten_paths(results.paths), results.paths, strict=True))
    paths |= {path: path for path in (*LABELS, *results.paths)}
    return {name: path for name, path in paths.items() if AXIS_ALIASES.get(name, name) not in COUNTERS}


def _plot_over_property(results: Results, metric: str, x: str, ax: Axes | None, panels: Panels) -> Axes:
    cells = select_drawable_cells(results.cells, metric, x)
    if not cells:
        raise ValueError(f"no complete run has both a final value of {metric} and a graph")
    facets = _choose_panels(results, panels, without=[TOPOLOGY])
    all_axes = _create_axes(*facets.arrange(cells)) if ax is None else {"": ax}
    draw_over_property(all_axes, cells, facets, metric, x)
    first = _keep_outer_labels(all_axes)
    _add_legend(first, build_property_handles(cells, facets), below=ax is None, handle_length=2.0)
    return first


def _plot_over_cost(results: Results, metric: str, x: str, ax: Axes | None, panels: Panels) -> Axes:
    cells = select_priced_cells(results.cells, metric, x)
    if not cells:
        raise ValueError(f"no complete run has final values of both {metric} and {x}")
    if len(cells) < len(results.cells):
        missing = format_count(len(results.cells) - len(cells), "cell")
        warnings.warn(f"not drawn: {missing} without final values of {metric} and {x}", stacklevel=4)
    facets = _choose_panels(results, panels)
    all_axes = _create_axes(*facets.arrange(cells)) if ax is None else {"": ax}
    draw_over_cost(all_axes, cells, facets, metric, x, results.directory)
    handles = build_cost_handles(cells, facets, metric, results.directory)
    first = _keep_outer_labels(all_axes)
    _add_legend(first, handles, below=ax is None, handle_length=2.0)
    return first


def _plot_final_values(results: Results, metric: str, path: str, ax: Axes | None, panels: Panels) -> Axes:
    axis = split_references(results.cells, path, Styles.from_results(results), Composition.from_results(results))
    results = replace(results, runs=[run for cell in axis.cells for run in cell.runs])
    facets = _choose_panels(results, panels, without=[path]).share_baselines(axis.cells)
    measure = partial(Run.value, metric=metric)
    strips = build_strips(axis.cells, path, facets, axis.parts, measure)
    if not any(strip.values for strip in strips):
        raise ValueError(f"no complete run has a final value of {metric}")
    if panels is True:
        strips, facets = merge_sparse_panels(strips, facets)
    if ax is None:
        width = min(max(_MIN_WIDTH, 1.25 * estimate_panel_width(strips)), _MAX_WIDTH)  # for 10 points instead of 8
        titles, columns = facets.arrange(results.cells)
        all_axes = _create_axes(titles, min(columns, int(_MAX_WIDTH / width)), width)
    else:
        all_axes = {"": ax}
    levels = build_levels(axis.references, facets, measure)
    draw_strips(all_axes, strips, FigureConfig(name="final", metric=metric, over=path), levels)
    first = _keep_outer_labels(all_axes)
    if handles := build_handles(strips) + build_level_handles(levels):
        length = 2.0 if levels else 1.0
        _add_legend(first, handles, below=ax is None, handle_length=length)  # inside, its marks would look like data
    return first


def _choose_panels(results: Results, panels: Panels, without: Sequence[str] = ()) -> Facets:
    styles, parts = Styles.from_results(results), Composition.from_results(results)
    if not panels:
        return Facets.split(styles, parts, {}, without)
    if panels is True:
        return choose_facets(results.cells, styles, parts, without=without)
    settings = list_settings(results.cells, styles, parts)
    names = {parts.grid.shorten(path): path for path in parts.grid.paths}
    names |= dict(zip(shorten_paths(list(settings)), settings, strict=True))
    paths = []
    for name in [panels] if isinstance(panels, str) else panels:
        path = names.get(name, name)
        if path not in (*COMPONENTS, *names.values()):
            choices = f"choose one of {', '.join(names)}" if names else "this experiment has a single cell"
            raise ValueError(f"panels: {name!r} is not swept{did_you_mean(name, names)}; {choices}")
        paths.append(TOPOLOGY if path.startswith(TOPOLOGY) else path)  # the title of a graph includes its parameters
    varying = [path for path in paths if path in settings]  # `where` may have left a single value
    return Facets.split(styles, parts, add_dependent(results.cells, settings, varying), without)


def _build_lines(
    cells: Sequence[Cell], facets: Facets, x: str, metric: str, colors: str | None, *, best_so_far: bool
) -> tuple[list[Line], list[str]]:
    """The lines, and the names of cells without one, with the reason. Namesakes look the same in all panels."""
    names = _name_in_panels(cells, facets) if facets.paths else name_lines([cell.coordinates for cell in cells])
    short_names = fit_names(names)
    styles = {name: facets.styles.of(cell) for name, cell in zip(names, cells, strict=True)}
    looks = dict(zip(styles, make_distinct(list(styles.values())), strict=True))
    if colors is not None:
        looks = _color_by_setting(cells, names, colors, facets.styles)
    lines = []
    remarks = []
    for cell, name in zip(cells, names, strict=True):
        curve, panel = build_curve(cell, x, metric, best_so_far=best_so_far), facets.get_title(cell)
        if curve is not None and (curve.advances or x not in COUNTERS):
            lines += [
                Line.from_curve(short_names[name], title, looks[name], curve) for title in facets.list_titles(cell)
            ]
        else:
            full_name = ", ".join(filter(None, (panel, short_names[name])))
            remarks.append(f"{full_name} ({_explain_missing_curve(cell, x, metric)})")
    return lines, remarks


def _color_by_setting(cells: Sequence[Cell], names: Sequence[str], setting: str, styles: Styles) -> dict[str, Style]:
    """The style of each name: a color per value of the setting, and a pattern for each of its lines."""
    grid = build_grid(cells)
    path = grid.resolve(setting)
    values = {name: grid.label(cell, path) for name, cell in zip(names, grid.cells, strict=True)}
    groups = list(group_by(values, values.get).values())
    colors = list(PALETTE)
    if path == TOPOLOGY:
        firsts = [cells[names.index(group[0])] for group in groups]
        colors = [styles.color_topology(styles.topology(cell.labels["cell"])) for cell in firsts]
    looks = {}
    for color, group in zip(itertools.cycle(colors), groups):
        for name, dash, marker in zip(group, itertools.cycle(DASHES), itertools.cycle(MARKERS)):
            looks[name] = Style(color, dash, marker)
    return looks


def _name_in_panels(cells: Sequence[Cell], facets: Facets) -> list[str]:
    """Names of the lines, without what the titles of the panels state."""
    rows = []
    for cell in cells:
        # Candidates of a tuned optimizer share a panel, so they keep their names.
        row = {key: "" if key in facets.paths else cell.labels[key] for key in ("task", "model", "optimizer")}
        row |= {"optimizer": cell.labels["optimizer"]} if cell.labels != cell.runs[0].method_labels else {}
        rows.append((*row.items(), ("cell", facets.name_line(cell))))
    distinct = list(dict.fromkeys(rows))
    names = dict(zip(distinct, name_lines([Coordinates(dict(row)) for row in distinct]), strict=True))
    return [names[row] for row in rows]


def _resolve_axis(results: Results, x: str) -> str:
    """The recorded or derived field for the horizontal axis."""
    if x == "epoch":
        return choose_x_axis(results.runs)
    field = x if x in results.metrics else AXIS_ALIASES.get(x, x)
    if field not in (*results.metrics, *DERIVED_COUNTERS):
        counters = [name for name in COUNTERS if name in (*results.metrics, *DERIVED_COUNTERS)]
        settings = _list_axis_settings(results)
        raise ValueError(
            f"x: no run has recorded {x!r}{did_you_mean(x, [*counters, *settings])}; there are {', '.join(counters)}, "
            f"and for final values {', '.join(settings)}"
        )
    return field


def _explain_missing_curve(cell: Cell, x: str, metric: str) -> str:
    if not cell.plotted:
        return ", ".join(dict.fromkeys(run.status for run in cell.runs))
    return explain_missing_axis(cell, x) or f"no {format_label(metric)}"


def _create_axes(titles: Sequence[str], columns: int, width: float | None = None) -> dict[str, Axes]:
    """A figure with axes for each title, which share their scales and limits."""
    from matplotlib import pyplot

    rows = -(-len(titles) // columns)
    size = None
    if width or len(titles) > 1:
        size = ((width or _PANEL_WIDTH) * columns + _MARGIN, _PANEL_HEIGHT * rows + _MARGIN)
    figure = pyplot.figure(figsize=size, layout="constrained")
    short_titles = fit_names(titles, _MAX_TITLE_LENGTH)
    panels: dict[str, Axes] = {}
    for index, title in enumerate(titles):
        first = next(iter(panels.values()), None)
        panels[title] = figure.add_subplot(rows, columns, index + 1, sharex=first, sharey=first)
        panels[title].set_title(short_titles[title], fontsize="medium")
        panels[title].grid(visible=True, color="#dddddd", linewidth=0.5)
        panels[title].spines[["top", "right"]].set_visible(False)
    return panels


def _keep_outer_labels(by_title: Mapping[str, Axes]) -> Axes:
    """Removes labels that the panel to the left or below has too, and returns the first panel."""
    panels = list(by_title.values())
    if len(panels) == 1:  # it may be the user's
        return panels[0]
    grid = panels[0].get_gridspec()
    assert grid is not None
    for index, axes in enumerate(panels):
        is_left = index % grid.ncols == 0
        is_lowest = index + grid.ncols >= len(panels)
        axes.tick_params(labelleft=is_left, labelbottom=is_lowest)
        if not is_left:
            axes.set_ylabel("")
        if not is_lowest:
            axes.set_xlabel("")
    return panels[0]


def _add_legend(axes: Axes, handles: Sequence[Artist], *, below: bool, handle_length: float) -> None:
    """One legend: in the axes, or below all panels of their figure."""
    options: dict[str, Any] = {"handles": handles, "frameon": False, "handlelength": handle_length}
    if not below:
        axes.legend(fontsize="small", **options)
        return
    figure = axes.figure
    assert isinstance(figure, Figure)
    entry_width = _HANDLE_WIDTH + _LETTER_WIDTH * max(
        len(line) for handle in handles for line in str(handle.get_label()).split("\n")
    )
    rows = -(-len(handles) // max(1, int(figure.bbox.width / figure.dpi / entry_width)))
    figure.set_figheight(figure.get_figheight() + _ENTRY_HEIGHT * (rows - 1))  # the margin holds one row
    figure.legend(loc="outside lower center", ncols=-(-len(handles) // rows), **options)
