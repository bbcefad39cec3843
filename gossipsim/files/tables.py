"""Reads samples, targets and groups from text tables, Parquet, numpy arrays and SVMlight, detected by content."""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from gossipsim.files.cells import marked_encoding, number_in, text_of
from gossipsim.files.columns import Column, Columns, column_of, is_text, numbers_or_texts, texts_of, there_in
from gossipsim.files.numbers import load_numpy
from gossipsim.files.paths import FileError, existing_file, unpacked
from gossipsim.files.text_table import read_text_table

QUERIES = "qid"
"""Name of the groups in an SVMlight file."""

_PARAMETERS = ("target", "groups", "encoding", "delimiter", "leave_out", "missing")

_HEAD = 1 << 16
"""Number of bytes used to detect the format."""

_NUMBER = r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"
_LINE = re.compile(rf"\s*{_NUMBER}(?:\s+qid:\d+)?(?:\s+\d+:{_NUMBER})*\s*(?:#.*)?")
_LIKE = re.compile(r"\s*(?:[^\s:#]+)?(?:\s+(?:qid|\d+):[^\s:]+)*\s*(?:#.*)?")  # a label may be missing, or several
_PAIR = re.compile(rf"\s\d+:{_NUMBER}(?=\s|$)")


def read_tables(
    files: Mapping[str, str],
    target: str | int | None = None,
    groups: str | int | None = None,
    encoding: str | None = None,
    delimiter: str | None = None,
    *,
    header: bool | None = None,
    **columns: Any,
) -> dict[str, Table]:
    """Reads files that belong together, the first being the training set, whose features the others get.

    Args:
        files: path of each file, by the parameter that names it.
        target, groups, columns: see :class:`gossipsim.files.tables.Roles`.
        encoding, delimiter, header: for text tables; see :func:`gossipsim.files.text_table.read_text_table`.

    Raises:
        FileError: the message begins with the parameter at fault.
    """
    contents: dict[str, bytes] = {}
    for role, path in files.items():
        with _about(role):
            contents[role] = unpacked(existing_file(path))
    sparse = [is_svmlight(content) for content in contents.values()]
    if any(sparse):
        if not all(sparse):
            other = list(files)[sparse.index(not sparse[0])]
            raise FileError(f"{other}: {files[other]} is in another format than {next(iter(files.values()))}")
        if columns.get("leave_out"):
            raise FileError(
                f"leave_out: {next(iter(files.values()))} is in SVMlight's format, without names of columns"
            )
        return _of_svmlight(files, contents, target, groups)
    found, roles = {}, Roles(target, groups, **columns)
    for role, path in files.items():
        with _about(role):
            content = contents[role]
            if content.startswith((b"PAR1", b"\x93NUMPY", b"PK")):
                table = _parquet(path, content) if content.startswith(b"PAR1") else _arrays(path)
                names = roles.texts(table)
                typed = [each if i in names else numbers_or_texts(each) for i, each in enumerate(table.values)]
                table = replace(table, values=typed)
            else:
                table = read_text_table(path, content, encoding, delimiter, header=header, kinds=roles.kinds)
            found[role] = roles.samples(table)
    return found


@contextmanager
def _about(role: str) -> Iterator[None]:
    """Prefixes errors with the parameter that names the file, unless they are about another one."""
    try:
        yield
    except FileError as error:
        if str(error).startswith(_PARAMETERS):
            raise
        raise FileError(f"{role}: {error}") from error


def _parquet(path: str, content: bytes) -> Columns:
    try:
        import pandas as pd

        table: Any = pd.read_parquet(io.BytesIO(content))
    except ImportError:
        raise FileError(f"{path}: Parquet needs pyarrow: pip install pyarrow, or save it as CSV") from None
    except (ValueError, OSError) as error:
        raise FileError(f"{path}: {error}") from error
    indexed = bool(table.index.name)  # set_index was called: still a column that may be asked for
    table = table.reset_index() if indexed else table
    values = [_of_series(table.iloc[:, place]) for place in range(table.shape[1])]
    return Columns(path, list(map(str, table.columns)), values, _counted(path), indexed=indexed)


