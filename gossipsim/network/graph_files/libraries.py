"""Reads the formats of graph libraries, such as GML, GraphML and Matrix Market, with networkx and scipy."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable

import networkx as nx

from gossipsim.files.cells import decode_text
from gossipsim.files.paths import FileError
from gossipsim.network.graph_files.contents import Edges, note_weights, sort_nodes
from gossipsim.network.topologies import Graph

_DETECTION_BYTES = 1 << 12
"""Number of bytes used to detect the format."""

_FORMAT_PATTERNS = {
    "Matrix Market": r"%%MatrixMarket",
    "GraphML": r"(<\?xml[^>]*>\s*)?(<!--.*?-->\s*)*<graphml",
    "GEXF": r"(<\?xml[^>]*>\s*)?<gexf",
    "GML": r"(?:(?:Creator|Version|comment)\b.*\n\s*)*graph\s*\[",
    "Pajek": r"\*(vertices|network)\b",
    "DOT": r"(strict\s+)?(di)?graph\b[^\[\n]*\{",
    "JSON": r"\{\s*\"",
    "adjacency list": r"#.*\n#\s*GMT .*\n#",
}
"""Beginning of a file in each format, after blanks."""

_REMEDY = "write it with networkx.write_edgelist(G, path, data=False)"


def detect_format(content: bytes) -> str | None:
    """The name of the format; None for an edge list.

    >>> detect_format(b"graph [\\n  node [\\n"), detect_format(b"0 1\\n1 2\\n")
    ('GML', None)
    """
    start = content[:_DETECTION_BYTES]
    try:
        text = start.decode("latin-1") if start.startswith(b"%%MatrixMarket") else decode_text(start)
    except ValueError:
        return None
    matches = (
        name for name, form in _FORMAT_PATTERNS.items() if re.match(r"\s*" + form, text, re.IGNORECASE | re.DOTALL)
    )
    return next(matches, "METIS" if len(content) > 3 and _is_metis(content) else None)


def read_graph(path: str, content: bytes, file_format: str) -> Edges:
    """The nodes of a graph, integers in ascending order, and its edges.

    Raises:
        FileError: if it cannot be read.
    """
    if file_format not in _READERS:
        raise FileError(f"{path}: is in the format {file_format}; {_REMEDY}")
    try:
        graph = _READERS[file_format](content)
    except Exception as error:  # whatever the parsers of networkx raise
        raise FileError(f"{path}: is no {file_format} that networkx reads ({error}); {_REMEDY}") from error
    links = [(str(sender), str(receiver), data) for sender, receiver, data in graph.edges(data=True)]
    notes = note_weights(str(data.get("weight", 1.0)) for *_, data in links)
    directed: bool | None = graph.is_directed()
    if file_format == "adjacency list":  # networkx writes no sign of directions, so keep each edge as it is listed
        directed = None
        links = list(_parse_adjacency_list(content, nx.DiGraph).edges(data=True))
    return Edges(sort_nodes(map(str, graph)), links, notes, directed=directed, parsed=graph)


def _parse_pajek(content: bytes) -> Graph:
    """Reads arcs and edges separately: networkx treats all sections like the first."""
    nodes, *sections = re.split(r"(?im)^(?=\*(?:arcs|edges)\b)", decode_text(content))
    graphs = [nx.parse_pajek(nodes + section) for section in sections]
    graphs = [graph for graph in graphs if graph.size()] or [nx.parse_pajek(nodes)]
    if len(graphs) == 1:
        return graphs[0]
    return nx.compose_all(graph.to_directed() for graph in graphs)


def _parse_gml(content: bytes) -> Graph:
    """Reads every file as a multigraph: networkx rejects parallel links unless the file declares them."""
    text = re.sub(r"(?m)^(\s*graph\s*\[)", r"\1 multigraph 1 ", decode_text(content), count=1)
    return nx.parse_gml(text, label="id")


def _parse_matrix_market(content: bytes) -> Graph:
    from scipy.io import mmread
    from scipy.sparse import csr_array

    matrix = csr_array(mmread(io.BytesIO(content)))
    is_directed = abs(matrix - matrix.T).nnz > 0
    graph: Graph = nx.from_scipy_sparse_array(matrix, create_using=nx.DiGraph if is_directed else nx.Graph)
    return graph


def _parse_json(content: bytes) -> Graph:
    document = json.loads(content)
    if "adjacency" in document:
        return nx.adjacency_graph(document)
    return nx.node_link_graph(document, edges="links" if "links" in document else "edges")


def _parse_adjacency_list(content: bytes, kind: type[Graph] = nx.Graph) -> Graph:
    lines = [line for line in decode_text(content).split("\n") if line.strip()]
    multiline = any(re.fullmatch(r"\S+ \{.*\}", line) for line in lines)
    if multiline:
        return nx.parse_multiline_adjlist(iter(lines), create_using=kind)
    return nx.parse_adjlist(lines, create_using=kind)


def _parse_metis(content: bytes) -> Graph:
    rows = _split_metis_rows(content)
    neighbors = [list(map(int, row.split())) for row in rows[1:]]
    graph: Graph = nx.empty_graph(int(rows[0].split()[0]))
    graph.add_edges_from((node, other - 1) for node, others in enumerate(neighbors) for other in others)
    return graph


def _split_metis_rows(content: bytes) -> list[str]:
    return [line for line in decode_text(content).rstrip().split("\n") if not line.startswith("%")]


def _is_metis(content: bytes) -> bool:
    """Whether the first line has the numbers of nodes and edges, and each other line the neighbors of a node."""
    header = re.match(rb"(?:%.*\n)*[ \t]*(\d+)[ \t]+(\d+)[ \t]*\r?\n", content)
    if header is None or content.count(b"\n") < int(header[1]):
        return False
    rows = _split_metis_rows(content)[1:]
    if len(rows) > int(header[1]) or not all(re.fullmatch(r"[\d\s]*", row) for row in rows):
        return False
    rows += [""] * (int(header[1]) - len(rows))
    edges = {(node, int(other)) for node, row in enumerate(rows, 1) for other in row.split()}
    return len(edges) == 2 * int(header[2]) > 0 and all((other, node) in edges for node, other in edges)


_READERS: dict[str, Callable[[bytes], Graph]] = {
    "Matrix Market": _parse_matrix_market,
    "GraphML": lambda content: nx.parse_graphml(decode_text(content)),
    "GEXF": lambda content: nx.read_gexf(io.BytesIO(content)),
    "GML": _parse_gml,
    "Pajek": _parse_pajek,
    "JSON": _parse_json,
    "adjacency list": _parse_adjacency_list,
    "METIS": _parse_metis,
}
