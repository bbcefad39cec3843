"""Draws lines: scales, fits, reference slopes, and published points."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from numpy.typing import NDArray

from gossipsim.results.cells import Cell
from gossipsim.results.metrics import COUNTERS, is_error
from gossipsim.results.report.curves import Curve, is_log_spaced
from gossipsim.results.report.facets import Facets
from gossipsim.results.report.figures.axes import (
    apply_axis_config,
    compute_bars,
    find_start,
    label_best_so_far,
    nest_markers,
    place_zeros,
    scale_horizontally,
    scale_vertically,
)
from gossipsim.results.report.figures.chart import Chart
from gossipsim.results.report.figures.final_values import prefers_log_axis, set_numeric_ticks
from gossipsim.results.report.figures.frame import MUTED, NEUTRAL, build_line_handle
from gossipsim.results.report.figures.levels import Level, build_level_handles, draw_levels
from gossipsim.results.report.figures.lines import MIN_SAMPLES, LineData
from gossipsim.results.report.figures.remarks import LostSeeds, mark_lost_seeds
from gossipsim.results.report.figures.settings import scale_line, scale_marker
from gossipsim.results.report.scales import spans_decades
from gossipsim.results.report.style import MARKERS
from gossipsim.spec.config import Figure
from gossipsim.spec.config.models import Reference

Numbers = NDArray[np.float64]

MAX_BANDS = 12  # curves in a panel; more bands than that hide each other
_DASHED = (0, (4, 2))
_RING_STYLE: dict[str, Any] = {"linestyle": "", "markersize": 6.5, "fillstyle": "none", "markeredgewidth": 0.9}


@dataclass(frozen=True)
class _PublishedPoints:
    """Points of a paper that belong to a line, or to none that was measured."""

    name: str
    x: Numbers
    y: Numbers
    color: str
    marker: str
    panels: frozenset[str]
    """The panels that have the line; empty for all of them."""

    @property
    def curve(self) -> Curve:
        return Curve("", "", self.x, self.y, None)


@dataclass(frozen=True)
class _Scales:
    log_x: bool
    log_y: bool
    fit_range: Sequence[float] | None

    def to_coordinates(self, x: Numbers, y: Numbers) -> tuple[Numbers, Numbers]:
        """Coordinates of points in a figure, without those that do not fit on a log axis."""
        valid = np.isfinite(x) & np.isfinite(y) & ((x > 0) | (not self.log_x)) & ((y > 0) | (not self.log_y))
        x, y = x[valid], y[valid]
        if self.log_x:
            x = np.log(x)
        if self.log_y:
            y = np.log(y)
        return x, y

    def select_fitted(self, line: LineData) -> tuple[Numbers, Numbers]:
        """The points of a line within the range of the fit, including its ends."""
        low, high = self.fit_range or (-np.inf, np.inf)
        inside = (low <= line.x) & (line.x <= high)
        return line.x[inside], line.mean[inside]

    def fit(self, line: LineData) -> tuple[float, float] | None:
        """Slope and offset by least squares, on the logarithms for log axes; None with too few points."""
        x, y = self.to_coordinates(*self.select_fitted(line))
        if len(np.unique(x)) < MIN_SAMPLES:
            return None
        slope, offset = np.polyfit(x, y, 1)
        return float(slope), float(offset)

    def space_evenly(self, low: float, high: float) -> Numbers:
        """Places from one end to the other."""
        return np.exp(np.linspace(np.log(low), np.log(high), 50)) if self.log_x else np.linspace(low, high, 50)

    def evaluate_line(self, x: Numbers, slope: float, offset: float) -> Numbers:
        y = slope * (np.log(x) if self.log_x else x) + offset
        return np.exp(y) if self.log_y else y


def chart_lines(
    figure: Figure,
    lines: Sequence[LineData],
    cells: Sequence[Cell],
    layout: Facets,
    levels: Sequence[Level] = (),
    lost: Sequence[LostSeeds] = (),
) -> Chart:
    """The chart of some lines, each in its panel.

    Args:
        cells: the cells in the lines, which determine the panels.
    """
    published = _collect_published(figure, lines)
    all_curves = [line.curve for line in lines] + [points.curve for points in published]
    all_curves += [replace(level.curve, x=lines[0].x[-1:]) for level in levels]  # which extend only the vertical axis
    positions = np.concatenate([*(curve.x for curve in all_curves), [point.x for point in lost]])
    scales = _choose_scales(figure, all_curves, positions, cells)

    def draw(panels: Mapping[str, Axes]) -> None:
        for panel, axes in panels.items():
            _scale_axes(axes, figure, all_curves, positions, cells, scales)
            panel_lines = [line for line in lines if line.panel == panel]
            _draw_curves(axes, [line for line in panel_lines if not line.dotted])
            for line in panel_lines:
                _draw_line(axes, line, scales.fit(line) if figure.fit else None, scales)
            nest_markers(axes)
            for reference in figure.references:
                _draw_reference(axes, reference, panel_lines, scales)
            for points in published:
                if panel in points.panels or not points.panels:
                    axes.plot(points.x, points.y, color=points.color, marker=points.marker, zorder=4, **_RING_STYLE)
        draw_levels(panels, levels)
        mark_lost_seeds(panels, lost, figure.metric)

    handles = list(_iter_legend_handles(figure, lines, published, scales))
    names = {line.name for line in lines}
    without_points = {point.name: point.style for point in lost if point.name not in names}
    handles += [build_line_handle(name, style) for name, style in without_points.items()]
    texts: dict[str, Any] = {"title": figure.title or "", "note": figure.note or ""}
    return Chart(cells, layout, draw, handles, build_level_handles(levels), width=figure.width, **texts)


def draw_panels(
    panels: Mapping[Axes, Sequence[LineData]],
    cells: Sequence[Cell],
    metric: str,
    x: str,
    *,
    marked: bool = False,
    target: float | None = None,
) -> None:
    """Draws the curves of each panel, and gives all panels the scales that suit these curves and the `target`."""
    curves = [line.curve for lines in panels.values() for line in lines]
    bands = max(map(len, panels.values())) <= MAX_BANDS
    is_power_law = metric == "fw_gap" and spans_decades(curves, metric)  # so its rate shows as a slope
    logarithmic = is_power_law or is_log_spaced(run for cell in cells for run in cell.plotted)
    heights = list(curves)
    if target is not None:
        heights.append(Curve("", "", curves[0].x[-1:], np.array([target]), None))
    for axes, lines in panels.items():
        scale_horizontally(axes, curves, x, logarithmic=logarithmic)
        lowest = scale_vertically(axes, heights, metric, cells, bands=bands, start=is_error(metric))
        _draw_curves(axes, lines, bands=bands, lowest=lowest, marked=marked)


def _draw_curves(
    axes: Axes, lines: Sequence[LineData], *, bands: bool = True, lowest: float = -np.inf, marked: bool = False
) -> None:
    """Draws curves; values below `lowest`, the smallest meaningful one, are drawn at the edge.

    On a log axis, leaves out records before the first meaningful value, when all nodes are still equal. A curve that is
    zero throughout, like the consensus error of a single node, is drawn at the edge. A single curve has markers only
    if it is `marked`.
    """
    bottom, top = sorted(axes.get_ylim())
    crowded = len(lines) > 4
    for index, line in enumerate(lines):
        # Each line has its markers at places of its own, so that lines that coincide stay visible.
        stride = max(2 if len(line.x) > 6 else 1, len(line.x) // 6)
        places: tuple[float, float] = (index * stride // len(lines), stride)
        if axes.get_xscale() == "log":  # even distances on paper, not in records
            places = (0.2 * (index + 0.5) / len(lines), 0.2)
        mean = place_zeros(axes, line.mean, lowest).copy()
        mean[: find_start(line.curve, lowest)] = np.nan
        if axes.get_yscale() == "linear" and line.x[0] == 0 and len(mean) > 2 and not bottom <= mean[0] <= top:
            mean[0] = np.nan  # the way up from an untrained model beyond the axis would look like a vertical line
        color = line.style.color
        axes.plot(
            line.x,
            mean,
            label=line.name,
            color=color,
            linestyle=line.style.dash,
            marker=line.style.marker if len(lines) > 1 or marked else "",
            markevery=places,
            linewidth=scale_line(1.0 if crowded else 1.2),
            markersize=scale_marker(2.6 if crowded else 3.2),
            alpha=0.9,
        )
        if bands and line.spread is not None:
            opacity = 0.1 if crowded else 0.15
            below, above = compute_bars(axes, line.curve)
            axes.fill_between(line.x, mean - below, mean + above, color=color, alpha=opacity, linewidth=0)


def _collect_published(figure: Figure, figure_lines: Sequence[LineData]) -> list[_PublishedPoints]:
    """Published points, in the color of the line with the same name; others get a marker of their own."""
    points = figure.published if isinstance(figure.published, dict) else {}
    lines = {name: line for name in points for line in figure_lines if line.has_name(name)}
    others = [name for name in points if name not in lines]
    return [
        _PublishedPoints(
            name,
            x=np.array([x for x, _ in pairs], dtype=np.float64),
            y=np.array([y for _, y in pairs], dtype=np.float64),
            color=lines[name].style.color if name in lines else NEUTRAL,
            marker="o" if name in lines else MARKERS[(1 + others.index(name)) % len(MARKERS)],
            panels=frozenset(line.panel for line in figure_lines if line.has_name(name)),
        )
        for name, pairs in points.items()
    ]


def _choose_scales(figure: Figure, curves: Sequence[Curve], positions: Numbers, cells: Sequence[Cell]) -> _Scales:
    """The scales given in the configuration, else those that suit the values."""
    numbers = positions.tolist()
    log_x = is_log_spaced(cell.runs[0] for cell in cells) if figure.over in COUNTERS else prefers_log_axis(numbers)
    log_y = spans_decades(curves, figure.metric)
    is_log: dict[str | None, bool] = {"log": True, "linear": False}
    fit_range = None if isinstance(figure.fit, bool) else figure.fit
    return _Scales(is_log.get(figure.x.scale, log_x), is_log.get(figure.y.scale, log_y), fit_range)


def _scale_axes(
    axes: Axes, figure: Figure, curves: Sequence[Curve], positions: Numbers, cells: Sequence[Cell], scales: _Scales
) -> None:
    counted = figure.over in COUNTERS
    if counted:
        scale_horizontally(axes, curves, figure.over)
    else:
        set_numeric_ticks(axes, sorted(set(positions.tolist())), logarithmic=scales.log_x)
        axes.set_xlabel(figure.over.rpartition(".")[2].replace("_", " "))
    scale_vertically(axes, curves, figure.metric, cells, bands=True, start=not counted)
    if figure.best_so_far:
        label_best_so_far(axes)
    apply_axis_config(axes, "x", figure.x, positions, logarithmic=scales.log_x)
    apply_axis_config(axes, "y", figure.y, np.concatenate([line.mean for line in curves]), logarithmic=scales.log_y)


def _draw_line(axes: Axes, line: LineData, fit: tuple[float, float] | None, scales: _Scales) -> None:
    """The points of a swept number with their bars, joined unless a fit goes through them; the fit of a curve."""
    line_style: dict[str, Any] = {"color": line.style.color, "linewidth": scale_line(0.9)}
    if line.dotted:
        linestyle = "" if fit else line.style.dash
        bars: dict[str, Any] = {"markersize": scale_marker(3.4), "capsize": 1.5, "elinewidth": scale_line(0.9)}
        spread = compute_bars(axes, line.curve)
        look: dict[str, Any] = line_style | {"marker": line.style.marker, "linestyle": linestyle}
        axes.errorbar(line.x, line.mean, spread, **look, **bars).lines[0].set_label(line.name)
    if fit is not None:
        x, _ = scales.select_fitted(line)
        visible_x = x[x > 0] if scales.log_x else x
        positions = scales.space_evenly(float(visible_x.min()), float(visible_x.max()))
        dash = line.style.dash if line.dotted else _DASHED
        axes.plot(positions, scales.evaluate_line(positions, *fit), linestyle=dash, alpha=0.8, **line_style)


def _draw_reference(axes: Axes, reference: Reference, lines: Sequence[LineData], scales: _Scales) -> None:
    """Draws a line of given slope through its point, or through the middle of its line if the panel has that."""
    line = _find_reference_line(reference, lines)
    if isinstance(reference.through, list):
        x, y = (np.array([coordinate]) for coordinate in reference.through)
    elif line is not None:
        x, y = line.x, line.mean
    else:
        return
    x, y = scales.to_coordinates(x, y)
    if not len(x):
        return
    positions = scales.space_evenly(*axes.get_xlim())
    heights = scales.evaluate_line(positions, reference.slope, float(np.mean(y - reference.slope * x)))
    axes.plot(
        positions, heights, color=_get_reference_color(reference, lines), linestyle=_DASHED, linewidth=0.9, zorder=1.5
    )


def _find_reference_line(reference: Reference, lines: Sequence[LineData]) -> LineData | None:
    """The line that a reference goes through."""
    name = reference.through
    return next((line for line in lines if name is None or (isinstance(name, str) and line.has_name(name))), None)


def _get_reference_color(reference: Reference, lines: Sequence[LineData]) -> str:
    line = _find_reference_line(reference, lines) if isinstance(reference.through, str) else None
    return line.style.color if line else MUTED


def _describe_slopes(fits: Sequence[tuple[float, float] | None], scales: _Scales) -> str:
    """The end of a legend entry, such as ": slope −1.92 from 100 to 1000"."""
    span = ""
    if scales.fit_range:
        low, high = scales.fit_range
        span = f" from {low:g} to {high:g}"
    if not any(fits):
        return f": too few points{span}" if span else ""
    slopes = " / ".join(f"{fit[0]:.2f}" if fit else "none" for fit in fits)
    return f": slope {slopes}{span}".replace("-", "−")


def _iter_legend_handles(
    figure: Figure, lines: Sequence[LineData], published: Sequence[_PublishedPoints], scales: _Scales
) -> Iterator[Line2D]:
    """A legend entry for each name; if a line is in several panels, its slopes are listed in their order."""
    for name in dict.fromkeys(line.name for line in lines):
        namesakes = [line for line in lines if line.name == name]
        fits = [scales.fit(line) for line in namesakes if figure.fit]
        slope_text = _describe_slopes(fits, scales)
        style = namesakes[0].style
        dash: Any = "" if namesakes[0].dotted and figure.fit and not any(fits) else style.dash
        yield Line2D(
            [], [], color=style.color, linestyle=dash, marker=style.marker, linewidth=1.3, label=f"{name}{slope_text}"
        )
    for reference in figure.references:
        name = reference.name or f"slope {reference.slope:g}".replace("-", "−")
        yield Line2D([], [], color=_get_reference_color(reference, lines), linestyle=_DASHED, linewidth=0.9, label=name)
    if any(points.panels for points in published):
        yield Line2D([], [], color=NEUTRAL, marker="o", label="published", **_RING_STYLE)
    for points in published:
        if not points.panels:
            yield Line2D(
                [], [], color=points.color, marker=points.marker, label=f"{points.name}, published", **_RING_STYLE
            )
