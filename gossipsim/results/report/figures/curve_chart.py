"""A metric over a counter: a curve per cell, the mean over its seeds in a band of one standard deviation."""

import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.lines import Line2D

from gossipsim.results.cell_names import CellNames
from gossipsim.results.cells import Cell, build_grid, count_incomplete_plotted
from gossipsim.results.coordinates import TOPOLOGY, Coordinates
from gossipsim.results.metrics import COUNTERS, format_label
from gossipsim.results.report.curves import Curve, build_curve, explain_missing_axis
from gossipsim.results.report.facets import Facets
from gossipsim.results.report.figures.axes import label_best_so_far, place_zeros
from gossipsim.results.report.figures.chart import Chart
from gossipsim.results.report.figures.compose import draw_panels
from gossipsim.results.report.figures.frame import GUIDE_DASH, MUTED, build_line_handle
from gossipsim.results.report.figures.lines import LineData
from gossipsim.results.report.figures.names import fit_names
from gossipsim.results.report.figures.settings import scale_line
from gossipsim.results.report.figures.theory import GUIDE_LABEL, build_guides, has_guide
from gossipsim.results.report.labels import format_range
from gossipsim.results.report.provenance import format_count
from gossipsim.results.report.style import DASHES, MARKERS, Style, Styles, make_distinct
from gossipsim.utils.containers import group_by

_GUIDE_AXES = ("epoch", "step", "round")  # the axes along which mixing is a straight line


def build_curves(
    cells: Sequence[Cell], metric: str, x: str, records: str = "history", *, best_so_far: bool = False
) -> list[Curve | None]:
    """The curve of each cell; None if it has none that advances along a counter."""
    curves = [build_curve(cell, x, metric, records=records, best_so_far=best_so_far) for cell in cells]
    return [curve if curve is not None and (curve.advances or x not in COUNTERS) else None for curve in curves]


def chart_curves(
    cells: Sequence[Cell],
    curves: Sequence[Curve | None],
    facets: Facets,
    metric: str,
    x: str,
    *,
    best_so_far: bool = False,
    color_by: str | None = None,
    target: float | None = None,
) -> Chart:
    """The chart of :func:`build_curves`. Its notes, which are also in its legend, name the cells without a curve.

    Args:
        color_by: A swept setting, to get a color per value.
        target: A value of the metric, to get a horizontal line.
    """
    peers, indices = facets.styles.add_peers(cells)
    peer_names = _name_lines(peers, facets)
    names = [peer_names[index] for index in indices]
    short_names = fit_names(peer_names)
    if facets.styles.is_panel:
        looks = _choose_looks(cells, names, facets.styles, color_by)
    else:
        looks = _choose_looks(peers, peer_names, facets.styles, color_by)
    by_name = group_by((index for index, curve in enumerate(curves) if curve is not None), lambda index: names[index])
    lines: list[LineData] = []
    drawn = []
    missing = []
    for cell, name, curve in zip(cells, names, curves, strict=True):
        if curve is None:
            full_name = ", ".join(filter(None, (facets.get_title(cell), short_names[name])))
            missing.append(f"{full_name} ({_explain_missing_curve(cell, x, metric)})")
            continue
        drawn.append((cell, curve))
        label = short_names[name] + _mark_unfinished([cells[index] for index in by_name[name]], facets)
        lines += [LineData.from_curve(label, title, looks[name], curve) for title in facets.list_titles(cell)]
    drawn_cells = [cell for cell, _ in drawn]
    is_guided = metric == "consensus" and x in _GUIDE_AXES and any(has_guide(*pair) for pair in drawn)
    target_look: dict[str, Any] = {"color": MUTED, "linestyle": "--", "linewidth": scale_line(0.8), "label": "target"}
    has_own_scales = facets.paths == ("task",) and set(map(facets.get_title, cells)) <= {line.panel for line in lines}

    def draw(panels: Mapping[str, Axes]) -> None:
        by_axes = {axes: [line for line in lines if line.panel == title] for title, axes in panels.items()}
        for group in [{axes: own} for axes, own in by_axes.items()] if has_own_scales else [by_axes]:
            draw_panels(group, drawn_cells, metric, x, marked=facets.styles.has_several_methods, target=target)
        for title, axes in panels.items():
            if is_guided:
                _draw_guides(axes, [pair for pair in drawn if facets.get_title(pair[0]) == title], facets.styles, x)
            if target is not None:
                axes.axhline(float(place_zeros(axes, target)), zorder=1.8, **target_look)
            if best_so_far:
                label_best_so_far(axes)

    handles = [build_line_handle(name, style) for name, style in {line.name: line.style for line in lines}.items()]
    handles += [Line2D([], [], linestyle="", label=text) for text in missing]
    guide = GUIDE_LABEL if is_guided else ""
    levels = [] if target is None else [Line2D([], [], **target_look)]
    is_final = all(cell.complete for cell in drawn_cells)  # a legend of styles cannot mark single lines
    return Chart(
        drawn_cells,
        facets,
        draw,
        handles,
        levels,
        notes=missing,
        has_curves=True,
        explains_styles=is_final,
        guide=guide,
        has_own_scales=has_own_scales,
    )


