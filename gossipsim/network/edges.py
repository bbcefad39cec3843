"""Reads graphs from files: edge lists in text tables, and the formats of graph libraries.

Headings, index columns and further columns are recognized by their contents. Names that are numbers are compared by
value (3, 3.0, 3.000e+00).
"""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import networkx as nx

from gossipsim.files.cells import decode_text, is_missing, parse_number
from gossipsim.files.columns import find_count_start, normalize_integer
from gossipsim.files.paths import FileError, read_input_file, require_file
from gossipsim.files.text_table import Lines
from gossipsim.network.topologies import Graph

_SENDER_HEADINGS = ("source", "src", "from", "sender", "start", "fromnodeid")
_RECEIVER_HEADINGS = ("target", "dst", "to", "receiver", "end", "tonodeid")
_HEADING_PAIRS = (("origin", "destination"), ("fromnode", "tonode"), ("u", "v"), ("a", "b"), ("tail", "head"))
"""Further headings, which can also be names of nodes."""

_NUMBER_SUFFIXES = (("0", "1"), ("1", "2"))

_MAX_HEADING_ROWS = 5
_PREVIEW_BYTES = 1 << 20  # bytes
_ATTRIBUTES = r"\{[^{}\n]*\}[ \t]*$"  # what networkx.write_edgelist adds
_WEIGHT_ATTRIBUTE = r"'weight': ([^,}]+)"


@dataclass(frozen=True)
class Edges:
    """The contents of a file: `nodes` in order, `pairs` of their names, and `notes` about what was ignored.

    `hint` is another way to read the first line, for errors about the size or the components of the graph.
    """

    nodes: list[str]
    pairs: list[tuple[str, str]]
    notes: list[str]
    hint: str = ""


@dataclass(frozen=True)
class _Cells:
    """`rows` of a file without empty outer columns; `lines` are their numbers."""

    path: str
    rows: list[list[str]]
    lines: list[int]

    @classmethod
    def from_text(cls, path: str, text: str) -> _Cells:
        """The rows of a text, without comments and without the attributes that networkx adds."""
        text = re.sub(_ATTRIBUTES, "", text, flags=re.MULTILINE) if "{" in text else text
        try:
            numbered_rows = list(Lines(path, text.encode(), comments=True).rows())
        except csv.Error as error:
            raise FileError(f"{path}: {error}") from error
        first = min((next(i for i, cell in enumerate(row) if cell) for row, _ in numbered_rows), default=0)
        stop = max(
            (len(row) - next(i for i, cell in enumerate(reversed(row)) if cell) for row, _ in numbered_rows), default=0
        )
        return cls(path, [row[first:stop] for row, _ in numbered_rows], [line for _, line in numbered_rows])

    def make_error(self, row: int, message: str) -> FileError:
        """An error about a row, to be raised: file, line, message."""
        return FileError(f"{self.path}:{self.lines[row]}: {message}")


@dataclass(frozen=True)
class _Columns:
    """Columns of the sender, the receiver and the weight, if any; `start` is the first row below the headings."""

    sender: int
    receiver: int
    weight: int | None
    start: int


def check_node_count(path: str, nodes: int) -> None:
    """Rejects a long file whose beginning has more than `nodes` nodes; the rest could take minutes and gigabytes.

    Raises:
        ValueError: If the beginning has more nodes.
    """
    count = 0
    with suppress(ValueError):  # errors are reported when the whole file is read
        if require_file(path).stat().st_size > 4 * _PREVIEW_BYTES:
            count = len(read_edges(path, _PREVIEW_BYTES).nodes)
    if count > nodes:
        raise ValueError(
            f"{path} has {count} nodes in its first {_PREVIEW_BYTES >> 10} kB alone but network.nodes is {nodes}; set "
            "network.nodes to their number, or give another file"
        )


def read_edges(path: str, max_bytes: int | None = None) -> Edges:
    """The nodes and edges in a file. Nodes are sorted if all are integers, otherwise in order of appearance.

    Args:
        path: The file.
        max_bytes: Number of bytes to read, up to the last complete line. None: the whole file.

    Raises:
        ValueError: If there is no such file, or a line is neither an edge nor a node; with file and line.
    """
    if max_bytes is None:
        content = read_input_file(path)
    else:
        with require_file(path).open("rb") as file:
            content = file.read(max_bytes).rpartition(b"\n")[0]
    if file_format := detect_format(content):
        if max_bytes is not None:
            raise FileError(f"{path}: cannot read only the beginning of a file in the format {file_format}")
        return read_graph(path, content, file_format)
    try:
        text = decode_text(content)
    except ValueError as error:
        raise FileError(f"{path}: {error}") from None
    return _read_edge_list(path, text)


