"""Final values side by side: a dot for each seed, next to the mean with a bar of one standard deviation.

One setting forms the horizontal axis, and the others get colors or panels. A cell that has lost seeds keeps its place,
has a hollow mean, and says how many it has lost.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.markers import CARETDOWN, CARETUP
from matplotlib.ticker import FixedFormatter

from gossipsim.results.cells import Cell, Run, clamp_rounding_error, format_tuned_values, name_label
from gossipsim.results.coordinates import TOPOLOGY, Grid
from gossipsim.results.metrics import is_finite, is_number
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.facets import Facets, count_values, list_settings
from gossipsim.results.report.figures.axes import (
    LABEL_GAP,
    apply_axis_config,
    compute_bars,
    measure_width,
    scale_vertically,
)
from gossipsim.results.report.figures.chart import Chart
from gossipsim.results.report.figures.levels import Level, build_level_handles, draw_levels
from gossipsim.results.report.figures.names import escape_math, fit_names
from gossipsim.results.report.figures.remarks import LETTER_WIDTH, Remark, remark_on_lost, write_remarks
from gossipsim.results.report.figures.settings import scale_line, scale_marker
from gossipsim.results.report.labels import format_range
from gossipsim.results.report.provenance import format_count
from gossipsim.results.report.style import Style, Styles, make_distinct
from gossipsim.results.rivals import METHODS
from gossipsim.spec.config import Figure
from gossipsim.utils.containers import group_by

_STRIP_WIDTH = 0.14  # inches, for the mean and the dots of a cell
_MIN_PLACE_WIDTH = 0.5  # inches, for a word below the axis
_MAX_LABEL_LINES = 3
_WRAPPED_LETTER_WIDTH = 0.022  # inches per letter of a label in three lines, which are not all full
MAX_PLACES = 12
_OUTLIER_RANGES = 10  # a value this far from the better three quarters would squeeze them into a tenth of the axis


@dataclass(frozen=True)
class Strip:
    """The final `values` of a cell's seeds. `place` is its label on the axis, and `name` its label in the legend."""

    cell: Cell
    panel: str
    place: str
    name: str
    style: Style
    values: list[float]

    @property
    def lost(self) -> int:
        return len(self.cell.runs) - len(self.values)

    @property
    def curve(self) -> Curve:
        """Its mean and standard deviation, as a single point."""
        std = np.std(self.values, ddof=1, keepdims=True) if len(self.values) > 1 else None
        return Curve("", "", np.ones(1), np.mean(self.values, keepdims=True), std)


class PlaceFormatter(FixedFormatter):
    """Tick labels with the full names of their places, which a further plot on the same axes must not move."""

    def __init__(self, labels: Mapping[str, str]) -> None:
        super().__init__(list(labels.values()))
        self.places = list(labels)

    def __call__(self, x: float, pos: int | None = None) -> str:
        """The label of the place at x. It does not depend on the tick's index, since the user may remove ticks."""
        return escape_math(self.seq[int(x)]) if x in range(len(self.seq)) else ""


def read_place(cell: Cell, path: str, grid: Grid) -> str:
    """A cell's label on the horizontal axis. Candidates stand under their method."""
    if path == "optimizer":
        return cell.runs[0].method_labels[path]
    coordinate = grid.locate(cell.coordinates, path)
    if coordinate is None:
        return "—"
    if isinstance(coordinate.value, float) and path not in cell.runs[0].swept_labels:
        return f"{coordinate.value:g}"
    return coordinate.label


