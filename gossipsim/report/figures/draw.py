"""The plots of an experiment: a figure per metric, in it a curve per cell (mean, band of one std over seeds).

Figures are a column wide and come as PNG and PDF under ``plots/<task>/<model>/``, those of partitions under
``plots/<task>/``, those of networks under ``plots/``. Drawing is most of what a report costs: a figure and its legend
are made once per set of cells and the curves in it replaced.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg

from gossipsim.config import Figure
from gossipsim.config.models import Axis
from gossipsim.config.names import short_paths
from gossipsim.report import metrics as names
from gossipsim.report.curves import Curve, curve, further_axes, horizontal
from gossipsim.report.figures.axes import scale_horizontally, scale_vertically
from gossipsim.report.figures.compose import BANDS_UP_TO, compose, draw_asked, draw_curves, texts_of
from gossipsim.report.figures.final_values import draw_finals
from gossipsim.report.figures.frame import GUIDE, MUTED, Facets, Frame, facets, frame
from gossipsim.report.figures.lines import (
    FEWEST,
    Places,
    fitting,
    grouped,
    measuring,
    notes_of,
    places_of,
    scalings,
    values_of,
)
from gossipsim.report.figures.partition import drawn, heat_map, placements
from gossipsim.report.figures.settings import Plot, save, set_up
from gossipsim.report.figures.theory import NAME, guides
from gossipsim.report.figures.topology import draw_networks
from gossipsim.report.provenance import Provenance, plural
from gossipsim.report.style import Composition, Styles, make_distinct
from gossipsim.results import COUNTERS, LABELS, Cell, Results, is_number, recorded, safe_name
from gossipsim.spec import did_you_mean

MOST_METRICS = 14  # per task and model
MOST_STEP_METRICS = 6
_FEWER = ("step", "gradient_evals")  # axes with plots of the first two metrics only
_GUIDED = ("epoch", "step", "round")  # the axes along which mixing is a straight line


@dataclass(frozen=True)
class _Group:
    """The cells of one task and model that are drawn together; ``shown`` are those with a curve."""

    directory: Path
    cells: list[Cell]
    shown: list[Cell]
    notes: list[str]
    facets: Facets

    @property
    def labels(self) -> dict[str, str]:
        return self.cells[0].labels


def draw(results: Results, provenance: Provenance) -> list[Plot]:
    """Draws all figures of an experiment, whatever the reader's own matplotlib settings are."""
    with mpl.rc_context(), warnings.catch_warnings():
        set_up(texts_of(results))
        warnings.filterwarnings("ignore", "Glyph .* missing")  # set_up has told
        return list(_draw(results, Styles.of(results), Composition.of(results), provenance))


def _draw(results: Results, styles: Styles, parts: Composition, provenance: Provenance) -> Iterator[Plot]:
    yield from draw_asked(results, styles, parts, provenance)
    for group in _groups(results, styles, parts):
        yield from _draw_group(group, provenance)
        yield from draw_finals(group.directory, group.cells, styles, parts, results.swept, provenance)
        yield from draw_costs(group.directory, group.cells, styles, parts, results.swept, results.targets, provenance)
    for placement in drawn(placements(results)):
        plot = Plot(placement.task, "", "data", "samples of each class at each node", "", placement.png)
        save(heat_map(placement), plot, provenance)
        yield plot
    yield from draw_networks(results, styles, provenance)


def _groups(results: Results, styles: Styles, parts: Composition) -> list[_Group]:
    cells: dict[Path, list[Cell]] = {}
    for cell in results.selected_cells:
        cells.setdefault(_place(results, cell), []).append(cell)
    return [_group(directory, members, styles, parts) for directory, members in cells.items()]


def _place(results: Results, cell: Cell) -> Path:
    """The folder for the plots of its task and model."""
    return results.directory.joinpath(
        "plots", *cell.runs[0].directory.relative_to(results.directory / "runs").parts[:2]
    )


def _group(directory: Path, members: list[Cell], styles: Styles, parts: Composition) -> _Group:
    notes = [_seeds_note(members)]
    if any(cell.tuned for cell in members):
        notes.append("Tuned optimizers: the candidate selected by validation.")
    if diverged := sum(cell.diverged for cell in members):
        notes.append(f"{plural(diverged, 'diverged run')} left out.")
    if absent := sum(len(cell.runs) - len(cell.complete) - cell.diverged for cell in members):
        notes.append(f"{plural(absent, 'run')} without a result.")
    complete = [cell for cell in members if cell.complete]
    laid_out = facets(complete, styles, parts)
    groups, not_shown = fitting(grouped(complete, Places.of_curves(complete), laid_out))
    shown = [cell for group in groups for _, cell in group.members]
    return _Group(directory, members, shown, [*notes, *not_shown], laid_out)


