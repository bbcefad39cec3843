"""Final values over a property of the graph, such as its spectral gap.

Each cell is a point: the mean over its seeds, with a bar of one standard deviation. Its marker names the graph. A line
joins the graphs that share all other settings.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from numpy.typing import NDArray

from gossipsim.results.cells import Cell, clamp_rounding_error, label_metric
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.files import LABELS, safe_name
from gossipsim.results.metrics import format_label, is_finite
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.facets import Facets, choose_facets
from gossipsim.results.report.figures.axes import (
    compute_bars,
    nest_markers,
    place_zeros,
    scale_vertically,
    set_log_ticks,
    thin_ticks,
)
from gossipsim.results.report.figures.chart import Chart, format_call, render_chart
from gossipsim.results.report.figures.final_values import describe_seeds, prefers_log_axis
from gossipsim.results.report.figures.frame import MUTED
from gossipsim.results.report.figures.names import fit_names
from gossipsim.results.report.figures.remarks import LostSeeds, mark_lost_seeds
from gossipsim.results.report.figures.saving import Plot, save_plot
from gossipsim.results.report.figures.settings import scale_line, scale_marker
from gossipsim.results.report.provenance import Provenance
from gossipsim.results.report.scales import add_margin
from gossipsim.results.report.style import DASHES, Styles
from gossipsim.utils.containers import group_by


def draw_spectral_gap(
    directory: Path, cells: Sequence[Cell], styles: Styles, parts: Composition, provenance: Provenance, metric: str
) -> Iterator[Plot]:
    """The figure of a metric, if these cells of one task and model have several topologies."""
    chart = chart_spectral_gap(cells, styles, parts, metric)
    if chart is None:
        return
    x = "spectral_gap"
    labels = cells[0].labels
    title = f"final {label_metric(metric, chart.cells)} against the spectral gap"
    png = directory / f"final_{safe_name(metric)}_vs_{x}.png"
    call = format_call(metric, x=x, panels=list(chart.facets.paths))
    plot = Plot(labels["task"], labels["model"], "final", title, x, png, chart.caption, call=call)
    save_plot(render_chart(chart), plot, provenance)
    yield plot


def chart_spectral_gap(cells: Sequence[Cell], styles: Styles, parts: Composition, metric: str) -> Chart | None:
    """The chart with as few panels as its lines need; None without several topologies."""
    cells = select_drawable_cells(cells, metric, "spectral_gap")
    if len({styles.topology(cell.labels["cell"]) for cell in cells}) < 2:
        return None
    facets = choose_facets(cells, styles, parts, without=[TOPOLOGY], only_if_crowded=True)
    return chart_property(cells, facets, metric, "spectral_gap")


def chart_property(cells: Sequence[Cell], facets: Facets, metric: str, x: str) -> Chart:
    """The chart of the cells from :func:`select_drawable_cells`."""
    with_values = [cell for cell in cells if cell.values(metric)]
    draw = partial(_draw_over_property, cells=cells, facets=facets, metric=metric, x=x)
    return Chart(cells, facets, draw, _build_handles(cells, facets), notes=[describe_seeds(with_values, metric)])


def select_drawable_cells(cells: Sequence[Cell], metric: str, x: str) -> list[Cell]:
    """The cells that have finite values of both, or a graph and lost seeds; [] if no cell has values."""
    has_point = {id(cell) for cell in cells if _read_seeds(cell, metric, x).size}
    if not has_point:
        return []
    return [cell for cell in cells if id(cell) in has_point or (cell.is_biased(metric) and _read_positions(cell, x))]


def _read_positions(cell: Cell, x: str) -> list[float]:
    """The property of each seed's graph, even if the seed has diverged."""
    return [value for run in cell.runs if is_finite(value := run.value(x))]


def _list_lost_seeds(cells: Sequence[Cell], facets: Facets, metric: str, x: str) -> list[LostSeeds]:
    points = []
    for cell in cells:
        seeds = _read_seeds(cell, metric, x)
        lost = len(cell.runs) - len(seeds)
        if not lost:
            continue
        if seeds.size:
            position, mean = seeds.mean(axis=0)
        else:
            position = np.mean(_read_positions(cell, x))
            mean = None
        graph = facets.styles.topology(cell.labels["cell"])
        style = replace(facets.styles.of(cell), marker=facets.styles.mark_topology(graph))
        points.append(LostSeeds(cell, lost, graph, facets.get_title(cell), style, position, mean))
    return points


def _read_seeds(cell: Cell, metric: str, x: str) -> NDArray[np.float64]:
    """The point of each seed, (seeds, 2)."""
    positions = cell.values(x)
    values = cell.values(metric)
    points = np.array(
        [
            (positions[seed], clamp_rounding_error(values[seed], metric, cell.complete))
            for seed in values
            if seed in positions
        ]
    ).reshape(-1, 2)
    return np.compress(np.isfinite(points).all(axis=1), points, axis=0)


