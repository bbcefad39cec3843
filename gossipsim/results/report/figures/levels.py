"""Horizontal lines for the baselines of a figure over a setting: the mean, in a band of one standard deviation."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D

from gossipsim.results.cells import Run
from gossipsim.results.matching import find_line
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.facets import Facets
from gossipsim.results.report.figures.axes import compute_bars
from gossipsim.results.report.figures.frame import NEUTRAL
from gossipsim.results.report.figures.lines import measure_seeds
from gossipsim.results.report.figures.names import fit_names
from gossipsim.results.report.figures.settings import scale_line
from gossipsim.results.report.references import ReferenceCell
from gossipsim.results.report.style import DASHES, Style
from gossipsim.results.statistics import Summary, summarize
from gossipsim.spec.config import Figure
from gossipsim.utils.containers import group_by


@dataclass(frozen=True)
class Level:
    """A baseline in one panel."""

    name: str
    panel: str
    style: Style
    summary: Summary

    @property
    def curve(self) -> Curve:
        """Its extent, for the limits of the vertical axis."""
        return Curve("", "", np.ones(1), np.array([self.summary.mean]), np.array([self.summary.std or 0.0]))


def build_levels(
    references: Sequence[ReferenceCell],
    facets: Facets,
    measure: Callable[[Run], float | None],
    figure: Figure | None = None,
) -> list[Level]:
    """Each baseline that has a value, in the panels of its rivals. The `lines` of a figure can name and color it."""
    namesakes: dict[tuple[str, str], dict[Summary, ReferenceCell]] = {}
    colors = {}
    for reference in references:
        summary = summarize(measure_seeds(reference.cell, measure))
        if summary is None or not np.isfinite(summary.mean):
            continue
        name = reference.name
        if figure is not None and (line := find_line(figure, reference.cell)):
            name = line.name or name
            colors[name] = line.colour
        for panel in dict.fromkeys(title for rival in reference.rivals for title in facets.list_titles(rival)):
            # A method without a graph has equal copies for all graphs, of which one is drawn.
            namesakes.setdefault((panel, name), {}).setdefault(summary, reference)

    levels = []
    names: list[str] = []
    for (panel, name), members in namesakes.items():
        looks = _distinguish(name, list(members.values()), facets)
        for (summary, reference), (label, color) in zip(members.items(), looks, strict=True):
            if label not in names:
                names.append(label)
            dash = DASHES[1 + names.index(label) % (len(DASHES) - 1)]  # the first one is solid
            style = Style(colors.get(name) or color, dash, "")
            levels.append(Level(label, panel, facets.styles.paint(reference.cell, style), summary))
    return levels


def _distinguish(name: str, references: Sequence[ReferenceCell], facets: Facets) -> list[tuple[str, str]]:
    """Labels and colors of the namesakes in a panel. Each takes the color of its rivals, or else a longer label."""
    styles = facets.styles
    if len(references) == 1:
        is_graph = styles.color_dimension == "topology" and name in styles.names("topology")
        return [(name, styles.color_topology(name) if is_graph else NEUTRAL)]
    colors = [{styles.of(rival).color for rival in each.rivals} for each in references]
    if sum(map(len, colors)) == len(set.union(*colors)) == len(references):
        return [(name, color) for (color,) in colors]
    looks = []
    for reference in references:
        own = [
            value
            for path, value in reference.context.items()
            if any(other.context.get(path) != value for other in references)
        ]
        looks.append((", ".join([name, *own]), NEUTRAL))
    return looks


def draw_levels(panels: Mapping[str, Axes], levels: Sequence[Level]) -> None:
    """Draws on axes that already have their scales."""
    for level in levels:
        axes = panels.get(level.panel)
        if axes is None:  # none of its rivals has a value
            continue
        mean = level.summary.mean
        axes.axhline(mean, color=level.style.color, linestyle=level.style.dash, linewidth=scale_line(0.9), zorder=1.8)
        below, above = compute_bars(axes, level.curve)[:, 0]
        axes.axhspan(mean - below, mean + above, color=level.style.color, alpha=0.06, linewidth=0)


def build_level_handles(levels: Sequence[Level]) -> list[Line2D]:
    """An entry of the legend for each name."""
    labels = fit_names(level.name for level in levels)
    handles = []
    for name, members in group_by(levels, lambda level: level.name).items():
        style = members[0].style
        if any(level.style != style for level in members):
            style = replace(style, color=NEUTRAL)
        handles.append(
            Line2D([], [], color=style.color, linestyle=style.dash, linewidth=scale_line(0.9), label=labels[name])
        )
    return handles


def describe_levels(references: Sequence[ReferenceCell], measure: Callable[[Run], float | None]) -> list[str]:
    """The sentences of the caption."""
    missing = [each.name for each in references if not measure_seeds(each.cell, measure)]
    notes = []
    if len(missing) < len(references):
        notes.append("Horizontal lines: baselines.")
    if missing:
        notes.append(f"Not every seed has a value, so there is no line for {'; '.join(dict.fromkeys(missing))}.")
    if any(each.cell.complete and each.cell.is_biased() for each in references):
        notes.append("Baselines leave out their failed or diverged seeds.")
    return notes
