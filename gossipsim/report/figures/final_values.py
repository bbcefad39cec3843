"""The ranking metric at the end of training against each swept value.

Numeric values form a horizontal axis, with a line per optimizer, topology and other swept values (mean, error bars of
one standard deviation). Other values are placed side by side, with a dot for each seed, the mean and its 95% confidence
interval. Files: ``final_<metric>_vs_<path>``.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.ticker import NullLocator
from numpy.typing import NDArray

from gossipsim.config.names import short_paths
from gossipsim.report import metrics as names
from gossipsim.report.curves import Curve
from gossipsim.report.figures.axes import OVERHANG, label_widths, scale_vertically, width
from gossipsim.report.figures.frame import HALF, Facets, facets, frame, shortened
from gossipsim.report.figures.lines import Group, Places, fitting, grouped, places_of, without_value
from gossipsim.report.figures.settings import Plot, save
from gossipsim.report.provenance import Provenance
from gossipsim.report.style import TOPOLOGY, Composition, Style, Styles
from gossipsim.results import Cell, safe_name

MOST_VALUES = 12  # side by side
_LOG_FROM = 7.0  # ratio of the largest to the smallest value from which the small ones need a log axis
_LEAST_SEEDS = 3  # for a useful interval
_BETWEEN_WORDS = re.compile(r"(?<=[a-z])(?=[A-Z])")  # of a class name
_ROOM = 0.7  # of a place on the axis, for what stands side by side in it
_APART = 0.05  # inches, between tick labels
_SMALL_LETTER, _LINES = 0.042, 3  # inches; of a label that is too long for one line
_FEWEST_LETTERS = 6  # in a line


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
) -> Iterator[Plot]:
    """A figure for each swept path with several values among these cells of one task and model."""
    metric = names.ranking_metric(cells)
    if metric is None:
        return
    there = [cell for cell in cells if cell.summary(metric) is not None]
    labels = cells[0].labels
    title = f"{labels['task']} · {labels['model']}"
    for path, short in zip(swept, short_paths(swept), strict=True):
        places = places_of(there, path, parts)
        if not len(set(places.words)) >= 2 or (not places.numeric and len(set(places.words)) > MOST_VALUES):
            continue
        without = (path, *(parts.following(path) if places.numeric else ()))
        laid_out = facets(there, styles, parts, without=without, share=len(set(places.words)))
        if not places.numeric and not laid_out.tells_topology and path != TOPOLOGY:
            laid_out = _topology_by_marker(there, laid_out)
        groups, not_shown = fitting(grouped(there, places, laid_out))
        found, drawn = series(groups, metric), [cell for group in groups for _, cell in group.members]
        notes = [_note(there, short, numeric=places.numeric), *without_value(len(cells) - len(there)), *not_shown]
        crowded = not places.numeric and len(set(places.words)) * _FEWEST_LETTERS * _SMALL_LETTER > HALF
        shown = frame(drawn, laid_out, title, notes, dashes=places.numeric, most_columns=1 if crowded else 2)
        FigureCanvasAgg(shown.figure)
        for name, axes in shown.panels.items():
            _scale(axes, found, metric, places, short)
            _draw(axes, [one for one in found if one.panel == name], numeric=places.numeric)
        shown.label()
        png = directory / f"final_{safe_name(metric)}_vs_{safe_name(short)}.png"
        plot = Plot(
            labels["task"], labels["model"], "final", f"final {names.label(metric)} against {short}", short, png
        )
        save(shown.figure, plot, provenance)
        yield plot


def _topology_by_marker(cells: Sequence[Cell], laid_out: Facets) -> Facets:
    """Adds the topology to the markers, since there are no lines to show it by dashes."""
    styles = laid_out.styles
    labels = {cell.labels["cell"] for cell in cells}
    if len({styles.topology(label) for label in labels}) == 1:
        return laid_out
    both = {label: ", ".join(filter(None, (styles.topology(label), styles.rest(label)))) for label in styles.cells}
    return replace(laid_out, styles=styles.within(both))


def series(groups: Sequence[Group], metric: str) -> list[Series]:
    """The values of each line, whose cells all have some."""
    found = []
    for _, panel, style, members in groups:
        summaries = [summary for _, cell in members if (summary := cell.summary(metric)) is not None]
        found.append(
            Series(
                panel,
                style,
                np.array([value for value, _ in members]),
                [[names.judged(value, metric) for value in cell.values(metric).values()] for _, cell in members],
                np.array([names.judged(summary.mean, metric) for summary in summaries]),
                np.array([summary.std or 0.0 for summary in summaries]),
                np.array([summary.ci95 or 0.0 if summary.n >= _LEAST_SEEDS else 0.0 for summary in summaries]),
            )
        )
    return found


def _note(cells: Sequence[Cell], path: str, *, numeric: bool) -> str:
    most = max(len(cell.complete) for cell in cells)
    if most == 1:
        return f"By {path}, at the end of the run; one seed."
    if numeric:
        return f"By {path}, at the end of the run: mean over {most} seeds, bars of one standard deviation."
    interval = "; bar: 95% confidence interval (Student t)" if most >= _LEAST_SEEDS else ""
    return f"By {path}, at the end of the run. Small dots: {most} seeds; large: their mean{interval}."


def _scale(axes: Axes, found: Sequence[Series], metric: str, places: Places, label: str) -> None:
    dots = [Curve("", "", one.values, np.array([value]), None) for one in found for own in one.seeds for value in own]
    bars = [one.curve for one in found] if places.numeric else _within(found)
    scale_vertically(axes, [*bars, *dots], metric, bands=True)
    axes.set_xlabel(label)
    if places.numeric:
        place_numbers(axes, sorted(set(places.values)))
    else:
        _place_words(axes, list(dict.fromkeys(places.words)))


def wants_log_axis(values: Sequence[float]) -> bool:
    """Whether swept numbers need a log axis to be told apart."""
    return min(values) > 0 and max(values) / min(values) >= _LOG_FROM


def place_numbers(axes: Axes, values: list[float], *, logarithmic: bool | None = None) -> None:
    """Ticks at those values whose labels fit.

    With None, the axis is logarithmic if that separates the values better.
    """
    if logarithmic is None:
        logarithmic = wants_log_axis(values)
    widths = label_widths([f"{value:g}" for value in values])
    margin = max(0.05, (max(widths[0], widths[-1]) / 2 - OVERHANG) / width(axes))  # of the axis
    at = np.log(values) if logarithmic else np.array(values)
    more = margin / (1 - 2 * margin) * float(at[-1] - at[0])
    ends = np.array([at[0] - more, at[-1] + more])
    axes.set_xscale("log" if logarithmic else "linear")
    axes.xaxis.set_minor_locator(NullLocator())
    axes.set_xlim(*(np.exp(ends) if logarithmic else ends))
    inches = (at - ends[0]) / float(np.ptp(ends)) * width(axes)
    kept = [0]
    for number in range(1, len(values)):
        if inches[number] - inches[kept[-1]] > (widths[number] + widths[kept[-1]]) / 2 + _APART:
            kept.append(number)
    axes.set_xticks([values[number] for number in kept], [f"{values[number]:g}" for number in kept])


def _place_words(axes: Axes, words: list[str]) -> None:
    """Places values side by side, with small labels in several lines if they do not fit into one."""
    axes.set_xlim(-0.5, len(words) - 0.5)
    if max(label_widths(words)) + _APART <= width(axes) / len(words):
        axes.set_xticks(range(len(words)), words)
        return
    letters = int(width(axes) / len(words) / _SMALL_LETTER)
    spaced = [_BETWEEN_WORDS.sub(" ", word) for word in words]
    short = shortened(spaced, _LINES * letters)
    axes.set_xticks(range(len(words)), [_in_lines(short[word], letters) for word in spaced])
    axes.tick_params(axis="x", labelsize=5.5, pad=1.5)
    axes.set_xlabel("")  # further lines need its room; the note has it


def _in_lines(text: str, letters: int) -> str:
    """Breaks between words if possible, else wherever a line is full."""
    lines = textwrap.wrap(text, letters)
    if len(lines) > _LINES:
        lines = [text[begin : begin + letters] for begin in range(0, len(text), letters)]
    return "\n".join(lines)


def _within(found: Sequence[Series]) -> list[Curve]:
    """The intervals, shortened if they would dwarf the measured values: those of few seeds can be very long."""
    values = [value for one in found for own in one.seeds for value in own]
    room = 0.5 * (max(values) - min(values))
    lows = [np.maximum(one.mean - one.ci95, min(values) - room) for one in found]
    highs = [np.minimum(one.mean + one.ci95, max(values) + room) for one in found]
    return [
        Curve("", "", one.values, (low + high) / 2, (high - low) / 2)
        for one, low, high in zip(found, lows, highs, strict=True)
    ]


def _draw(axes: Axes, found: Sequence[Series], *, numeric: bool) -> None:
    for number, one in enumerate(found):
        colour, marker = one.style.colour, one.style.marker
        if numeric:
            bars = axes.errorbar(one.values, one.mean, one.std, color=colour, fmt="none", linewidth=0.8, capsize=1.5)
            bars.lines[2][0].set_alpha(0.6)
            line = {"linestyle": one.style.dash, "linewidth": 1.1, "marker": marker, "markersize": 3.2}
            axes.plot(one.values, one.mean, color=colour, **line)
            continue
        step = _ROOM / len(found)
        at = one.values + (number - (len(found) - 1) / 2) * step
        for place, own in zip(at, one.seeds, strict=True):
            beside = place + step * 0.22
            axes.plot([beside] * len(own), own, ".", color=colour, markersize=3.4, markeredgewidth=0, alpha=0.6)
        axes.vlines(at, one.mean - one.ci95, one.mean + one.ci95, color=colour, linewidth=0.9, alpha=0.8)
        axes.plot(at, one.mean, linestyle="", color=colour, marker=marker, markersize=3.4)
