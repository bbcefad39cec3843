"""The lines of a figure: a metric over a counter or a swept number.

Over a counter, each line is the curve of a cell. Over a swept number, a line joins the cells that differ only in it;
each point is the mean over the seeds of a cell, with its 95% confidence interval.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossipsim.config import Figure
from gossipsim.report.curves import Curve, curve
from gossipsim.report.figures.frame import MOST_LINES, Facets, compounds, shorten
from gossipsim.report.provenance import plural
from gossipsim.report.style import PALETTE, TOPOLOGY, Composition, Style
from gossipsim.results import Cell, Run, is_number, matches, summarize, value_of
from gossipsim.results.selection import Targets

LONGEST = 39  # characters of a name in the legend, before its slope
FEWEST = 3  # points for a slope, seeds for an interval
MOST_LISTED = 40  # names in a note


class Group(NamedTuple):
    """Cells that form one line, each with its position on the axis."""

    name: str
    panel: str
    style: Style
    members: list[tuple[float, Cell]]


@dataclass(frozen=True)
class Line:
    """The data of one line; ``spread`` is half the interval around each mean, or the band of a curve."""

    name: str
    panel: str
    style: Style
    x: NDArray[np.float64]
    mean: NDArray[np.float64]
    spread: NDArray[np.float64] | None
    dotted: bool
    """Whether its points are marked one by one: those of a swept number."""

    @property
    def curve(self) -> Curve:
        return Curve("", "", self.x, self.mean, self.spread)

    def fit(self, *, log_x: bool, log_y: bool) -> tuple[float, float] | None:
        """Slope and offset by least squares, on the logarithms for log axes; None with too few points."""
        x, y = on_axes(self.x, self.mean, log_x=log_x, log_y=log_y)
        if len(np.unique(x)) < FEWEST:
            return None
        slope, offset = np.polyfit(x, y, 1)
        return float(slope), float(offset)


def on_axes(
    x: NDArray[np.float64], y: NDArray[np.float64], *, log_x: bool, log_y: bool
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Coordinates of points in a figure, without those that do not fit on a log axis."""
    there = np.isfinite(x) & np.isfinite(y) & ((x > 0) | (not log_x)) & ((y > 0) | (not log_y))
    return (np.log(x[there]) if log_x else x[there]), (np.log(y[there]) if log_y else y[there])


@dataclass(frozen=True)
class Places:
    """Position and tick label of each cell on the axis."""

    numeric: bool
    values: list[float]
    words: list[str]

    @classmethod
    def of_curves(cls, cells: Sequence[Cell]) -> Places:
        """For cells that are a curve each."""
        return cls(True, [0.0] * len(cells), [""] * len(cells))


def places_of(cells: Sequence[Cell], path: str, parts: Composition) -> Places:
    """Cells in order; those without a value at the path are a word of their own."""
    values = [cell.swept.get(path) for cell in cells]
    topology = path == TOPOLOGY or path.startswith(f"{TOPOLOGY}.")
    if not topology and all(map(is_number, values)):
        numbers = [float(value) for value in values if is_number(value)]
        return Places(True, numbers, [f"{number:g}" for number in numbers])
    words = []
    for cell in cells:
        label = cell.labels["cell"]
        told = parts.topologies.get(label, "") if topology else parts.value(label, path).partition("=")[2]
        words.append(told or cell.labels.get(path, "—"))
    order = list(dict.fromkeys(words))
    return Places(False, [float(order.index(word)) for word in words], words)


def joined(cells: Sequence[Cell], places: Places, laid_out: Facets) -> dict[tuple[str, ...], list[tuple[float, Cell]]]:
    """Cells that look the same in the same panel, by value; lines in the order of the configuration.

    Keys: panel, color, dash, marker, and the names of optimizer, topology and rest.
    """
    styles = laid_out.styles
    groups: dict[tuple[str, ...], list[tuple[float, Cell]]] = {}
    in_order = sorted(
        zip(cells, places.values, strict=True),
        key=lambda item: styles.place(item[0].labels["optimizer"], item[0].labels["cell"]),
    )
    for cell, value in in_order:
        label = cell.labels["cell"]
        style = styles(cell.labels["optimizer"], label)
        look = (style.colour, str(style.dash) if places.numeric else "", style.marker)
        names_of = (styles.group(cell.labels["optimizer"]), styles.topology(label) * places.numeric, styles.rest(label))
        groups.setdefault((laid_out.of(cell), *look, *names_of), []).append((value, cell))
    return {key: sorted(members, key=lambda member: member[0]) for key, members in groups.items()}


