"""A table of named columns, each of numbers or of texts."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossipsim.utils.files.cells import find_respelling, is_missing, is_missing_name, is_missing_text, parse_number
from gossipsim.utils.files.paths import FileError, ParameterError
from gossipsim.utils.text import did_you_mean

Column = Any
"""Numbers, as an array of float64 with NaN for missing ones; or texts, as a pandas Categorical with "" for those."""

TARGET_NAMES = ("target", "targets", "label", "labels", "y", "class", "classes")
"""Names of the target column, in any letter case."""

_ROW_NUMBER_NAMES = ("", "index", "unnamed0", "no", "nr", "row", "rownumber")
"""Names of columns that number the rows, without punctuation."""

_MIN_COUNTED_ROWS = 10
"""Rows from which a count is refused under any name. A few values, such as doses, may be 1, 2, 3 by chance."""

_ID = re.compile(r"(?:.*[\W_])?(?i:id)|.*[a-z]I[dD]")  # id, customer_id, PassengerId
_TOTAL = re.compile(r"(totals?|grand total|sum|average|mean|summe|gesamt|mittelwert|somme|suma):*", re.IGNORECASE)
_MAX_LISTED_COLUMNS = 12
_MIN_PLAIN_TEXT_LENGTH = 12
"""Minimum length of a text that cannot mark a missing value."""


@dataclass(frozen=True)
class Columns:
    """A table.

    Attributes:
        path: path of the file. names: names of the columns, "" for those without one.
        values: the columns.
        locate_row: returns the position of a row in the file, for messages: ``data.csv:7``.
        has_header: whether the file has names of columns.
        choice: the reader's guess, as text.
        normalize_cell: converts a cell to Python's notation of numbers.
        indexed: whether the first column is known to be an index.
        cells: returns the cells of a row as written.
        written: the columns before texts such as NA became missing values.
    """

    path: str
    names: list[str]
    values: list[Column]
    locate_row: Callable[[int], str]
    has_header: bool = True
    choice: str = ""
    normalize_cell: Callable[[str], str] = str
    indexed: bool = False
    cells: Callable[[int], list[str]] = lambda row: []
    written: Sequence[Column] = ()

    @cached_property
    def index(self) -> int | None:
        """0 if the first column only numbers or names the rows, else None."""
        if self.indexed:
            return 0
        return 0 if len(self.values) > 1 and self.is_index(0) else None

    def is_index(self, column: int) -> bool:
        """Whether a column only numbers or names the rows."""
        return self.has_header and is_index(
            self.names[column], lambda: infer_column_type(self.values[column], self.normalize_cell)
        )

    def find(self, column: str | int, param: str) -> int:
        """The index of the column with this name or number; negative numbers count from the last.

        Raises:
            FileError: if it does not exist; the message begins with `param`, the name of the parameter.
        """
        count = len(self.names)
        if isinstance(column, int):
            if -count <= column < count:
                return column % count
            raise ParameterError(f"{param}: {self.path} has {count} columns, from 0 to {count - 1}, got {column}")
        for normalize in (str, _fold_name):
            matches = [index for index, name in enumerate(self.names) if name and normalize(name) == normalize(column)]
            if len(matches) == 1:
                return matches[0]
        problem = "is the name of several columns of" if matches else "is not a column of"
        hint = "" if matches else did_you_mean(column, self.names)
        raise ParameterError(f"{param}: {column!r} {problem} {self.path}{hint}; {self.describe_columns()}")

    def find_target(self) -> int:
        """The index of the column called target, label, y or class.

        Raises:
            FileError: if there is none, or several.
        """
        matches = [index for index, name in enumerate(self.names) if _fold_name(name) in TARGET_NAMES]
        if len(matches) == 1:
            return matches[0]
        candidates = ", ".join(self.names[index] for index in matches)
        problem = f"{candidates} may all be the target" if matches else "no column is called target, label, y or class"
        raise ParameterError(
            f"target: {problem} in {self.path}; give the name or the number of one; {self.describe_columns()}"
        )

    def read_names(self, column: int) -> list[str]:
        """A column of names. Only an empty cell gives "": NA is North America."""
        names: list[str] = to_text_column(self.values[column]).tolist()
        if all(names) or not self.written:
            return names
        return [name or cell for name, cell in zip(names, to_text_column(self.written[column]), strict=True)]

    def check_names(self, names: Sequence[str], noun: str) -> None:
        """Raises FileError if a name in a column marks a missing value, or respells another. Each would be a node."""
        distinct = dict.fromkeys(names)
        for name in filter(is_missing_name, distinct):
            problem = f"{name!r} marks a missing value" if name else f"the name of a {noun} is missing"
            raise FileError(f"{self.locate_row(names.index(name))}: {problem}; name the {noun} of this row")
        if pair := find_respelling(distinct):
            raise FileError(f"{self.path}: the {noun}s {pair}; use one, or rename one")

    def check_last_row(self) -> None:
        """Raises FileError if the last row has the sums or means of the others."""
        for values in self.values:
            last = values[len(values) - 1] if is_text(values) and len(values) > 2 else ""
            if _TOTAL.fullmatch(last) and (values == last).sum() == 1:
                raise FileError(f"{self.locate_row(len(values) - 1)}: the row {last!r} is not a sample; remove it")

    def describe_columns(self) -> str:
        """The columns, for a message."""
        if not any(self.names):
            return f"its {len(self.names)} columns have no names: they count from 0, and -1 is the last"
        labels = [name or str(index) for index, name in enumerate(self.names)]
        suffix = f" and {len(labels) - _MAX_LISTED_COLUMNS} more" if len(labels) > _MAX_LISTED_COLUMNS else ""
        return f"its columns are {', '.join(labels[:_MAX_LISTED_COLUMNS])}{suffix}"

    def describe_column(self, index: int) -> str:
        """A column for a message."""
        return f"column {self.names[index] or index}"


def is_index(name: str, read_values: Callable[[], Column]) -> bool:
    """Whether a column of a file or a DataFrame only numbers or names the rows. Most are ruled out by their name.

    >>> is_index("user_id", lambda: np.array([7.0, 3.0])), is_index("user_id", lambda: np.array([7.0, 7.0]))
    (True, False)
    """
    is_id = bool(_ID.fullmatch(name))
    if not (is_id or _fold_name(name) in _ROW_NUMBER_NAMES) or len(values := read_values()) < 2:
        return False
    is_distinct = len(set(values.tolist())) == len(values)
    is_integral = not is_text(values) and not (values % 1).any()
    if is_id:
        return is_distinct and is_integral
    if _fold_name(name) == "index":  # with decimals, it is a quantity, such as a price index
        return is_distinct and (is_integral or is_text(values))
    if _fold_name(name) in ("", "unnamed0"):
        return is_distinct
    return counts_rows(values, min_rows=3)


def counts_rows(values: Column, min_rows: int = _MIN_COUNTED_ROWS) -> bool:
    """Whether a column counts 0, 1, 2, ... or 1, 2, 3, ... If the rows are sorted, it reveals the target.

    >>> counts_rows(np.arange(1.0, 11)), counts_rows(np.arange(1.0, 10)), counts_rows(np.arange(1990.0, 2020))
    (True, False, False)
    """
    if is_text(values) or len(values) < min_rows or values[0] not in (0, 1):
        return False
    return values[-1] == values[0] + len(values) - 1 and bool((np.diff(values) == 1).all())


def build_text_column(codes: Any, texts: Iterable[Any]) -> Column:
    """A column of texts, from the distinct ones and, for each row, its index among them; -1: missing."""
    import pandas as pd

    names = [*(str(text).strip() for text in texts), ""]
    code_by_name = {name: code for code, name in enumerate(dict.fromkeys(names))}
    new_codes = np.array([code_by_name[name] for name in names])[np.asarray(codes)]
    return pd.Categorical.from_codes(new_codes, pd.Index(list(code_by_name), dtype=object))


def to_column(values: Any) -> Column:
    """A pandas Series or a numpy vector as numbers or texts, depending on its type."""
    import pandas as pd

    if values.dtype.kind in "biuf":
        return pd.Series(values, copy=False).to_numpy(dtype=np.float64, na_value=np.nan)
    return build_text_column(*pd.factorize(values))


def is_text(values: Column) -> bool:
    """Whether a column holds texts."""
    return bool(values.dtype.kind == "O")


def mask_present(values: Column) -> NDArray[np.bool_]:
    """Which rows of a column have a value."""
    present: NDArray[np.bool_] = values != "" if is_text(values) else np.isfinite(values)
    return present


def infer_column_type(values: Column, as_python: Callable[[str], str] = str) -> Column:
    """A column of texts as numbers if all that are not missing are, with NaN for the others; else as texts.

    Args:
        as_python: turns a cell into Python's notation of numbers.
    """
    if not is_text(values):
        return values
    numbers = _parse_numbers([as_python(text) for text in values.categories])
    if numbers is not None:
        return numbers[values.codes]
    texts = ["" if len(text) < _MIN_PLAIN_TEXT_LENGTH and is_missing_text(text) else text for text in values.categories]
    return values if texts == values.categories.tolist() else build_text_column(values.codes, texts)


def _parse_numbers(cells: list[str]) -> NDArray[np.float64] | None:
    """Numbers, or booleans as 0 and 1, with NaN for missing ones; None if there is anything else."""
    import pandas as pd

    try:
        numbers = pd.to_numeric(pd.Series(cells, dtype=object)).to_numpy(np.float64)
        return np.where(np.isfinite(numbers), numbers, np.nan)
    except ValueError, TypeError:
        present = {cell for cell in cells if not is_missing(cell)}
    is_boolean = bool(present) and {cell.lower() for cell in present} <= {"true", "false"}
    values = {cell: float(cell.lower() == "true") if is_boolean else parse_number(cell) for cell in present}
    if None in values.values():
        return None
    return np.array([values.get(cell, np.nan) for cell in cells], dtype=np.float64)


def find_count_start(labels: Sequence[str]) -> int | None:
    """0 or 1 if the labels count up from there one by one, else None.

    >>> find_count_start(["1", "2", "3"]), find_count_start(["0", "2"])
    (1, None)
    """
    return next((first for first in (0, 1) if all(label == str(i) for i, label in enumerate(labels, first))), None)


def to_text_column(values: Column) -> Column:
    """A column as texts; numbers without needless decimals.

    >>> to_text_column(np.array([1.0, 0.5, 1000001.0])).tolist()
    ['1', '0.5', '1000001']
    """
    if is_text(values):
        return values
    unique, codes = np.unique(values, return_inverse=True)
    return build_text_column(
        codes, ("" if np.isnan(value) else repr(value).removesuffix(".0") for value in unique.tolist())
    )


def encode_labels(values: Column) -> tuple[tuple[str, ...], NDArray[np.int64]]:
    """The different texts of a column, and for each row its index among them.

    They stay as they are written: ``1.10`` is not ``1.1``. Only if all are whole numbers, a `3.0` is a 3, as pandas and
    numpy write it beside missing values. Numbers are in ascending order, other texts in alphabetical order.

    >>> encode_labels(build_text_column([0, 1, 0], ["10", "9.0"]))
    (('9', '10'), array([1, 0, 1]))
    """
    values = to_text_column(values).remove_unused_categories()
    texts = values.categories.tolist()
    integers = [normalize_integer(text) for text in texts]
    if None not in integers:
        texts = [str(text) for text in integers]
    numbers = {text: parse_number(text) for text in texts}
    if None in numbers.values():
        names = sorted(numbers)
    else:
        names = sorted(numbers, key=lambda text: (numbers[text], len(text), text))
    code_by_name = {name: code for code, name in enumerate(names)}
    return tuple(names), np.array([code_by_name[text] for text in texts], dtype=np.int64)[values.codes]


def normalize_integer(text: str) -> str | None:
    """A whole number without its decimals, None for anything else; 10e2 is a name, as it has lost its digits.

    >>> tuple(map(normalize_integer, ["3.000e+00", "-1", "007", "1.5", "0_1"]))
    ('3', '-1', '007', None, None)
    """
    from decimal import Decimal

    if text.isdecimal():
        return text
    if not re.fullmatch(r"[-+]?\d+(\.\d*(e[-+]\d+)?)?", text, re.IGNORECASE):
        return None
    value = Decimal(text)
    exponent = value.as_tuple().exponent
    return str(int(value)) if value == value.to_integral_value() and int(exponent) <= 0 else None


def _fold_name(name: str) -> str:
    return re.sub(r"[\W_]+", "", name).casefold()
