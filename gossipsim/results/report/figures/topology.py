"""Draws networks: for ``gossipsim topology NAME --plot f.png``, and ``plots/topology_<name>`` of an experiment.

For large graphs, the adjacency matrix is drawn. In an experiment, nodes are colored by the distance of their parameters
to the mean at the end of a run, else by the total variation between their class distribution and that of all data, else
by their degree.
"""

import json
import math
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.collections import PathCollection, PolyCollection
from matplotlib.colors import Normalize, to_rgba_array
from matplotlib.figure import Figure
from matplotlib.path import Path as Outline

from gossipsim.results.cells import Run
from gossipsim.results.files import safe_name, unique_names
from gossipsim.results.metrics import is_finite
from gossipsim.results.report.composition import get_topology_spec
from gossipsim.results.report.figures.saving import Plot, save_plot
from gossipsim.results.report.figures.settings import configure_matplotlib
from gossipsim.results.report.graphs import Drawing, lay_out_circle, summary_to_graph
from gossipsim.results.report.provenance import Provenance
from gossipsim.results.report.style import PALETTE
from gossipsim.results.study import Study
from gossipsim.spec.config.names import format_phases, format_spec

FORMATS = (".png", ".pdf", ".svg")
MAX_ROUNDS = 8
APERIODIC_ROUNDS = 4  # shown of a topology that never repeats
_MAX_LABELED_NODES = 40  # largest graph with numbered nodes
_MIN_LABELED_RADIUS = 3.5  # smallest radius of a numbered node, in points
_MAX_LAYOUT_NODES = 1000  # larger graphs are shown as an adjacency matrix
_ADJACENCY_BINS = 250  # rows of the picture of an adjacency matrix
_SIDE = 4.2  # inches, of a square picture
_DPI = 144
_COLUMN = 3.5  # inches
_CAPTION_LETTERS = 60  # of a line of the caption
SHADES = mpl.colormaps["viridis_r"]  # works in grayscale and for color-blind readers
_INK, _EDGE = "#1d2430", "#777777"
_LUMINANCE = np.array([0.299, 0.587, 0.114])


def check_format(path: Path) -> None:
    """Raises ValueError unless the file name ends in a supported format."""
    if path.suffix.lower() not in FORMATS:
        actual = f"{path.suffix!r} of {path.name}" if path.suffix else f"{path.name}, which has no ending"
        raise ValueError(f"--plot: the file must end in {', '.join(FORMATS)}, got {actual}")


def draw_topology(path: Path, graphs: Sequence[Any], properties: Mapping[str, Any]) -> None:
    """Draws graphs (networkx, nodes 0..n-1), one for each round; several are numbered.

    Args:
        path: a file that ends in one of `FORMATS`.
        graphs: one for a static topology, else those of the rounds to show, in order.
        properties: properties of the network, for the caption.

    Raises:
        ValueError: for an unsupported format, or if the file cannot be written.
    """
    check_format(path)
    text = format_caption(properties, rounds_shown=len(graphs))
    with mpl.rc_context():
        configure_matplotlib([text], **{"svg.hashsalt": "gossipsim"})
        figure = _draw_rounds(graphs, text)
        undated: dict[str, Any] = {".png": {}, ".pdf": {"CreationDate": None}, ".svg": {"Date": None}}
        try:
            figure.savefig(path, dpi=_DPI, metadata={"Title": text.splitlines()[0], **undated[path.suffix.lower()]})
        except OSError as error:
            raise ValueError(f"--plot: cannot write {path}: {error.strerror}") from error


@dataclass(frozen=True)
class NodeColors:
    """A number for each node, its label, and the run that it is from."""

    label: str
    values: list[float]
    source: str


def draw_network(graph: Any, colors: NodeColors) -> Figure:
    """One graph of column width, with a color bar for its nodes."""
    drawing = Drawing.from_graph(graph)
    plot = float(np.clip(_COLUMN / _compute_aspect(drawing), 1.0, 2.9))
    below = 0.55
    height = 0.05 + plot + below
    figure = Figure(figsize=(_COLUMN, height))
    FigureCanvasAgg(figure)
    axes = figure.add_axes((0.02, below / height, 0.96, plot / height))
    low, high = min(colors.values), max(colors.values)
    scale = Normalize(low, high if high > low else low + (abs(low) or 1.0))
    GraphArtists(axes, drawing).paint(np.asarray(SHADES(scale(colors.values))))
    bar = figure.add_axes((0.2, (below - 0.17) / height, 0.6, 0.08 / height))
    if high > low:
        bar.imshow(np.linspace(0, 1, 256)[None, :], cmap=SHADES, aspect="auto", extent=(0, 1, 0, 1))
    else:
        bar.set_facecolor(SHADES(0.0))
    bar.set_yticks([])
    ticks = (0, 1) if high > low else (0.5,)
    bar.set_xticks(ticks, [f"{value:.3g}" for value in (low, high)[: len(ticks)]])
    bar.tick_params(length=2)
    bar.set_xlabel(colors.label, fontsize=7, labelpad=1)
    return figure


