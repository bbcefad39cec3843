"""Files of texts as records, a dict per sample: CSV and TSV with a header, JSON Lines, JSON, Parquet and plain text.

Unlike in tables of numbers, every cell is taken as it is written: "NA" is a word, and "#" does not begin a comment.
"""

from __future__ import annotations

import csv
import io
import json
from pathlib import Path
from typing import Any

from gossipsim.files.cells import detect_encoding
from gossipsim.files.paths import FileError, read_input_file
from gossipsim.utils.installing import format_install_hint

Record = dict[str, Any]


class Cell(str):
    """A cell of a CSV file, which may stand for a number."""


def read_records(path: str) -> list[Record]:
    """The samples in a file. A ``.txt`` file has one per line, as the entry "text".

    Raises:
        FileError: The file is missing or malformed. The message has the line.
    """
    content, suffixes = read_input_file(path), {suffix.lower() for suffix in Path(path).suffixes}
    if content.startswith(b"PAR1"):
        return _read_parquet(path, content)
    try:
        text = content.decode(detect_encoding(content) or "utf-8").removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        raise FileError(f"{path} is not in UTF-8 (byte {error.start}); convert it to UTF-8") from None
    if ".txt" in suffixes:
        return [{"text": line.rstrip("\r")} for line in text.split("\n") if line.strip()]
    if not suffixes & {".csv", ".tsv"} and text.lstrip().startswith(("{", "[")):
        return _parse_json(path, text)
    return _parse_csv(path, text)


def _read_parquet(path: str, content: bytes) -> list[Record]:
    try:
        from pyarrow import parquet  # type: ignore[import-untyped, unused-ignore]

        return list(parquet.read_table(io.BytesIO(content), use_threads=False).to_pylist())  # type: ignore[no-untyped-call, unused-ignore]
    except ImportError:
        hint = format_install_hint("pyarrow")
        raise FileError(f"{path}: Parquet needs pyarrow: {hint}, or save it as CSV") from None
    except (ValueError, OSError) as error:
        raise FileError(f"{path}: {error}") from error


def _parse_json(path: str, text: str) -> list[Record]:
    """The objects of JSON Lines, or of one array."""
    records: list[Record] = []
    is_array = text.lstrip().startswith("[")
    for number, line in enumerate([text] if is_array else text.split("\n"), 1):
        try:
            values = json.loads(line) if is_array else [json.loads(line)] if line.strip() else []
        except json.JSONDecodeError as error:
            raise FileError(f"{path}:{number + error.lineno - 1}: invalid JSON ({error.msg})") from None
        if not all(isinstance(value, dict) for value in values):
            raise FileError(f'{path}:{number}: expected an object per sample, such as {{"text": "...", "label": 1}}')
        records += values
    return records


def _parse_csv(path: str, text: str) -> list[Record]:
    delimiter = max(",\t;|", key=text.lstrip().partition("\n")[0].count)
    limit = csv.field_size_limit(len(text) + 1)
    try:
        return _parse_rows(path, text, delimiter, quoted=True)
    except FileError:
        if delimiter != "\t":
            raise
        return _parse_rows(path, text, delimiter, quoted=False)  # in many TSV files, quotes are part of the text
    finally:
        csv.field_size_limit(limit)


def _parse_rows(path: str, text: str, delimiter: str, *, quoted: bool) -> list[Record]:
    lines = io.StringIO(text, newline="")
    reader = csv.reader(lines, delimiter=delimiter, strict=True, quotechar='"' if quoted else None)
    records: list[Record] = []
    try:
        names = [name.strip() for name in next(filter(None, reader), [])]
        for row in filter(None, reader):
            if len(row) != len(names):
                raise csv.Error(f"{len(row)} cells for {len(names)} columns")
            records.append(dict(zip(names, map(Cell, row), strict=True)))
    except csv.Error as error:
        remedy = f"put texts that contain {delimiter!r} or line breaks in double quotes, and double the quotes in them"
        raise FileError(f"{path}:{reader.line_num}: {error}; {remedy}") from None
    return records
