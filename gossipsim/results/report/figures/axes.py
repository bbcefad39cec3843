"""Applies scales, limits and ticks to matplotlib axes."""

import math
from collections.abc import Sequence
from typing import Any, Literal

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.font_manager import FontProperties
from matplotlib.ticker import (
    EngFormatter,
    FixedLocator,
    Formatter,
    FuncFormatter,
    MaxNLocator,
    NullLocator,
    ScalarFormatter,
)
from numpy.typing import ArrayLike, NDArray

from gossipsim.results.cells import Cell, get_metric, has_negative_error, label_metric
from gossipsim.results.metrics import COST_AXES, format_label, is_never_negative
from gossipsim.results.report import metrics as report_metrics
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.figures.settings import TICK_FONT_SIZE
from gossipsim.results.report.scales import (
    add_margin,
    compute_log_limits,
    is_bounded,
    prefers_log_cost,
    trim_untrained_range,
)
from gossipsim.results.report.style import MARKERS
from gossipsim.spec.config.models import Axis as AxisConfig

_MIN_VISIBLE_SHARE = 0.01  # of a linear axis: about the width of a line
_MIN_INTEGER_RANGE = 3  # range of whole numbers from which they have whole ticks
_WIDE_AXIS_INCHES = 2.0  # inches, of an axis with room for many ticks
_DIGIT_WIDTH, LABEL_GAP = 0.062, 0.05  # inches, of tick labels
_UNITS = {"bytes_sent": "B", "bits_sent": "bit"}
_MAX_PLAIN_COUNT = 1e5  # larger counts on a linear axis are written with k, M, ...
_RING_WIDTH = 1.1  # in marker sizes: what a hidden marker grows by, so that its color and shape show
OVERHANG = 0.08  # inches, that a tick label may reach beyond its axis: the next panel is near


def scale_vertically(
    axes: Axes, curves: Sequence[Curve], metric: str, cells: Sequence[Cell] = (), *, bands: bool, start: bool = True
) -> float:
    """Sets a log axis if the metric calls for one and its values span enough, else a linear one.

    Args:
        cells: those of the curves, for the label of a metric over a sample of nodes.
        bands: whether bands are drawn.
        start: whether to include the untrained model even if it takes up most of a linear axis.

    Returns:
        The lowest meaningful value; lower ones are drawn at the edge of the axis.
    """
    means = np.concatenate([line.mean for line in curves])
    values = means
    if bands:
        values = np.concatenate([means, *_list_band_edges(curves)])
    axes.set_ylabel(label_metric(metric, cells))
    unit = EngFormatter(unit="B") if get_metric(cells, metric).unit == "bytes" else None
    limits = compute_log_limits(means, values, metric, curves)
    # A log axis cannot show a negative error. It stays if other cells need it, or if a linear axis would hide the
    # sign, too. Its edge then says so.
    are_negative = [means.min() < 0 and has_negative_error(cell.complete, metric) for cell in cells if cell.complete]
    if are_negative and all(are_negative) and -means.min() > _MIN_VISIBLE_SHARE * means.max():
        limits = None
    if limits:
        lowest, highest = limits
        _set_log_scale(axes, curves, lowest, highest, unit, "≤ 0" if any(are_negative) else "≈ 0")
        return lowest

    axes.set_yscale("linear")
    low = float(values.min())
    high = float(values.max())
    hides_start = axes.get_xscale() == "log" and any(line.x[0] == 0 for line in curves)
    if hides_start or not start:
        low, high = trim_untrained_range(curves, low, high, bands=bands, hidden=hides_start)
    if is_bounded(curves, metric):  # a bar or a band can exceed what is possible
        low = max(low, 0.0)
        high = min(high, 1.0)
    if low == high == 0 and is_never_negative(metric):
        high = 1.0
    axes.set_ylim(add_margin(low, high))
    _set_linear_ticks(axes, means, low, high, unit)
    return -math.inf


def _list_band_edges(curves: Sequence[Curve]) -> list[NDArray[np.float64]]:
    edges = []
    for line in curves:
        if line.std is not None:
            edges += [line.mean - line.std, line.mean + line.std]
    return edges


