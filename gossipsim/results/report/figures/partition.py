"""The data on each node: a heat map of nodes by classes, with the size of each node and its distance from all data.

One figure per distinct partition of a task, ``plots/<task>/partition_<cell>``. For each task and cell, the first seed
with a result is shown.
"""

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.colors import LinearSegmentedColormap, Normalize
from matplotlib.figure import Figure
from matplotlib.ticker import FixedLocator
from numpy.typing import NDArray

from gossipsim.results.cells import Run
from gossipsim.results.report.labels import format_range
from gossipsim.results.report.provenance import format_count
from gossipsim.results.report.style import PALETTE
from gossipsim.results.study import Study
from gossipsim.utils.containers import group_by

# Drawn; the counts of all are in the summaries of their runs.
MAX_PARTITIONS = 16
MAX_NODES = 2000

# Inches, as in the other figures; the rows get lower where there are many nodes.
_WIDTH, _LEFT, _RIGHT, _TOP = 3.5, 0.45, 0.1, 0.08
_SIDE, _GAP = 0.55, 0.1
_AXIS, _BAR, _BAR_LABEL = 0.36, 0.07, 0.22
_ROW, _MIN_ROWS, _MAX_TALL_ROWS = 0.15, 6, 24
_PIXEL = 1 / 144  # of the PNG
_PLURALS = {"class": "classes", "group": "groups"}
_DIGIT_WIDTH = 0.045  # in a written count

_COUNT_COLORS = LinearSegmentedColormap.from_list("counts", ["#d5e7f3", "#6aaed6", PALETTE[0], "#002b49"])


@dataclass(frozen=True)
class Placement:
    """The samples of a task on the nodes.

    Attributes:
        cells: cells with this partition; [] if all cells of the task have it.
        kind: meaning of the columns, "class" or "group".
        counts: (nodes, columns); None, like `distances`, for data without classes or groups.
    """

    task: str
    cells: list[str]
    seed: int
    sizes: list[int]
    split: dict[str, int]
    counts: list[list[int]] | None
    distances: list[float] | None
    png: Path
    kind: str = "class"

    @property
    def title(self) -> str:
        cells = f": {'; '.join(self.cells)}" if self.cells else ""
        return f"{self.task}{cells} (seed {self.seed})"

    def facts(self) -> dict[str, str]:
        """The statistics in words."""
        facts = {"nodes": f"{len(self.sizes)}", "samples of a node": format_range(self.sizes)}
        if self.counts and self.distances:
            class_counts = [sum(count > 0 for count in row) for row in self.counts]
            facts[f"{_PLURALS[self.kind]} of a node"] = format_range(class_counts)
            farthest = int(np.argmax(self.distances))
            facts["total-variation distance"] = (
                f"mean {np.mean(self.distances):.3f}, largest {self.distances[farthest]:.3f} (node {farthest})"
            )
        return facts


def collect_placements(results: Study) -> list[Placement]:
    """One entry per distinct partition, in the order of the runs."""
    with_shards = [run for run in results.runs if run.summary.get("shard_sizes")]
    by_cell = group_by(with_shards, lambda run: (run.labels["task"], run.labels["cell"]))
    partitions = group_by((runs[0] for runs in by_cell.values()), _serialize_partition)
    tasks = [runs[0].labels["task"] for runs in partitions.values()]
    distinct = []
    for identity, runs in partitions.items():
        task, seed, sizes, split, kind, counts, distances = json.loads(identity)
        cells = [run.labels["cell"] for run in runs] if tasks.count(task) > 1 else []
        task_folder, _, _, cell_folder, _ = runs[0].directory.relative_to(results.directory / "runs").parts
        name = f"partition_{cell_folder}" if cells and cells[0] else "partition"
        png = results.directory / "plots" / task_folder / f"{name}.png"
        distinct.append(Placement(task, cells, seed, sizes, split or {}, counts, distances, png, kind))
    return distinct


def _serialize_partition(run: Run) -> str:
    """Task, seed, sizes, split, and the samples of each class (or group, if nodes own groups) on each node."""
    summary = run.summary
    counts = ["class", summary.get("class_histogram"), summary.get("total_variation")]
    if groups := summary.get("groups"):
        counts = ["group", groups["histogram"], groups["total_variation"]]
    return json.dumps([run.labels["task"], run.seed, summary["shard_sizes"], summary.get("split"), *counts])


def select_drawable(partitions: list[Placement]) -> list[Placement]:
    """Partitions with a figure: those with classes or groups, up to a maximum number."""
    with_classes = [
        placement
        for placement in partitions
        if placement.counts and placement.distances and len(placement.sizes) <= MAX_NODES
    ]
    return with_classes[:MAX_PARTITIONS]


