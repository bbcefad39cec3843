"""The lines of a figure: a metric over a counter or a swept number.

Over a counter, each line is the curve of a cell. Over a swept number, a line joins the cells that differ only in it;
each point is the mean over the seeds of a cell, with one standard deviation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossipsim.results.cell_names import CellNames
from gossipsim.results.cells import Cell, Run, get_metric, get_metric_value
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.matching import run_matches_all
from gossipsim.results.metrics import is_number
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import Curve, build_curve, explain_missing_axis
from gossipsim.results.report.facets import MAX_LINES, Facets
from gossipsim.results.report.figures.names import shorten_compound_names, shorten_name
from gossipsim.results.report.figures.remarks import LostSeeds
from gossipsim.results.report.provenance import format_count
from gossipsim.results.report.style import Style
from gossipsim.results.statistics import summarize
from gossipsim.results.targets import Targets
from gossipsim.results.within_round import advise_on_axis
from gossipsim.spec.config import Figure
from gossipsim.utils.containers import group_by

MAX_LEGEND_LENGTH = 39  # characters of a name in the legend, before its slope
MIN_SAMPLES = 3  # points for a slope
MAX_LISTED = 40  # names in a note


class LineGroup(NamedTuple):
    """Cells that form one line, each with its position on the axis."""

    name: str
    panel: str
    style: Style
    members: list[tuple[float, Cell]]


@dataclass(frozen=True)
class LineData:
    """The data of one line; ``spread`` is the standard deviation over the seeds."""

    name: str
    panel: str
    style: Style
    x: NDArray[np.float64]
    mean: NDArray[np.float64]
    spread: NDArray[np.float64] | None
    dotted: bool
    """Whether its points are marked one by one: those of a swept number."""

    @classmethod
    def from_curve(cls, name: str, panel: str, style: Style, curve: Curve) -> LineData:
        return cls(name, panel, style, curve.x, curve.mean, curve.std, dotted=False)

    def has_name(self, name: str) -> bool:
        """Whether a configuration means this line; it may write ``strategy=gossip`` for ``gossip``."""
        given, own = name.split(", "), self.name.split(", ")
        return len(given) == len(own) and all(b in (a, a.partition("=")[2]) for a, b in zip(given, own, strict=True))

    @property
    def curve(self) -> Curve:
        return Curve("", "", self.x, self.mean, self.spread)


@dataclass(frozen=True)
class AxisPositions:
    """Position and tick label of each cell on the axis."""

    numeric: bool
    values: list[float]
    words: list[str]

    @classmethod
    def for_curves(cls, cells: Sequence[Cell]) -> AxisPositions:
        """For cells that are a curve each."""
        return cls(True, [0.0] * len(cells), [""] * len(cells))


def position_cells(cells: Sequence[Cell], path: str, parts: Composition) -> AxisPositions:
    """Cells in order; those without a value at the path are a word of their own."""
    values = [cell.swept.get(path) for cell in cells]
    topology = path == TOPOLOGY or path.startswith(f"{TOPOLOGY}.")
    if all(map(is_number, values)):
        numbers = [float(value) for value in values if is_number(value)]
        return AxisPositions(True, numbers, [f"{number:g}" for number in numbers])
    if topology:
        words = [parts.topologies.get(cell.labels["cell"], "—") for cell in cells]
    else:
        words = [parts.grid.label(cell.coordinates, path) or "—" for cell in cells]
    order = list(dict.fromkeys(words))
    return AxisPositions(False, [float(order.index(word)) for word in words], words)


def _join_cells(
    cells: Sequence[Cell], positions: AxisPositions, layout: Facets
) -> dict[tuple[str, ...], list[tuple[float, Cell]]]:
    """Cells that look the same in the same panel, by value; lines in the order of the configuration.

    Keys: panel, color, dash, marker, and the names of optimizer, topology and rest.
    """
    styles = layout.styles
    groups: dict[tuple[str, ...], list[tuple[float, Cell]]] = {}
    in_order = sorted(zip(cells, positions.values, strict=True), key=lambda pair: styles.sort_key(pair[0]))
    for cell, value in in_order:
        style = styles.of(cell)
        look = (style.color, str(style.dash) if positions.numeric else "", style.marker)
        names = styles.describe(cell.labels["optimizer"], cell.labels["cell"])
        if not positions.numeric:
            names["topology"] = ""
        if styles.color_dimension == "rest" and styles.paired and "optimizer" not in cell.swept:
            names["optimizer"] = ""  # the rest of a baseline already begins with its optimizer
        for title in layout.list_titles(cell):
            groups.setdefault((title, *look, *names.values()), []).append((value, cell))
    return {key: sorted(members, key=lambda member: member[0]) for key, members in groups.items()}


def _collect_lines(
    cells: Sequence[Cell], positions: AxisPositions, layout: Facets
) -> dict[tuple[str, ...], list[tuple[float, Cell]]]:
    """The points of each line, by panel, task, model, optimizer, topology and rest."""
    lines: dict[tuple[str, ...], list[tuple[float, Cell]]] = {}
    for (panel, *_, optimizer, topology, rest), members in _join_cells(cells, positions, layout).items():
        for position, cell in members:
            key = (panel, cell.labels["task"], cell.labels["model"], optimizer, topology, rest)
            lines.setdefault(key, []).append((position, cell))
    return lines


def group_lines(cells: Sequence[Cell], positions: AxisPositions, layout: Facets) -> list[LineGroup]:
    """A line for the cells that look the same in the same panel, named by how it differs from the others."""
    lines = _collect_lines(cells, positions, layout)
    peers, _ = layout.styles.add_styled_peers(cells)
    peer_lines = lines
    if peers is not cells:
        peer_lines = _collect_lines(peers, AxisPositions(positions.numeric, [0.0] * len(peers), []), layout)
    panels = group_by(peer_lines, lambda key: key[0]).values()
    differing = [k for k in range(1, 6) if any(len({key[k] for key in keys}) > 1 for keys in panels)]
    names = shorten_compound_names([[key[k] for k in differing] for key in lines], MAX_LEGEND_LENGTH)
    groups = []
    for name, (panel, *_), members in zip(names, lines, lines.values(), strict=True):
        _, first = members[0]
        label = name or shorten_name(first.labels["optimizer"], MAX_LEGEND_LENGTH)
        groups.append(LineGroup(label, panel, layout.styles.of(first), members))
    return groups


def limit_lines(groups: Sequence[LineGroup]) -> tuple[list[LineGroup], list[str]]:
    """The first lines of each panel, as many as fit, and a note that lists the others.

    Lines are dropped by their order in the configuration, never by their results.
    """
    visible, hidden, counts = list[LineGroup](), list[LineGroup](), Counter[str]()
    for group in groups:
        counts[group.panel] += 1
        (visible if counts[group.panel] <= MAX_LINES else hidden).append(group)
    if not hidden:
        return visible, []
    names = [" ".join(filter(None, (f"{group.panel}:" if group.panel else "", group.name))) for group in hidden]
    more = f"; and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    listed = "; ".join(names[:MAX_LISTED])
    return visible, [
        f"Not shown: the last {format_count(len(names), 'line')} in the order of the configuration ({listed}{more})."
    ]


def group_custom_lines(
    cells: Sequence[Cell], positions: AxisPositions, layout: Facets, figure: Figure
) -> Iterator[LineGroup]:
    """The lines defined in the configuration, in each panel that has their cells; each has its own color."""
    palette = layout.styles.palette
    free = [color for color in palette if color not in {line.colour for line in figure.lines}]
    for line in figure.lines:
        name = line.name or shorten_name(", ".join(map(str, line.where.values())), MAX_LEGEND_LENGTH)
        panels: dict[str, list[tuple[float, Cell]]] = {}
        for (panel, position), cell in _place_cells(cells, positions, layout, figure, line.where).items():
            panels.setdefault(panel, []).append((position, cell))
        color = line.colour
        marker = None
        for panel, members in panels.items():
            style = layout.styles.of(members[0][1])
            if color is None:
                color = style.color if style.color in free else free[0]
                free = [other for other in free if other != color] or list(palette)
            marker = marker or style.marker  # the legend has one entry for all panels
            style = layout.styles.paint(members[0][1], replace(style, color=color, marker=marker))
            yield LineGroup(name, panel, style, sorted(members, key=lambda member: member[0]))


def _place_cells(
    cells: Sequence[Cell], positions: AxisPositions, layout: Facets, figure: Figure, where: Mapping[str, Any]
) -> dict[tuple[str, float], Cell]:
    """The cell of a line at each position of each panel.

    A cell whose name was numbered fills a position without an exact match, unless another line names it.
    """
    places = []
    for x, cell in zip(positions.values, cells, strict=True):
        places += [((title, x), cell) for title in layout.list_titles(cell)]
    chosen: dict[tuple[str, float], Cell] = {}
    for place, cell in places:
        if run_matches_all(cell.runs[0], where):
            chosen.setdefault(place, cell)
    for place, cell in places:
        is_named = any(run_matches_all(cell.runs[0], line.where) for line in figure.lines)
        if not is_named and run_matches_all(cell.runs[0], where, numbered=True):
            chosen.setdefault(place, cell)
    return chosen


def build_curve_lines(groups: Sequence[LineGroup], figure: Figure) -> list[LineData]:
    """The curve of each group's cell, if it has recorded the metric."""
    lines = []
    for name, panel, style, ((_, cell), *_) in groups:
        build = partial(
            build_curve, cell, figure.over, get_metric([cell], figure.metric).name, best_so_far=figure.best_so_far
        )
        line = build() or build(records="steps")
        if line is not None and line.advances:
            lines.append(LineData.from_curve(name, panel, style, line))
    return lines


