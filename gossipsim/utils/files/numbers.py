"""Reads matrices of numbers, such as mixing weights, latencies and traces, from text tables or numpy arrays."""

from __future__ import annotations

import re
import zipfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossipsim.utils.files.cells import parse_number
from gossipsim.utils.files.columns import Column, Columns, find_count_start, is_text
from gossipsim.utils.files.paths import FileError, read_input_file, require_file
from gossipsim.utils.files.text_table import read_text_table

Numbers = NDArray[np.float64]

TEXT_SUFFIXES = (".csv", ".txt", ".tsv", ".tab", ".dat")
"""Suffixes of text tables, in any letter case."""

_NUMBERED_LABEL = re.compile(r"(\D*)(\d+)")


def read_numbers(path: str, *, ignores_remarks: bool = False) -> tuple[Numbers, list[str]]:
    """The finite numbers in a ``.npy`` file or a text table, durations in seconds, and any names of columns.

    Args:
        ignores_remarks: Whether to leave out a last column that has a heading, but no numbers.

    Raises:
        FileError: if the file does not exist or has no such matrix.
    """
    if is_array_file(path):
        return read_array(path), []
    table = read_text_table(path, read_input_file(path), matrix=True)
    if ignores_remarks and _ends_with_remarks(table):
        table = replace(table, names=table.names[:-1], values=table.values[:-1], written=table.written[:-1])
    matrix = _table_to_matrix(table, square=False)
    check_label_order(table, *_list_labels(table, square=False))
    return matrix, table.names[-matrix.shape[1] :] if table.has_header else []


def _ends_with_remarks(table: Columns) -> bool:
    """Cells such as ``20 ms`` are values, and get an error of their own."""
    *others, last = table.values
    if not others or not table.has_header or not is_text(last):
        return False
    cells = list(filter(None, last.categories))
    return not all(cell[0].isdigit() for cell in cells) and all(parse_number(cell) is None for cell in cells)


def read_labeled_square(path: str) -> tuple[Numbers, list[str], list[str]]:
    """Like :func:`read_numbers` for a square, with the labels of its rows and columns. Names may be in any order."""
    if is_array_file(path):
        return read_array(path), [], []
    table = read_text_table(path, read_input_file(path), matrix=True, square=True)
    matrix = _table_to_matrix(table, square=True)
    rows, columns = _list_labels(table, square=True)
    may_name_clients = rows == columns and "0" not in rows  # the network warns if they do not
    if any(labels and all(map(str.isdecimal, labels)) for labels in (rows, columns)) and not may_name_clients:
        check_label_order(table, rows, columns)
    return matrix, rows, columns


def is_array_file(path: str) -> bool:
    """Whether a path names a ``.npy`` file and not a text table. Raises FileError if it names neither."""
    suffix = Path(path).suffix.lower()
    if suffix not in (*TEXT_SUFFIXES, ".npy"):
        remedy = "; save the sheet as CSV" if suffix in (".xls", ".xlsx", ".ods", ".numbers") else ""
        raise FileError(f"{path}: the name must end in .npy or {', '.join(TEXT_SUFFIXES)}{remedy}")
    return suffix == ".npy"


def read_array(path: str, *, has_gaps: bool = False) -> Numbers:
    """The numbers of a ``.npy`` file, of any shape. They must be finite unless it `has_gaps`.

    Raises:
        FileError: if the file does not exist or has anything else.
    """
    values = load_numpy(path)
    if not isinstance(values, np.ndarray) or values.dtype.kind not in "biufmSU":
        raise FileError(f"{path}: an array of numbers is needed, got {getattr(values, 'dtype', 'several arrays')}")
    try:
        numbers: Numbers = (values / np.timedelta64(1, "s") if values.dtype.kind == "m" else values).astype(np.float64)
    except (TypeError, ValueError) as error:
        raise FileError(f"{path}: {error}") from error
    if not has_gaps and not np.isfinite(numbers).all():
        position = ", ".join(map(str, np.argwhere(~np.isfinite(numbers))[0]))
        raise FileError(f"{path}: entry [{position}] is missing or infinite; finite numbers are needed")
    return numbers


