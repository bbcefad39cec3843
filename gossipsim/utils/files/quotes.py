"""Finds stray quotes, which join the rows of a table that was written without quoting, as databases export it."""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

from gossipsim.utils.files.cells import is_missing, parse_number
from gossipsim.utils.files.paths import FileError

Row = Sequence[str]

_OPEN_QUOTE = re.compile(r'"(?<![\w"]")(?:[^"\r\n]++|"")*+(?!")')
"""A quote that may begin a cell, and is not closed on its line."""


@contextmanager
def allow_long_cells(text: str) -> Iterator[None]:
    """A context in which the csv module reads cells of any length within this text."""
    limit = csv.field_size_limit(len(text) + 1)
    try:
        yield
    finally:
        csv.field_size_limit(limit)


def has_open_quote(text: str) -> bool:
    """Whether a cell may span several lines. This is much faster than splitting the rows.

    >>> has_open_quote('"a ""b"" c",24"\\n'), has_open_quote('"Best of,1\\n')
    (False, True)
    """
    return _OPEN_QUOTE.search(text) is not None


def refuse_stray_quotes(
    path: str,
    lines: Sequence[str],
    rows: Iterable[tuple[Row, int]],
    width: int,
    delimiter: str | None,
    split: Callable[[str], Row],
) -> None:
    """Raises FileError if the lines that quotes have joined are regular rows of the table by themselves.

    Args:
        rows: The rows as quotes delimit them, each with the number of its last line.
        width: The number of columns.
        split: Splits a line into cells, and takes quotes as ordinary characters.
    """
    if width < 2:  # any line would fit
        return
    first_line = None
    joined: list[Row] = []
    single: list[Row] = []
    protects_delimiters = False
    quoted_delimiters = 0
    punctuation = 0  # those of them that look like the commas of a sentence
    rows_have_punctuation = False
    start = 0
    for row, end in rows:
        parts = [split(line) for line in lines[start:end] if line.strip()]
        if len(parts) > 1:
            if any(len(part) != width for part in parts):  # a text with real line breaks
                return
            first_line = first_line or start + 1
            joined += parts[1:] if start == 0 else parts  # the file may begin with the names of the columns
            quoted_delimiters += (len(parts) - 1) * (width - 1)
            punctuation += _count_punctuation(lines[start:end], delimiter)
        elif parts and len(row) == width:
            single.append(row)
            protects_delimiters = protects_delimiters or len(parts[0]) != width
            if len(parts[0]) == width and _count_punctuation(lines[start:end], delimiter):
                rows_have_punctuation = True
        start = end
    if first_line is None:
        return
    if 2 * punctuation > quoted_delimiters and not rows_have_punctuation:
        return

    # The lines of a real text can have the right number of commas by chance, but hardly numbers in the right places.
    numeric = [column for column in range(width) if _has_numbers([row[column] for row in single[1:]])]
    if not all(_is_number_or_missing(row[column]) for row in joined for column in numeric):
        return
    if protects_delimiters and not numeric:
        return
    raise FileError(
        f"{path}:{first_line}: a quote on this line joins it with the next ones, although each of them is a whole row; "
        "remove the quote, or put its cell in double quotes and double the quotes in it; if this is one text with "
        "line breaks, save the table as Parquet"
    )


def _count_punctuation(lines: Sequence[str], delimiter: str | None) -> int:
    """The delimiters that a blank or the end of a line follows, as in "Dear Sir," or "yes, please"."""
    if delimiter not in (",", ";"):
        return 0
    return sum(line.count(f"{delimiter} ") + line.rstrip("\r\n").endswith(delimiter) for line in lines)


def _has_numbers(cells: Sequence[str]) -> bool:
    return all(map(_is_number_or_missing, cells)) and not all(map(is_missing, cells))


def _is_number_or_missing(cell: str) -> bool:
    cell = cell.strip().strip('"')
    return is_missing(cell) or parse_number(cell.replace(",", ".")) is not None