def _of_series(series: Any) -> Column:
    """Numbers or texts; integers that float64 cannot represent are texts."""
    is_long = series.dtype.kind in "iu" and (series.abs() > 1 << 53).any()
    return column_of(series.astype(object) if is_long else series)


def _arrays(path: str) -> Columns:
    """The columns of an .npy or .npz file: X0, X1, ... for a matrix X, and y for a vector y."""
    stored = load_numpy(path)
    try:
        arrays = {"": stored} if isinstance(stored, np.ndarray) else {name: stored[name] for name in stored.files}
    except ValueError:
        raise FileError(f"{path}: it holds Python objects; save numbers and texts") from None
    if not arrays or not all(isinstance(array, np.ndarray) for array in arrays.values()):
        raise FileError(f"{path}: is a spreadsheet or an archive; save the sheet as CSV")
    if {"indptr", "indices"} <= set(arrays):
        remedy = "save both with sklearn.datasets.dump_svmlight_file(X, y, path)"
        raise FileError(f"{path}: is a sparse matrix, without targets; {remedy}")
    lengths = {name: len(array) if array.ndim else 0 for name, array in arrays.items()}
    if len(set(lengths.values())) > 1:
        sizes = ", ".join(f"{name} {length}" for name, length in lengths.items())
        remedy = "arrays need a row for each sample; save those of the test set in a file of their own"
        raise FileError(f"{path}: its arrays have different lengths ({sizes}): {remedy}")
    names: list[str] = []
    values: list[Column] = []
    for name, array in arrays.items():
        if array.dtype.kind not in "biufSU":
            raise FileError(f"{path}: {name or 'it'} is an array of {array.dtype}, numbers or texts are needed")
        flat = array.astype(str if array.dtype.kind in "SU" else np.float64).reshape(len(array), -1)
        names += [name] if flat.shape[1] == 1 else [f"{name}{place}" if name else "" for place in range(flat.shape[1])]
        values += map(column_of, flat.T)
    return Columns(path, names, values, _counted(path))


def _counted(path: str) -> Callable[[int], str]:
    return lambda row: f"{path}, row {row}"


def _of_svmlight(
    files: Mapping[str, str], contents: Mapping[str, bytes], target: str | int | None, groups: str | int | None
) -> dict[str, Table]:
    path = next(iter(files.values()))
    if target is not None:
        raise FileError(f"target: each line of {path} begins with its label; leave target out")
    if groups not in (None, QUERIES):
        raise FileError(f'groups must be "{QUERIES}" for {path}, which is in SVMlight\'s format, got {groups!r}')
    tables: dict[str, Table] = {}
    found = read_svmlight([(files[role], contents[role]) for role in files])
    for role, (features, targets, queries) in zip(files, found, strict=True):
        if groups and not tables and not len(queries):
            raise FileError(f"groups: {path} has no {QUERIES}: in its lines; leave groups out")
        members = texts_of(queries.astype(np.float64)) if groups and len(queries) else None
        tables[role] = Table(features, targets, targets, members, [""] * features.shape[1], _counted(files[role]))
    return tables


def is_svmlight(content: bytes) -> bool:
    """Whether a file is in SVMlight's or LIBSVM's format, ``-1 3:0.5 17:1``, perhaps with ``qid:4`` after the label.

    >>> is_svmlight(b"+1 1:0.5 3:1\\n-1\\n"), is_svmlight(b"1 2 3\\n")
    (True, False)
    """
    if b":" not in content[:_HEAD]:
        return False
    try:
        lines = text_of(content[:_HEAD]).split("\n")
    except ValueError:
        return False
    whole = lines if len(content) <= _HEAD else lines[:-1]
    lines = [line for line in whole if line.strip() and not line.lstrip().startswith("#")]
    return any(map(_PAIR.search, lines)) and all(map(_LIKE.fullmatch, lines))