def _read_edge_list(path: str, text: str) -> Edges:
    cells = _Cells.from_text(path, text)
    columns = _find_columns(cells)
    entries = [_read_endpoints(cells, row, columns) for row in range(columns.start, len(cells.rows))]
    weight = columns.weight
    weights = [row[weight] for row in cells.rows[columns.start :] if weight is not None and len(row) > weight]
    notes = _note_weights(weights) or _note_weights(re.findall(_WEIGHT_ATTRIBUTE, text))
    if _starts_with_node_count(entries):
        notes.append(f"line {cells.lines[columns.start]} is read as the number of nodes; if it is a node, move it down")
        entries, columns = entries[1:], replace(columns, start=columns.start + 1)
    hint = _suggest_header(cells.lines[columns.start], entries) if entries else ""
    numbers = {name: _normalize_number(name) for ends in entries for name in ends}
    words = [name for name, value in numbers.items() if value is None]
    if len(words) < len(numbers) and all(is_missing(name) or " " in name for name in words):
        for row, ends in enumerate(entries, columns.start):
            if invalid_name := next((name for name in ends if not (numbers[name] or "").isdecimal()), None):
                raise cells.make_error(
                    row, f"{invalid_name!r} is not an integer, unlike the other nodes; correct the line"
                )
        entries = [[numbers[name] or name for name in ends] for ends in entries]
        nodes = sorted({name for ends in entries for name in ends}, key=lambda name: (int(name), name))
    else:
        nodes = list(numbers)
        if len(words) < len(numbers):
            notes.append(f"nodes are numbered in order of appearance, since {words[0]!r} is not a number")
    return Edges(nodes, [(ends[0], ends[1]) for ends in entries if len(ends) == 2], notes, hint)


def _starts_with_node_count(rows: Sequence[Sequence[str]]) -> bool:
    """Whether the first row is the number of nodes in the other rows, and does not begin a list of nodes."""
    if len(rows) < 2 or len(rows[0]) != 1 or len(rows[1]) != 2:
        return False
    nodes = {_normalize_number(name) or name for row in rows[1:] for name in row}
    return _normalize_number(rows[0][0]) == str(len(nodes)) and str(len(nodes)) not in nodes


def _suggest_header(line: int, rows: Sequence[Sequence[str]]) -> str:
    """A hint if the first row may be a header: its names appear nowhere else, or it counts the nodes and edges."""
    first, nodes = rows[0], {name for row in rows[1:] for name in row}
    if nodes and (nodes.isdisjoint(first) or list(first) == [str(len(nodes)), str(len(rows) - 1)]):
        return f"if the first line ({' '.join(first)!r}, line {line}) is a header, remove it or begin it with #"
    return ""


def _normalize_number(name: str) -> str | None:
    """An integer without decimals, any other number as it is written, or None if `name` is not a number.

    >>> _normalize_number("3.000e+00"), _normalize_number("3,0"), _normalize_number("1.5"), _normalize_number("n3")
    ('3', '3', '1.5', None)
    """
    with_point = name.replace(",", ".")
    return normalize_integer(with_point) or (name if parse_number(with_point) is not None else None)


def _read_endpoints(cells: _Cells, row: int, columns: _Columns) -> list[str]:
    """The two names of an edge, or the name of a single node."""
    row_cells = cells.rows[row]
    if len(row_cells) == 1 and not row_cells[0].startswith("#"):
        return row_cells
    ends = [row_cells[column] if column < len(row_cells) else "" for column in (columns.sender, columns.receiver)]
    if any(not end or end.startswith("#") for end in ends):
        example = next((end for end in ends if end and not end.startswith("#")), "7")
        raise cells.make_error(
            row,
            f"one end of the edge is missing ({' - '.join(end or '?' for end in ends)}); write both, or "
            f"{example} twice for a node without edges",
        )
    return ends


def _find_columns(cells: _Cells) -> _Columns:
    """The columns of the edges, from the headings, or else the first two.

    Raises:
        ValueError: If there are more columns without headings.
    """
    rows = cells.rows
    start = _count_heading_rows(rows)
    heading = [cell.lower().replace(" ", "") for cell in rows[start - 1]] if start else []
    width = max(map(len, rows[start:]), default=0)
    if heading and len(heading) == width - 1 and all(len(row) == width for row in rows[start:]):
        heading.insert(0, "")  # R writes no heading above row names
    ends = [
        next((heading.index(word) for word in headings if word in heading), None)
        for headings in (_SENDER_HEADINGS, _RECEIVER_HEADINGS)
    ]
    if ends[0] is not None and ends[1] is not None:
        return _Columns(ends[0], ends[1], heading.index("weight") if "weight" in heading else None, start)
    if width == 1 and len(rows) > 1 and rows[0][0].lower() in _SENDER_HEADINGS + _RECEIVER_HEADINGS:
        raise cells.make_error(0, f"there is no column beside {rows[0][0]!r}; give both ends of each edge")
    index = int(len(heading) > 2 and not heading[0])
    if width - index > 2 and not _has_weights([row[index:] for row in rows[start:] if len(row) > 1]):
        row = next(row for row in range(start, len(rows)) if len(rows[row]) > 2)
        raise cells.make_error(
            row,
            f"a line holds one edge (two names), got {len(rows[row])} names; if there are other columns, add headings "
            "such as source,target,weight",
        )
    return _Columns(index, index + 1, index + 2 if width - index > 2 else None, start)


