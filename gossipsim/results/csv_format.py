"""Rows as CSV that a spreadsheet can open safely."""

import csv
import io
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from gossipsim.results.labels import Label
from gossipsim.results.metrics import is_number


def format_csv(columns: Sequence[str], rows: Iterable[Mapping[str, Any]]) -> str:
    """RFC 4180; floats as repr, blank if absent, nested values as JSON.

    Text that a spreadsheet would evaluate, such as ``=1+1``, gets a leading space. Every entry needs a column.
    """
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(columns)
    known = set(columns)
    for row in rows:
        assert row.keys() <= known, f"no column for {sorted(row.keys() - known)}"
        writer.writerow([_escape_formula(to_csv_value(row[column])) if column in row else "" for column in columns])
    return text.getvalue()


def _escape_formula(value: str | int | float) -> str | int | float:
    return f" {value}" if isinstance(value, str) and value.startswith(("=", "+", "-", "@")) else value


def to_csv_value(value: Any) -> str | int | float:
    """Numbers and text unchanged, anything else as JSON."""
    if isinstance(value, Label):
        value = value.value
    is_scalar = isinstance(value, str) or is_number(value)
    return value if is_scalar else json.dumps(value, ensure_ascii=False, sort_keys=True)