def _set_log_scale(
    axes: Axes, curves: Sequence[Curve], low: float, high: float, unit: Formatter | None, edge_label: str
) -> None:
    """Makes the vertical axis logarithmic. If a curve falls below `low`, the lower edge stands for zero."""
    axes.set_yscale("log", nonpositive="clip")
    has_noise = any((line.mean[find_start(line, low) :] < low).any() for line in curves)
    edge = low
    if has_noise:
        edge *= (low / high) ** 0.18  # room for the edge, apart from the lowest value that means something
    axes.set_ylim(edge, high)
    set_log_ticks(axes.yaxis, low, high, unit)
    if has_noise:
        _label_zero_edge(axes.yaxis, get_zero_level(axes), edge_label)


def _set_linear_ticks(axes: Axes, means: NDArray[np.float64], low: float, high: float, unit: Formatter | None) -> None:
    """Places and formats the ticks of a linear vertical axis."""
    is_integer = high - low >= _MIN_INTEGER_RANGE and bool((means == np.round(means)).all())
    axes.yaxis.set_major_locator(MaxNLocator(nbins=7, steps=[1, 2, 5, 10], integer=is_integer))
    largest = max(abs(low), abs(high))
    if unit:
        axes.yaxis.set_major_formatter(unit)
    elif largest == 0 or 1e-3 < largest < 1e5:  # short enough to write out
        axes.yaxis.set_major_formatter(ScalarFormatter(useOffset=False))
    else:
        power = math.floor(math.log10(largest))  # in the label: above the axis it would stand in the title
        axes.yaxis.set_major_formatter(_FactorFormatter(power, axes.get_ylabel()))
        axes.set_ylabel(f"{axes.get_ylabel()} (1e{power})")


class _FactorFormatter(FuncFormatter):
    """Ticks in units of a power of ten, which follows the `label` of the axis."""

    def __init__(self, power: int, label: str) -> None:
        super().__init__(lambda value, _: f"{value / 10.0**power:.3g}")
        self.label = label


def get_plain_label(axis: Axis) -> str:
    """The label of an axis, without the factor of its ticks."""
    formatter = axis.get_major_formatter()
    return formatter.label if isinstance(formatter, _FactorFormatter) else axis.get_label_text()


def compute_bars(axes: Axes, curve: Curve) -> NDArray[np.float64]:
    """How far bars or a band reach below and above the means, (2, points): one standard deviation.

    On a log axis, they reach down by the same factor as up. The mean minus the deviation is often negative there.
    """
    above = np.zeros_like(curve.mean) if curve.std is None else curve.std
    below = above
    if axes.get_yscale() == "log":
        below = np.divide(curve.mean * above, curve.mean + above, out=np.zeros_like(above), where=curve.mean > 0)
    return np.array([below, above])


def find_start(line: Curve, lowest: float) -> int:
    """The first record to draw: the first with a meaningful value, since nodes are equal at the start; else 0."""
    return int(np.argmax(line.mean >= lowest))


def get_zero_level(axes: Axes) -> float:
    """The height at which a log axis shows zero: just above its end, so that the frame does not hide a line."""
    low, high = axes.get_ylim()
    return float(low * (high / low) ** 0.04 if axes.get_yscale() == "log" else low)


def place_zeros(axes: Axes, values: ArrayLike, lowest: float | None = None) -> NDArray[np.float64]:
    """The heights of values. On a log axis, those that are zero up to rounding stand at :func:`get_zero_level`.

    Args:
        lowest: The smallest meaningful value. Default: the end of the axis.
    """
    heights = np.asarray(values, dtype=np.float64)
    if axes.get_yscale() != "log":
        return heights
    return np.where(heights < (min(axes.get_ylim()) if lowest is None else lowest), get_zero_level(axes), heights)


def label_best_so_far(axes: Axes) -> None:
    """Marks the vertical axis as that of the best value up to each point."""
    axes.set_ylabel(f"{axes.get_ylabel()}, best so far")


class ZeroEdgeFormatter(FuncFormatter):
    """The ticks of a log axis whose lowest tick stands for zero."""


def _label_zero_edge(axis: Axis, low: float, label: str) -> None:
    """Labels the edge of a log axis, where the values are drawn that it cannot show."""
    locator, formatter = axis.get_major_locator(), axis.get_major_formatter()
    axis.set_major_locator(FixedLocator([low, *locator()]))
    axis.set_major_formatter(
        ZeroEdgeFormatter(lambda value, position: label if value <= low * 1.01 else formatter(value, position))
    )


