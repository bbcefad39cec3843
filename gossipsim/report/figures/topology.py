"""Draws networks: for ``gossipsim topology NAME --plot f.png``, and ``plots/topology_<name>`` of an experiment.

For large graphs, the adjacency matrix is drawn. In an experiment, nodes are colored by the distance of their parameters
to the mean at the end of a run, else by the total variation between their class distribution and that of all data, else
by their degree.
"""

from __future__ import annotations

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

from gossipsim.config.names import phases_text
from gossipsim.report.figures.settings import Plot, save, set_up
from gossipsim.report.graphs import Drawing, circle, graph_of
from gossipsim.report.provenance import Provenance
from gossipsim.report.style import PALETTE, Styles
from gossipsim.results import Results, Run, is_finite, safe_name, unique_names

FORMATS = (".png", ".pdf", ".svg")
MOST_ROUNDS = 8
UNENDING_ROUNDS = 4  # shown of a topology that never repeats
_LABELLED = 40  # largest graph with numbered nodes
_LEGIBLE = 3.5  # smallest radius of a numbered node, in points
_PLACED = 1000  # larger graphs are shown as an adjacency matrix
_CELLS = 250  # rows of the picture of an adjacency matrix
_SIDE = 4.2  # inches, of a square picture
_DPI = 144
_COLUMN, _CAPTION = 3.5, 0.13  # inches
_CHARACTERS = 60  # of a line of the caption
SHADES = mpl.colormaps["viridis_r"]  # works in grayscale and for color-blind readers
_INK, _EDGE = "#1d2430", "#777777"
_LUMINANCE = np.array([0.299, 0.587, 0.114])


def check_format(path: Path) -> None:
    """Raises ValueError unless the file name ends in a supported format."""
    if path.suffix.lower() not in FORMATS:
        found = f"{path.suffix!r} of {path.name}" if path.suffix else f"{path.name}, which has no ending"
        raise ValueError(f"--plot: the file must end in {', '.join(FORMATS)}, got {found}")


def draw_topology(path: Path, graphs: Sequence[Any], certificate: Mapping[str, Any]) -> None:
    """Draws graphs (networkx, nodes 0..n-1), one for each round; several are numbered.

    Args:
        path: a file that ends in one of `FORMATS`.
        graphs: one for a static topology, else those of the rounds to show, in order.
        certificate: properties of the network, for the caption.

    Raises:
        ValueError: for an unsupported format, or if the file cannot be written.
    """
    check_format(path)
    text = caption(certificate, shown=len(graphs))
    with mpl.rc_context():
        set_up([text], **{"svg.hashsalt": "gossipsim"})
        figure = _figure(graphs, text)
        undated: dict[str, Any] = {".png": {}, ".pdf": {"CreationDate": None}, ".svg": {"Date": None}}
        try:
            figure.savefig(path, dpi=_DPI, metadata={"Title": text.splitlines()[0], **undated[path.suffix.lower()]})
        except OSError as error:
            raise ValueError(f"--plot: cannot write {path}: {error.strerror}") from error


@dataclass(frozen=True)
class NodeColours:
    """A number for each node, its label, and the run that it is from."""

    label: str
    values: list[float]
    of: str


def picture(graph: Any, certificate: Mapping[str, Any], colours: NodeColours, *, name: str) -> Figure:
    """One graph of column width, with a color bar for its nodes and its properties below."""
    lines = textwrap.wrap(colours.of, _CHARACTERS) + caption({**certificate, "name": name}, shown=None).splitlines()
    drawing = Drawing.of(graph)
    plot = float(np.clip(_COLUMN / _aspect(drawing), 1.0, 2.9))
    below = 0.62 + _CAPTION * len(lines)
    height = 0.05 + plot + below
    figure = Figure(figsize=(_COLUMN, height))
    FigureCanvasAgg(figure)
    axes = figure.add_axes((0.02, below / height, 0.96, plot / height))
    low, high = min(colours.values), max(colours.values)
    scale = Normalize(low, high if high > low else low + (abs(low) or 1.0))
    GraphArtists(axes, drawing).paint(np.asarray(SHADES(scale(colours.values))))
    bar = figure.add_axes((0.2, (below - 0.17) / height, 0.6, 0.08 / height))
    if high > low:
        bar.imshow(np.linspace(0, 1, 256)[None, :], cmap=SHADES, aspect="auto", extent=(0, 1, 0, 1))
    else:
        bar.set_facecolor(SHADES(0.0))
    bar.set_yticks([])
    ticks = (0, 1) if high > low else (0.5,)
    bar.set_xticks(ticks, [f"{value:.3g}" for value in (low, high)[: len(ticks)]])
    bar.tick_params(length=2)
    bar.set_xlabel(colours.label, fontsize=7, labelpad=1)
    figure.text(0.5, 0.06 / height, "\n".join(lines), fontsize=7, color="#444444", ha="center", va="bottom")
    return figure


