"""Files of texts as records, a dict per sample: CSV and TSV with a header, JSON Lines, JSON, Parquet and plain text.

Unlike in tables of numbers, every cell is taken as it is written: "NA" is a word, and "#" does not begin a comment.
"""

from __future__ import annotations

import csv
import io
import json
import re
from pathlib import Path
from typing import Any

from gossipsim.utils.files.paths import FileError, read_input_file
from gossipsim.utils.files.quotes import allow_long_cells, has_open_quote, refuse_stray_quotes
from gossipsim.utils.text import format_install_hint

MAX_DEPTH = 100
"""Levels of lists and objects in JSON. Far deeper ones exhaust Python's stack."""

_STRING_OR_BRACKET = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"?|[\[\]{}\n]')


class Record(dict[str, Any]):
    """A sample of a file. `location` is its file and line, for messages."""

    __slots__ = ("location",)

    def __init__(self, entries: Any = (), location: str = "") -> None:
        super().__init__(entries)
        self.location = location


class Cell(str):
    """A cell of a CSV file, which may stand for a number."""


def read_records(path: str) -> list[Record]:
    """The samples in a file. A ``.txt`` file has one per line, as the entry "text".

    Raises:
        FileError: The file is missing or malformed. The message has the line.
    """
    content, suffixes = read_input_file(path), {suffix.lower() for suffix in Path(path).suffixes}
    if content.startswith(b"PAR1"):
        rows = read_parquet(path, content).to_pylist()
        return [Record(row, f"{path}, row {number}") for number, row in enumerate(rows, 1)]
    try:
        text = content.decode(json.detect_encoding(content))
    except UnicodeDecodeError as error:
        raise FileError(f"{path} is not in UTF-8 (byte {error.start}); convert it to UTF-8") from None
    if ".txt" in suffixes:
        lines = enumerate(text.split("\n"), 1)
        return [Record({"text": line.rstrip("\r")}, f"{path}:{number}") for number, line in lines if line.strip()]
    if not suffixes & {".csv", ".tsv"} and text.lstrip().startswith(("{", "[")):
        return _parse_json(path, text)
    return _parse_csv(path, text)


def read_parquet(path: str, content: bytes) -> Any:
    """The table of pyarrow in a Parquet file. Raises FileError for anything else."""
    try:
        from pyarrow import parquet  # type: ignore[import-untyped, unused-ignore]

        return parquet.read_table(io.BytesIO(content), use_threads=False)  # type: ignore[no-untyped-call, unused-ignore]
    except ImportError:
        raise FileError(f"{path}: Parquet needs pyarrow: {format_install_hint('pyarrow')}, or save it as CSV") from None
    except (ValueError, OSError) as error:
        raise FileError(f"{path}: {error}") from error


def _parse_json(path: str, text: str) -> list[Record]:
    """The objects of JSON Lines, or of one array."""
    records: list[Record] = []
    is_array = text.lstrip().startswith("[")
    for number, line in enumerate([text] if is_array else text.split("\n"), 1):
        starts = [number]
        if is_array or line.count("[") + line.count("{") > MAX_DEPTH:
            starts = _find_object_lines(path, line, number, int(is_array))
        try:
            values = json.loads(line) if is_array else [json.loads(line)] if line.strip() else []
        except json.JSONDecodeError as error:
            raise FileError(f"{path}:{number + error.lineno - 1}: invalid JSON ({error.msg})") from None
        if not all(isinstance(value, dict) for value in values):
            raise FileError(f'{path}:{number}: expected an object per sample, such as {{"text": "...", "label": 1}}')
        records += [Record(value, f"{path}:{start}") for value, start in zip(values, starts, strict=False)]
    return records


def check_nesting(text: str, place: str) -> None:
    """Raises FileError if the JSON in a string is nested too deeply. The message begins with `place`."""
    if text.count("[") + text.count("{") > MAX_DEPTH:
        _find_object_lines(place, text, 1, 0)


def _find_object_lines(path: str, text: str, line: int, level: int) -> list[int]:
    """The lines on which the objects at a level of nesting begin, in JSON that begins on `line`.

    Raises:
        FileError: The nesting is too deep.
    """
    starts, depth = [], 0
    for match in _STRING_OR_BRACKET.finditer(text):
        sign = text[match.start()]
        if sign == "{" and depth == level:
            starts.append(line)
        line += sign == "\n"
        depth += (sign in "[{") - (sign in "]}")
        if depth > MAX_DEPTH:
            raise FileError(
                f"{path}:{line}: lists and objects are nested over {MAX_DEPTH} deep; flatten or remove them"
            )
    return starts


def _parse_csv(path: str, text: str) -> list[Record]:
    text = re.sub(r'\A"?sep=."?(?=\r?\n)', "", text)  # Excel's hint
    delimiter = max(",\t;|", key=text.lstrip().partition("\n")[0].count)
    with allow_long_cells(text):
        try:
            records = _parse_rows(path, text, delimiter, quoted=True)
        except FileError:
            if delimiter != "\t":
                raise
            return _parse_rows(path, text, delimiter, quoted=False)  # in many TSV files, quotes are part of the text
        if has_open_quote(text):
            _check_quotes(path, text, delimiter)
    return records


def _check_quotes(path: str, text: str, delimiter: str) -> None:
    """Raises FileError if stray quotes join several rows."""
    lines = list(io.StringIO(text, newline=""))
    reader = csv.reader(lines, delimiter=delimiter)
    rows = [(row, reader.line_num) for row in reader]
    width = next((len(row) for row, _ in reversed(rows) if any(row)), 0)
    refuse_stray_quotes(path, lines, rows, width, delimiter, lambda line: line.split(delimiter))


def _parse_rows(path: str, text: str, delimiter: str, *, quoted: bool) -> list[Record]:
    lines = io.StringIO(text, newline="")
    reader = csv.reader(lines, delimiter=delimiter, strict=True, quotechar='"' if quoted else None)
    records: list[Record] = []
    try:
        names = [name.strip() for name in next(filter(any, reader), [])]
        for row in filter(any, reader):  # spreadsheets save empty rows as delimiters
            if not records and len(row) == len(names) + 1 and row[0] == "1":
                names.insert(0, "")  # R's write.table has no name above the numbers of the rows
            if len(row) != len(names):
                raise csv.Error(f"{len(row)} cells for {len(names)} columns")
            records.append(Record(zip(names, map(Cell, row), strict=True), f"{path}:{reader.line_num}"))
    except csv.Error as error:
        remedy = f"put texts that contain {delimiter!r} or line breaks in double quotes, and double the quotes in them"
        raise FileError(f"{path}:{reader.line_num}: {error}; {remedy}") from None
    return records
