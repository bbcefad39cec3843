"""Draws one figure from its lines: scales, fits, reference slopes, and published points."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import matplotlib as mpl
import matplotlib.figure
import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.lines import Line2D
from numpy.typing import NDArray

from gossipsim.config import Figure
from gossipsim.config.models import Reference
from gossipsim.config.sweep import is_spec_path
from gossipsim.report.curves import Curve
from gossipsim.report.figures.axes import as_asked, scale_horizontally, scale_vertically
from gossipsim.report.figures.final_values import place_numbers, wants_log_axis
from gossipsim.report.figures.frame import MUTED, NEUTRAL, WIDTH, Facets, facets, frame
from gossipsim.report.figures.lines import (
    Line,
    Places,
    asked,
    curves,
    grouped,
    measuring,
    notes_of,
    on_axes,
    places_of,
    scalings,
    values_of,
)
from gossipsim.report.figures.settings import Plot, save, set_up
from gossipsim.report.provenance import Provenance
from gossipsim.report.scales import spans_decades
from gossipsim.report.style import MARKERS, TOPOLOGY, Composition, Style, Styles
from gossipsim.results import COUNTERS, Cell, Results, matches, unique_names

BANDS_UP_TO = 12  # curves in a panel; more bands than that hide each other
_DASHED = (0, (4, 2))
_RING: dict[str, Any] = {"linestyle": "", "markersize": 6.5, "fillstyle": "none", "markeredgewidth": 0.9}


@dataclass(frozen=True)
class _Published:
    """Points of a paper that belong to a line, or to none that was measured."""

    name: str
    x: NDArray[np.float64]
    y: NDArray[np.float64]
    colour: str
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

    def fit(self, line: Line) -> tuple[float, float] | None:
        return line.fit(log_x=self.log_x, log_y=self.log_y)

    def along(self, low: float, high: float) -> NDArray[np.float64]:
        """Places from one end to the other."""
        return np.exp(np.linspace(np.log(low), np.log(high), 50)) if self.log_x else np.linspace(low, high, 50)

    def straight(self, x: NDArray[np.float64], slope: float, offset: float) -> NDArray[np.float64]:
        y = slope * (np.log(x) if self.log_x else x) + offset
        return np.exp(y) if self.log_y else y


def compose(
    figure: Figure, found: Sequence[Line], cells: Sequence[Cell], laid_out: Facets, title: str, notes: Sequence[str]
) -> matplotlib.figure.Figure:
    """Draws the lines, each in its panel.

    Args:
        cells: the cells in the lines, which determine the panels.
        title, notes: used unless the figure defines its own.
    """
    published = _published(figure, found)
    across = [line.curve for line in found] + [one.curve for one in published]
    scales = _scales(figure, across)
    shown = frame(
        cells,
        laid_out,
        title if figure.title is None else figure.title,
        notes if figure.note is None else [figure.note],
        handles=list(_handles(figure, found, published, scales)),
        width=figure.width or WIDTH,
    )
    FigureCanvasAgg(shown.figure)
    for panel, axes in shown.panels.items():
        _scale(axes, figure, across, scales)
        there = [line for line in found if line.panel == panel]
        draw_curves(axes, [(line.style, line.curve) for line in there if not line.dotted])
        for line in there:
            _draw_line(axes, line, scales.fit(line) if figure.fit else None, scales)
        for reference in figure.references:
            _draw_reference(axes, reference, there, scales)
        for one in published:
            if panel in one.panels or not one.panels:
                axes.plot(one.x, one.y, color=one.colour, marker=one.marker, zorder=4, **_RING)
    shown.label()
    return shown.figure


def draw_curves(axes: Axes, drawn: Sequence[tuple[Style, Curve]], *, bands: bool = True, lowest: float = -1.0) -> None:
    """Draws curves; values below `lowest`, the smallest meaningful one, are drawn at the edge.

    On a log axis, leaves out records before the first positive value, when all nodes are still equal. A curve that is
    zero throughout, like the consensus error of a single node, is drawn at the edge.
    """
    edge = axes.get_ylim()[0]
    crowded = len(drawn) > 4
    along = axes.get_xscale() == "log"  # markers at even distances on paper, not in records
    for number, (style, line) in enumerate(drawn):
        every = max(1, len(line.x) // 6)
        begun = np.maximum.accumulate(line.mean > 0) | (lowest < 0) | (not (line.mean > 0).any())
        axes.plot(
            line.x,
            np.where(begun, np.where(line.mean < lowest, edge, line.mean), np.nan),
            color=style.colour,
            linestyle=style.dash,
            marker=style.marker if len(drawn) > 1 else "",
            markevery=(0.2 * (number + 0.5) / len(drawn), 0.2) if along else (number * every // len(drawn), every),
            linewidth=1.0 if crowded else 1.2,
            markersize=2.6 if crowded else 3.2,
            alpha=0.9,
        )
        if bands and line.std is not None:
            low, high = line.mean - line.std, line.mean + line.std
            axes.fill_between(line.x, low, high, color=style.colour, alpha=0.1 if crowded else 0.15, linewidth=0)


def _published(figure: Figure, found: Sequence[Line]) -> list[_Published]:
    """Published points, in the color of the line with the same name; others get a marker of their own."""
    points = figure.published if isinstance(figure.published, dict) else {}
    lines = {line.name: line for line in found}
    others = [name for name in points if name not in lines]
    return [
        _Published(
            name,
            x=np.array([x for x, _ in pairs], dtype=np.float64),
            y=np.array([y for _, y in pairs], dtype=np.float64),
            colour=lines[name].style.colour if name in lines else NEUTRAL,
            marker="o" if name in lines else MARKERS[(1 + others.index(name)) % len(MARKERS)],
            panels=frozenset(line.panel for line in found if line.name == name),
        )
        for name, pairs in points.items()
    ]


def _scales(figure: Figure, curves: Sequence[Curve]) -> _Scales:
    """The scales given in the configuration, else those that suit the values."""
    numbers = [float(x) for line in curves for x in line.x]
    log_x = figure.over not in COUNTERS and wants_log_axis(numbers)
    log_y = spans_decades(curves, figure.metric)
    asked: dict[str | None, bool] = {"log": True, "linear": False}
    return _Scales(asked.get(figure.x.scale, log_x), asked.get(figure.y.scale, log_y))


def _scale(axes: Axes, figure: Figure, curves: Sequence[Curve], scales: _Scales) -> None:
    counted = figure.over in COUNTERS
    if counted:
        scale_horizontally(axes, curves, figure.over)
    else:
        place_numbers(axes, sorted({float(x) for line in curves for x in line.x}), logarithmic=scales.log_x)
        axes.set_xlabel(figure.over.rpartition(".")[2].replace("_", " "))
    scale_vertically(axes, curves, figure.metric, bands=True, start=not counted)
    as_asked(axes, "x", figure.x, np.concatenate([line.x for line in curves]), logarithmic=scales.log_x)
    as_asked(axes, "y", figure.y, np.concatenate([line.mean for line in curves]), logarithmic=scales.log_y)


def _draw_line(axes: Axes, line: Line, fit: tuple[float, float] | None, scales: _Scales) -> None:
    """The points of a swept number with their intervals, joined unless a fit goes through them; the fit of a curve."""
    look: dict[str, Any] = {"color": line.style.colour, "linewidth": 0.9}
    if line.dotted:
        joined = "" if fit else line.style.dash
        bars: dict[str, Any] = {"markersize": 3.4, "capsize": 1.5, "elinewidth": 0.9}
        axes.errorbar(line.x, line.mean, line.spread, marker=line.style.marker, linestyle=joined, **look, **bars)
    if fit is not None:
        shown = line.x[line.x > 0] if scales.log_x else line.x
        places = scales.along(float(shown.min()), float(shown.max()))
        dash = line.style.dash if line.dotted else _DASHED
        axes.plot(places, scales.straight(places, *fit), linestyle=dash, alpha=0.8, **look)


def _draw_reference(axes: Axes, reference: Reference, there: Sequence[Line], scales: _Scales) -> None:
    """Draws a line of given slope through its point, or through the middle of its line if the panel has that."""
    along = _along(reference, there)
    if isinstance(reference.through, list):
        x, y = (np.array([each]) for each in reference.through)
    elif along is not None:
        x, y = along.x, along.mean
    else:
        return
    x, y = on_axes(x, y, log_x=scales.log_x, log_y=scales.log_y)
    if not len(x):
        return
    places = scales.along(*axes.get_xlim())
    heights = scales.straight(places, reference.slope, float(np.mean(y - reference.slope * x)))
    axes.plot(places, heights, color=_colour(reference, there), linestyle=_DASHED, linewidth=0.9, zorder=1.5)


def _along(reference: Reference, lines: Sequence[Line]) -> Line | None:
    """The line that a reference goes through."""
    return next((line for line in lines if reference.through in (None, line.name)), None)


def _colour(reference: Reference, lines: Sequence[Line]) -> str:
    along = _along(reference, lines) if isinstance(reference.through, str) else None
    return along.style.colour if along else MUTED


def _handles(
    figure: Figure, found: Sequence[Line], published: Sequence[_Published], scales: _Scales
) -> Iterator[Line2D]:
    """A legend entry for each name; if a line is in several panels, its slopes are listed in their order."""
    for name in dict.fromkeys(line.name for line in found):
        same = [line for line in found if line.name == name]
        slopes = [fit[0] for line in same if figure.fit and (fit := scales.fit(line))]
        told = f": slope {' / '.join(f'{slope:.2f}' for slope in slopes)}".replace("-", "−") if slopes else ""
        style = same[0].style
        dash: Any = "" if same[0].dotted and figure.fit and not slopes else style.dash
        yield Line2D(
            [], [], color=style.colour, linestyle=dash, marker=style.marker, linewidth=1.3, label=f"{name}{told}"
        )
    for reference in figure.references:
        name = reference.name or f"slope {reference.slope:g}".replace("-", "−")
        yield Line2D([], [], color=_colour(reference, found), linestyle=_DASHED, linewidth=0.9, label=name)
    if any(one.panels for one in published):
        yield Line2D([], [], color=NEUTRAL, marker="o", label="published", **_RING)
    for one in published:
        if not one.panels:
            yield Line2D([], [], color=one.colour, marker=one.marker, label=f"{one.name}, published", **_RING)


# The figures defined in the configuration of an experiment: ``plots/<name>``.


class NothingToDraw(UserWarning):
    """No run has the data for a figure."""


SECTION = "asked"
"""The section of these plots in the report."""


def draw_asked(results: Results, styles: Styles, parts: Composition, provenance: Provenance) -> Iterator[Plot]:
    """Draws each of them that has data."""
    files = unique_names([figure.name for figure in results.figures])
    for figure, file in zip(results.figures, files, strict=True):
        composed = _composed(results, figure, styles, parts)
        if composed is None:
            text = f"figure {figure.name!r} is not drawn: no complete run has {figure.metric} over {figure.over}"
            warnings.warn(NothingToDraw(text), stacklevel=2)
        else:
            drawn, notes = composed
            png = results.directory / "plots" / f"{file}.png"
            caption = "" if figure.note is None else " ".join(notes)
            plot = Plot("", "", SECTION, figure.name, figure.over, png, caption)
            save(drawn, plot, provenance)
            yield plot


def texts_of(results: Results) -> list[str]:
    """All text that may appear in figures, to choose fonts."""
    asked_for = [figure.model_dump_json() for figure in results.figures]
    return [*(text for run in results.runs for text in run.labels.values()), *asked_for]


def picture(results: Results, figure: Figure, styles: Styles, parts: Composition) -> matplotlib.figure.Figure | None:
    """One figure; None if no run has its data."""
    composed = _composed(results, figure, styles, parts)
    return composed and composed[0]


def _composed(
    results: Results, figure: Figure, styles: Styles, parts: Composition
) -> tuple[matplotlib.figure.Figure, list[str]] | None:
    """The figure, and the notes that it has unless the configuration gives its own."""
    cells = _cells(results, figure)
    counted, measure = figure.over in COUNTERS, measuring(figure, results.targets)
    there = cells if counted else [cell for cell in cells if values_of(cell, measure)]
    if not there:
        return None
    places = Places.of_curves(there) if counted else places_of(there, figure.over, parts)
    laid_out = _panels(there, figure, styles, parts, len(set(places.values)))
    groups = list(asked(there, places, laid_out, figure)) if figure.lines else grouped(there, places, laid_out)
    found = curves(groups, figure.over, figure.metric) if counted else scalings(groups, measure)
    if not found:
        return None
    notes = notes_of(figure, found, there, len(cells) - len(there))
    return compose(figure, found, there, laid_out, figure.name, notes), notes


def _cells(results: Results, figure: Figure) -> list[Cell]:
    """The cells that a figure, or one of its lines, selects."""
    wanted = [figure.where | line.where for line in figure.lines] or [figure.where]
    return [
        cell
        for cell in results.selected_cells
        if cell.complete
        and any(all(matches(cell.runs[0], key, value) for key, value in where.items()) for where in wanted)
    ]


def _panels(cells: list[Cell], figure: Figure, styles: Styles, parts: Composition, share: int) -> Facets:
    """The panels given in the configuration, else as many as the lines need."""
    without = () if figure.over in COUNTERS else (figure.over, *parts.following(figure.over))
    path = figure.panels
    if path is None:
        plain = Facets(styles.within(parts.rest(without)) if without else styles)
        return plain if figure.lines else facets(cells, styles, parts, without=without, share=share)

    def panel(cell: Cell) -> str:
        if path in cell.labels:
            return cell.labels[path]
        label = cell.labels["cell"]
        named = styles.topology(label) if path == TOPOLOGY else parts.value(label, path)
        return named.partition("=")[2] if is_spec_path(path) and path != TOPOLOGY else named

    rest = [each for each in (*without, path) if each != TOPOLOGY]
    return Facets(styles.within(parts.rest(rest)) if rest else styles, (path,), (panel,))


def write_svg(results: Results, figure: Figure, path: Path) -> bool:
    """Writes one figure as SVG and returns whether there was data. The same results give the same bytes."""
    with mpl.rc_context():
        set_up([*texts_of(results), figure.model_dump_json()])
        mpl.rcParams["svg.hashsalt"] = "gossipsim"
        drawn = picture(results, figure, Styles.of(results), Composition.of(results))
        if drawn is not None:
            path.parent.mkdir(parents=True, exist_ok=True)
            drawn.savefig(path, metadata={"Date": None})
    return drawn is not None