def set_log_ticks(axis: Axis, low: float, high: float, formatter: Formatter | None = None) -> None:
    """Ticks at decades, and between them on a short axis. Labels are powers of ten unless `formatter` formats them."""
    first, last = math.floor(math.log10(low)), math.ceil(math.log10(high))
    decades = math.log10(high / low)
    if decades < 2:
        ticks = [digit * 10.0**power for power in range(first, last + 1) for digit in (1, 2, 5)]
        if sum(low <= tick <= high for tick in ticks) < 2:
            ticks = [float(tick) for tick in MaxNLocator(nbins=5).tick_values(low, high)]
        axis.set_major_formatter(formatter or FuncFormatter(lambda value, _: f"{value:g}"))
    else:
        stride = math.ceil(decades / 7)
        ticks = [10.0**power for power in range(first, last + 1) if power % stride == 0]
        power_of_ten = FuncFormatter(lambda value, _: report_metrics.format_power_of_ten(round(math.log10(value))))
        axis.set_major_formatter(formatter or power_of_ten)
    axis.set_major_locator(FixedLocator([tick for tick in ticks if low <= tick <= high]))
    minor = [digit * 10.0**power for power in range(first, last + 1) for digit in range(2, 10)]
    has_minor_ticks = decades < 4
    axis.set_minor_locator(
        FixedLocator([tick for tick in minor if low <= tick <= high]) if has_minor_ticks else NullLocator()
    )
    axis.set_minor_formatter(FuncFormatter(lambda *_: ""))


def _takes_log_axis(curves: Sequence[Curve], x: str, *, is_wanted: bool) -> bool:
    ends = [line.x[-1] for line in curves]
    if min(ends) <= 0:  # such as the final value of nodes that train alone
        return False
    if prefers_log_cost(x, ends):
        return True
    return is_wanted and any((line.x > 0).sum() > 2 for line in curves)


def _scale_logarithmically(axes: Axes, x: str, low: float, high: float) -> None:
    axes.set_xscale("log", nonpositive="mask")
    axes.set_xlim(low / 1.1, high * 1.1)
    formatter = None  # powers of ten
    if x in _UNITS or _MAX_PLAIN_COUNT <= high < 100 * low:
        formatter = EngFormatter(unit=_UNITS.get(x, ""))
    set_log_ticks(axes.xaxis, low, high, formatter)
    thin_ticks(axes)


def scale_horizontally(axes: Axes, curves: Sequence[Curve], x: str, *, logarithmic: bool = False) -> None:
    """From zero, or the first record, to the last record of any curve.

    A cost axis is logarithmic if some curves end long before others; it then begins at the first record after zero.

    Args:
        logarithmic: use a log axis anyway, if a curve has at least three points on it.
    """
    axes.set_xlabel(format_label(x))
    low = min(line.x[0] for line in curves)
    high = max(line.x[-1] for line in curves)
    if _takes_log_axis(curves, x, is_wanted=logarithmic and low >= 0):
        _scale_logarithmically(axes, x, low or min(line.x[line.x > 0][0] for line in curves), high)
        return
    axes.set_xscale("linear")
    margin = 0.02 * (high - low) or 1.0  # final values can all have the same cost
    axes.set_xlim(low - margin, high + margin)
    wide = measure_width(axes) > _WIDE_AXIS_INCHES
    if x in _UNITS or (x in COST_AXES and high >= _MAX_PLAIN_COUNT):
        axes.xaxis.set_major_locator(MaxNLocator(nbins=5 if wide else 3))
        axes.xaxis.set_major_formatter(EngFormatter(unit=_UNITS.get(x, "")))
    else:
        axes.xaxis.set_major_locator(
            MaxNLocator(nbins=7 if wide else 5, integer=x not in ("sim_time", "train_seconds"))
        )
        axes.xaxis.set_major_formatter(ScalarFormatter(useOffset=False))
    thin_ticks(axes)