def caption(certificate: Mapping[str, Any], shown: int | None) -> str:
    """Name and size, mixing speed, and for time-varying topologies which rounds are shown (None: all), a line each."""
    edges = certificate["edges"]
    noun = ("arc" if certificate["directed"] else "edge") + ("" if edges == 1 else "s")
    expected = "expected_slem" in certificate
    slem = round(certificate["expected_slem" if expected else "slem"], 12)  # of the exact mean rounding leaves a little
    lines = [
        f"{certificate['name']} · n = {certificate['nodes']} · {edges} {noun}",
        f"{'expected ' if expected else ''}slem {slem:.4g} · spectral gap {1 - slem:.4g}",
    ]
    if "phases" in certificate:
        lines += textwrap.wrap(phases_text(certificate["phases"]), _CHARACTERS, max_lines=3)
    elif certificate["time_varying"]:
        period = certificate["period"]
        rounds = "never repeats" if period is None else f"period of {period} rounds"
        if certificate.get("exact_after") is not None:
            rounds += f" · exact mean after {certificate['exact_after']}"
        lines.append(rounds if shown is None or shown == period else f"{rounds} · the first {shown} shown")
    return "\n".join(lines)


def _figure(graphs: Sequence[Any], text: str) -> Figure:
    n, single = len(graphs[0]), len(graphs) == 1
    at = None if single else circle(n)  # the same positions in all rounds
    drawings = [Drawing.of(graph, at) for graph in graphs if n <= _PLACED]
    columns = len(graphs) if len(graphs) <= 4 else -(-len(graphs) // 2)
    rows = -(-len(graphs) // columns)
    stretch = math.sqrt(_aspect(drawings[0])) if drawings else 1.0
    width, height = (stretch, 1 / stretch) if single else (0.6 * columns, 0.6 * rows)
    figure = Figure(figsize=(max(_SIDE * width, 3.0), _SIDE * height + 0.7), layout="constrained")
    FigureCanvasAgg(figure)
    for number, graph in enumerate(graphs):
        axes = figure.add_subplot(rows, columns, number + 1)
        if drawings:
            GraphArtists(axes, drawings[number]).paint(to_rgba_array([PALETTE[0]] * n))
        else:
            _draw_adjacency(axes, graph)
        if not single:
            axes.set_title(f"round {number}", fontsize=8)
    figure.supxlabel(text, fontsize=8)
    return figure


def _aspect(drawing: Drawing) -> float:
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
            for node, (x, y) in enumerate(drawing.nodes if len(circles) <= _LABELLED and size >= _LEGIBLE else [])
        ]

    def paint(self, colors: npt.NDArray[Any]) -> None:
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
    cells, _, _ = np.histogram2d(ends[:, 1], ends[:, 0], bins=_CELLS, range=((0, n), (0, n)))
    axes.imshow(np.log1p(cells), cmap="Greys", extent=(0, n, n, 0), interpolation="nearest")
    axes.set_xlabel("sender" if graph.is_directed() else "node", fontsize=8)
    axes.set_ylabel("receiver" if graph.is_directed() else "node", fontsize=8)
    axes.tick_params(labelsize=7)


MOST_NETWORKS = 12
MOST_NODES = 300
MOST_READ = 8  # runs whose nodes.jsonl is looked into


def draw_networks(results: Results, styles: Styles, provenance: Provenance) -> Iterator[Plot]:
    """A figure for each distinct network that is small enough."""
    for name, runs in networks(results, styles).items():
        run = runs[0]
        graph = graph_of(int(run.summary["network"]["nodes"]), run.summary["graph"])
        figure = picture(graph, run.summary["network"], node_colours(runs), name=name)
        png = results.directory / "plots" / f"topology_{safe_name(name)}.png"
        plot = Plot("", "", "network", f"topology {name}", "", png)
        save(figure, plot, provenance)
        yield plot


def networks(results: Results, styles: Styles) -> dict[str, list[Run]]:
    """The complete runs of each distinct network, by the name of the network, with its size if names are shared."""
    found: dict[str, list[Run]] = {}
    for run in results.runs:
        certificate, graph = run.summary.get("network"), run.summary.get("graph")
        if run.status == "complete" and certificate and graph and 2 <= certificate["nodes"] <= MOST_NODES:
            found.setdefault(json.dumps([graph, certificate]), []).append(run)
    chosen = list(found.values())[:MOST_NETWORKS]
    short = [_name(runs[0], styles) for runs in chosen]
    sized = [
        f"{name}, n={runs[0].summary['nodes']}" if short.count(name) > 1 else name
        for name, runs in zip(short, chosen, strict=True)
    ]
    names = [name if safe == safe_name(name) else safe for name, safe in zip(sized, unique_names(sized), strict=True)]
    return dict(zip(names, chosen, strict=True))


def _name(run: Run, styles: Styles) -> str:
    return styles.topology(run.labels["cell"]) or str(run.summary["network"]["name"]).rpartition(".")[2]


def node_colours(runs: Sequence[Run]) -> NodeColours:
    """The values that color the nodes of a network, from the first run that has them.

    Class distributions are those of the run whose nodes differ most.
    """
    nodes = int(runs[0].summary["network"]["nodes"])
    for run in runs[:MOST_READ]:
        frames = run.frames()
        distances = frames[-1].get("distance", []) if frames else []
        if len(distances) == nodes and all(map(is_finite, distances)) and max(distances) > 0:
            of = f"{run.labels['optimizer']}, seed {run.seed}"
            return NodeColours(f"distance to the mean after step {frames[-1]['step']}", distances, of)
    apart = [run for run in runs if len(run.summary.get("total_variation") or ()) == nodes]
    if apart:
        run = max(apart, key=lambda run: max(run.summary["total_variation"]))
        return NodeColours("total variation of classes", run.summary["total_variation"], f"seed {run.seed}")
    degrees = [0.0] * nodes
    for u, v in runs[0].summary["graph"]["edges"]:
        degrees[u] += 1
        degrees[v] += 1
    return NodeColours("degree", degrees, "")