def read_svmlight(files: Sequence[tuple[str, bytes]]) -> list[tuple[Any, Any, Any]]:
    """Reads files that belong together, the first being the training set, whose columns the others get.

    Returns features (samples, columns), targets and queries (samples,) of each file; queries may be empty.
    Columns count from 1, or from 0 if any file has a column 0. Columns that the training set lacks are left out.

    Raises:
        FileError: with the first invalid line.
    """
    from sklearn.datasets import load_svmlight_files

    contents = [_as_utf8(content) for _, content in files]
    try:
        found = load_svmlight_files([io.BytesIO(content) for content in contents], query_id=True)
        if not all(np.isfinite(values).all() for values in [*(X.data for X in found[::3]), *found[1::3]]):
            raise ValueError("a number is not finite")
    except (ValueError, OverflowError) as error:
        for (path, _), content in zip(files, contents, strict=True):
            _check(path, content)
        raise FileError(f"{files[0][0]}: {error}") from error
    parts = [found[i : i + 3] for i in range(0, len(found), 3)]
    if not parts[0][0].shape[0]:
        raise FileError(f"{files[0][0]}: there are no samples in it")
    columns = int(parts[0][0].indices.max(initial=0)) + 1
    return [(csr_array(X[:, :columns]), y, queries) for X, y, queries in parts]


def _as_utf8(content: bytes) -> bytes:
    return text_of(content).encode() if marked_encoding(content) or b"\r" in content[:_HEAD] else content


