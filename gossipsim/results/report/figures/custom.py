"""The figures defined in the configuration of an experiment: ``plots/<name>``."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import matplotlib as mpl
import matplotlib.figure
import numpy as np
from matplotlib.axes import Axes

from gossipsim.results.cells import Cell, Run
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.files import unique_names
from gossipsim.results.lead import name_figure_metric
from gossipsim.results.matching import select_figure_cells
from gossipsim.results.metrics import COUNTERS, GRAPH_PROPERTIES, is_number
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.facets import Facets, choose_facets, read_setting
from gossipsim.results.report.figures.axes import apply_axis_config
from gossipsim.results.report.figures.chart import Chart, format_call, render_chart
from gossipsim.results.report.figures.compose import chart_lines
from gossipsim.results.report.figures.dots import build_strips, chart_strips, merge_sparse_panels
from gossipsim.results.report.figures.graph_properties import chart_property, select_drawable_cells
from gossipsim.results.report.figures.levels import build_levels, describe_levels
from gossipsim.results.report.figures.lines import (
    AxisPositions,
    LineGroup,
    add_lost_cells,
    build_curve_lines,
    build_measure,
    build_sweep_lines,
    format_axis_notes,
    format_notes,
    group_custom_lines,
    group_lines,
    limit_lines,
    list_lost_seeds,
    measure_seeds,
    position_cells,
)
from gossipsim.results.report.figures.saving import Plot, save_plot
from gossipsim.results.report.figures.settings import configure_matplotlib
from gossipsim.results.report.provenance import Provenance
from gossipsim.results.report.references import SweptCells, split_references
from gossipsim.results.report.style import Styles
from gossipsim.results.study import Study
from gossipsim.results.targets import Targets
from gossipsim.results.within_round import advise_on_axis
from gossipsim.spec.config import Figure
from gossipsim.utils.named_warnings import WarningText, issue_warning


class NothingToDraw(UserWarning):
    """No run has the data for a figure, or a figure has no line for a cell that it selects."""


CUSTOM_SECTION = "asked"
"""The section of these plots in the report."""


def draw_custom_figures(results: Study, styles: Styles, parts: Composition, provenance: Provenance) -> Iterator[Plot]:
    """Draws each of them that has data."""
    files = unique_names([figure.name for figure in results.figures])
    for figure, file in zip(results.figures, files, strict=True):
        chart = chart_custom_figure(results, figure, styles, parts)
        if chart is None:
            text = f"figure {figure.name!r} is not drawn: no complete run has {figure.metric} over {figure.over}"
            text += ", or its direction for best_so_far is unknown" * figure.best_so_far
            advice = advise_on_axis(select_figure_cells(figure, results.selected_cells), figure.over)
            issue_warning(WarningText("incomplete-output", "; ".join([text, *advice])), NothingToDraw, stacklevel=2)
        else:
            png = results.directory / "plots" / f"{file}.png"
            call = format_call(figure=figure.name)
            plot = Plot("", "", CUSTOM_SECTION, figure.name, figure.over, png, chart.caption, call=call)
            save_plot(render_chart(chart), plot, provenance)
            yield plot


def collect_texts(results: Study) -> list[str]:
    """All text that may appear in figures, to choose fonts."""
    figure_configs = [figure.model_dump_json() for figure in results.figures]
    return [*(text for run in results.runs for text in run.labels.values()), *figure_configs]


def build_custom_figure(
    results: Study, figure: Figure, styles: Styles, parts: Composition, *, captioned: bool = False
) -> matplotlib.figure.Figure | None:
    """One figure; None if no run has its data. If `captioned`, its name and its caption are part of the image."""
    chart = chart_custom_figure(results, figure, styles, parts)
    if chart is None:
        return None
    if captioned:
        title = figure.name if figure.title is None else figure.title
        chart = replace(chart, title=title, note=chart.caption if figure.note is None else figure.note)
    return render_chart(chart)


def chart_custom_figure(results: Study, figure: Figure, styles: Styles, parts: Composition) -> Chart | None:
    """The chart of one figure; None if no run has its data."""
    return chart_figure(select_figure_cells(figure, results.selected_cells), figure, results.targets, styles, parts)


def chart_figure(
    selected: Sequence[Cell], figure: Figure, targets: Targets, styles: Styles, parts: Composition
) -> Chart | None:
    """The chart of a figure with the cells that it selects."""
    if figure.over in GRAPH_PROPERTIES:
        return _chart_over_property(selected, figure, styles, parts)
    counted = figure.over in COUNTERS
    measure = build_measure(figure, targets)
    axis = split_references(selected, figure.over, styles, parts)
    is_numeric = all(is_number(cell.swept.get(figure.over)) for cell in axis.cells)
    if not (counted or is_numeric or figure.list_line_options()):
        return _chart_side_by_side(axis, figure, measure)
    cells = [cell for cell in axis.cells if cell.complete]
    with_values = cells if counted else [cell for cell in cells if measure_seeds(cell, measure)]
    if not with_values:
        return None
    placed = with_values if counted else add_lost_cells(with_values, axis.cells, figure.over)
    positions = AxisPositions.for_curves(placed) if counted else position_cells(placed, figure.over, parts)
    layout = _choose_facets(placed, figure, axis.styles, axis.parts).share_baselines(placed)
    not_shown: list[str] = []
    if figure.lines:
        groups = list(group_custom_lines(placed, positions, layout, figure))
    else:
        groups, not_shown = limit_lines(group_lines(placed, positions, layout))
    lines = build_curve_lines(groups, figure) if counted else build_sweep_lines(groups, measure)
    if not lines:
        return None
    notes = format_notes(figure, lines, with_values, len(cells) - len(with_values))
    notes += format_axis_notes(cells, figure.over) if counted else []
    notes += not_shown or _warn_of_namesakes(figure, with_values, groups)
    notes += describe_levels(axis.references, measure)
    levels = build_levels(axis.references, layout, measure, figure)
    lost = [] if counted else list_lost_seeds(groups, measure, with_values)
    return replace(chart_lines(figure, lines, placed, layout, levels, lost), notes=notes)


def _chart_over_property(cells: Sequence[Cell], figure: Figure, styles: Styles, parts: Composition) -> Chart | None:
    metric = name_figure_metric(cells, figure)
    cells = select_drawable_cells(cells, metric, figure.over)
    if not cells:
        return None
    layout = _choose_facets(cells, figure.model_copy(update={"over": TOPOLOGY}), styles, parts)
    chart = chart_property(cells, layout, metric, figure.over)

    def draw(panels: Mapping[str, Axes]) -> None:
        chart.draw(panels)
        values = np.array([value for cell in cells for value in cell.values(metric).values()])
        for axes in panels.values():
            axes.set_xlabel(figure.x.label or axes.get_xlabel())
            apply_axis_config(axes, "y", figure.y, values, logarithmic=(figure.y.scale or axes.get_yscale()) == "log")

    return replace(chart, draw=draw, width=figure.width, title=figure.title or "", note=figure.note or "")


def _chart_side_by_side(axis: SweptCells, figure: Figure, measure: Callable[[Run], float | None]) -> Chart | None:
    """The chart over a setting that is not a number."""
    layout = _choose_facets(axis.cells, figure, axis.styles, axis.parts).share_baselines(axis.cells)
    strips = build_strips(axis.cells, figure.over, layout, axis.parts, measure)
    if not any(strip.values for strip in strips):
        return None
    if figure.panels is None:
        strips, layout = merge_sparse_panels(strips, layout)
    chart = chart_strips(figure, strips, layout, build_levels(axis.references, layout, measure))
    return replace(chart, notes=[*chart.notes, *describe_levels(axis.references, measure)])


def _warn_of_namesakes(figure: Figure, cells: Sequence[Cell], groups: Sequence[LineGroup]) -> list[str]:
    """A warning and a note about cells that are not drawn, since their line has a cell of the same name there."""
    drawn = {id(cell) for group in groups for _, cell in group.members}
    names = [f"{cell.labels['optimizer']} ({cell.labels['cell']})" for cell in cells if id(cell) not in drawn]
    if not names:
        return []
    text = f"figure {figure.name!r} leaves out {'; '.join(names)}: names are equal; add a line for the numbered name"
    issue_warning(WarningText("incomplete-output", text), NothingToDraw, stacklevel=2)
    return [f"Not shown: {'; '.join(names)}."]


def refers_to_lines(figure: Figure) -> bool:
    """Whether published points or references name lines of a figure. Its lines then keep their full names."""
    return bool(figure.published) or any(isinstance(reference.through, str) for reference in figure.references)


def _choose_facets(cells: Sequence[Cell], figure: Figure, styles: Styles, parts: Composition) -> Facets:
    """The panels given in the configuration, else as many as the lines need."""
    without = [] if figure.over in COUNTERS else [figure.over, *parts.find_dependent_paths(figure.over)]
    optimizers = {styles.group(cell.labels["optimizer"]) for cell in cells}
    if len(optimizers) == 1 and len(styles.names("optimizer")) > 1 and not figure.lines:
        without.append("optimizer")  # or all lines would have its color
    if figure.panels is not None:
        titled = {figure.panels: partial(read_setting, figure.panels, styles, parts)}
        return Facets.split(styles, parts, titled, without)
    if figure.lines:
        return Facets.split(styles, parts, {}, without)
    # Panels shorten the names of lines, to which published points and references may refer.
    return choose_facets(
        cells,
        styles,
        parts,
        without=without,
        only_if_crowded=bool(figure.published or figure.references),
        follows_within=not refers_to_lines(figure),
    )


def write_svg(results: Study, figure: Figure, path: Path) -> bool:
    """Writes one figure with its caption as SVG, reproducibly, and returns whether there was data."""
    with mpl.rc_context():
        configure_matplotlib([*collect_texts(results), figure.model_dump_json()])
        mpl.rcParams["svg.hashsalt"] = "gossipsim"
        styles, parts = Styles.from_cells(results.cells), Composition.from_cells(results.cells)
        image = build_custom_figure(results, figure, styles, parts, captioned=True)
        if image is not None:
            path.parent.mkdir(parents=True, exist_ok=True)
            image.savefig(path, metadata={"Date": None})
    return image is not None
