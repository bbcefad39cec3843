"""The ranking metric at the end of training against each swept value.

Numeric values form a horizontal axis, with a line per optimizer, topology and other swept values (mean, error bars of
one standard deviation). Other values are placed side by side, with a dot for each seed, the mean and its 95% confidence
interval. Files: ``final_<metric>_vs_<path>``.
"""

import re
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import NullLocator
from numpy.typing import NDArray

from gossipsim.config.names import shorten_paths
from gossipsim.report import metrics as report_metrics
from gossipsim.report.curves import Curve
from gossipsim.report.facets import Facets, choose_facets
from gossipsim.report.figures.axes import (
    LABEL_GAP,
    OVERHANG,
    estimate_label_widths,
    measure_width,
    scale_vertically,
    set_log_ticks,
    thin_ticks,
)
from gossipsim.report.figures.frame import HALF_WIDTH, build_frame, shorten_names
from gossipsim.report.figures.lines import (
    MIN_SAMPLES,
    AxisPositions,
    LineGroup,
    format_missing_note,
    group_lines,
    limit_lines,
    position_cells,
)
from gossipsim.report.figures.settings import Plot, save_plot
from gossipsim.report.provenance import Provenance
from gossipsim.report.style import TOPOLOGY, Composition, Style, Styles
from gossipsim.results import Cell, safe_name
from gossipsim.results.cells import label_metric

MAX_CATEGORIES = 12  # side by side
_MIN_LOG_RATIO = 7.0  # ratio of the largest to the smallest value from which the small ones need a log axis
_WORD_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])")  # of a class name
_CATEGORY_WIDTH = 0.7  # of a place on the axis, for what stands side by side in it
_SMALL_LETTER_WIDTH, _MAX_LABEL_LINES = 0.042, 3  # inches; of a label that is too long for one line
_MIN_LINE_LETTERS = 6  # in a line


@dataclass(frozen=True)
class Series:
    """One line: cells that differ only in the swept value.

    ``values`` are these values, or their positions if not numeric.
    """

    panel: str
    style: Style
    values: NDArray[np.float64]
    seeds: list[list[float]]
    mean: NDArray[np.float64]
    std: NDArray[np.float64]
    ci95: NDArray[np.float64]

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
    tuned_by: str = "",
) -> Iterator[Plot]:
    """A figure for each swept path with several values among these cells of one task and model.

    Args:
        tuned_by: if the cells are candidates, the metric that selects among them.
    """
    kind = "tuning" if tuned_by else "final"
    metric = tuned_by or report_metrics.select_ranking_metric(cells)
    if metric is None:
        return
    with_values = [cell for cell in cells if cell.summary(metric) is not None]
    labels = cells[0].labels
    for path, short in zip(swept, shorten_paths(swept), strict=True):
        positions = position_cells(with_values, path, parts)
        value_count = len(set(positions.words))
        if value_count < 2 or (not positions.numeric and value_count > MAX_CATEGORIES):
            continue
        without = (path, *(parts.find_dependent_paths(path) if positions.numeric else ()))
        layout = choose_facets(with_values, styles, parts, without=without)
        if not positions.numeric and not layout.splits_by_topology and path != TOPOLOGY:
            layout = _mark_topologies(with_values, layout)
        if path == TOPOLOGY:  # the axis names the topologies, so the legend does not
            layout = replace(layout, styles=replace(layout.styles, titled=layout.styles.titled | {"topology"}))
        groups, not_shown = limit_lines(group_lines(with_values, positions, layout))
        lines, drawn_cells = build_series(groups, metric), [cell for group in groups for _, cell in group.members]
        notes = [
            _format_note(with_values, numeric=positions.numeric),
            *format_missing_note(len(cells) - len(with_values)),
            *not_shown,
        ]
        crowded = not positions.numeric and value_count * _MIN_LINE_LETTERS * _SMALL_LETTER_WIDTH > HALF_WIDTH
        figure_frame = build_frame(drawn_cells, layout, dashes=positions.numeric, stacked=crowded)
        for name, axes in figure_frame.panels.items():
            _scale_axes(axes, lines, metric, drawn_cells, positions, short)
            if tuned_by and axes.get_xscale() == "log":  # the methods' grids interleave, so their values are poor ticks
                set_log_ticks(axes.xaxis, *axes.get_xlim())
                thin_ticks(axes)
            _draw_series(axes, [series for series in lines if series.panel == name], numeric=positions.numeric)
        figure_frame.label()
        png = directory / f"{kind}_{safe_name(metric)}_vs_{safe_name(short)}.png"
        title = f"final {label_metric(metric, drawn_cells)} against {short}"
        plot = Plot(labels["task"], labels["model"], kind, title, short, png, " ".join(notes))
        save_plot(figure_frame.figure, plot, provenance)
        yield plot


def _mark_topologies(cells: Sequence[Cell], layout: Facets) -> Facets:
    """Adds the topology to the markers, since there are no lines to show it by dashes."""
    styles = layout.styles
    labels = {cell.labels["cell"] for cell in cells}
    if len({styles.topology(label) for label in labels}) == 1:
        return layout
    both = {label: ", ".join(filter(None, (styles.topology(label), styles.rest(label)))) for label in styles.cells}
    return replace(layout, styles=replace(styles, rests=both))