def format_caption(properties: Mapping[str, Any], rounds_shown: int | None) -> str:
    """Name and size, mixing speed, and for time-varying topologies which rounds are shown (None: all), a line each."""
    edges = properties["edges"]
    noun = ("arc" if properties["directed"] else "edge") + ("" if edges == 1 else "s")
    expected = "expected_slem" in properties
    slem = round(properties["expected_slem" if expected else "slem"], 12)  # of the exact mean rounding leaves a little
    lines = [
        f"{properties['name']} · n = {properties['nodes']} · {edges} {noun}",
        f"{'expected ' if expected else ''}slem {slem:.4g} · spectral gap {1 - slem:.4g}",
    ]
    if "phases" in properties:
        lines += textwrap.wrap(format_phases(properties["phases"]), _CAPTION_LETTERS, max_lines=3)
    elif properties["time_varying"]:
        period = properties["period"]
        rounds = "never repeats" if period is None else f"period of {period} rounds"
        if properties.get("exact_after") is not None:
            rounds += f" · exact mean after {properties['exact_after']}"
        lines.append(
            rounds if rounds_shown is None or rounds_shown == period else f"{rounds} · the first {rounds_shown} shown"
        )
    return "\n".join(lines)


def _draw_rounds(graphs: Sequence[Any], text: str) -> Figure:
    n, single = len(graphs[0]), len(graphs) == 1
    positions = None if single else lay_out_circle(n)  # the same positions in all rounds
    drawings = [Drawing.from_graph(graph, positions) for graph in graphs if n <= _MAX_LAYOUT_NODES]
    columns = len(graphs) if len(graphs) <= 4 else -(-len(graphs) // 2)
    rows = -(-len(graphs) // columns)
    stretch = math.sqrt(_compute_aspect(drawings[0])) if drawings else 1.0
    width, height = (stretch, 1 / stretch) if single else (0.6 * columns, 0.6 * rows)
    figure = Figure(figsize=(max(_SIDE * width, 3.0), _SIDE * height + 0.7), layout="constrained")
    FigureCanvasAgg(figure)
    for index, graph in enumerate(graphs):
        axes = figure.add_subplot(rows, columns, index + 1)
        if drawings:
            GraphArtists(axes, drawings[index]).paint(to_rgba_array([PALETTE[0]] * n))
        else:
            _draw_adjacency(axes, graph)
        if not single:
            axes.set_title(f"round {index}", fontsize=8)
    figure.supxlabel(text, fontsize=8)
    return figure


def _compute_aspect(drawing: Drawing) -> float:
    """Width divided by height of the space for a drawing."""
    wide, tall = drawing.extent
    return float(np.clip(wide / tall, 0.25, 4.0))


class GraphArtists:
    """Shows a drawing in matplotlib axes. Nodes carry their numbers if there is room."""

    def __init__(self, axes: Axes, drawing: Drawing) -> None:
        wide, tall = drawing.extent if len(drawing.nodes) > 1 else (1.0, 1.0)
        points = min(axes.bbox.width / wide, axes.bbox.height / tall) / 2 * 72 / axes.figure.dpi  # per unit of length
        axes.set(xlim=(-wide, wide), ylim=(-tall, tall), aspect="equal")
        axes.axis("off")
        curves = [Outline(line, [Outline.MOVETO, Outline.CURVE3, Outline.CURVE3]) for line in drawing.lines]
        lines = PathCollection(curves, facecolors="none", edgecolors=_EDGE, linewidths=0.8, alpha=drawing.opacity)
        heads = PolyCollection(list(drawing.heads), facecolors=_EDGE, linewidths=0)
        circles = [Outline.circle(tuple(center), drawing.radius) for center in drawing.nodes]
        size = drawing.radius * points
        self.dots = PathCollection(circles, edgecolors=_INK, linewidths=min(0.5, size / 15), zorder=2)
        for collection in (lines, heads, self.dots):
            axes.add_collection(collection, autolim=False)
        self.labels = [
            axes.text(x, y, str(node), size=1.1 * size, ha="center", va="center_baseline", zorder=3)
            for node, (x, y) in enumerate(
                drawing.nodes if len(circles) <= _MAX_LABELED_NODES and size >= _MIN_LABELED_RADIUS else []
            )
        ]

    def paint(self, colors: npt.NDArray[np.float64]) -> None:
        """Fills the nodes with RGBA colors, (n, 4), and keeps their numbers readable."""
        self.dots.set_facecolor(list(map(tuple, colors)))
        for label, luminance in zip(self.labels, colors[:, :3] @ _LUMINANCE, strict=False):
            label.set_color(_INK if luminance > 0.55 else "white")


def _draw_adjacency(axes: Axes, graph: Any) -> None:
    """The adjacency matrix, darker for more edges; a pixel stands for several neighboring nodes."""
    n = len(graph)
    ends = np.array(graph.edges, dtype=np.int64).reshape(-1, 2)
    if not graph.is_directed():
        ends = np.vstack([ends, ends[:, ::-1]])
    cells, _, _ = np.histogram2d(ends[:, 1], ends[:, 0], bins=_ADJACENCY_BINS, range=((0, n), (0, n)))
    axes.imshow(np.log1p(cells), cmap="Greys", extent=(0, n, n, 0), interpolation="nearest")
    axes.set_xlabel("sender" if graph.is_directed() else "node", fontsize=8)
    axes.set_ylabel("receiver" if graph.is_directed() else "node", fontsize=8)
    axes.tick_params(labelsize=7)


MAX_NETWORKS = 12
MAX_NODES = 300
MAX_READ_RUNS = 8  # runs whose nodes.jsonl is looked into


def draw_networks(results: Study, provenance: Provenance) -> Iterator[Plot]:
    """A figure for each distinct network that is small enough."""
    for name, runs in group_networks(results).items():
        run = runs[0]
        graph = summary_to_graph(int(run.summary["network"]["nodes"]), run.summary["graph"])
        colors = choose_node_colors(runs)
        facts = format_caption({**run.graph_properties, "name": name}, rounds_shown=None).replace("\n", " · ")
        note = f"{facts}. Colors: {colors.source}." if colors.source else f"{facts}."
        png = results.directory / "plots" / f"topology_{safe_name(name)}.png"
        plot = Plot("", "", "network", f"topology {name}", "", png, note)
        save_plot(draw_network(graph, colors), plot, provenance)
        yield plot


def group_networks(results: Study) -> dict[str, list[Run]]:
    """The complete runs of each distinct network, by the name of the network, with its size if names are shared."""
    groups: dict[str, list[Run]] = {}
    for run in results.runs:
        properties, graph = run.summary.get("network"), run.summary.get("graph")
        if (
            run.status == "complete"
            and not run.graph_replacement
            and properties
            and graph
            and 2 <= properties["nodes"] <= MAX_NODES
        ):
            groups.setdefault(json.dumps([graph, properties]), []).append(run)
    networks = list(groups.values())[:MAX_NETWORKS]
    short = [_name_network(runs[0]) for runs in networks]
    sized = [
        f"{name}, n={runs[0].summary['nodes']}" if short.count(name) > 1 else name
        for name, runs in zip(short, networks, strict=True)
    ]
    names = [name if safe == safe_name(name) else safe for name, safe in zip(sized, unique_names(sized), strict=True)]
    return dict(zip(names, networks, strict=True))


def _name_network(run: Run) -> str:
    return format_spec(get_topology_spec(run) or str(run.summary["network"]["name"]))


def choose_node_colors(runs: Sequence[Run]) -> NodeColors:
    """The values that color the nodes of a network, from the first run that has them.

    Class distributions are those of the run whose nodes differ most.
    """
    nodes = int(runs[0].summary["network"]["nodes"])
    for run in runs[:MAX_READ_RUNS]:
        frames = run.frames()
        distances = frames[-1].get("distance", []) if frames else []
        if len(distances) == nodes and all(map(is_finite, distances)) and max(distances) > 0:
            source = f"{run.labels['optimizer']}, {run.labels['cell']}, seed {run.seed}"
            return NodeColors(f"distance to the mean after step {frames[-1]['step']}", distances, source)
    with_classes = [run for run in runs if len(run.summary.get("total_variation") or ()) == nodes]
    if with_classes:
        run = max(with_classes, key=lambda run: max(run.summary["total_variation"]))
        return NodeColors("total variation of classes", run.summary["total_variation"], f"seed {run.seed}")
    degrees = [0.0] * nodes
    for u, v in runs[0].summary["graph"]["edges"]:
        degrees[u] += 1
        degrees[v] += 1
    return NodeColors("degree", degrees, "")