def _draw_over_property(panels: Mapping[str, Axes], cells: Sequence[Cell], facets: Facets, metric: str, x: str) -> None:
    """Draws each cell on the axes of its panel."""
    seeds = {id(cell): _read_seeds(cell, metric, x) for cell in cells}
    all_positions, all_values = np.concatenate(list(seeds.values())).T
    curves = [Curve("", "", np.ones_like(all_values), np.sort(all_values), None)]
    peers, indices = facets.styles.add_styled_peers(cells)
    selected = {id(peers[index]): cell for index, cell in zip(indices, cells, strict=True)}
    lost = _list_lost_seeds(cells, facets, metric, x)
    drawn = [cell for cell in cells if seeds[id(cell)].size]
    centers = [_summarize_seeds(seeds[id(cell)]) for cell in drawn]
    for axes in panels.values():
        _scale_positions(axes, np.append(all_positions, [point.x for point in lost]), x)
        scale_vertically(axes, [*curves, *centers], metric, cells, bands=True)
    for index, members in enumerate(_group_lines(peers, facets).values()):
        selected_cells = [selected[id(peer)] for peer in members if id(peer) in selected]
        for title, line in group_by(selected_cells, facets.get_title).items():
            means = sorted(tuple(seeds[id(cell)].mean(axis=0)) for cell in line if seeds[id(cell)].size)
            positions, values = np.reshape(means, (-1, 2)).T
            look: dict[str, Any] = {"color": _find_shared_color(members, facets.styles), "lw": scale_line(0.8)}
            panels[title].plot(positions, place_zeros(panels[title], values), linestyle=_pick_dash(index), **look)
    for cell, center in zip(drawn, centers, strict=True):
        axes = panels[facets.get_title(cell)]
        color = facets.styles.of(cell).color
        marker = facets.styles.mark_topology(facets.styles.topology(cell.labels["cell"]))
        bars = compute_bars(axes, center)
        sizes: dict[str, Any] = {"markersize": scale_marker(4.2), "elinewidth": scale_line(0.8)}
        axes.errorbar(center.x, place_zeros(axes, center.mean), bars, color=color, marker=marker, zorder=3, **sizes)
        positions, values = seeds[id(cell)].T
        axes.scatter(positions, place_zeros(axes, values), s=scale_marker(2) ** 2, color=color, linewidths=0, alpha=0.6)
    for axes in panels.values():
        nest_markers(axes)
    mark_lost_seeds(panels, lost, metric)


def _summarize_seeds(points: NDArray[np.float64]) -> Curve:
    position, mean = points.mean(axis=0, keepdims=True).T
    std = points[:, 1].std(ddof=1, keepdims=True) if len(points) > 1 else None
    return Curve("", "", position, mean, std)


def _scale_positions(axes: Axes, positions: NDArray[np.float64], x: str) -> None:
    axes.set_xlabel(format_label(x))
    low, high = float(positions.min()), float(positions.max())
    if not prefers_log_axis([low, high]):
        axes.set_xlim(add_margin(low, high))
        return
    axes.set_xscale("log")
    axes.set_xlim(*np.exp(add_margin(np.log(low), np.log(high))))
    set_log_ticks(axes.xaxis, *axes.get_xlim())
    thin_ticks(axes)


def _build_handles(cells: Sequence[Cell], facets: Facets) -> list[Line2D]:
    """The legend: the lines if there are several, then the markers of the graphs."""
    styles = facets.styles
    peers, indices = styles.add_styled_peers(cells)
    selected = {id(peers[index]) for index in indices}
    lines = _group_lines(peers, facets)
    by_graph = group_by(peers, lambda cell: styles.topology(cell.labels["cell"]))
    labels = fit_names([*lines, *by_graph])
    handles = []
    for index, (name, members) in enumerate(lines.items() if len(lines) > 1 else ()):
        if selected.isdisjoint(map(id, members)):
            continue
        color = _find_shared_color(members, styles)
        handles.append(Line2D([], [], color=color, linestyle=_pick_dash(index), linewidth=0.8, label=labels[name]))
    for name, members in by_graph.items():
        if selected.isdisjoint(map(id, members)):
            continue
        color = _find_shared_color(members, styles)
        marker = styles.mark_topology(name)
        handles.append(
            Line2D([], [], color=color, marker=marker, ms=scale_marker(4.2), linestyle="", label=labels[name])
        )
    return handles


def _group_lines(cells: Sequence[Cell], facets: Facets) -> dict[str, list[Cell]]:
    """The cells that differ only in their graph or their panel, by the name of their line."""
    rows = [
        {key: "" if key in facets.paths else cell.labels[key] for key in LABELS[:3]}
        | {"rest": facets.styles.rest(cell.labels["cell"])}
        for cell in cells
    ]
    differing = [key for key in rows[0] if len({row[key] for row in rows}) > 1]
    names = {id(cell): ", ".join(row[key] for key in differing) for cell, row in zip(cells, rows, strict=True)}
    lines = group_by(cells, lambda cell: names[id(cell)])
    return lines if len(lines) < len(cells) else {"": list(cells)}  # such as graphs that each have their own size


def _find_shared_color(cells: Sequence[Cell], styles: Styles) -> str:
    """The color that all these cells have, else gray."""
    colors = {styles.of(cell).color for cell in cells}
    return colors.pop() if len(colors) == 1 else MUTED


def _pick_dash(index: int) -> Any:
    return DASHES[index % len(DASHES)]