def build_series(groups: Sequence[LineGroup], metric: str) -> list[Series]:
    """The values of each line, whose cells all have some."""
    lines = []
    for _, panel, style, members in groups:
        summaries = [summary for _, cell in members if (summary := cell.summary(metric)) is not None]
        clamp = partial(report_metrics.clamp_rounding_error, metric=metric)
        lines.append(
            Series(
                panel,
                style,
                np.array([value for value, _ in members]),
                [list(map(clamp, cell.values(metric).values())) for _, cell in members],
                np.array([clamp(summary.mean) for summary in summaries]),
                np.array([summary.std or 0.0 for summary in summaries]),
                np.array([summary.ci95 or 0.0 if summary.n >= MIN_SAMPLES else 0.0 for summary in summaries]),
            )
        )
    return lines


def _format_note(cells: Sequence[Cell], *, numeric: bool) -> str:
    max_seeds = max(len(cell.complete) for cell in cells)
    if max_seeds == 1:
        return "One seed."
    if numeric:
        return f"Mean over {max_seeds} seeds, bars of one standard deviation."
    interval = "; bar: 95% confidence interval (Student t)" if max_seeds >= MIN_SAMPLES else ""
    return f"Small dots: {max_seeds} seeds; large: their mean{interval}."


def _scale_axes(
    axes: Axes, lines: Sequence[Series], metric: str, cells: Sequence[Cell], positions: AxisPositions, label: str
) -> None:
    dots = [
        Curve("", "", series.values, np.array([value]), None)
        for series in lines
        for seed_values in series.seeds
        for value in seed_values
    ]
    bars = [series.curve for series in lines] if positions.numeric else _clip_intervals(lines)
    scale_vertically(axes, [*bars, *dots], metric, cells, bands=True)
    axes.set_xlabel(label)
    if positions.numeric:
        set_numeric_ticks(axes, sorted(set(positions.values)))
    else:
        _set_category_ticks(axes, list(dict.fromkeys(positions.words)))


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


def _set_category_ticks(axes: Axes, words: list[str]) -> None:
    """Places values side by side, with small labels in several lines if they do not fit into one."""
    axes.set_xlim(-0.5, len(words) - 0.5)
    if max(estimate_label_widths(words)) + LABEL_GAP <= measure_width(axes) / len(words):
        axes.set_xticks(range(len(words)), words)
        return
    letters = int(measure_width(axes) / len(words) / _SMALL_LETTER_WIDTH)
    spaced = [_WORD_BOUNDARY.sub(" ", word) for word in words]
    short = shorten_names(spaced, _MAX_LABEL_LINES * letters)
    axes.set_xticks(range(len(words)), [_wrap_label(short[word], letters) for word in spaced])
    axes.tick_params(axis="x", labelsize=5.5, pad=1.5)
    axes.set_xlabel("")  # further lines need its room; the caption has it


def _wrap_label(text: str, letters: int) -> str:
    """Breaks between words if possible, else wherever a line is full."""
    lines = textwrap.wrap(text, letters)
    if len(lines) > _MAX_LABEL_LINES:
        lines = [text[begin : begin + letters] for begin in range(0, len(text), letters)]
    return "\n".join(lines)


def _clip_intervals(lines: Sequence[Series]) -> list[Curve]:
    """The intervals, shortened if they would dwarf the measured values: those of few seeds can be very long."""
    values = [value for series in lines for seed_values in series.seeds for value in seed_values]
    margin = 0.5 * (max(values) - min(values))
    lows = [np.maximum(series.mean - series.ci95, min(values) - margin) for series in lines]
    highs = [np.minimum(series.mean + series.ci95, max(values) + margin) for series in lines]
    return [
        Curve("", "", series.values, (low + high) / 2, (high - low) / 2)
        for series, low, high in zip(lines, lows, highs, strict=True)
    ]


def _draw_series(axes: Axes, lines: Sequence[Series], *, numeric: bool) -> None:
    for index, series in enumerate(lines):
        color, marker = series.style.color, series.style.marker
        if numeric:
            bars = axes.errorbar(
                series.values, series.mean, series.std, color=color, fmt="none", linewidth=0.8, capsize=1.5
            )
            bars.lines[2][0].set_alpha(0.6)
            line = {"linestyle": series.style.dash, "linewidth": 1.1, "marker": marker, "markersize": 3.2}
            axes.plot(series.values, series.mean, color=color, **line)
            continue
        step = _CATEGORY_WIDTH / len(lines)
        positions = series.values + (index - (len(lines) - 1) / 2) * step
        for x, seed_values in zip(positions, series.seeds, strict=True):
            dot_x = [x + step * 0.22] * len(seed_values)
            axes.plot(dot_x, seed_values, ".", color=color, markersize=3.4, markeredgewidth=0, alpha=0.6)
        axes.vlines(
            positions, series.mean - series.ci95, series.mean + series.ci95, color=color, linewidth=0.9, alpha=0.8
        )
        axes.plot(positions, series.mean, linestyle="", color=color, marker=marker, markersize=3.4)
