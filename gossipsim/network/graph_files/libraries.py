"""Reads the formats of graph libraries, such as GML, GraphML and Matrix Market, with networkx and scipy.

A graph must agree with the extension, the counts and the sections of its file. Otherwise the file is refused.
"""

from __future__ import annotations

import io
import json
import os
import re
from collections.abc import Callable

import networkx as nx

from gossipsim.network.graph_files.contents import Edges, note_weights, sort_nodes
from gossipsim.network.topologies import Graph
from gossipsim.spec.ranges import MAX_NODES
from gossipsim.utils.files.cells import decode_text
from gossipsim.utils.files.paths import FileError
from gossipsim.utils.files.text_table import cut_comments

_DETECTION_BYTES = 1 << 12
"""Number of bytes used to detect the format."""

_FORMAT_PATTERNS = {
    "Matrix Market": r"%%MatrixMarket",
    "GraphML": r"(<\?xml[^>]*>\s*)?(?><!--.*?-->\s*)*<graphml",
    "GEXF": r"(<\?xml[^>]*>\s*)?<gexf",
    "GML": r"(?>(?:Creator|Version|comment)\b.*?\n\s*(?=Creator|Version|comment|graph))*graph\s*\[",
    "Pajek": r"(?>%[^\n]*\s*)*\*(vertices|network)\b",
    "DOT": r"(strict\s+)?(di)?graph\b[^\[\n]*\{",
    "JSON": r"\{\s*\"",
    "adjacency list": r"#.*\n#\s*GMT [^\n]*\n#",
}
"""Beginning of a file in each format, after blanks."""

_EXTENSIONS = {
    "mtx": "Matrix Market",
    "graphml": "GraphML",
    "gexf": "GEXF",
    "gml": "GML",
    "paj": "Pajek",
    "dot": "DOT",
    "gv": "DOT",
    "json": "JSON",
    "metis": "METIS",
    "tgf": "TGF",
}
"""The extensions that declare a format. Plain edge lists are also named .net and .graph."""

_CONVERSIONS = {
    "Pajek": "pass the graph igraph.Graph.Read_Pajek(path).to_networkx()",
    "DOT": "pass the graph networkx.nx_pydot.read_dot(path)",
}

_METIS_HEADER = re.compile(
    rb"(?:%.*\n)*[ \t]*(?P<nodes>\d+)[ \t]+(?P<edges>\d+)(?P<weights>(?:[ \t]+\d+){0,2})[ \t]*\r?\n"
)


def detect_format(path: str, content: bytes) -> str | None:
    """The format that the beginning of a file declares, or else its extension; None for a text table.

    >>> detect_format("a.txt", b"graph [\\n"), detect_format("a.gml.gz", b"# note\\n"), detect_format("a", b"0 1\\n")
    ('GML', 'GML', None)
    """
    start = content[:_DETECTION_BYTES]
    try:
        text = start.decode("latin-1") if start.startswith(b"%%MatrixMarket") else decode_text(content)
    except ValueError:
        return None
    for name, form in _FORMAT_PATTERNS.items():
        if re.match(r"\s*" + form, text[:_DETECTION_BYTES], re.IGNORECASE | re.DOTALL):
            return name
    extension = _get_extension(path)
    if _is_metis(content) or (extension == "graph" and _has_metis_weights(content)):
        return "METIS"
    return _EXTENSIONS.get(extension)


def _get_extension(path: str) -> str:
    return os.path.splitext(re.sub(r"\.(gz|bz2|xz)$", "", path.lower()))[1][1:]


def read_graph(path: str, content: bytes, file_format: str) -> Edges:
    """The nodes of a graph, integers in ascending order, and its edges.

    Raises:
        FileError: if it cannot be read.
    """
    remedy = _CONVERSIONS.get(file_format, 'save it as a .txt file with a line "u v" per edge')
    source = "extension" if _EXTENSIONS.get(_get_extension(path)) == file_format else "beginning"
    declaration = f"{path}: its {source} declares the format {file_format}"
    if file_format not in _READERS:
        raise FileError(f"{declaration}, which is not supported; {remedy}")
    try:
        graph = _READERS[file_format](content)
    except Exception as error:  # whatever the parsers of networkx raise
        raise FileError(f"{declaration}, but it cannot be read as such ({error}); {remedy}") from error
    links = [(str(sender), str(receiver), data) for sender, receiver, data in graph.edges(data=True)]
    notes = note_weights(str(data.get("weight", 1.0)) for *_, data in links)
    directed: bool | None = graph.is_directed()
    if file_format == "adjacency list":  # networkx writes no sign of directions, so keep each edge as it is listed
        directed = None
        links = list(_parse_adjacency_list(content, nx.DiGraph).edges(data=True))
    return Edges(sort_nodes(map(str, graph)), links, notes, directed=directed, parsed=graph)


def _parse_pajek(content: bytes) -> Graph:
    """Reads arcs and edges separately: networkx treats all sections like the first."""
    text = re.sub(r"(?m)^[ \t]*(%.*)?(\n|\Z)", "", decode_text(content))  # networkx takes comments for edges
    sections = re.split(r"(?m)^(?=[ \t]*\*)", text)
    start = 3 if text.lower().startswith("*network") else 2
    nodes = "".join(sections[:start])
    node_count = _check_pajek_sections(sections[start - 1 :])
    if (labels := len(nx.parse_pajek(nodes))) != node_count:
        raise ValueError(f"its {node_count} vertices have only {labels} different labels")
    graphs = [nx.parse_pajek(nodes + section) for section in sections[start:]]
    if any(len(graph) != node_count for graph in graphs):
        raise ValueError(f"an edge ends outside of its {node_count} vertices")
    graphs = [graph for graph in graphs if graph.size()] or [nx.parse_pajek(nodes)]
    if len(graphs) == 1:
        return graphs[0]
    return nx.compose_all(graph.to_directed() for graph in graphs)