def _seeds_note(members: Sequence[Cell]) -> str:
    seeds = sorted({len(cell.complete) for cell in members} - {0})
    if not seeds or seeds[-1] == 1:
        return "One seed." if seeds else "No complete run."
    many = f"{seeds[0]} to {seeds[-1]}" if len(seeds) > 1 else str(seeds[0])
    return f"Mean over {many} seeds; band: one standard deviation."


def _draw_group(group: _Group, provenance: Provenance) -> Iterator[Plot]:
    labels = group.labels
    across = horizontal(run for cell in group.cells for run in cell.complete)
    frames: dict[tuple[int, ...], Frame] = {}  # by the cells in them: not every cell has every metric
    for section, metric, x, records in _wanted(group.cells):
        lines = [(cell, curve(cell, x, metric, records=records)) for cell in group.shown]
        drawn = [(cell, line) for cell, line in lines if line is not None and line.advances]
        if not drawn or (names.never_negative(metric) and not any((line.mean > 0).any() for _, line in drawn)):
            continue
        guided = metric == "consensus" and x in _GUIDED
        present = (int(guided), *(id(cell) for cell, _ in drawn))
        if present not in frames:
            title = f"{labels['task']} · {labels['model']}"
            cells = [cell for cell, _ in drawn]
            frames[present] = frame(cells, group.facets, title, group.notes, guide=NAME if guided else "")
            FigureCanvasAgg(frames[present].figure)
        shown = frames[present]
        _draw_curves(shown, drawn, metric, x)
        suffix = "" if x == across or section == "steps" else f"_vs_{x}"
        folder = group.directory / "steps" if section == "steps" else group.directory
        title = f"{names.label(metric)} against {names.label(x)}"
        plot = Plot(labels["task"], labels["model"], section, title, x, folder / f"{safe_name(metric)}{suffix}.png")
        save(shown.figure, plot, provenance)
        yield plot


def _wanted(cells: Sequence[Cell]) -> Iterator[tuple[str, str, str, str]]:
    """(section, metric, horizontal axis, kind of records) of each figure."""
    runs = [run for cell in cells for run in cell.complete]
    metrics = names.curve_metrics(recorded(cells), COUNTERS, MOST_METRICS, cells[0].modes)
    across = horizontal(runs)
    for metric in metrics:
        yield "curves", metric, across, "history"
    for axis in further_axes(runs, across):
        for metric in names.main_metrics(metrics, cells[0].modes)[: 2 if axis in _FEWER else names.MOST_MAIN]:
            yield "curves", metric, axis, "history"
    logged = dict.fromkeys(name for run in runs for record in run.steps for name in record if is_number(record[name]))
    for metric in [name for name in logged if name not in COUNTERS][:MOST_STEP_METRICS]:
        yield "steps", metric, "step", "steps"


def _draw_curves(shown: Frame, drawn: Sequence[tuple[Cell, Curve]], metric: str, x: str) -> None:
    curves = [line for _, line in drawn]
    panels: dict[str, list[tuple[Cell, Curve]]] = {name: [] for name in shown.panels}
    for cell, line in drawn:
        panels[shown.facets.of(cell)].append((cell, line))
    bands = max(map(len, panels.values())) <= BANDS_UP_TO
    for name, axes in shown.panels.items():
        for artist in [*axes.lines, *axes.collections, *axes.texts]:
            artist.remove()
        scale_horizontally(axes, curves, x)
        lowest = scale_vertically(axes, curves, metric, bands=bands, start=False)
        styled = [(shown.facets.styles(line.optimizer, line.cell), line) for _, line in panels[name]]
        draw_curves(axes, styled, bands=bands, lowest=lowest)
        if shown.guided:
            _draw_guides(axes, panels[name], shown.facets.styles, x)
    shown.label()


