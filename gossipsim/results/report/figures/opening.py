"""The first figure of an experiment with a target or a `budget`. It has a panel per condition, such as the links."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from gossipsim.results.cells import Run, label_metric
from gossipsim.results.metrics import COUNTERS, format_label
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.facets import (
    MAX_PANELS,
    Facets,
    choose_facets,
    count_values,
    list_settings,
    select_conditions,
)
from gossipsim.results.report.figures.chart import Chart, format_call, render_chart
from gossipsim.results.report.figures.compose import chart_lines
from gossipsim.results.report.figures.curve_chart import build_curves, chart_curves, list_run_notes
from gossipsim.results.report.figures.dots import build_strips, chart_strips
from gossipsim.results.report.figures.final_values import draw_finals
from gossipsim.results.report.figures.levels import build_levels, describe_levels
from gossipsim.results.report.figures.lines import (
    AxisPositions,
    build_curve_lines,
    format_axis_notes,
    format_notes,
    group_lines,
)
from gossipsim.results.report.figures.saving import Plot, save_plot
from gossipsim.results.report.opening import Opening
from gossipsim.results.report.provenance import Provenance
from gossipsim.results.report.references import SweptCells, split_references
from gossipsim.results.report.style import Styles
from gossipsim.spec.config import Figure


def draw_opening(
    directory: Path, opening: Opening, styles: Styles, parts: Composition, provenance: Provenance
) -> Iterator[Plot]:
    """Draws it for a target or a budget. Every report has the figures of the other openings anyway."""
    metric, over = opening.subject
    if opening.kind == "target" and opening.is_over_number:
        yield from draw_finals(directory, opening.cells, styles, parts, [over], provenance, metric)
    if opening.kind not in ("target", "budget") or opening.is_over_number:
        return

    chart = chart_opening(opening, styles, parts)
    if chart is None:
        return
    labels = opening.cells[0].labels
    title = label_metric(metric, opening.cells)
    if opening.kind == "budget":
        title += ", within the budget"
    if opening.target is not None:
        title += f" against {format_label(over)}, with the target"
    png = directory / f"{opening.kind}.png"
    plot = Plot(labels["task"], labels["model"], "final", title, "", png, chart.caption, (metric, over), format_call())
    save_plot(render_chart(chart), plot, provenance)
    yield plot


def chart_opening(opening: Opening, styles: Styles, parts: Composition) -> Chart | None:
    """The chart of a target or a budget, over a counter or a setting that is not a number; None without values."""
    if opening.target is not None:
        return _chart_target_curves(opening, opening.target.value, styles, parts)
    over = opening.over
    figure = Figure(name=opening.kind, metric=opening.metric, over=over)
    axis = split_references(opening.cells, over, styles, parts)
    facets = _split_by_condition(axis, over)
    measure = partial(Run.value, metric=opening.metric)
    levels = build_levels(axis.references, facets, measure)
    if over in COUNTERS:
        lines = build_curve_lines(group_lines(axis.cells, AxisPositions.for_curves(axis.cells), facets), figure)
        if not lines:
            return None
        chart = chart_lines(figure, lines, axis.cells, facets, levels)
        lost = sum(not cell.complete for cell in axis.cells)
        notes = [*format_notes(figure, lines, axis.cells, lost), *format_axis_notes(axis.cells, over)]
    else:
        strips = build_strips(axis.cells, over, facets, axis.parts, measure)
        if not any(strip.values for strip in strips):
            return None
        chart = chart_strips(figure, strips, facets, levels)
        notes = list(chart.notes)
    return replace(chart, notes=[*notes, *describe_levels(axis.references, measure)])


def _chart_target_curves(opening: Opening, target: float, styles: Styles, parts: Composition) -> Chart | None:
    metric, counter = opening.subject
    cells = opening.cells
    curves = build_curves(cells, metric, counter)
    if not any(curves):
        return None
    plotted = [cell for cell in cells if cell.plotted]
    facets = _split_by_condition(SweptCells(plotted, [], styles, parts), counter)
    if not facets.paths:  # all cells are rivals
        facets = choose_facets(plotted, styles, parts, only_if_crowded=True).share_baselines(plotted)
    chart = chart_curves(cells, curves, facets, metric, counter, target=target)
    notes = [*list_run_notes(cells), f"Horizontal line: the target, {target:g}.", *format_axis_notes(plotted, counter)]
    return replace(chart, notes=notes)


def _split_by_condition(axis: SweptCells, over: str) -> Facets:
    without = [] if over in COUNTERS else [over, *axis.parts.find_dependent_paths(over)]
    conditions = select_conditions(axis.cells, list_settings(axis.cells, axis.styles, axis.parts, without))
    panels = count_values(axis.cells, conditions.values())
    if panels > MAX_PANELS or panels == len(axis.cells):  # a panel with one cell compares nothing
        conditions = {}
    return Facets.split(axis.styles, axis.parts, conditions, without).share_baselines(axis.cells)