def grouped(cells: Sequence[Cell], places: Places, laid_out: Facets) -> list[Group]:
    """A line for the cells that look the same in the same panel, named by how it differs from the others."""
    found: dict[tuple[str, ...], list[tuple[float, Cell]]] = {}
    for (panel, *_, optimizer, topology, rest), members in joined(cells, places, laid_out).items():
        for place, cell in members:
            key = (panel, cell.labels["task"], cell.labels["model"], optimizer, topology, rest)
            found.setdefault(key, []).append((place, cell))
    panels: dict[str, list[tuple[str, ...]]] = {}
    for panel, *parts in found:
        panels.setdefault(panel, []).append(tuple(parts))
    differ = [k for k in range(5) if any(len({part[k] for part in parts}) > 1 for parts in panels.values())]
    names = compounds([[parts[k] for k in differ] for _, *parts in found], LONGEST)
    groups = []
    for name, (panel, *_), members in zip(names, found, found.values(), strict=True):
        first = members[0][1].labels
        style = laid_out.styles(first["optimizer"], first["cell"])
        groups.append(Group(name or shorten(first["optimizer"], LONGEST), panel, style, members))
    return groups


def fitting(groups: Sequence[Group]) -> tuple[list[Group], list[str]]:
    """The first lines of each panel, as many as fit, and a note that lists the others.

    Lines are dropped by their order in the configuration, never by their results.
    """
    kept, others, shown = list[Group](), list[Group](), Counter[str]()
    for group in groups:
        shown[group.panel] += 1
        (kept if shown[group.panel] <= MOST_LINES else others).append(group)
    if not others:
        return kept, []
    names = [" ".join(filter(None, (f"{group.panel}:" if group.panel else "", group.name))) for group in others]
    more = f"; and {len(names) - MOST_LISTED} more" if len(names) > MOST_LISTED else ""
    listed = "; ".join(names[:MOST_LISTED])
    return kept, [
        f"Not shown: the last {plural(len(names), 'line')} in the order of the configuration ({listed}{more})."
    ]


def asked(cells: Sequence[Cell], places: Places, laid_out: Facets, figure: Figure) -> Iterator[Group]:
    """The lines defined in the configuration, in each panel that has their cells; each has its own color."""
    free = [colour for colour in PALETTE if colour not in {line.colour for line in figure.lines}]
    for line in figure.lines:
        name = line.name or shorten(", ".join(map(str, line.where.values())), LONGEST)
        panels: dict[str, list[tuple[float, Cell]]] = {}
        for place, cell in zip(places.values, cells, strict=True):
            if all(matches(cell.runs[0], key, value) for key, value in line.where.items()):
                panels.setdefault(laid_out.of(cell), []).append((place, cell))
        colour = line.colour
        for panel, members in panels.items():
            first = members[0][1].labels
            style = laid_out.styles(first["optimizer"], first["cell"])
            if colour is None:
                colour = style.colour if style.colour in free else free[0]
                free = [each for each in free if each != colour] or list(PALETTE)
            yield Group(name, panel, replace(style, colour=colour), sorted(members, key=lambda member: member[0]))


def curves(groups: Sequence[Group], x: str, metric: str) -> list[Line]:
    """The curve of each group's cell, if it has recorded the metric."""
    found = []
    for name, panel, style, ((_, cell), *_) in groups:
        line = curve(cell, x, metric) or curve(cell, x, metric, records="steps")
        if line is not None and line.advances:
            found.append(Line(name, panel, style, line.x, line.mean, line.std, dotted=False))
    return found


def scalings(groups: Sequence[Group], measure: Callable[[Run], float | None]) -> list[Line]:
    """A line over a swept number for each group, without cells in which a seed has no value."""
    found = []
    for name, panel, style, members in groups:
        seeds = [(place, values_of(cell, measure)) for place, cell in members]
        points = [(place, summary) for place, values in seeds if (summary := summarize(values)) is not None]
        if points:
            means = np.array([summary.mean for _, summary in points])
            halves = np.array([summary.ci95 or 0.0 if summary.n >= FEWEST else 0.0 for _, summary in points])
            found.append(Line(name, panel, style, np.array([x for x, _ in points]), means, halves, dotted=True))
    return found


def values_of(cell: Cell, measure: Callable[[Run], float | None]) -> list[float]:
    """The value of each complete seed; [] unless all have one, since the mean of the fast ones would be biased."""
    found = [value for run in cell.complete if (value := measure(run)) is not None]
    return found if len(found) == len(cell.complete) else []


def measuring(figure: Figure, targets: Targets) -> Callable[[Run], float | None]:
    """The value of a run that a figure shows."""
    return lambda run: value_of(run, figure.metric, targets, figure.value)


def without_value(cells: int) -> list[str]:
    """The note about cells that a figure cannot show."""
    return [f"{plural(cells, 'cell')} left out: not every seed has a value."] if cells else []


def notes_of(figure: Figure, found: Sequence[Line], cells: Sequence[Cell], left_out: int) -> list[str]:
    """The note below a figure: number of seeds and kind of interval.

    Args:
        cells: those shown.
        left_out: number of cells not shown.
    """
    most = max(len(cell.complete) for cell in cells)
    kind = "95% confidence interval" if found[0].dotted else "one standard deviation"
    certain = f"; {'bars' if found[0].dotted else 'band'}: {kind}"
    notes = ["One seed." if most == 1 else f"Mean over {most} seeds{certain if most >= FEWEST else ''}."]
    notes += without_value(left_out)
    if figure.fit and found[0].dotted:
        notes.append("Lines: fitted.")
    return notes
