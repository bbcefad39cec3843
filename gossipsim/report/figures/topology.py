"""Draws networks: for ``gossipsim topology NAME --plot f.png``, and ``plots/topology_<name>`` of an experiment.

The layout shows the structure: circulant graphs are circles, trees hang from their center, grids are grids; others are
arranged by springs from a fixed start. The same graph gives the same file. For large graphs, the adjacency matrix is
drawn. In an experiment, nodes are colored by the distance of their parameters to the mean at the end of a run, else by
the total variation between their class distribution and that of all data, else by their degree.
"""

from __future__ import annotations

import itertools
import json
import math
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib as mpl
import networkx as nx
import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.collections import LineCollection
from matplotlib.colors import Normalize
from matplotlib.figure import Figure
from matplotlib.patches import FancyArrowPatch

from gossipsim.config.names import phases_text
from gossipsim.report.figures.settings import Plot, save, set_up
from gossipsim.report.provenance import Provenance
from gossipsim.report.style import PALETTE, Styles
from gossipsim.results import Results, Run, is_finite, safe_name, unique_names

FORMATS = (".png", ".pdf", ".svg")
MOST_ROUNDS = 8
UNENDING_ROUNDS = 4  # shown of a topology that never repeats
_LABELLED = 40  # nodes, at most, that have their number on them
_PLACED = 1000  # nodes, at most, that have a place each
_CELLS = 250  # rows of the picture of an adjacency matrix
_ARROWS = 500  # arcs, at most, that have a head
_BEND = 0.25
_LINE = 20  # nodes of a path in one line
_SIDE = 4.2  # inches, of a square picture
_DPI = 144
_COLUMN, _CAPTION = 3.5, 0.13  # inches
_CHARACTERS = 60  # of a line of the caption
SHADES = mpl.colormaps["viridis_r"]  # works in grayscale and for color-blind readers
_LUMINANCE = np.array([0.299, 0.587, 0.114])

Places = npt.NDArray[np.float64]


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


def graph_of(nodes: int, stored: Mapping[str, Any]) -> Any:
    """The graph in a summary: nodes 0..n-1, including isolated ones."""
    graph: Any = nx.DiGraph() if stored["directed"] else nx.Graph()
    graph.add_nodes_from(range(nodes))
    graph.add_edges_from(map(tuple, stored["edges"]))
    return graph


