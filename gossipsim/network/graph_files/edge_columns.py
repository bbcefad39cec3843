"""Finds the headings of an edge list, and the columns of senders, receivers and attributes."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from gossipsim.network.graph_files.contents import FORMAT_ADVICE, Cells, normalize_number
from gossipsim.utils.files.cells import is_missing, parse_number
from gossipsim.utils.files.columns import find_count_start

_SENDER_HEADINGS = ("source", "src", "from", "sender", "start", "fromnodeid", "origin")
_RECEIVER_HEADINGS = ("target", "dst", "to", "receiver", "end", "tonodeid", "destination")
_HEADING_PAIRS = (("fromnode", "tonode"), ("u", "v"), ("a", "b"), ("tail", "head"))
"""Further headings, which can also be names of nodes."""

_NUMBER_SUFFIXES = (("0", "1"), ("1", "2"))

_MAX_HEADING_ROWS = 5


@dataclass(frozen=True)
class EdgeColumns:
    """Columns of the sender, the receiver and the attributes; `start` is the first row below the headings."""

    sender: int
    receiver: int
    attributes: dict[str, int]
    start: int


def find_columns(cells: Cells, *, is_edge_list: bool) -> EdgeColumns:
    """The columns of the edges, from the headings, or else the first two.

    Raises:
        ValueError: If there are more columns without headings. With `is_edge_list`, a third one holds weights.
    """
    rows = cells.rows
    start = _count_heading_rows(rows)
    width = max(map(len, rows[start:]), default=0)
    heading = list(rows[start - 1]) if start else []
    if heading and all(len(row) == len(heading) + 1 for row in rows[start:]):
        heading.insert(0, "")  # R writes no heading above row names
    if ends := find_named_ends(heading):
        return EdgeColumns(*ends, _name_attributes(heading, ends), start)
    if width == 1 and len(rows) > 1 and rows[0][0].lower() in _SENDER_HEADINGS + _RECEIVER_HEADINGS:
        raise cells.make_error(0, f"there is no column beside {rows[0][0]!r}; give both ends of each edge")
    index = int(len(heading) > 2 and not heading[0])
    if width - index <= 2:
        return EdgeColumns(index, index + 1, {}, start)
    if not is_edge_list or width - index > 3:
        _require_weights(cells, start, index)
    return EdgeColumns(index, index + 1, {"weight": index + 2}, start)


def find_named_ends(heading: Sequence[str], row_labels: Sequence[str] = ()) -> tuple[int, int] | None:
    """The columns of the sender and the receiver, if a row names both. A matrix repeats its `row_labels` instead."""
    if len(row_labels) > 1 and sorted(row_labels) == sorted(heading[-len(row_labels) :]):
        return None
    words = list(map(_simplify, heading))
    senders = [word for word in _SENDER_HEADINGS if word in words]
    receivers = [word for word in _RECEIVER_HEADINGS if word in words]
    if senders and receivers:
        return words.index(senders[0]), words.index(receivers[0])
    return None


def _simplify(heading: str) -> str:
    return heading.lower().replace(" ", "")


def _name_attributes(heading: Sequence[str], ends: tuple[int, int]) -> dict[str, int]:
    columns: dict[str, int] = {}
    for column, name in enumerate(heading):
        if _simplify(name) == "weight":
            columns.setdefault("weight", column)
        elif name and column not in ends:
            columns[name] = column
    return columns


def _require_weights(cells: Cells, start: int, index: int) -> None:
    rows = cells.rows
    first = start + (len(rows[0]) == 2 and not start)  # a first line without a weight may count the nodes and edges
    if _has_weights([row[index:] for row in rows[first:] if len(row) > 1]):
        return
    row = next(row for row in range(start, len(rows)) if len(rows[row]) > 2)
    remedy = f"{FORMAT_ADVICE}, or add headings such as source,target,weight"
    if max(map(len, rows[start:])) - index > 3:  # format="edges" takes at most two ends and a weight
        remedy = (
            "in a table of edges, give the columns of the two ends the headings source and target; otherwise pass "
            'format="matrix" or "adjacency_list" to gossipsim.network.edge_list'
        )
    raise cells.make_error(
        row,
        f"a line holds one edge (two names), got {len(rows[row])} names ({', '.join(map(repr, rows[row][:4]))}), and "
        f"the file is not a complete matrix or adjacency list; {remedy}",
    )


def _count_heading_rows(rows: Sequence[Sequence[str]]) -> int:
    """Number of title and heading rows above the edges."""
    for row, cells in enumerate(rows[:_MAX_HEADING_ROWS]):
        if _has_known_headings(rows, row) or _differs_from_edges(cells, rows[row + 1 :]):
            return row + 1
        if sum(map(bool, cells)) > 1:  # no title
            return 0
    return 0


def _has_known_headings(rows: Sequence[Sequence[str]], row: int) -> bool:
    """Whether a row has common headings, which are not the names of nodes below it."""
    cells = rows[row]
    is_edge = row > 0 and _has_only([*rows[0], *cells], numbers=True)  # below nodes or their count
    is_pair = len(cells) == 2 and _is_heading_pair(list(map(_simplify, cells))) and not is_edge
    if not is_pair and not find_named_ends(cells):
        return False
    names = set(cells) - {""}
    return all(map(names.isdisjoint, rows[row + 1 :]))


def _differs_from_edges(cells: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Whether a row is empty above pandas' index column, or has words above numbers."""
    if not below:
        return False
    if not cells[0] and len(cells) > 2 and find_count_start([other[0] for other in below]) is not None:
        return True
    return _has_only(cells, numbers=False) and all(_has_only(other, numbers=True) for other in below)


def _is_heading_pair(words: Sequence[str]) -> bool:
    """Whether two words are headings: tail and head, or a word with two numbers, such as node1, node2."""
    first, second = (re.sub(r"[\W_]+", "", word) for word in words)
    stems = {word.rstrip("0123456789") for word in (first, second)}
    return (first, second) in _HEADING_PAIRS or (
        first != second and len(stems) == 1 and (first[-1:], second[-1:]) in _NUMBER_SUFFIXES
    )


def _has_only(row: Sequence[str], *, numbers: bool) -> bool:
    """Whether all non-empty cells of a row are numbers, or none of them."""
    return all((normalize_number(cell) is not None) == numbers for cell in row if not is_missing(cell))


def _has_weights(edges: Sequence[Sequence[str]]) -> bool:
    """Whether the third column contains weights: numbers with decimals, only ones, or any if a sender recurs.

    Otherwise, integers could be an adjacency list, or edges after an index column. Neither repeats its first column.
    """
    values = [parse_number(row[2]) if len(row) == 3 else None for row in edges]
    if None in values:
        return False
    has_repeated_sender = len({row[0] for row in edges}) < len(edges)
    ones = all(value == 1 for value in values) and any("1" in row[:2] for row in edges)
    return has_repeated_sender or ones or any(value is not None and value % 1 for value in values)