def build_strips(
    cells: Sequence[Cell], path: str, facets: Facets, parts: Composition, measure: Callable[[Run], float | None]
) -> list[Strip]:
    """A strip for each cell, at its value of the setting at `path`."""
    if all(is_number(cell.swept.get(path)) for cell in cells):
        cells = sorted(cells, key=lambda cell: cell.swept[path])
    peers, indices = facets.styles.add_styled_peers(cells)
    peer_names = _name_cells(peers, path, facets, parts)
    names = [peer_names[index] for index in indices]
    looks = _choose_looks({name: peers[peer_names.index(name)] for name in peer_names}, facets.styles)
    strips = []
    for cell, name in zip(cells, names, strict=True):
        values = [float(value) for value in map(measure, cell.complete) if is_finite(value)]
        if len(looks) > 1:
            style = looks[name]
        elif path in METHODS:  # without a legend, each method keeps the look that it has in other figures
            style = facets.styles.identify(cell, path)
        else:
            style = facets.styles.of(cell)
        place = read_place(cell, path, parts.grid)
        strips += [Strip(cell, title, place, name, style, values) for title in facets.list_titles(cell)]
    return strips


def _choose_looks(cells: Mapping[str, Cell], styles: Styles) -> dict[str, Style]:
    """The style of each name. A dot has no dashes, so its marker shows the graph if that is needed."""
    looks = [replace(styles.of(cell), dash="-") for cell in cells.values()]
    if len(set(looks)) < len(looks):
        markers = [styles.identify(cell, TOPOLOGY).marker for cell in cells.values()]
        looks = [replace(look, marker=marker) for look, marker in zip(looks, markers, strict=True)]
    looks = make_distinct(looks, styles.palette)
    return {name: styles.paint(cell, look) for (name, cell), look in zip(cells.items(), looks, strict=True)}


def _name_cells(cells: Sequence[Cell], path: str, facets: Facets, parts: Composition) -> list[str]:
    """Names that distinguish the cells at one place of one panel."""

    def locate(cell: Cell) -> str:
        return f"{facets.get_title(cell)}\n{read_place(cell, path, parts.grid)}"

    settings = list(list_settings(cells, facets.styles, parts).values())
    settings = [key for key in settings if count_values(cells, [locate, key]) > count_values(cells, [locate])]
    if count_values(cells, [locate, *settings]) < len(cells):  # candidates of one method
        settings.append(format_tuned_values)
    names = []
    counts = Counter[tuple[str, str]]()
    for cell in cells:
        name = ", ".join(filter(None, (setting(cell) for setting in settings)))
        counts[locate(cell), name] += 1
        number = counts[locate(cell), name]
        names.append(name if number == 1 else f"{name} #{number}".strip())
    return names


def merge_sparse_panels(strips: list[Strip], facets: Facets) -> tuple[list[Strip], Facets]:
    """If a panel would be half empty, one panel with a place for each combination that was run."""
    combinations = {(strip.panel, strip.place) for strip in strips}
    fewest = min(Counter(panel for panel, _ in combinations).values())
    if 2 * fewest > len({strip.place for strip in strips}) or len(combinations) > MAX_PLACES:
        return strips, facets
    return [replace(strip, panel="", place=f"{strip.place}, {strip.panel}") for strip in strips], Facets(facets.styles)


def _count_slots(strips: Sequence[Strip]) -> int:
    """The most strips at one place, and one empty slot that separates the places."""
    return max(map(len, _list_names_by_place(strips).values())) + 1


def _list_names_by_place(strips: Sequence[Strip]) -> dict[str, list[str]]:
    names = list(dict.fromkeys(strip.name for strip in strips))
    by_place = group_by(strips, lambda strip: strip.place)
    return {place: sorted({strip.name for strip in group}, key=names.index) for place, group in by_place.items()}


def estimate_panel_width(strips: Sequence[Strip]) -> float:
    """The inches that a panel needs."""
    places = {strip.place for strip in strips}
    label_width = _WRAPPED_LETTER_WIDTH * max(map(len, places))
    return len(places) * max(_STRIP_WIDTH * _count_slots(strips), label_width, _MIN_PLACE_WIDTH)


def build_handles(strips: Sequence[Strip]) -> list[Line2D]:
    """The entries of the legend; [] if the axis and the panels name all cells."""
    styles = {strip.name or "—": strip.style for strip in strips}
    if not any(strip.name for strip in strips):
        return []
    return _build_dot_handles(styles)