def build_sweep_lines(groups: Sequence[LineGroup], measure: Callable[[Run], float | None]) -> list[LineData]:
    """A line over a swept number for each group, without cells in which a seed has no value."""
    lines = []
    for name, panel, style, members in groups:
        seeds = [(position, measure_seeds(cell, measure)) for position, cell in members]
        points = [(position, summary) for position, values in seeds if (summary := summarize(values)) is not None]
        if points:
            means = np.array([summary.mean for _, summary in points])
            stds = np.array([summary.std or 0.0 for _, summary in points])
            lines.append(LineData(name, panel, style, np.array([x for x, _ in points]), means, stds, dotted=True))
    return lines


def list_lost_seeds(
    groups: Sequence[LineGroup], measure: Callable[[Run], float | None], drawn: Sequence[Cell]
) -> list[LostSeeds]:
    """The cells of these lines in which seeds have no value. Only the `drawn` cells have a point."""
    has_point = set(map(id, drawn))
    points = []
    for name, panel, style, members in groups:
        for position, cell in members:
            values = [value for run in cell.complete if (value := measure(run)) is not None]
            if lost := len(cell.runs) - len(values):
                mean = float(np.mean(values)) if id(cell) in has_point else None
                points.append(LostSeeds(cell, lost, name, panel, style, position, mean))
    return points