def _mark_unfinished(cells: Sequence[Cell], facets: Facets) -> str:
    """The end of the legend entry that these cells share, each in its own panel."""
    panels = [f'"{facets.get_title(cell)}"' for cell in cells if not cell.complete]
    if len(panels) == len(cells):
        return " (unfinished)"
    return f" (unfinished in {', '.join(panels)})" if panels else ""


def list_run_notes(members: Sequence[Cell]) -> list[str]:
    """The runs that the curves of these cells show, and those that they leave out."""
    notes = [_format_seeds_note(members)]
    if any(cell.tuned for cell in members):
        notes.append("Tuned optimizers: the selected candidate.")
    left_out = [run.status for cell in members for run in cell.runs if run not in cell.plotted]
    if diverged := left_out.count("diverged"):
        notes.append(f"{format_count(diverged, 'diverged run')} left out.")
    if absent := len(left_out) - diverged:
        notes.append(f"{format_count(absent, 'run')} without a result.")
    if unfinished := count_incomplete_plotted(members):
        notes.append(f"{format_count(unfinished, 'unfinished run')} drawn up to the last record.")
    return notes


def _format_seeds_note(members: Sequence[Cell]) -> str:
    seeds = {len(cell.plotted) for cell in members} - {0}
    if seeds <= {1}:
        return "One seed." if seeds else "No complete run."
    return f"Mean over {format_range(seeds)} seeds; band: one standard deviation."


def _name_lines(cells: Sequence[Cell], facets: Facets) -> list[str]:
    """The name of each cell, without what the title of its panel states."""
    if not facets.paths:
        return CellNames([cell.coordinates for cell in cells]).short
    rows = []
    for cell in cells:
        # Candidates of a tuned optimizer share a panel, so they keep their names.
        row = {key: "" if key in facets.paths else cell.labels[key] for key in ("task", "model", "optimizer")}
        row |= {"optimizer": cell.labels["optimizer"]} if cell.labels != cell.runs[0].method_labels else {}
        rows.append((*row.items(), ("cell", facets.name_line(cell))))
    distinct = list(dict.fromkeys(rows))
    names = dict(zip(distinct, CellNames([Coordinates(dict(row)) for row in distinct]).short, strict=True))
    return [names[row] for row in rows]


def _choose_looks(
    cells: Sequence[Cell], names: Sequence[str], styles: Styles, color_by: str | None
) -> dict[str, Style]:
    """The style of each name, which is the same in all panels."""
    if color_by is not None:
        return _color_by_setting(cells, names, color_by, styles)
    by_name = dict(zip(names, cells, strict=True))
    looks = make_distinct([styles.of(cell) for cell in by_name.values()], styles.palette)
    return {name: styles.paint(cell, look) for (name, cell), look in zip(by_name.items(), looks, strict=True)}


def _color_by_setting(cells: Sequence[Cell], names: Sequence[str], setting: str, styles: Styles) -> dict[str, Style]:
    """A color per value of the setting, and a pattern for each of its lines."""
    grid = build_grid(cells)
    path = grid.resolve(setting)
    values = {name: grid.label(cell, path) for name, cell in zip(names, grid.cells, strict=True)}
    groups = list(group_by(values, values.get).values())
    firsts = [cells[names.index(group[0])] for group in groups]
    colors = list(styles.palette)
    if path in (TOPOLOGY, "optimizer", "strategy"):
        usual_colors = [styles.identify(cell, path).color for cell in firsts]
        if len(set(usual_colors)) == len(groups):  # the candidates of a method share its color
            colors = usual_colors
    looks = {}
    uses = Counter[str]()  # there may be more values than colors
    for color, group in zip(itertools.cycle(colors), groups):
        for name in group:
            dash_slot = uses[color] + styles.metric_index * len(group)
            looks[name] = Style(color, DASHES[dash_slot % len(DASHES)], MARKERS[uses[color] % len(MARKERS)])
            uses[color] += 1
    return looks


def _explain_missing_curve(cell: Cell, x: str, metric: str) -> str:
    if not cell.complete and all(len(run.history) < 2 for run in cell.plotted):
        return ", ".join(dict.fromkeys(run.status for run in cell.runs))
    return explain_missing_axis(cell, x) or f"no {format_label(metric)}"


def _draw_guides(axes: Axes, cell_curves: Sequence[tuple[Cell, Curve]], styles: Styles, x: str) -> None:
    """A thin dotted line for each topology, in its color if it has one."""
    if axes.get_yscale() != "log":
        return
    guided = [(cell, line) for cell, line in cell_curves if has_guide(cell, line)]
    colors = {styles.topology(line.cell): styles(line.optimizer, line.cell).color for _, line in guided}
    for guide in build_guides(guided, x, styles.topology, lowest=axes.get_ylim()[0]):
        color = colors[guide.topology] if styles.color_dimension == "topology" else MUTED
        axes.plot(guide.x, guide.y, color=color, linestyle=GUIDE_DASH, linewidth=scale_line(0.9), zorder=1.5)