def _build_dot_handles(styles: Mapping[str, Style]) -> list[Line2D]:
    labels = fit_names(styles)
    return [
        Line2D([], [], color=style.color, marker=style.marker, linestyle="", label=labels[name])
        for name, style in styles.items()
    ]


def describe_strips(strips: Sequence[Strip]) -> str:
    """The caption."""
    counts = {len(strip.cell.runs) for strip in strips}
    text = "One seed"
    if max(counts) > 1:
        text = f"Small dots: {format_range(counts)} seeds; large: their mean, with one standard deviation"
    if any(strip.lost and strip.values for strip in strips):
        text += ". A hollow mean leaves out the seeds without a value"
    return f"{text}."


def chart_strips(figure: Figure, strips: Sequence[Strip], facets: Facets, levels: Sequence[Level] = ()) -> Chart:
    """The chart of some strips, at least one of which has a value."""
    by_panel = group_by(strips, lambda strip: strip.panel)
    has_own_scales = facets.paths == ("task",) and not levels and all(strip.values for strip in strips)

    def draw(panels: Mapping[str, Axes]) -> None:
        if not has_own_scales:
            _draw_strips(panels, strips, figure, levels)
            return
        for title, own in by_panel.items():
            _draw_strips({title: panels[title]}, own, figure)

    return Chart(
        [strip.cell for strip in strips],
        facets,
        draw,
        build_handles(strips),
        build_level_handles(levels),
        notes=[describe_strips(strips)],
        needs_x_label=bool(figure.x.label),
        panel_width=estimate_panel_width(strips),
        width=figure.width,
        title=figure.title or "",
        note=figure.note or "",
        place_handles=_build_dot_handles({strip.place: strip.style for strip in strips}),
        has_own_scales=has_own_scales,
    )


def _draw_strips(
    panels: Mapping[str, Axes], strips: Sequence[Strip], figure: Figure, levels: Sequence[Level] = ()
) -> None:
    strips = [
        replace(
            strip, values=[clamp_rounding_error(value, figure.metric, strip.cell.complete) for value in strip.values]
        )
        for strip in strips
    ]
    names = _list_names_by_place(strips)
    formatter = next(iter(panels.values())).xaxis.get_major_formatter()
    earlier_places = formatter.places if isinstance(formatter, PlaceFormatter) else []
    places = list(dict.fromkeys([*earlier_places, *names]))
    step = 1 / _count_slots(strips)
    remarks: dict[Axes, list[Remark]] = {}
    for title, members in group_by(strips, lambda strip: strip.panel).items():
        axes = panels[title]
        _scale_values(axes, strips, figure, levels)
        _label_places(axes, places)
        setting = name_label(figure.over, [members[0].cell])
        axes.set_xlabel(figure.x.label or setting.rpartition(".")[2].replace("_", " "))
        if step < 1 / 2:
            for index in range(1, len(places), 2):
                axes.axvspan(index - 0.5, index + 0.5, color="#808080", alpha=0.07, linewidth=0, zorder=0)
        remarks[axes] = []
        for strip in members:
            neighbors = names[strip.place]
            x = places.index(strip.place) + (neighbors.index(strip.name) - (len(neighbors) - 1) / 2) * step
            _draw_strip(axes, strip, x, step)
            remarks[axes] += _list_remarks(axes, strip, x, figure.metric)
    draw_levels(panels, levels)
    write_remarks(remarks)


def _scale_values(axes: Axes, strips: Sequence[Strip], figure: Figure, levels: Sequence[Level]) -> None:
    """Fits the vertical axis to the dots and bars. A linear axis leaves out values that are far worse."""
    cells = [strip.cell for strip in strips]
    values = np.sort(np.concatenate([*(strip.values for strip in strips), [level.summary.mean for level in levels]]))
    scale_vertically(axes, [Curve("", "", values, values, None)], figure.metric, cells, bands=False)
    if axes.get_yscale() == "linear":
        outliers = _find_outliers(strips, figure.metric)
        kept = np.array([value for value in values if value not in outliers])
        curves = [Curve("", "", kept, kept, None)]
        curves += [strip.curve for strip in strips if strip.values and outliers.isdisjoint(strip.values)]
        curves += [level.curve for level in levels]
        scale_vertically(axes, curves, figure.metric, cells, bands=True)
    apply_axis_config(axes, "y", figure.y, values, logarithmic=(figure.y.scale or axes.get_yscale()) == "log")