def load_numpy(path: str | Path) -> Any:
    """Loads an array, or several by name, saved by numpy.

    Raises:
        FileError: if the file does not exist or has anything else.
    """
    file = require_file(str(path))
    with file.open("rb") as stream:
        start = stream.read(6)
    if not start.startswith((b"\x93NUMPY", b"PK")):
        raise FileError(f"{path} is not an .npy or .npz file of numpy: it begins with {start!r}")
    try:
        return np.load(file, allow_pickle=False)
    except (OSError, ValueError, EOFError, zipfile.BadZipFile) as error:
        reason = "it holds Python objects; save numbers" if "pickle" in str(error) else str(error)
        raise FileError(f"{path}: {reason}") from error


def _table_to_matrix(table: Columns, square: bool) -> Numbers:
    """The numbers of a table, without a column that names the rows."""
    index = int(has_index(table, square))
    values = table.values[index:]
    invalid_rows = [_find_invalid_row(column, table.normalize_cell) for column in values]
    if invalid_cells := [(row, column) for column, row in enumerate(invalid_rows, index) if row is not None]:
        row, column_index = min(invalid_cells)
        cell = table.cells(row)[column_index]
        content = f"{table.normalize_cell(cell)!r}" if cell else "missing"
        raise FileError(
            f"{table.locate_row(row)}: cell {column_index + 1} is {content}; a finite number is needed in each"
        )
    if square and len(values) != len(values[0]):
        shape = f"{len(values[0])} rows of {len(values)}"
        raise FileError(f"{table.path}: a square table is needed, a row and a column for each node, got {shape}")
    return np.stack(values, axis=1)


def _list_labels(table: Columns, square: bool) -> tuple[list[str], list[str]]:
    """The labels of the rows and of the columns. Either may be empty."""
    index = int(has_index(table, square))
    rows = table.read_names(0) if index else []
    columns = table.names[index:] if table.has_header else []
    return rows, columns


def _find_invalid_row(column: Column, normalize_cell: Callable[[str], str]) -> int | None:
    """The first row without a finite number."""
    if not is_text(column):
        invalid_rows = np.flatnonzero(~np.isfinite(column))
        return int(invalid_rows[0]) if len(invalid_rows) else None
    return next(row for row, cell in enumerate(column) if parse_number(normalize_cell(cell)) is None)


def has_index(table: Columns, square: bool) -> bool:
    """Whether the first column labels the rows."""
    first, rows = table.values[0], len(table.values[0])
    if len(table.values) < 2 or rows < 2:
        return False
    if table.has_header and table.names[0].lower() in ("", "index", "unnamed: 0"):
        return True
    labels = table.read_names(0)
    if is_text(first) and all(label and parse_number(label) is None for label in labels):
        return True
    counted = (square and len(table.values) == rows + 1) or find_count_start(table.names[1:]) is not None
    return counted and find_count_start(labels) is not None


def check_label_order(table: Columns, rows: Sequence[str], columns: Sequence[str]) -> None:
    """Raises FileError unless numbered labels are ascending: column n10 before n2 would belong to another node."""
    for axis, labels in (("columns", columns), ("rows", rows)):
        if i := find_descent(labels):
            problem = f"the {axis} are not in the order of their numbers: {labels[i]} follows {labels[i - 1]}"
            raise FileError(f"{table.locate_row(i if axis == 'rows' else -1)}: {problem}; sort them")


def find_descent(labels: Sequence[str]) -> int | None:
    """The first position at which numbered labels, such as n1, n10, n2, do not ascend. None for other labels."""
    matches = [_NUMBERED_LABEL.fullmatch(label) for label in labels]
    numbered = [(match[1], int(match[2])) for match in matches if match]
    if len(numbered) < len(labels) or len({name for name, _ in numbered}) != 1:
        return None
    return next((i for i in range(1, len(numbered)) if numbered[i][1] <= numbered[i - 1][1]), None)