def _draw_guides(axes: Axes, drawn: Sequence[tuple[Cell, Curve]], styles: Styles, x: str) -> None:
    """Thin dotted lines, each with its topology at a height of its own."""
    if axes.get_yscale() != "log":
        return
    found = guides(drawn, x, styles.topology, lowest=axes.get_ylim()[0])
    left, right = axes.get_xlim()
    for number, one in enumerate(found):
        axes.plot(one.x, one.y, color=MUTED, linestyle=GUIDE, linewidth=0.9, zorder=3)
        heights = np.log(one.y)
        at = int(np.argmin(np.abs(heights - heights[-1] - (heights[0] - heights[-1]) * (0.12 + 0.2 * number))))
        late = one.x[at] > (left + right) / 2  # below the line, where there is room to the left
        name = one.topology if len(found) > 1 else "slem"
        text = f"{name} {one.slem:.2f} " if late else f" {name} {one.slem:.2f}"
        side, up = ("right", "top") if late else ("left", "bottom")
        axes.text(one.x[at], one.y[at], text, fontsize=5.5, color=MUTED, ha=side, va=up)


# Rounds to a target against a swept number, on log axes: ``rounds_to_<metric>_<target>_vs_<path>``.
#
# Each point is a cell: the mean over its seeds with the 95% confidence interval. Cells that differ only in the number
# are fitted by cost = c number^slope (least squares of the logarithms).


def draw_costs(
    directory: Path,
    cells: Sequence[Cell],
    styles: Styles,
    parts: Composition,
    swept: Sequence[str],
    targets: Mapping[str, Sequence[float]],
    provenance: Provenance,
) -> Iterator[Plot]:
    """A figure for each target and each swept number with enough values for a slope."""
    labels, log = cells[0].labels, Axis(scale="log")
    for target in (f"{metric}_{value:g}" for metric, values in targets.items() for value in values):
        for path, short in zip(swept, short_paths(swept), strict=True):
            title = f"rounds to {target.replace('_', ' ')} against {short}"
            figure = Figure(name=title[:48], metric=f"rounds_to_{target}", over=path, fit=True, x=log, y=log)
            measure = measuring(figure, targets)
            there = [cell for cell in cells if values_of(cell, measure)]
            places = places_of(there, path, parts)
            if not places.numeric or len(set(places.values)) < FEWEST or min(places.values) <= 0:
                continue
            without = (path, *parts.following(path))
            laid_out = facets(there, styles, parts, without=without, share=len(set(places.values)))
            groups, not_shown = fitting(grouped(there, places, laid_out))
            found = scalings(groups, measure)
            notes = [*notes_of(figure, found, there, len(cells) - len(there)), *not_shown]
            png = directory / f"rounds_to_{safe_name(target)}_vs_{safe_name(short)}.png"
            plot = Plot(labels["task"], labels["model"], "final", title, short, png)
            drawn = compose(figure, found, there, laid_out, f"{plot.task} · {plot.model}", notes)
            save(drawn, plot, provenance)
            yield plot


# Curves of an experiment on matplotlib axes of the user's own, for notebooks and papers.


def plot(results: Results, metric: str, x: str = "epoch", ax: Any = None) -> Axes:
    """Draws a metric against `x`: a line for each cell, the mean over its seeds, in a band of one standard deviation.

    Raises:
        ValueError: for a metric that no run has recorded.
    """
    if metric not in results.metrics:
        near = did_you_mean(metric, results.metrics)
        raise ValueError(f"no run has recorded {metric!r}{near}; there are {', '.join(results.metrics)}")
    across = horizontal(results.runs) if x == "epoch" else x
    found = [(cell, line) for cell in results.cells if (line := curve(cell, across, metric)) is not None]
    if not found:
        raise ValueError(f"no finished run has two values of {metric} to draw a line through")
    if ax is None:
        from matplotlib import pyplot

        _, ax = pyplot.subplots(layout="constrained")
    axes: Axes = ax
    styles = Styles.of(results)
    varying = [name for name in LABELS if len({cell.labels[name] for cell, _ in found}) > 1]
    looks = make_distinct([styles(cell.labels["optimizer"], cell.labels["cell"]) for cell, _ in found])
    shares_colors = len({style.colour for style in looks}) < len(looks)
    for (cell, line), style in zip(found, looks, strict=True):
        label = ", ".join(cell.labels[name] for name in varying) or cell.labels["optimizer"]
        markers: dict[str, Any] = {"marker": style.marker, "markevery": 0.15} if shares_colors else {}
        axes.plot(line.x, line.mean, color=style.colour, linestyle=style.dash, label=label, **markers)
        if line.std is not None:
            axes.fill_between(line.x, line.mean - line.std, line.mean + line.std, color=style.colour, alpha=0.15, lw=0)
    curves = [line for _, line in found]
    scale_vertically(axes, curves, metric, bands=True)
    scale_horizontally(axes, curves, across)
    axes.set_ylabel(names.label(metric))
    if len(found) > 1:
        axes.legend(frameon=False, handlelength=3.5)  # long enough for every dash pattern
    return axes