def picture(graph: Any, certificate: Mapping[str, Any], colours: NodeColours, *, name: str) -> Figure:
    """One graph of column width, with a color bar for its nodes and its properties below."""
    lines = textwrap.wrap(colours.of, _CHARACTERS) + caption({**certificate, "name": name}, shown=None).splitlines()
    at = places(graph)
    wide, tall = np.maximum(np.ptp(at, axis=0), 0.25 * np.ptp(at))
    plot = float(np.clip(_COLUMN * tall / wide, 1.0, 2.9))
    below = 0.62 + _CAPTION * len(lines)
    height = 0.05 + plot + below
    figure = Figure(figsize=(_COLUMN, height))
    FigureCanvasAgg(figure)
    axes = figure.add_axes((0.02, below / height, 0.96, plot / height))
    axes.axis("off")
    low, high = min(colours.values), max(colours.values)
    scale = Normalize(low, high if high > low else low + (abs(low) or 1.0))
    _draw(axes, graph, at, 7.0, shades=np.asarray(SHADES(scale(colours.values))))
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
    large = len(graphs[0]) > _PLACED
    if len(graphs) == 1:
        at = _circle(4) if large else places(graphs[0])
        width, height = np.maximum(np.ptp(at, axis=0), 0.25 * np.ptp(at)) if len(at) > 1 else (1.0, 1.0)
        shape, size = (1, 1), _SIDE * np.sqrt([width / height, height / width])
    else:
        at = _circle(len(graphs[0]))  # the same positions in all rounds
        columns = len(graphs) if len(graphs) <= 4 else -(-len(graphs) // 2)
        shape = (-(-len(graphs) // columns), columns)
        size = 0.6 * _SIDE * np.array([columns, shape[0]])
    figure = Figure(figsize=(max(size[0], 3.0), size[1] + 0.7), layout="constrained")
    FigureCanvasAgg(figure)
    for number, axes in enumerate(figure.subplots(*shape, squeeze=False).ravel()):
        if large and number < len(graphs):
            _draw_adjacency(axes, graphs[number])
            continue
        axes.axis("off")
        if number < len(graphs):
            _draw(axes, graphs[number], at, largest=7.0 if len(graphs) == 1 else 5.0)
        if 1 < len(graphs) > number:
            axes.set_title(f"round {number}", fontsize=8)
    figure.supxlabel(text, fontsize=8)
    return figure


def _draw(axes: Axes, graph: Any, at: Places, largest: float, shades: npt.NDArray[Any] | None = None) -> None:
    n = len(graph)
    radius = min(largest, 6.6 * largest / math.sqrt(n)) if n > _LABELLED else largest  # points
    draw_edges(axes, graph, at, radius)
    plain: dict[str, Any] = {"color": PALETTE[0], "linewidths": 0}
    look: dict[str, Any] = plain if shades is None else {"color": shades, "linewidths": 0.4, "edgecolors": "#444444"}
    axes.scatter(at[:, 0], at[:, 1], s=(2 * radius) ** 2, zorder=2, **look)
    if n <= _LABELLED:
        for node, (x, y) in enumerate(at):
            light = shades is not None and bool(is_light(shades[node]))
            colour = "#1d2430" if light else "white"
            axes.text(x, y, str(node), color=colour, size=radius * 0.95, ha="center", va="center_baseline", zorder=3)
    axes.margins(0.08)
    axes.set_aspect("equal", adjustable="datalim")


def is_light(shades: npt.NDArray[Any]) -> npt.NDArray[np.bool_]:
    """Whether text on these colors (..., 4) has to be dark."""
    return np.asarray(shades[..., :3] @ _LUMINANCE > 0.55)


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


class Edge(NamedTuple):
    """A line from node `start` to node `end`. `bend` is the offset of its control point, as a part of its length."""

    start: int
    end: int
    one_way: bool
    bend: float


def edges_of(graph: Any, at: Places, most_arrows: int = _ARROWS) -> list[Edge]:
    """The lines of a graph in figures, animations and the report: one for each pair of neighbors.

    Lines bend around the nodes in their way. More than `most_arrows` lines have neither bends nor arrows.
    """
    pairs = [(u, v) for u, v in graph.edges if u < v or not graph.is_directed() or not graph.has_edge(v, u)]
    if len(pairs) > most_arrows:
        return [Edge(u, v, False, 0.0) for u, v in pairs]
    return [Edge(u, v, not graph.has_edge(v, u), _BEND if _runs_through_a_node(at, u, v) else 0.0) for u, v in pairs]


def draw_edges(axes: Axes, graph: Any, at: Places, radius: float) -> None:
    """Draws the lines of a graph between nodes of this radius, in points."""
    edges = edges_of(graph, at)
    faint = min(1.0, max(0.15, 150 / max(len(edges), 1)))
    straight = []
    for u, v, one_way, bend in edges:
        if not one_way and not bend:
            straight.append((at[u], at[v]))
            continue
        arrow = FancyArrowPatch(
            tuple(at[u]),
            tuple(at[v]),
            arrowstyle="-|>" if one_way else "-",
            connectionstyle=f"arc3,rad={bend}",
            mutation_scale=radius * 1.3,
            shrinkA=radius,
            shrinkB=radius,
            color="#777777",
            alpha=max(faint, 0.4),
            linewidth=0.8,
            zorder=1,
        )
        axes.add_patch(arrow)
    axes.add_collection(LineCollection(straight, colors="#777777", linewidths=0.8, alpha=faint, zorder=1))


def _runs_through_a_node(at: Places, u: int, v: int) -> bool:
    """Whether a straight line from u to v meets another node, so that the edge has to be bent."""
    along, to_others = at[v] - at[u], at - at[u]
    length = float(np.hypot(*along)) or 1.0
    share = to_others @ along / length**2
    beside = np.abs(to_others @ np.array([-along[1], along[0]])) / length
    between = (share > 1e-6) & (share < 1 - 1e-6) & (beside < 1e-6 * max(length, 1.0))
    return bool(between.any())


def places(graph: Any) -> Places:
    """Positions of the nodes 0..n-1 of a graph, (n, 2)."""
    n = len(graph)
    if n < 3 or _is_circulant(graph):
        return _circle(n)
    lattice = _lattice(graph)
    if lattice is not None:
        return lattice
    if not graph.is_directed() and nx.is_tree(graph):
        return _tree(graph)
    if not graph.is_directed() and n == 1 << (n.bit_length() - 1) and _same(graph, _hypercube_edges(n)):
        return _projection(n.bit_length() - 1)
    connected = nx.is_connected(graph.to_undirected())
    start = nx.kamada_kawai_layout(graph.to_undirected()) if connected and n <= 150 else None
    spread = nx.spring_layout(graph, pos=start, seed=0, iterations=30 if start else 200)
    return _lying(np.array([spread[node] for node in range(n)]))


def _lying(at: Places) -> Places:
    """Turned so that what is long lies down, node 0 to the left and below."""
    centred = at - at.mean(axis=0)
    _, axes = np.linalg.eigh(centred.T @ centred)
    turned = centred @ axes[:, ::-1]
    return np.asarray(turned * np.where(turned[0] > 0, -1, 1))


def _circle(n: int) -> Places:
    """Node 0 on top, the others clockwise."""
    angles = np.pi / 2 - 2 * np.pi * np.arange(n) / n
    return np.column_stack([np.cos(angles), np.sin(angles)]) if n > 1 else np.zeros((1, 2))


def _is_circulant(graph: Any) -> bool:
    """Whether shifting all nodes by one leaves the graph unchanged."""
    n = len(graph)
    return all(graph.has_edge((u + 1) % n, (v + 1) % n) for u, v in graph.edges)


def _projection(dimension: int) -> Places:
    """A hypercube: each bit of a node's number goes its own way, some a little further so that no two nodes meet."""
    bits = np.arange(1 << dimension)[:, None] >> np.arange(dimension) & 1
    angles = np.pi * (np.arange(dimension) + 0.5) / dimension
    lengths = 1 + (0.0 if dimension in (2, 4) else 0.2) * np.arange(dimension)
    return np.asarray(bits @ (lengths[:, None] * np.column_stack([np.cos(angles), np.sin(angles)])))


def _same(graph: Any, edges: set[tuple[int, int]]) -> bool:
    return {(min(edge), max(edge)) for edge in graph.edges} == edges


def _hypercube_edges(n: int) -> set[tuple[int, int]]:
    return {(i, i | 1 << k) for i in range(n) for k in range(n.bit_length() - 1) if not i >> k & 1}


def _lattice(graph: Any) -> Places | None:
    """Rows and columns, if it is a grid or a torus with nodes counted row by row."""
    n = len(graph)
    for rows in (rows for rows in range(2, math.isqrt(n) + 1) if n % rows == 0):
        columns = n // rows
        for wrap in (False, True):
            made = nx.grid_2d_graph(rows, columns, periodic=wrap)
            edges = {(r * columns + c, s * columns + d) for (r, c), (s, d) in made.edges}
            if not graph.is_directed() and _same(graph, {(min(edge), max(edge)) for edge in edges}):
                return np.array([(c, -r) for r in range(rows) for c in range(columns)], dtype=float)
    return None


def _tree(graph: Any) -> Places:
    """Paths from left to right, as spines with leaves; a hub in the middle; other trees from their middle down."""
    n, at = len(graph), np.zeros((len(graph), 2))
    hub = max(graph, key=graph.degree)
    if graph.degree[hub] == 2:
        width = n if n <= _LINE else math.ceil(math.sqrt(2 * n))
        for place, node in enumerate(_along(graph)):
            row, column = divmod(place, width)
            at[node] = (column if row % 2 == 0 else width - 1 - column), -row
        return at
    if graph.degree[hub] == n - 1:
        at[[node for node in graph if node != hub]] = _circle(n - 1)
        return at
    spine = graph.subgraph(node for node in graph if graph.degree[node] > 1)
    if max(dict(spine.degree).values()) <= 2:
        for x, node in enumerate(_along(spine)):
            at[node] = x, 0
            leaves = [leaf for leaf in graph[node] if graph.degree[leaf] == 1]
            for number, leaf in enumerate(leaves):
                at[leaf] = x + 0.5 * (number // 2) / max(1, len(leaves) // 2), (1, -1)[(x + number) % 2]
        return at
    return _levels(graph)


def _along(path: Any) -> list[int]:
    """The nodes of a path from one end to the other."""
    return list(nx.dfs_preorder_nodes(path, min(path, key=lambda node: (path.degree[node], node))))


def _levels(tree: Any) -> Places:
    """The middle on top, each parent above its children; leaves from left to right."""
    root = min(nx.center(tree))
    depth = nx.shortest_path_length(tree, root)
    children = nx.bfs_tree(tree, root)
    at = np.zeros((len(tree), 2))
    leaf = itertools.count()
    for node in nx.dfs_postorder_nodes(children, root):
        below = list(children.successors(node))
        at[node] = np.mean(at[below, 0]) if below else next(leaf), -float(depth[node])
    at[:, 1] *= max(1.0, at[:, 0].max() / (1.6 * max(depth.values())))
    return at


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