def _count_heading_rows(rows: Sequence[Sequence[str]]) -> int:
    """Number of title and heading rows above the edges."""
    for row, cells in enumerate(rows[:_MAX_HEADING_ROWS]):
        below = rows[row + 1 :]
        words = [cell.lower().replace(" ", "") for cell in cells]
        names_both_ends = all({*words} & {*headings} for headings in (_SENDER_HEADINGS, _RECEIVER_HEADINGS))
        if names_both_ends and not any(cell in cells for other in below for cell in other if cell):
            return row + 1
        is_edge = row > 0 and _has_only([*rows[0], *cells], numbers=True)  # below nodes or their count
        is_pair = len(cells) == 2 and _is_heading_pair(words) and not is_edge
        if is_pair and not any(cell in other for other in below for cell in cells):
            return row + 1
        if below and not cells[0] and len(cells) > 2 and find_count_start([other[0] for other in below]) is not None:
            return row + 1  # pandas' index column
        if below and _has_only(cells, numbers=False) and all(_has_only(other, numbers=True) for other in below):
            return row + 1
        if sum(map(bool, cells)) > 1:  # no title
            return 0
    return 0


def _is_heading_pair(words: Sequence[str]) -> bool:
    """Whether two words are headings: origin and destination, or a word with two numbers, such as node1, node2."""
    first, second = (re.sub(r"[\W_]+", "", word) for word in words)
    stems = {word.rstrip("0123456789") for word in (first, second)}
    return (first, second) in _HEADING_PAIRS or (
        first != second and len(stems) == 1 and (first[-1:], second[-1:]) in _NUMBER_SUFFIXES
    )


def _has_only(row: Sequence[str], *, numbers: bool) -> bool:
    """Whether all non-empty cells of a row are numbers, or none of them."""
    return all((_normalize_number(cell) is not None) == numbers for cell in row if not is_missing(cell))


def _has_weights(edges: Sequence[Sequence[str]]) -> bool:
    """Whether the third column contains weights: numbers with decimals, or only ones.

    Other integers could be an adjacency list, or edges after an index column.
    """
    values = [parse_number(row[2].replace(",", ".")) if len(row) == 3 else None for row in edges]
    ones = all(value == 1 for value in values) and any("1" in row[:2] for row in edges)
    return None not in values and (ones or any(value is not None and value % 1 for value in values))


def _note_weights(weights: Iterable[str]) -> list[str]:
    if len(set(weights)) < 2:
        return []
    return ["the weights in the file are ignored; set network.weights, for example to gossipsim.network.FromFile"]


# Reads graphs in GML, GraphML, Pajek, METIS, Matrix Market, JSON and adjacency lists, by networkx and scipy.

_DETECTION_BYTES = 1 << 12
"""Number of bytes used to detect the format."""

_FORMAT_PATTERNS = {
    "Matrix Market": r"%%MatrixMarket",
    "GraphML": r"(<\?xml[^>]*>\s*)?(<!--.*?-->\s*)*<graphml",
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
    """The nodes of a graph, integers in ascending order, and its edges, in both directions if it is undirected.

    Raises:
        FileError: if it cannot be read.
    """
    if file_format not in _READERS:
        raise FileError(f"{path}: is in the format {file_format}; {_REMEDY}")
    try:
        graph = _READERS[file_format](content)
    except Exception as error:  # whatever the parsers of networkx raise
        raise FileError(f"{path}: is no {file_format} that networkx reads ({error}); {_REMEDY}") from error
    nodes = list(map(str, graph))
    if all(map(str.isdecimal, nodes)):
        nodes.sort(key=int)
    pairs = [(str(sender), str(receiver)) for sender, receiver in graph.to_directed().edges()]
    return Edges(nodes, pairs, _note_weights(str(weight) for *_, weight in graph.edges(data="weight", default=1.0)))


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


def _parse_adjacency_list(content: bytes) -> Graph:
    lines = decode_text(content).split("\n")
    multiline = any(re.fullmatch(r"\S+ \{.*\}", line) for line in lines)
    return nx.parse_multiline_adjlist(iter(lines)) if multiline else nx.parse_adjlist(lines)


def _parse_metis(content: bytes) -> Graph:
    rows = _split_metis_rows(content)
    neighbors = [list(map(int, row.split())) for row in rows[1:]]
    graph: Graph = nx.empty_graph(len(neighbors))
    graph.add_edges_from((node, other - 1) for node, others in enumerate(neighbors) for other in others)
    return graph


def _split_metis_rows(content: bytes) -> list[str]:
    return [line for line in decode_text(content).rstrip("\n").split("\n") if not line.startswith("%")]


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
    "GraphML": lambda content: nx.parse_graphml(content.decode()),
    "GML": _parse_gml,
    "Pajek": lambda content: nx.parse_pajek(decode_text(content)),
    "JSON": _parse_json,
    "adjacency list": _parse_adjacency_list,
    "METIS": _parse_metis,
}