def draw_heat_map(placement: Placement) -> Figure:
    """Nodes (rows) by classes or groups (columns), the darker the more samples; then sizes and distances."""
    counts = np.array(placement.counts)
    nodes, classes = counts.shape
    plot_height = _compute_plot_height(nodes)
    below = _AXIS + _BAR + _BAR_LABEL
    height = _TOP + plot_height + below
    figure = Figure(figsize=(_WIDTH, height))
    FigureCanvasAgg(figure)
    map_width = _WIDTH - _LEFT - _RIGHT - 2 * (_SIDE + _GAP)

    def panel(left: float, width: float, bottom: float, tall: float) -> Axes:
        return figure.add_axes((left / _WIDTH, bottom / height, width / _WIDTH, tall / height))

    heat = panel(_LEFT, map_width, below, plot_height)
    heat.set_xlabel(placement.kind, labelpad=1)
    _draw_counts(heat, counts, numbers=_numbers_fit(counts, map_width / classes))
    heat.set_ylabel("node")
    heat.yaxis.set_label_coords(-0.33 / map_width, 0.5)
    first = _LEFT + map_width + _GAP
    _draw_side(panel(first, _SIDE, below, plot_height), placement.sizes, "samples", max(placement.sizes))
    distances = placement.distances or []
    _draw_side(panel(first + _SIDE + _GAP, _SIDE, below, plot_height), distances, "TV", 1)
    _draw_scale(panel(_LEFT, map_width, below - _AXIS - _BAR, _BAR), int(counts.max()))
    return figure


def _format_common_label(cells: list[str]) -> str:
    """The common part of the cells' labels, or all labels if there is none."""
    parts = [cell.split(", ") for cell in cells]
    common = [part for part in parts[0] if all(part in other for other in parts)] if parts else []
    return ", ".join(common) or "; ".join(filter(None, cells))


def format_caption(placement: Placement) -> str:
    """The caption of the heat map."""
    facts = placement.facts()
    source = ", ".join(filter(None, (placement.task, _format_common_label(placement.cells))))
    return (
        f"{source}, seed {placement.seed}: {format_count(len(placement.sizes), 'node')} with "
        f"{facts['samples of a node']} samples. TV: total-variation distance between a node's {placement.kind} "
        f"proportions and those of all, {facts['total-variation distance']}. Lines: means."
    )


def _compute_plot_height(nodes: int) -> float:
    """Rows of a full height while they are few; then of whole pixels, so that every node is seen."""
    if nodes <= _MAX_TALL_ROWS:
        return _ROW * max(nodes, _MIN_ROWS)
    return nodes * _PIXEL * math.ceil(_ROW * _MAX_TALL_ROWS / (nodes * _PIXEL))


def _numbers_fit(counts: NDArray[np.int64], cell: float) -> bool:
    return len(counts) <= _MAX_TALL_ROWS and len(str(counts.max())) * _DIGIT_WIDTH <= cell


def _draw_counts(axes: Axes, counts: NDArray[np.int64], *, numbers: bool) -> None:
    nodes, classes = counts.shape
    colors = _COUNT_COLORS(Normalize(vmin=1, vmax=max(int(counts.max()), 2))(counts))
    colors[counts == 0] = (1, 1, 1, 1)
    axes.imshow(colors, aspect="auto", interpolation="nearest")
    axes.xaxis.set_major_locator(FixedLocator(_choose_ticks(classes, 16)))
    axes.yaxis.set_major_locator(FixedLocator(_choose_ticks(nodes, _MAX_TALL_ROWS)))
    axes.tick_params(length=2)
    axes.spines[["top", "right"]].set_visible(True)
    if not numbers:
        return
    dark = counts > 0.4 * counts.max()
    for node, column in zip(*np.nonzero(counts), strict=True):
        color = "white" if dark[node, column] else "#1d2430"
        axes.text(column, node, str(counts[node, column]), size=5, color=color, ha="center", va="center_baseline")


def _choose_ticks(count: int, all_up_to: int) -> range:
    """Which rows or columns have their number at the axis: all, or about ten at round numbers."""
    if count <= all_up_to:
        return range(count)
    power = 10 ** (len(str(count // 10)) - 1)
    step = next(step for step in (power, 2 * power, 5 * power, 10 * power) if count / step <= 12)
    return range(0, count, step)


def _draw_side(axes: Axes, values: Sequence[float], label: str, maximum: float) -> None:
    """A bar per node, in the rows of the heat map, and the mean as a line."""
    axes.stairs(values, np.arange(len(values) + 1) - 0.5, orientation="horizontal", fill=True, color="#9aa6b5")
    axes.axvline(float(np.mean(values)), color=PALETTE[1], linewidth=0.8)
    axes.set_xlim(0, 1.02 * maximum)
    axes.set_ylim(len(values) - 0.5, -0.5)
    _set_end_ticks(axes, 0, maximum)
    axes.set_xlabel(label, labelpad=1)


def _draw_scale(axes: Axes, max_count: int) -> None:
    """The color scale; white means no samples."""
    axes.imshow(_COUNT_COLORS(np.linspace(0, 1, 256))[None, :], aspect="auto", extent=(1, max(max_count, 2), 0, 1))
    _set_end_ticks(axes, 1, max(max_count, 2))
    axes.set_xlabel("samples (white: none)", labelpad=-6, fontsize=7)


def _set_end_ticks(axes: Axes, low: float, high: float) -> None:
    """Ticks at both ends only, their labels inside, so that those of two panels stay apart."""
    axes.set_yticks([])
    axes.set_xticks([low, high])
    axes.tick_params(length=2)
    left, right = axes.get_xticklabels()
    left.set_horizontalalignment("left")
    right.set_horizontalalignment("right")