def _find_outliers(strips: Sequence[Strip], metric: str) -> set[float]:
    """Values so much worse than the others that they would hide all differences, such as an accuracy at chance."""
    mode = strips[0].cell.mode(metric)
    values = sorted((value for strip in strips for value in strip.values), reverse=mode == "max")
    usual_range = abs(values[len(values) * 3 // 4] - values[0])
    if mode is None or usual_range == 0:
        return set()
    return {value for value in values if abs(value - values[0]) > _OUTLIER_RANGES * usual_range}


def _label_places(axes: Axes, places: Sequence[str]) -> None:
    """Labels that do not fit into one line get several, in a smaller font."""
    axes.set_xlim(-0.5, len(places) - 0.5)
    axes.set_xticks(range(len(places)))
    axes.grid(visible=False, axis="x")
    room = measure_width(axes) / len(places) - LABEL_GAP
    size = FontProperties(size=mpl.rcParams["xtick.labelsize"]).get_size_in_points()
    if max(map(len, places)) * size * LETTER_WIDTH <= room:
        axes.xaxis.set_major_formatter(PlaceFormatter({place: place for place in places}))
        return
    size *= 0.85
    letters = max(2, int(room / (size * LETTER_WIDTH)))
    axes.xaxis.set_major_formatter(PlaceFormatter(fit_names(places, letters, _MAX_LABEL_LINES)))
    axes.tick_params(axis="x", labelsize=size, pad=1.5)


def _draw_strip(axes: Axes, strip: Strip, x: float, step: float) -> None:
    if not strip.values:
        return
    color = strip.style.color
    bottom, top = axes.get_ylim()
    mean = np.mean(strip.values)
    if len(strip.values) > 1:
        # Each seed has its own offset, so that equal values stay visible.
        offsets = min(step, 0.25) * np.linspace(0.25, 0.55, len(strip.values))
        dots = [value if bottom <= value <= top else np.nan for value in strip.values]
        axes.plot(x + offsets, dots, ".", color=color, markersize=scale_marker(4), markeredgewidth=0, alpha=0.6)
        below, above = compute_bars(axes, strip.curve)[:, 0]
        axes.vlines(x, *np.clip([mean - below, mean + above], bottom, top), color=color, linewidth=scale_line(1))
    if not bottom <= mean <= top:  # an arrowhead points to it
        arrow: Any = CARETDOWN if mean < bottom else CARETUP
        axes.plot([x], [np.clip(mean, bottom, top)], marker=arrow, color=color, markersize=scale_marker(5))
        return
    axes.plot(
        [x],
        [mean],
        linestyle="",
        color=color,
        marker=strip.style.marker,
        markersize=scale_marker(3.4),
        markeredgewidth=scale_line(0.7),
        markerfacecolor="white" if strip.lost else color,
        zorder=3,
    )


def _list_remarks(axes: Axes, strip: Strip, x: float, metric: str) -> list[Remark]:
    """The seeds without a value, and those beyond the axis."""
    low, high = axes.get_ylim()
    color = strip.style.color
    remarks = []
    if strip.lost:
        remarks.append(remark_on_lost([strip.cell], strip.lost, metric, x, color))
    if below := [value for value in strip.values if value < low]:
        remarks.append(Remark(f"{format_count(len(below), 'seed')} ≤ {max(below):.3g}", x, color, is_above=False))
    if above := [value for value in strip.values if value > high]:
        remarks.append(Remark(f"{format_count(len(above), 'seed')} ≥ {min(above):.3g}", x, color, is_above=True))
    return remarks