def apply_axis_config(
    axes: Axes, side: Literal["x", "y"], config: AxisConfig, values: NDArray[np.float64], *, logarithmic: bool
) -> None:
    """Applies the scale, limits and label given in the configuration; keeps the others."""
    axis = axes.xaxis if side == "x" else axes.yaxis
    if config.label:
        axis.set_label_text(config.label)
    if config.limits is None and logarithmic == (axis.get_scale() == "log"):
        return
    visible = values[(values > 0) & np.isfinite(values)] if logarithmic else values[np.isfinite(values)]
    if config.limits is None and not visible.size:
        return
    low, high = config.limits or (float(visible.min()), float(visible.max()))
    if config.limits is None:  # some room
        low, high = (low / 1.2, high * 1.2) if logarithmic else add_margin(low, high)
    previous = axis.get_major_formatter()
    set_scale, nonpositive = (axes.set_xscale, "mask") if side == "x" else (axes.set_yscale, "clip")
    set_scale("log", nonpositive=nonpositive) if logarithmic else set_scale("linear")
    axes.set(**{f"{side}lim": (low, high)})
    formatter = previous if isinstance(previous, EngFormatter) else None
    if logarithmic:
        set_log_ticks(axis, low, high, formatter)
    else:
        axis.set_major_locator(MaxNLocator(nbins=6))
        axis.set_major_formatter(formatter or ScalarFormatter(useOffset=False))
        axis.set_minor_locator(NullLocator())
    if side == "x":
        thin_ticks(axes)


def measure_width(axes: Axes) -> float:
    """Width in inches."""
    return float(axes.bbox.width / axes.figure.dpi)


def thin_ticks(axes: Axes) -> None:
    """Drops ticks of the horizontal axis until no labels overlap, including those of neighboring panels."""
    axis, (low, high) = axes.xaxis, sorted(axes.get_xlim())
    ticks = [float(tick) for tick in axis.get_major_locator()() if low <= tick <= high]
    if not ticks:
        return
    half_widths = estimate_label_widths(axis.get_major_formatter().format_ticks(ticks)) / 2
    pixels = axes.get_xaxis_transform().transform([(tick, 0.0) for tick in ticks])[:, 0]
    left, right = axes.get_xaxis_transform().transform([(low, 0.0), (high, 0.0)])[:, 0]
    inches = (pixels - left) / (right - left) * measure_width(axes)
    inside = np.flatnonzero(
        (inches - half_widths >= -OVERHANG) & (inches + half_widths <= measure_width(axes) + OVERHANG)
    )
    for stride in range(1, len(inside) + 1):
        for first in range(stride):
            indices = inside[first::stride]
            if (np.diff(inches[indices]) >= half_widths[indices][1:] + half_widths[indices][:-1] + LABEL_GAP).all():
                axis.set_major_locator(FixedLocator([ticks[index] for index in indices]))
                return


def estimate_label_widths(texts: Sequence[str]) -> NDArray[np.float64]:
    """Approximate width of tick labels in inches. Measuring them would take as long as drawing them."""
    scale = FontProperties(size=mpl.rcParams["xtick.labelsize"]).get_size_in_points() / TICK_FONT_SIZE
    return _DIGIT_WIDTH * scale * np.array([len(text) for text in texts], dtype=np.float64)


def nest_markers(axes: Axes) -> None:
    """Puts a larger copy behind each marker that another one hides, so that all of them show as rings."""
    placed: list[tuple[NDArray[np.float64], float]] = []  # in points, with their sizes
    for line in reversed(axes.lines):  # the last one is on top
        if line.get_marker() not in MARKERS or line.get_markevery() is not None:
            continue
        data = np.asarray(line.get_xydata(), dtype=np.float64)
        positions = axes.transData.transform(data) * 72 / axes.figure.dpi
        own = line.get_markersize()
        sizes = []
        for point, position in zip(data, positions, strict=True):
            covers = [size for other, size in placed if np.hypot(*(other - position)) < own / 2]
            sizes.append(max(covers) + _RING_WIDTH * own if covers else own)
            if covers:
                look: dict[str, Any] = {"marker": line.get_marker(), "color": line.get_color(), "edgecolors": "white"}
                behind = 1.9 - 1e-3 * sizes[-1]  # lines are at 2
                axes.scatter(point[0], point[1], s=sizes[-1] ** 2, linewidths=0.4, zorder=behind, label="_ring", **look)
        placed += zip(positions, sizes, strict=True)
