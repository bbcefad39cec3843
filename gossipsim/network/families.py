"""Further topologies: trees, bottlenecks, random geometric and scale-free graphs, an expander, and graphs from files.

Gossip is slow on the bottleneck graphs (barbell, lollipop, two cliques) although most nodes have many neighbors, and
fast on the expander with at most eight. Each function except `edge_list` returns a graph with exactly `n` nodes.

Sources: random geometric graphs: Boyd, Ghosh, Prabhakar & Shah, "Randomized Gossip Algorithms", 2006;
preferential attachment: Barabási & Albert, 1999; the expander: Margulis 1973, Gabber & Galil 1981.
"""

from __future__ import annotations

import itertools
import math
from typing import Literal

import networkx as nx
import numpy as np
import scipy  # loads subpackages on first use
from scipy.sparse.csgraph import minimum_spanning_tree

from gossipsim.network.topologies import DiGraph, DisconnectedError, Graph, build_directed, build_undirected
from gossipsim.spec.ranges import PositiveInt
from gossipsim.spec.signature import checked


@checked
def directed_ring(n: PositiveInt) -> DiGraph:
    """A directed ring: node i sends only to i + 1 (mod n). The fewest messages that connect all nodes.

    >>> sorted(directed_ring(3).edges)
    [(0, 1), (1, 2), (2, 0)]
    """
    return build_directed(n, ((i, (i + 1) % n) for i in range(n) if n > 1))


