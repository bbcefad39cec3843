"""The ranking metric at the end of training against each swept value.

Numeric values form a horizontal axis, with a line per optimizer, topology and other swept values (mean, error bars of
one standard deviation). Other values are placed side by side, as in :mod:`~gossipsim.results.report.figures.dots`.
Both state the seeds without a value at their cell.
Files: ``final_<metric>_vs_<path>``.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import NullLocator
from numpy.typing import NDArray

from gossipsim.results.cells import Cell, Run, clamp_rounding_error, count_seeds, label_metric
from gossipsim.results.files import safe_name
from gossipsim.results.metrics import format_label, is_cost
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.facets import MAX_LINES, Facets, choose_facets
from gossipsim.results.report.figures.axes import (
    LABEL_GAP,
    OVERHANG,
    compute_bars,
    estimate_label_widths,
    measure_width,
    nest_markers,
    place_zeros,
    scale_vertically,
    set_log_ticks,
    thin_ticks,
)
from gossipsim.results.report.figures.chart import Chart, ChoosePanels, format_call, render_chart
from gossipsim.results.report.figures.dots import (
    MAX_PLACES,
    build_strips,
    chart_strips,
    merge_sparse_panels,
    read_place,
)
from gossipsim.results.report.figures.frame import build_line_handle
from gossipsim.results.report.figures.levels import (
    Level,
    build_level_handles,
    build_levels,
    describe_levels,
    draw_levels,
)
from gossipsim.results.report.figures.lines import (
    LineGroup,
    add_lost_cells,
    format_missing_note,
    group_lines,
    limit_lines,
    list_lost_seeds,
    position_cells,
)
from gossipsim.results.report.figures.remarks import mark_lost_seeds
from gossipsim.results.report.figures.saving import Plot, save_plot
from gossipsim.results.report.figures.settings import scale_line, scale_marker
from gossipsim.results.report.labels import format_range
from gossipsim.results.report.provenance import Provenance, format_count
from gossipsim.results.report.references import split_references
from gossipsim.results.report.style import Style, Styles, make_distinct
from gossipsim.spec.config import Figure
from gossipsim.spec.config.names import shorten_paths

_MIN_LOG_RATIO = 7.0  # ratio of the largest to the smallest value from which the small ones need a log axis


@dataclass(frozen=True)
class Series:
    """One line: cells that differ only in the swept number, whose ``values`` it has."""

    name: str
    panel: str
    style: Style
    values: NDArray[np.float64]
    seeds: list[list[float]]
    mean: NDArray[np.float64]
    std: NDArray[np.float64]

    @property
    def curve(self) -> Curve:
        return Curve("", "", self.values, self.mean, self.std)


def draw_finals(
    directory: Path,
    cells: Sequence[Cell],
    styles: Styles,
    parts: Composition,
    swept: Sequence[str],
    provenance: Provenance,
    metric: str,
    *,
    is_tuning: bool = False,
) -> Iterator[Plot]:
    """A figure for each swept path with several values among these cells of one task and model.

    Args:
        is_tuning: Whether the cells are candidates, among which the metric selects.
    """
    kind = "tuning" if is_tuning else "final"
    labels = cells[0].labels
    for path, short in zip(swept, shorten_paths(swept), strict=True):
        chart = chart_final_values(cells, path, styles, parts, metric, is_tuning=is_tuning)
        if chart is None or not _is_readable(chart, path, parts):
            continue
        png = directory / f"{kind}_{safe_name(metric)}_vs_{safe_name(short)}.png"
        title = f"{label_metric(metric, chart.cells)} against {short}"
        if not is_cost(metric):
            title = f"final {title}"
        call = format_call(metric, x=path, panels=True, candidates=is_tuning)
        plot = Plot(labels["task"], labels["model"], kind, title, short, png, chart.caption, (metric, path), call)
        save_plot(render_chart(chart), plot, provenance)
        yield plot


def _is_readable(chart: Chart, path: str, parts: Composition) -> bool:
    """Whether a chart compares several values, and has room for them if they stand side by side."""
    if chart.panel_width is None:
        return True
    places = {read_place(cell, path, parts.grid) for cell in chart.cells}
    return 1 < len(places) <= MAX_PLACES and len(chart.handles) <= MAX_LINES


def chart_final_values(
    cells: Sequence[Cell],
    path: str,
    styles: Styles,
    parts: Composition,
    metric: str,
    choose_panels: ChoosePanels = choose_facets,
    *,
    merges: bool = True,
    is_tuning: bool = False,
) -> Chart | None:
    """Lines over a swept number, or dots over other values; None if no cell has a value.

    Args:
        merges: Whether panels that would be half empty become one.
    """
    measure = partial(Run.value, metric=metric)
    axis = split_references(cells, path, styles, parts)
    with_values = [cell for cell in axis.cells if _has_mean(cell, metric)]
    positions = position_cells(with_values, path, axis.parts)
    without = (path, *axis.parts.find_dependent_paths(path))
    if positions.numeric and len(set(positions.words)) > 1:
        placed = add_lost_cells(with_values, axis.cells, path, metric)
        layout = choose_panels(placed, axis.styles, axis.parts, without=without).share_baselines(placed)
        groups, not_shown = limit_lines(group_lines(placed, position_cells(placed, path, axis.parts), layout))
        if not any(_has_mean(cell, metric) for group in groups for _, cell in group.members):
            return None
        levels = build_levels(axis.references, layout, measure)
        chart = _chart_series(groups, levels, layout, metric, parts.grid.shorten(path), is_tuning=is_tuning)
        missing = format_missing_note(len(axis.cells) - len(with_values))
        notes = [describe_seeds(with_values, metric), *missing, *not_shown]
    else:
        layout = choose_panels(axis.cells, axis.styles, axis.parts, without=without).share_baselines(axis.cells)
        strips = build_strips(axis.cells, path, layout, axis.parts, measure)
        if not any(strip.values for strip in strips):
            return None
        if merges:
            strips, layout = merge_sparse_panels(strips, layout)
        levels = build_levels(axis.references, layout, measure)
        chart = chart_strips(Figure(name="final", metric=metric, over=path), strips, layout, levels)
        notes = list(chart.notes)
    return replace(chart, notes=[*notes, *describe_levels(axis.references, measure)])


def _has_mean(cell: Cell, metric: str) -> bool:
    if is_cost(metric) and cell.is_biased(metric):
        return False  # the seeds that have reached a target are the fastest, so their mean would be too good
    return bool(cell.values(metric))


def _chart_series(
    groups: Sequence[LineGroup], levels: Sequence[Level], layout: Facets, metric: str, label: str, *, is_tuning: bool
) -> Chart:
    """The chart over a swept number."""
    cells = [cell for group in groups for _, cell in group.members]
    # Styles do not tell models apart, or the candidates of a method. Such lines only meet in a plot of the user.
    looks = {group.name: group.style for group in groups}
    looks = dict(zip(looks, make_distinct(list(looks.values()), layout.styles.palette), strict=True))
    if len({(group.panel, group.style) for group in groups}) < len(groups):
        groups = [group._replace(style=looks[group.name]) for group in groups]
    lines = build_series(groups, metric)
    lost = list_lost_seeds(
        groups, partial(Run.value, metric=metric), [cell for cell in cells if _has_mean(cell, metric)]
    )
    values = np.sort(np.concatenate([seed_values for series in lines for seed_values in series.seeds]))
    # The seeds count in descending order, since zeros at the start of a curve get no room on a log axis.
    curves = [*(series.curve for series in lines), Curve("", "", values, values[::-1], None)]
    curves += [level.curve for level in levels]

    def draw(panels: Mapping[str, Axes]) -> None:
        for title, axes in panels.items():
            scale_vertically(axes, curves, metric, cells, bands=True)
            axes.set_xlabel(format_label(label))
            set_numeric_ticks(axes, sorted({position for group in groups for position, _ in group.members}))
            if is_tuning and axes.get_xscale() == "log":  # the methods' grids interleave, so they are poor ticks
                set_log_ticks(axes.xaxis, *axes.get_xlim())
                thin_ticks(axes)
            for series in lines:
                if series.panel == title:
                    _draw_series(axes, series)
            nest_markers(axes)
        draw_levels(panels, levels)
        mark_lost_seeds(panels, lost, metric)

    named = {group.name: group.style for group in groups}
    handles = [build_line_handle(name, style) for name, style in named.items()]
    return Chart(cells, layout, draw, handles, build_level_handles(levels), explains_styles=True)


def build_series(groups: Sequence[LineGroup], metric: str) -> list[Series]:
    """The values of each line, without the cells that have no mean."""
    lines = []
    for name, panel, style, placed in groups:
        members = [(position, cell) for position, cell in placed if _has_mean(cell, metric)]
        if not members:
            continue
        summaries = [summary for _, cell in members if (summary := cell.summary(metric)) is not None]
        runs = [run for _, cell in members for run in cell.complete]
        clamp = partial(clamp_rounding_error, metric=metric, runs=runs)
        lines.append(
            Series(
                name,
                panel,
                style,
                np.array([value for value, _ in members]),
                [list(map(clamp, cell.values(metric).values())) for _, cell in members],
                np.array([clamp(summary.mean) for summary in summaries]),
                np.array([summary.std or 0.0 for summary in summaries]),
            )
        )
    return lines


def describe_seeds(cells: Sequence[Cell], metric: str) -> str:
    """The caption of means with bars and a dot per seed."""
    seeds = count_seeds(cells, metric)
    note = "One seed."
    if max(seeds) > 1:
        note = f"Mean over {format_range(seeds)} seeds (small dots), bars of one standard deviation."
    if lost := sum(len(cell.runs) - len(cell.values(metric)) for cell in cells):
        note += f" The means leave out {format_count(lost, 'run')} without a value."
    return note


def prefers_log_axis(values: Sequence[float]) -> bool:
    """Whether swept numbers need a log axis to be told apart."""
    return min(values) > 0 and max(values) / min(values) >= _MIN_LOG_RATIO


def set_numeric_ticks(axes: Axes, values: list[float], *, logarithmic: bool | None = None) -> None:
    """Ticks at those values whose labels fit.

    With None, the axis is logarithmic if that separates the values better.
    """
    if logarithmic is None:
        logarithmic = prefers_log_axis(values)
    widths = estimate_label_widths([f"{value:g}" for value in values])
    margin = max(0.05, (max(widths[0], widths[-1]) / 2 - OVERHANG) / measure_width(axes))  # of the axis
    scaled = np.log(values) if logarithmic else np.array(values)
    padding = margin / (1 - 2 * margin) * float(scaled[-1] - scaled[0])
    ends = np.array([scaled[0] - padding, scaled[-1] + padding])
    axes.set_xscale("log" if logarithmic else "linear")
    axes.xaxis.set_minor_locator(NullLocator())
    axes.set_xlim(*(np.exp(ends) if logarithmic else ends))
    inches = (scaled - ends[0]) / float(np.ptp(ends)) * measure_width(axes)
    indices = [0]
    for index in range(1, len(values)):
        if inches[index] - inches[indices[-1]] > (widths[index] + widths[indices[-1]]) / 2 + LABEL_GAP:
            indices.append(index)
    axes.set_xticks([values[index] for index in indices], [f"{values[index]:g}" for index in indices])


def _draw_series(axes: Axes, series: Series) -> None:
    style = series.style
    heights = place_zeros(axes, series.mean)
    series = replace(series, mean=heights, std=series.std * ~(heights > series.mean))
    bars = axes.errorbar(
        series.values,
        series.mean,
        compute_bars(axes, series.curve),
        color=style.color,
        fmt="none",
        linewidth=scale_line(0.8),
        capsize=1.5,
    )
    bars.lines[2][0].set_alpha(0.6)
    look = {"color": style.color, "linestyle": style.dash, "marker": style.marker}
    axes.plot(series.values, series.mean, linewidth=scale_line(1.1), label=series.name, **look)
    x = np.repeat(series.values, list(map(len, series.seeds)))
    axes.scatter(x, np.concatenate(series.seeds), s=scale_marker(2) ** 2, color=style.color, linewidths=0, alpha=0.6)