def _check_pajek_sections(sections: list[str]) -> int:
    """The number of vertices. Raises a ValueError for sections that networkx would misread."""
    headings = [section.partition("\n")[0].lower().rstrip() for section in sections]
    vertices = re.fullmatch(r"\*vertices\s+(\d+)", headings[0]) if headings else None
    if vertices is None:
        raise ValueError("it does not begin with *Vertices and one number")
    node_count = int(vertices[1])
    # networkx reads a matrix or a list only if no other section has edges.
    known = r"\*(arcs|edges|arcslist|edgeslist|matrix)\b" if len(sections) == 2 else r"\*(arcs|edges)\b"
    for heading in headings[1:]:
        if not re.match(known, heading):
            raise ValueError(f"the section {heading!r} is not supported here")
    for heading, section in zip(headings, sections, strict=True):
        name, *counts = heading.split()
        widths = [width for line in section.split("\n")[1:] if (width := len(line.split())) > 1]
        if counts and counts[0].isdecimal() and int(counts[0]) != len(widths):
            raise ValueError(f"the section {heading!r} lists {len(widths)}")
        if name == "*matrix" and widths != [node_count] * node_count:
            raise ValueError(f"the section {heading!r} does not have {node_count} rows and columns")
        if name.endswith("list") and max(widths, default=0) > 2:
            raise ValueError(f"the section {heading!r} has several neighbors in a line")
    return node_count


def _parse_gml(content: bytes) -> Graph:
    """Reads every file as a multigraph: networkx rejects parallel links unless the file declares them."""
    text = re.sub(r"(?m)^(\s*graph\s*\[)", r"\1 multigraph 1 ", decode_text(content), count=1)
    return nx.parse_gml(text, label="id")


def _parse_matrix_market(content: bytes) -> Graph:
    from scipy.io import mminfo, mmread
    from scipy.sparse import csr_array

    rows, columns, entries, *_ = mminfo(io.BytesIO(content))
    if max(rows, columns) > MAX_NODES:
        raise ValueError(f"its {max(rows, columns)} nodes exceed the limit of {MAX_NODES}")
    if entries > len(content):  # scipy would allocate them
        raise ValueError(f"it is too short for its {entries} entries")
    matrix = csr_array(mmread(io.BytesIO(content), spmatrix=False))
    is_directed = abs(matrix - matrix.T).nnz > 0
    graph: Graph = nx.from_scipy_sparse_array(matrix, create_using=nx.DiGraph if is_directed else nx.Graph)
    return graph


def _parse_json(content: bytes) -> Graph:
    document = json.loads(content)
    if not isinstance(document, dict) or "nodes" not in document:
        raise ValueError('it has no "nodes", unlike the result of networkx.node_link_data')
    if "adjacency" in document:
        graph: Graph = nx.adjacency_graph(document)
    else:
        graph = nx.node_link_graph(document, edges="links" if "links" in document else "edges")
    if document["nodes"] and len(graph) != len(document["nodes"]):
        raise ValueError(f"it lists {len(document['nodes'])} nodes, but its ids and edges name {len(graph)}")
    return graph


def _parse_adjacency_list(content: bytes, kind: type[Graph] = nx.Graph) -> Graph:
    lines = list(filter(str.strip, cut_comments("line", decode_text(content), " ").split("\n")))
    # No line has a line break, so networkx finds no comment in a name.
    if any(re.fullmatch(r"\S+ \{.*\}\s*", line) for line in lines):
        return nx.parse_multiline_adjlist(iter(lines), comments="\n", create_using=kind)
    return nx.parse_adjlist(lines, comments="\n", create_using=kind)


def _parse_metis(content: bytes) -> Graph:
    if _has_metis_weights(content):
        raise ValueError("its first line declares weights, which are not supported")
    if not _is_metis(content):
        raise ValueError("its lines do not list the nodes and edges that the first line counts")
    rows = _split_metis_rows(content)
    neighbors = [list(map(int, row.split())) for row in rows[1:]]
    graph: Graph = nx.empty_graph(int(rows[0].split()[0]))
    graph.add_edges_from((node, other - 1) for node, others in enumerate(neighbors) for other in others)
    return graph


def _split_metis_rows(content: bytes) -> list[str]:
    return [line for line in decode_text(content).rstrip().split("\n") if not line.startswith("%")]


def _has_metis_weights(content: bytes) -> bool:
    """Whether the first line has the number of the other lines, that of the edges, and a code for weights."""
    header = _METIS_HEADER.match(content)
    if header is None or not header["weights"].strip(b"0 \t"):
        return False
    return len(_split_metis_rows(content)) == int(header["nodes"]) + 1


def _is_metis(content: bytes) -> bool:
    """Whether the first line has the numbers of nodes and edges, and each other line the neighbors of a node."""
    header = _METIS_HEADER.match(content)
    if header is None or header["weights"].strip(b"0 \t") or content.count(b"\n") < int(header["nodes"]):
        return False
    rows = _split_metis_rows(content)[1:]
    if len(rows) > int(header["nodes"]) or not all(re.fullmatch(r"[\d\s]*", row) for row in rows):
        return False
    rows += [""] * (int(header["nodes"]) - len(rows))
    edges = {(node, int(other)) for node, row in enumerate(rows, 1) for other in row.split()}
    return len(edges) == 2 * int(header["edges"]) > 0 and all((other, node) in edges for node, other in edges)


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
