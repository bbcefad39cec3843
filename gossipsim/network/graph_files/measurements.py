"""Reads measurements between sites from a file or a data frame: a matrix, or one row per pair."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from gossipsim.network.graph_files.contents import sort_nodes
from gossipsim.network.graph_files.edge_columns import find_named_ends
from gossipsim.network.site_labels import agree_by_position, are_generic
from gossipsim.utils.files.cells import is_missing, parse_number
from gossipsim.utils.files.columns import Column, Columns, find_count_start, is_text, to_column
from gossipsim.utils.files.numbers import Numbers, check_label_order, has_index, is_array_file, read_array
from gossipsim.utils.files.paths import FileError, read_input_file
from gossipsim.utils.files.text_table import read_text_table

_PAIR_ADVICE = "for one row per pair, name the columns sender, receiver and value"


class Measurements(NamedTuple):
    """The values between sites.

    Attributes:
        matrix: Entry [u, v] is the value from site u to site v, or NaN.
        names: Empty if the sites have none.
        warnings: Warnings about ignored labels.
        unsorted_labels: Integer labels as they were written, if the matrix was sorted by them.
    """

    matrix: Numbers
    names: Sequence[str]
    warnings: tuple[str, ...] = ()
    unsorted_labels: tuple[str, ...] = ()


def read_file(path: str) -> Measurements:
    """The measurements in a ``.npy`` file or a text table. Raises FileError for anything else."""
    if is_array_file(path):
        return Measurements(read_array(path, has_gaps=True), [])
    table = read_text_table(path, read_input_file(path), matrix=True, square=True)
    table = _drop_remarks(table, index=[])
    if ends := _find_ends(table, index=[]):
        return _read_pairs(table, *ends)
    # A row that leaves out its diagonal would pass for one with an empty last cell. `cells` refuses it.
    for row in np.flatnonzero(np.isnan(_read_values(table, -1))):
        table.cells(int(row))
    return _read_matrix(table, index=[])


def read_frame(frame: Any) -> Measurements:
    """The measurements in a DataFrame, or in a Series with a pair in its index. Raises ValueError for anything else."""
    if _is_matrix_with_levels(frame):
        return _read_levels(frame)
    has_pair_index = frame.index.nlevels == 2 and frame.size == len(frame)
    if frame.index.nlevels > 1 or frame.ndim == 1:  # the result of groupby or stack
        frame = frame.reset_index(allow_duplicates=True)
    if frame.empty:
        raise ValueError("matrix: the data frame is empty")
    table = Columns(
        "matrix",
        names=[str(name).strip() for name in frame.columns.get_level_values(-1)],
        values=[to_column(column) for _, column in frame.items()],
        locate_row=lambda row: "matrix" if row < 0 else f"matrix: row {frame.index[row]}",
    )
    index = [str(label).strip() for label in frame.index]
    table = _drop_remarks(table, index)
    if ends := _find_ends(table, index):
        return _read_pairs(table, *ends)
    if has_pair_index:
        return _read_pairs(table, 0, 1)
    return _read_matrix(table, index)


def _is_matrix_with_levels(frame: Any) -> bool:
    if frame.index.nlevels == 1 or len(frame) < 2 or frame.shape != (len(frame), len(frame)):
        return False
    # A list of pairs can be square, too.
    return all(str(name).strip().lower() != "value" for name in frame.columns.get_level_values(-1))


def _read_levels(frame: Any) -> Measurements:
    """A matrix whose labels have several levels, such as region and site."""
    rows = _flatten_labels(frame.index)
    flat = read_frame(frame.set_axis(rows, axis=0).set_axis(_flatten_labels(frame.columns), axis=1))
    warning = f"the table's labels have several levels, and its sites are read as {rows[0]}, {rows[1]}, ..."
    return flat._replace(warnings=(f"{warning}; keep only the level with the nodes' names", *flat.warnings))


def _flatten_labels(axis: Any) -> list[str]:
    """The last level that has a distinct word for each site, or else all levels joined."""
    levels = [list(map(str, axis.get_level_values(level))) for level in range(axis.nlevels)]
    for labels in reversed(levels):
        if len(set(labels)) == len(labels) and not all(map(str.isdecimal, labels)):
            return labels
    return ["/".join(parts) for parts in zip(*levels, strict=True)]


def _drop_remarks(table: Columns, index: list[str]) -> Columns:
    """The table without a last column of remarks: words under a heading, none of which names a site."""
    *others, last = table.values
    heading = table.names[-1]
    # Two ends and a value must remain. A column of sites may also follow the values.
    if not heading or len(others) < 3 or not _holds_remarks(last, table):
        return table
    with_names = [k for k, column in enumerate(others) if _holds_names(column, table)]
    sites = {*index, *(name for k in with_names for name in table.read_names(k))} - {""}
    if not sites.isdisjoint([heading, *table.read_names(-1)]):
        return table
    are_ends_named = find_named_ends(table.names[:-1]) is not None
    is_square = len(others) - len(with_names) == len(last)
    if not (are_ends_named or len(with_names) == 2 or is_square):
        return table
    return replace(table, names=table.names[:-1], values=others, written=table.written[:-1])


def _holds_remarks(column: Column, table: Columns) -> bool:
    """Whether a column is empty or has words. Cells such as ``20 ms`` are values, and get an error of their own."""
    if not is_text(column):
        return bool(np.isnan(column).all())
    cells = [cell for cell in column.categories if not _is_empty(cell)]
    return not cells or (_holds_names(column, table) and not all(cell[0].isdigit() for cell in cells))


def _find_ends(table: Columns, index: list[str]) -> tuple[int, int] | None:
    """The columns of senders and receivers; None for a matrix, which has names in one column at most."""
    row_labels = table.read_names(0) if is_text(table.values[0]) else index
    if ends := find_named_ends(table.names, row_labels):
        return ends
    with_names = [k for k, column in enumerate(table.values) if _holds_names(column, table)]
    if len(with_names) < 2:
        return None
    if len(with_names) > 2:
        raise FileError(f"{table.path}: {_PAIR_ADVICE}; {table.describe_columns()}")
    return with_names[0], with_names[1]


def _holds_names(column: Column, table: Columns) -> bool:
    if not is_text(column):
        return False
    cells = [cell for cell in column.categories if not _is_empty(cell)]
    return bool(cells) and all(parse_number(table.normalize_cell(cell)) is None for cell in cells)


def _read_pairs(table: Columns, sender_column: int, receiver_column: int) -> Measurements:
    senders = table.read_names(sender_column)
    receivers = table.read_names(receiver_column)
    both_ends = replace(table, locate_row=lambda row: table.locate_row(row % len(senders)))
    both_ends.check_names(senders + receivers, "site")
    values = _read_values(table, _find_value_column(table, (sender_column, receiver_column)))
    names = sort_nodes(sorted({*senders, *receivers}))  # the order of the rows must not matter
    numbers = {name: number for number, name in enumerate(names)}
    matrix = np.full((len(names), len(names)), np.nan)
    for row in np.flatnonzero(~np.isnan(values)).tolist():
        pair = numbers[senders[row]], numbers[receivers[row]]
        if not np.isnan(matrix[pair]) and matrix[pair] != values[row]:
            raise FileError(
                f"{table.locate_row(row)}: a second value from {senders[row]} to {receivers[row]}; keep one row per "
                "pair, such as the median"
            )
        matrix[pair] = values[row]
    return Measurements(matrix, names)


def _find_value_column(table: Columns, ends: tuple[int, int]) -> int:
    others = [k for k in range(len(table.names)) if k not in (*ends, table.index)]
    candidates = [k for k in others if table.names[k].lower() == "value"] or others
    if len(candidates) > 1:
        candidates = [k for k in candidates if not _holds_remarks(table.values[k], table)]
    if len(candidates) != 1:
        raise FileError(f"{table.path}: {_PAIR_ADVICE}; {table.describe_columns()}")
    return candidates[0]


def _read_matrix(table: Columns, index: list[str]) -> Measurements:
    """`index` labels the rows, unless the first column does."""
    rows = index
    if _has_row_labels(table):
        rows = _read_names(table, 0)
        if rows[-1] not in table.names:
            table.check_last_row()
        if table.names == rows:  # between blanks, the empty corner and diagonal are not cells
            raise FileError(f"{table.path}: the rows are one cell short; write 0 on the diagonal")
        table = replace(table, names=table.names[1:], values=table.values[1:])
    columns = table.names if all(table.names) else []
    values = np.stack([_read_values(table, k) for k in range(len(table.values))], axis=1)

    if _name_same_sites(rows, columns) and not _has_respelled_columns(values, rows, columns):
        repeated = [name for axis in (rows, columns) for name, count in Counter(axis).items() if count > 1]
        if not repeated:
            return _match_axes(values, rows, columns)
        if rows != columns:
            raise FileError(f"{table.path}: {repeated[0]} names several rows or columns; keep one")

    if values.shape[0] != values.shape[1]:
        raise FileError(
            f"{table.path}: a square table is needed, a row and a column for each node, got {values.shape[0]} rows of "
            f"{values.shape[1]}; {_PAIR_ADVICE}"
        )
    has_default_index = rows == index and bool(index) and find_count_start(index) == 0  # rows follow the columns
    if rows != columns and not has_default_index:
        check_label_order(table, rows, columns)
    names = rows if find_count_start(rows) is None else columns
    return Measurements(values, names, _warn_ignored_columns(names, columns))


def _has_respelled_columns(values: Numbers, rows: list[str], columns: list[str]) -> bool:
    """Whether a complete matrix has other labels for some columns, such as abbreviations, and the rest in place."""
    if set(rows) == set(columns) or not agree_by_position(rows, columns):
        return False
    if len(rows) == 2 and np.nansum(values.diagonal()):  # a triangle of three sites
        return False
    return not np.isnan(values[~np.eye(len(rows), dtype=bool)]).any()


def _warn_ignored_columns(names: list[str], columns: list[str]) -> tuple[str, ...]:
    if names == columns or are_generic(columns):
        return ()
    row, column = next(pair for pair in zip(names, columns, strict=True) if pair[0] != pair[1])
    problem = f"the table's columns are paired with its rows by position, such as {column} with {row}"
    return (f"{problem}; give both the same labels",)


def _name_same_sites(rows: list[str], columns: list[str]) -> bool:
    """Numbers that overlap only in part do not: they may count from 0 on one axis, and from 1 on the other."""
    shared = set(rows) & set(columns)
    if not shared:
        return False
    return set(rows) == set(columns) or not all(map(str.isdecimal, shared))


def _has_row_labels(table: Columns) -> bool:
    if len(table.values) < 2:
        return False
    first = table.values[0]
    repeats_header = set(table.read_names(0)) == set(table.names[1:]) and len(first) == len(table.names) - 1
    return repeats_header or _holds_names(first, table) or has_index(table, square=True)


def _match_axes(values: Numbers, rows: list[str], columns: list[str]) -> Measurements:
    """The matrix with one order on both axes. A triangle may lack a row and a column."""
    names = sort_nodes(rows + columns)
    if len(names) == len(rows) and find_count_start(names) is None:  # IDs of sites are not the numbers of nodes
        names = rows
    matrix = np.full((len(names), len(names)), np.nan)
    matrix[np.ix_(list(map(names.index, rows)), list(map(names.index, columns)))] = values
    if find_count_start(names) is not None:
        for labels in (rows, columns):
            if labels != names:
                return Measurements(matrix, names, unsorted_labels=tuple(labels))
    return Measurements(matrix, names)


def _read_names(table: Columns, column: int) -> list[str]:
    names = table.read_names(column)
    if not all(names):
        raise FileError(f"{table.locate_row(names.index(''))}: the name of a site is missing")
    return names


def _read_values(table: Columns, column: int) -> Numbers:
    """The numbers of a column, with NaN for empty cells."""
    cells = table.values[column]
    if not is_text(cells):
        return np.asarray(cells)
    values = np.full(len(cells), np.nan)
    for row, cell in enumerate(cells):
        if _is_empty(cell):
            continue
        text = table.normalize_cell(cell)
        if (value := parse_number(text)) is None:
            raise FileError(f"{table.locate_row(row)}: {text!r} is not a number; write one, or leave the cell empty")
        values[row] = value
    return values


def _is_empty(cell: str) -> bool:
    return cell == "-" or is_missing(cell)