@checked
def binary_tree(n: PositiveInt) -> Graph:
    """A binary tree: node i > 0 exchanges with its parent (i - 1) // 2; the last level is filled from the left."""
    return build_undirected(n, (((i - 1) // 2, i) for i in range(1, n)))


@checked
def caterpillar(n: PositiveInt, spine: PositiveInt | None = None) -> Graph:
    """A caterpillar tree: a path with leaves.

    Args:
        n: Number of nodes.
        spine: Number of nodes in the path; the others are attached to them in turn. None: half the nodes, rounded up.

    Raises:
        ValueError: If `spine` is not from 1 to n.
    """
    length = _check_part_size("caterpillar", "spine", spine, default=(n + 1) // 2, largest=n)
    leaves = ((leaf % length, leaf) for leaf in range(length, n))
    return build_undirected(n, itertools.chain(itertools.pairwise(range(length)), leaves))


@checked
def two_cliques(n: PositiveInt) -> Graph:
    """Two complete graphs of half the nodes each, joined by one edge; the first is larger if `n` is odd."""
    half = (n + 1) // 2
    bridge = [(half - 1, half)] if n > 1 else []
    return build_undirected(n, [*_list_clique_edges(0, half), *bridge, *_list_clique_edges(half, n)])


@checked
def barbell(n: PositiveInt, clique: PositiveInt | None = None) -> Graph:
    """A barbell: two cliques joined by a path. The relaxation time grows like n^3 if all three parts grow.

    Args:
        n: Number of nodes. One or two give a path.
        clique: Number of nodes in each clique; the others form the path. None: a third of the nodes.

    Raises:
        ValueError: If `clique` is not from 1 to n / 2.
    """
    size = _check_part_size("barbell", "clique", clique, default=max(n // 3, 1), largest=max(n // 2, 1))
    if n == 1:
        return build_undirected(1, ())
    bridge = itertools.pairwise(range(size - 1, n - size + 1))
    return build_undirected(n, [*_list_clique_edges(0, size), *bridge, *_list_clique_edges(n - size, n)])


@checked
def lollipop(n: PositiveInt, clique: PositiveInt | None = None) -> Graph:
    """A lollipop: a clique with a path attached to it.

    Args:
        n: Number of nodes.
        clique: Number of nodes in the clique; the others form the path. None: half the nodes, rounded up.

    Raises:
        ValueError: If `clique` is not from 1 to n.
    """
    size = _check_part_size("lollipop", "clique", clique, default=(n + 1) // 2, largest=n)
    return build_undirected(n, [*_list_clique_edges(0, size), *itertools.pairwise(range(size - 1, n))])


@checked
def geometric(n: PositiveInt, radius: float | None = None, seed: int = 0) -> Graph:
    """A random geometric graph: nodes at random points of the unit square exchange if they are close.

    Args:
        n: Number of nodes.
        radius: Largest distance between nodes that exchange. None: sqrt(2 ln n / n), 2.5 times the radius
            sqrt(ln n / (pi n)) at which such graphs become connected.
        seed: Random seed.

    Raises:
        ValueError: If `radius` is not positive, or the drawn points are not connected at it.
    """
    if radius is None:
        radius = math.sqrt(2 * math.log(max(n, 2)) / n)
    if not radius > 0:
        raise ValueError(f"geometric: radius must be positive, got {radius!r}")
    points = np.random.default_rng(seed).random((n, 2))
    graph = build_undirected(n, sorted(scipy.spatial.KDTree(points).query_pairs(radius)))
    if not nx.is_connected(graph):
        distances = scipy.spatial.distance.cdist(points, points)
        min_radius = float(minimum_spanning_tree(distances).max())
        raise DisconnectedError(
            f"geometric: {n} nodes drawn with seed {seed} are not connected at radius {radius:.6g}; "
            f"take a radius of at least {math.ceil(min_radius * 1e4) / 1e4:.4f}, or pass another seed to geometric"
        )
    return graph


@checked
def barabasi_albert(n: PositiveInt, m: PositiveInt = 2, seed: int = 0) -> Graph:
    """A scale-free graph with hubs (preferential attachment): nodes join one by one and prefer neighbors of high
    degree.

    Args:
        n: Number of nodes, at least 2.
        m: Number of earlier nodes to which a new one connects.
        seed: Random seed.

    Raises:
        ValueError: If `m` is not from 1 to n - 1.
    """
    if m >= n:
        problem = (
            f"m must be an integer from 1 to n - 1 = {n - 1}, got {m!r}" if n > 1 else "n must be at least 2, got 1"
        )
        raise ValueError(f"barabasi_albert: {problem}")
    return build_undirected(n, nx.barabasi_albert_graph(n, m, seed=seed).edges)


@checked
def expander(n: PositiveInt) -> Graph:
    """The Margulis-Gabber-Galil expander: at most eight neighbors, and a spectral gap bounded away from zero as n
    grows.

    On a square with sides s = sqrt(n), (x, y) exchanges with (x ± 2y, y), (x ± (2y + 1), y), and the same with x and y
    swapped, mod s.

    Raises:
        ValueError: If `n` is not a square number.
    """
    side = math.isqrt(n)
    if side * side != n:
        raise ValueError(f"expander: n must be a square number, got {n}; nearest valid: {side**2} or {(side + 1) ** 2}")

    def neighbors(x: int, y: int) -> list[tuple[int, int]]:
        # The inverse maps follow from undirected edges.
        return [(x + 2 * y, y), (x + 2 * y + 1, y), (x, y + 2 * x), (x, y + 2 * x + 1)]

    pairs = (
        (x * side + y, other_x % side * side + other_y % side)
        for x, y in itertools.product(range(side), repeat=2)
        for other_x, other_y in neighbors(x, y)
    )
    return build_undirected(n, (pair for pair in pairs if pair[0] != pair[1]))


def edge_list(
    path: str,
    directed_edges: bool = False,
    *,
    directed: bool | Literal["auto"] | None = None,
    format: Literal["edges", "matrix", "adjacency_list"] | None = None,  # noqa: A002  the usual name
) -> Graph:
    """A graph from a file: an edge list, an adjacency matrix or list, or a format such as GML or GraphML.

    Nodes are numbered in the order of their names if all are integers, else in order of appearance. A weight of 0
    means no edge.

    Text tables are read by these rules:

    - Two columns of integers are always edges. A third one holds weights if it has decimals, or if the first column
      repeats a node. Otherwise, add a header such as `source,target,weight`.
    - An edge list can begin with its number of nodes, or with its numbers of nodes and edges. Any other line with one
      name is a node.
    - If the nodes are numbers, a first line of two words is a header. If they are names, use a common header such as
      `source,target`, or begin it with `#`.
    - A first line `0,1` is read as an edge, so give pandas column names before `to_csv(index=False)`.

    Args:
        path: The file, of at most 128 MB. Relative paths start in the working directory.
        directed_edges: Whether a line ``u v`` means that only u sends to v.
        directed: Whether the graph is directed; "auto" follows the file. If given, the graph also keeps the file's
            weights and other attributes. None: only the edges are read.
        format: The layout of a text table. None: recognized by its contents.

    Raises:
        ValueError: If the file cannot be read, is ambiguous, contradicts itself, or has no nodes.
    """
    from gossipsim.network.graph_files.graphs import build_full_graph, build_plain_graph
    from gossipsim.network.graph_files.reading import read_edges

    if directed not in (None, True, False, "auto"):
        raise ValueError(f'edge_list: directed must be True, False or "auto", got {directed!r}')
    if format not in (None, "edges", "matrix", "adjacency_list"):
        raise ValueError(f'edge_list: format must be "edges", "matrix" or "adjacency_list", got {format!r}')
    if directed_edges and directed is False:
        raise ValueError("edge_list: directed=False contradicts directed_edges=True; remove one")
    try:
        edges = read_edges(path, format)
    except ValueError as error:
        raise ValueError(f"edge_list: path: cannot read {error}") from error
    if not edges.nodes:
        raise ValueError(f"edge_list: {path} has no nodes; expected one edge per line, such as `0 1`")
    if directed is None:
        return build_plain_graph(path, edges, directed=directed_edges)
    if directed == "auto":
        return build_full_graph(path, edges, directed=directed_edges or None)
    return build_full_graph(path, edges, directed=directed)


def _list_clique_edges(first: int, stop: int) -> itertools.combinations[tuple[int, int]]:
    return itertools.combinations(range(first, stop), 2)


def _check_part_size(family: str, name: str, value: int | None, *, default: int, largest: int) -> int:
    """Validates the size of a part of the graph."""
    if value is None:
        return default
    if value > largest:
        raise ValueError(f"{family}: {name} must be an integer from 1 to {largest}, got {value!r}")
    return value
