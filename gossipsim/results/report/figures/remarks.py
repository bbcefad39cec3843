"""Remarks on seeds that a figure cannot draw, such as "2/3 diverged", in rows below or above the data."""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.transforms import Bbox, TransformedBbox

from gossipsim.results.cells import Cell, list_known_runs
from gossipsim.results.metrics import is_cost
from gossipsim.results.report.figures.axes import measure_width, place_zeros
from gossipsim.results.report.figures.frame import NEUTRAL
from gossipsim.results.report.figures.settings import scale_line, scale_marker
from gossipsim.results.report.style import Style
from gossipsim.utils.containers import group_by

LETTER_WIDTH = 0.0085  # inches per point of the font size
_REMARK_SIZE = 0.75  # of the font size
_ROW_HEIGHT = 1.8  # in font sizes of a remark, which must clear its cross on the frame
_MAX_STACKED = 3  # remarks at one number; more would not fit into a panel of the report, so they are summed
_LABELS = ("_remark below", "_remark above")


class Remark(NamedTuple):
    """A text about seeds that have no dot."""

    text: str
    x: float
    color: str
    is_above: bool


class LostSeeds(NamedTuple):
    """The `lost` seeds of a cell on a line over a number. `mean` is its point on the line, if it has one."""

    cell: Cell
    lost: int
    name: str
    panel: str
    style: Style
    x: float
    mean: float | None


def remark_on_lost(cells: Sequence[Cell], lost: int, metric: str, x: float, color: str) -> Remark:
    """How many seeds of these cells have no value, and why."""
    seeds = sum(len(cell.runs) for cell in cells)
    diverged = sum(cell.diverged for cell in cells)
    unfinished = seeds - diverged - sum(len(list_known_runs(cell, metric)) for cell in cells)
    misses_target = is_cost(metric) and not unfinished
    counts = {"diverged": diverged, "not reached" if misses_target else "missing": lost - diverged}
    text = ", ".join(f"{count}/{seeds} {reason}" for reason, count in counts.items() if count)
    return Remark(text, x, color, is_above=misses_target and not diverged)


def mark_lost_seeds(panels: Mapping[str, Axes], points: Sequence[LostSeeds], metric: str) -> None:
    """Makes the means of these cells hollow, and writes their remarks. Everything else must have been drawn."""
    remarks: dict[Axes, list[Remark]] = {}
    for title, axes in panels.items():
        left, right = sorted(axes.get_xlim())
        visible = [point for point in points if point.panel == title and left <= point.x <= right]
        for point in visible:
            _draw_hollow_mean(axes, point)
        remarks[axes] = []
        for x, stack in group_by(visible, lambda point: point.x).items():
            own = [remark_on_lost([point.cell], point.lost, metric, x, point.style.color) for point in stack]
            if len(stack) > _MAX_STACKED:
                lost = sum(point.lost for point in stack)
                own = [remark_on_lost([point.cell for point in stack], lost, metric, x, NEUTRAL)]
            remarks[axes] += own
        for remark in remarks[axes]:  # a text can span several numbers, so a cross on the frame marks its own
            look: dict[str, Any] = {"marker": "x", "color": remark.color, "linewidths": scale_line(0.9), "zorder": 3}
            look |= {"transform": axes.get_xaxis_transform(), "in_layout": False}
            cross = axes.scatter(remark.x, float(remark.is_above), s=scale_marker(3.4) ** 2, **look)
            # It overlaps the frame, but must disappear if the user narrows the axis.
            cross.set_clip_box(TransformedBbox(Bbox.unit().expanded(1, 2), axes.transAxes))
            axes.update_datalim([(remark.x, 0)], updatey=False)
    write_remarks(remarks)


def _draw_hollow_mean(axes: Axes, point: LostSeeds) -> None:
    if point.mean is None:
        return
    axes.plot(
        [point.x],
        place_zeros(axes, [point.mean]),
        linestyle="",
        color=point.style.color,
        marker=point.style.marker,
        markersize=scale_marker(4.2),
        markeredgewidth=scale_line(0.7),
        markerfacecolor="white",
        zorder=3.5,
    )


def write_remarks(remarks: Mapping[Axes, Sequence[Remark]]) -> None:
    """Extends the vertical axis of all panels by empty rows for the remarks, so that these cover no data."""
    if not any(remarks.values()):
        return
    size = _REMARK_SIZE * mpl.rcParams["font.size"]
    placed = {axes: _place_remarks(axes, own, size) for axes, own in remarks.items()}
    row_counts = [
        max((row + 1 for own in placed.values() for remark, row in own if remark.is_above == side), default=0)
        for side in (False, True)
    ]
    first = next(iter(remarks))
    row_height = _ROW_HEIGHT * size / 72 * first.figure.dpi / first.bbox.height  # as a fraction of the axis
    squeeze = min(1.0, 0.5 / (row_height * sum(row_counts)))  # the data keep half of it
    row_height *= squeeze
    size *= min(1.0, _ROW_HEIGHT * squeeze)  # the space between rows shrinks first
    scale = first.yaxis.get_transform()
    low, high = scale.transform(np.array(first.get_ylim()))
    extension = row_height * (high - low) / (1 - row_height * sum(row_counts))
    limits = scale.inverted().transform(np.array([low - extension * row_counts[0], high + extension * row_counts[1]]))
    for axes, own in placed.items():
        axes.set_ylim(*limits)
        for remark, row in own:
            y = (row + 0.5) * row_height
            position = remark.x, 1 - y if remark.is_above else y
            style: dict[str, Any] = {"color": remark.color, "fontsize": size, "ha": "center", "va": "center"}
            style["clip_on"] = True  # the user may narrow the axis
            axes.text(
                *position, remark.text, transform=axes.get_xaxis_transform(), label=_LABELS[remark.is_above], **style
            )


def _place_remarks(axes: Axes, remarks: Sequence[Remark], size: float) -> list[tuple[Remark, int]]:
    """Each remark within the panel, in the first row that has room for it."""
    scale = axes.xaxis.get_transform()
    left, right = sorted(scale.transform(np.array(axes.get_xlim())))
    # The user's axes may have rows from an earlier plot.
    first_rows = [len({text.get_position()[1] for text in axes.texts if text.get_label() == side}) for side in _LABELS]
    row_ends: dict[tuple[bool, int], float] = {}
    placed = []
    for remark in sorted(remarks, key=lambda remark: remark.x):
        half_width = len(remark.text) * size * LETTER_WIDTH / measure_width(axes) * (right - left) / 2
        x = min(max(scale.transform(np.array([remark.x]))[0], left + half_width), right - half_width)
        rows = itertools.count(first_rows[remark.is_above])
        row = next(row for row in rows if row_ends.get((remark.is_above, row), -np.inf) < x - half_width)
        row_ends[remark.is_above, row] = x + half_width
        placed.append((remark._replace(x=float(scale.inverted().transform(np.array([x]))[0])), row))
    return placed