def _check(path: str, content: bytes) -> None:
    """Raises FileError for the first invalid line."""
    for number, line in enumerate(text_of(content).split("\n"), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        where = f"{path}:{number}"
        if not _LINE.fullmatch(line):
            label, *cells = line.split("#")[0].split()
            if not re.fullmatch(_NUMBER, label):
                one = "," in label or ":" in label
                several = "one label for each sample is needed" if one else "labels must be numbers in this format"
                raise FileError(f"{where}: the label is {label!r}; {several}")
            wrong = next((cell for cell in cells if not re.fullmatch(rf"(qid:\d+|\d+:{_NUMBER})", cell)), line.strip())
            raise FileError(f"{where}: {wrong[:40]!r} is not COLUMN:NUMBER; correct it, or remove the line")
        columns = np.array([int(cell) for cell in re.findall(r"\s(\d+):", line)])
        if (np.diff(columns) <= 0).any():
            at = int(np.flatnonzero(np.diff(columns) <= 0)[0])
            raise FileError(f"{where}: column {columns[at + 1]} follows {columns[at]}; sort them, each once")


# Selects target, groups and features of tables, and handles categories and missing cells.
#
# The first table is the training set. Others get the same features, by name, or by position if a file has no names.

Missing = Literal["error", "drop", "mean"]
Categories = Literal["one-hot", "error"]

MOST_CATEGORIES = 200
"""Maximum number of categories in a column."""

_FEW = 10
"""Maximum number of categories if some are numbers, as in 2, 3, 4, 5more."""

_BLOCK = 4096
"""Rows of the feature matrix that are filled at once, so that they stay in the cache."""

_TOTALS = ("total", "totals", "grand total", "sum", "average", "mean", "summe", "gesamt", "mittelwert", "somme", "suma")


@dataclass(frozen=True)
class Table:
    """The samples of a file.

    Attributes:
        features: (samples, columns) float64, dense or a scipy.sparse.csr_array; NaN for cells to be filled with a mean.
        targets: (samples,), numbers if all are, else texts. labels: the same as written in the file.
        groups: (samples,) texts; None if none were requested, or the file has none.
        names: names of the features, "" for those without one.
        place: returns file and line of a sample, for messages.
        choices: the reader's guesses, in one line.
    """

    features: Any
    targets: Column
    labels: Column
    groups: Column | None
    names: list[str]
    place: Callable[[int], str]
    choices: str = ""


@dataclass
class Roles:
    """The roles of the columns in a training set and the tables that belong to it.

    Attributes:
        target, groups: name or index of a column. None: the column called target, label, ...; no groups.
        leave_out: columns that are not features, in addition to an index. []: keep the index, too.
        missing: "error"; "drop": omit samples with missing cells; "mean": keep NaN, for the mean of the column.
        categories: "one-hot": a column of 0 and 1 for each category; "error".
    """

    target: str | int | None = None
    groups: str | int | None = None
    leave_out: Sequence[str | int] | None = None
    missing: Missing = "error"
    categories: Categories = "one-hot"
    _first: Columns | None = None
    _features: dict[int, list[str] | None] = field(default_factory=dict)  # place: its categories, None for numbers

    def texts(self, table: Columns) -> list[int]:
        """The columns of target and groups, which are read as text; a later table may lack the groups."""
        first = self._first or table
        own = first.target() if self.target is None else first.find(self.target, "target")
        grouped = None if self.groups is None else first.find(self.groups, "groups")
        if own == grouped:
            raise FileError(f"groups: {first.title(own)} is the target already; name another column")
        if table is not first:
            _check_places(table, first)
        if grouped is None or not (table.names == first.names or first.names[grouped] in table.names):
            return [_same(table, first, own)]
        return [_same(table, first, own), _same(table, first, grouped)]

    def kinds(self, table: Columns) -> tuple[list[int], list[int]]:
        """The columns to be read as text (see :meth:`texts`), and the unused ones."""
        if self._first is None:
            return self.texts(table), [table.find(each, "leave_out") for each in self.leave_out or ()]
        used = [*self.texts(table), *(_same(table, self._first, place) for place in self._features)]
        return self.texts(table), [place for place in range(len(table.names)) if place not in used]

    def samples(self, table: Columns) -> Table:
        """The samples of a table. The first call gets the training set."""
        if self._first is None:
            _check_last_row(table)
            self._features = self._chosen(table)
            self._first = table
        target, *members = self.texts(table)
        labels = table.values[target]
        targets = numbers_or_texts(labels, table.plain)
        places = [_same(table, self._first, place) for place in self._features]
        for place, texts in zip(places, self._features.values(), strict=True):
            if texts is None and is_text(table.values[place]):
                raise _text_among_numbers(table, place)
        columns = {target: targets} | {place: table.values[place] for place in (*members, *places)}
        rows: Any = self._complete(table, columns, {target, *members})
        found = np.flatnonzero(rows)
        rows = slice(None) if len(found) == len(labels) else rows
        names, features = self._matrix(columns, places, rows)
        groups = texts_of(table.values[members[0]])[rows] if members else None
        where = table.place if len(found) == len(labels) else lambda row: table.place(int(found[row]))
        return Table(features, targets[rows], labels[rows], groups, names, where, self._choices(table))

    def _chosen(self, table: Columns) -> dict[int, list[str] | None]:
        """The features of a training set."""
        own, *grouped = self.texts(table)
        index = None if self.leave_out is not None and not len(self.leave_out) else table.index
        if index == own:
            raise FileError(f"target: {table.title(own)} of {table.path} only numbers the rows; {table.listed()}")
        out = {own, index, *grouped, *(table.find(each, "leave_out") for each in self.leave_out or ())}
        places = [place for place in range(len(table.values)) if place not in out]
        if not places:
            raise FileError(f"{table.path}: no column is left for the features; {table.listed()}")
        return {place: self._categories(table, place) for place in places}

    def _categories(self, table: Columns, place: int) -> list[str] | None:
        """The categories of a column; None for a column of numbers.

        Raises:
            FileError: for texts that hardly recur.
        """
        values = table.values[place]
        if not is_text(values):
            return None
        counts = Counter({text: count for text, count in values.value_counts().items() if text and count})
        numbers = [text for text in counts if number_in(text) is not None]
        stray = numbers and (len(counts) > _FEW or 1 in counts.values())
        if stray and 2 * sum(counts[text] for text in numbers) > counts.total():
            raise _text_among_numbers(table, place)
        if self.categories == "error" or len(counts) > min(MOST_CATEGORIES, counts.total() / 2):
            row = next(row for row, text in enumerate(values) if text)
            what = f"{table.title(place)} has texts, such as {values[row]!r}, and numbers are needed"
            remedy = "name it in leave_out, or write a column of 0 and 1 for each text, as pandas.get_dummies does"
            raise FileError(f"{table.place(row)}: {what}; {remedy}")
        return sorted(counts)

    def _complete(self, table: Columns, columns: dict[int, Column], demanded: set[int]) -> NDArray[np.bool_]:
        """A mask of the rows that are used.

        Raises:
            FileError: for a missing value, unless `missing` covers it.
        """
        rows = np.ones(len(next(iter(columns.values()))), dtype=bool)
        for place, values in columns.items():
            there = there_in(values)
            if there.all() or (self.missing == "mean" and place not in demanded):
                continue
            if self.missing != "drop":
                lost = np.flatnonzero(~there)
                more = f", nor in {len(lost) - 1} more rows" if len(lost) > 1 else ""
                kind = "value" if place in demanded or is_text(values) else "finite number"
                remedy = "" if place in demanded else ' or "mean"'
                what = f"{table.place(int(lost[0]))}: {table.title(place)} has no {kind} here{more}"
                raise FileError(f'{what}; fill it in, or set missing to "drop"{remedy}')
            rows &= there
        if not rows.any():
            raise FileError(
                f"missing: each row of {table.path} lacks a value; name columns that are mostly empty in leave_out"
            )
        return rows

    def _matrix(
        self, columns: dict[int, Column], places: Sequence[int], rows: NDArray[np.bool_] | slice
    ) -> tuple[list[str], NDArray[np.float64]]:
        """The features and their names, with one-hot categories."""
        assert self._first is not None
        names: list[str] = []
        parts = []
        for place, (own, texts) in zip(places, self._features.items(), strict=True):
            values, name = columns[place][rows], self._first.names[own]
            names += [name] if texts is None else [f"{name or own}={text}" for text in texts]
            parts.append(_encoder(values, texts))
        found = np.empty((len(values), len(names)))
        for start in range(0, len(found), _BLOCK):
            block = slice(start, start + _BLOCK)
            np.concatenate([part(block) for part in parts], axis=1, out=found[block])
        return names, found

    def _choices(self, table: Columns) -> str:
        """The reader's guesses, in one line."""
        assert self._first is not None
        index = self._first.index if self.leave_out is None or len(self.leave_out) else None
        texts = [self._first.title(place) for place, texts in self._features.items() if texts]
        found = [self._first.choice] if self._first.choice else []
        found += [f"index: {self._first.title(index)}"] if index is not None else []
        found += [f"categories: {', '.join(texts)}"] if texts else []
        return f"{table.path}: {'; '.join(found)}" if found else ""


def _encoder(values: Column, categories: list[str] | None) -> Callable[[slice], NDArray[np.float64]]:
    """Returns a function from rows of a column to their features, (rows, 1) or one-hot (rows, categories)."""
    if categories is None:
        return lambda rows: values[rows, None]
    cells = texts_of(values)
    one_hot = np.array([[cell == text if cell else np.nan for text in categories] for cell in cells.categories])
    return lambda rows: one_hot.take(cells.codes[rows], axis=0)


def _check_places(table: Columns, first: Columns) -> None:
    if not (any(table.names) and any(first.names)) and len(table.names) != len(first.names):
        counts = f"has {len(table.names)} columns, {first.path} has {len(first.names)}"
        raise FileError(f"{table.path}: {counts}; give both the same names of columns in their first line")


def _same(table: Columns, first: Columns, place: int) -> int:
    """The index in another table of a column of the first."""
    name = first.names[place]
    return table.find(name, "columns") if table.names != first.names and name and any(table.names) else place


def _text_among_numbers(table: Columns, place: int) -> FileError:
    """The error about the first text in a column of numbers."""
    values = table.values[place]
    plain = [table.plain(text) for text in values]
    row = next(row for row, text in enumerate(plain) if text and number_in(text) is None)
    return FileError(f"{table.place(row)}: {table.title(place)} has {plain[row]!r} among its numbers; correct it")


def _check_last_row(table: Columns) -> None:
    """Raises FileError if the last row has the sums or means of the others."""
    for values in table.values:
        last = values[len(values) - 1] if is_text(values) and len(values) > 2 else ""
        if last.lower().rstrip(":") in _TOTALS and (values == last).sum() == 1:
            raise FileError(f"{table.place(len(values) - 1)}: the row {last!r} is not a sample; remove it")