def add_lost_cells(drawn: Sequence[Cell], cells: Sequence[Cell], path: str, metric: str | None = None) -> list[Cell]:
    """The cells with a place on an axis of numbers: the `drawn` ones, and those that have lost seeds."""
    has_point = set(map(id, drawn))
    return [
        cell for cell in cells if id(cell) in has_point or (cell.is_biased(metric) and is_number(cell.swept.get(path)))
    ]


def measure_seeds(cell: Cell, measure: Callable[[Run], float | None]) -> list[float]:
    """The value of each complete seed; [] unless all have one, since the mean of the fast ones would be biased."""
    values = [value for run in cell.complete if (value := measure(run)) is not None]
    return values if len(values) == len(cell.complete) else []


def build_measure(figure: Figure, targets: Targets) -> Callable[[Run], float | None]:
    """The value of a run that a figure shows."""
    return lambda run: get_metric_value(run, figure.metric, targets, figure.value)


def format_missing_note(cells: int) -> list[str]:
    """The note about cells that a figure cannot show."""
    return [f"{format_count(cells, 'cell')} left out: not every seed has a value."] if cells else []


def format_axis_notes(cells: Sequence[Cell], x: str) -> list[str]:
    """The notes about cells that have no curve because their counter `x` stays 0 or is missing, or too few points."""
    by_reason: dict[str, list[str]] = {}
    for cell, name in zip(cells, CellNames([cell.coordinates for cell in cells]).short, strict=True):
        if reason := explain_missing_axis(cell, x):
            by_reason.setdefault(reason, []).append(shorten_name(name))
    notes = [
        f"Not shown ({reason}): {'; '.join(names[:MAX_LISTED])}{'; and more' * (len(names) > MAX_LISTED)}."
        for reason, names in by_reason.items()
    ]
    return notes + [f"Note: {advice}." for advice in advise_on_axis(cells, x)]


def format_notes(figure: Figure, lines: Sequence[LineData], cells: Sequence[Cell], left_out: int) -> list[str]:
    """The caption of a figure: number of seeds and meaning of the bars.

    Args:
        cells: those shown.
        left_out: number of cells not shown.
    """
    max_seeds = max(len(cell.complete) for cell in cells)
    spread = "bars" if lines[0].dotted else "band"
    notes = ["One seed." if max_seeds == 1 else f"Mean over {max_seeds} seeds; {spread}: one standard deviation."]
    notes += format_missing_note(left_out)
    if figure.fit and lines[0].dotted:
        notes.append("Lines: fitted.")
    return notes
