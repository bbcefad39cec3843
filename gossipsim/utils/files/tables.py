"""Reads samples, targets and groups from text tables, Parquet, numpy arrays and SVMlight, detected by content."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
from scipy.sparse import csr_array

from gossipsim.utils.files.cells import decode_file, replace_number_signs
from gossipsim.utils.files.column_roles import ColumnRoles, Table
from gossipsim.utils.files.columns import Column, Columns, infer_column_type, to_column, to_text_column
from gossipsim.utils.files.numbers import load_numpy
from gossipsim.utils.files.paths import FileError, ParameterError, read_decompressed, require_file
from gossipsim.utils.files.records import read_parquet
from gossipsim.utils.files.text_table import read_text_table

QUERY_ID = "qid"
"""Name of the groups in an SVMlight file."""

MAX_SVMLIGHT_COLUMN = 2**31 - 1
"""The limit of scikit-learn's reader."""

_HEAD_BYTES = 1 << 16
"""Number of bytes used to detect the format."""

_NUMBER = r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"
_SVMLIGHT_LINE = re.compile(rf"\s*{_NUMBER}(?:\s+qid:\d+)?(?:\s+\d+:{_NUMBER})*\s*(?:#.*)?")
# A label may be missing, or several.
_LOOSE_SVMLIGHT_LINE = re.compile(r"\s*(?:[^\s:#]+)?(?:\s+(?:qid|\d+):[^\s:]+)*\s*(?:#.*)?")
_SVMLIGHT_PAIR = re.compile(rf"\s\d+:{_NUMBER}(?=\s|$)")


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
        target, groups, columns: see :class:`gossipsim.utils.files.column_roles.ColumnRoles`.
        encoding, delimiter, header: for text tables; see :func:`gossipsim.utils.files.text_table.read_text_table`.

    Raises:
        FileError: the message begins with the parameter at fault.
    """
    contents: dict[str, bytes] = {}
    for role, path in files.items():
        with _prefix_errors(role):
            contents[role] = read_decompressed(require_file(path))
    sparse = [is_svmlight(content, encoding) for content in contents.values()]
    if any(sparse):
        first = next(iter(files.values()))
        if not all(sparse):
            other = list(files)[sparse.index(not sparse[0])]
            raise FileError(f"{other}: {files[other]} is in another format than {first}")
        if columns.get("leave_out"):
            raise ParameterError(f"leave_out: {first} is in SVMlight's format, without names of columns")
        texts = {role: decode_file(content, encoding)[0] for role, content in contents.items()}
        contents = {role: replace_number_signs(text, r"\s:").encode() for role, text in texts.items()}
        return _read_svmlight_tables(files, contents, target, groups)
    tables, roles = {}, ColumnRoles(target, groups, **columns)
    for role, path in files.items():
        with _prefix_errors(role):
            content = contents[role]
            if content.startswith((b"PAR1", b"\x93NUMPY", b"PK")):
                table = _read_parquet(path, content) if content.startswith(b"PAR1") else _read_numpy_columns(path)
                text_columns = roles.find_text_columns(table)
                typed = [
                    column if i in text_columns else infer_column_type(column) for i, column in enumerate(table.values)
                ]
                table = replace(table, values=typed)
            else:
                table = read_text_table(
                    path, content, encoding, delimiter, header=header, classify=roles.classify_columns
                )
            tables[role] = roles.extract_samples(table)
    return tables


@contextmanager
def _prefix_errors(role: str) -> Iterator[None]:
    """Prefixes errors with the parameter that names the file, unless they are about another one."""
    try:
        yield
    except ParameterError:
        raise
    except FileError as error:
        raise type(error)(f"{role}: {error}") from error


def _read_parquet(path: str, content: bytes) -> Columns:
    table = read_parquet(path, content).to_pandas()
    indexed = bool(table.index.name)  # set_index was called: still a column that may be asked for
    table = table.reset_index() if indexed else table
    values = [_series_to_column(table.iloc[:, index]) for index in range(table.shape[1])]
    return Columns(path, list(map(str, table.columns)), values, _build_row_locator(path), indexed=indexed)


def _series_to_column(series: Any) -> Column:
    """Numbers or texts; integers that float64 cannot represent are texts."""
    is_long = series.dtype.kind in "iu" and (series.abs() > 1 << 53).any()
    return to_column(series.astype(object) if is_long else series)


def _read_numpy_columns(path: str) -> Columns:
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
        names += [name] if flat.shape[1] == 1 else [f"{name}{index}" if name else "" for index in range(flat.shape[1])]
        values += map(to_column, flat.T)
    return Columns(path, names, values, _build_row_locator(path))


def _build_row_locator(path: str) -> Callable[[int], str]:
    return lambda row: f"{path}, row {row}"


def _read_svmlight_tables(
    files: Mapping[str, str], contents: Mapping[str, bytes], target: str | int | None, groups: str | int | None
) -> dict[str, Table]:
    path = next(iter(files.values()))
    if target is not None:
        raise ParameterError(f"target: each line of {path} begins with its label; leave target out")
    if groups not in (None, QUERY_ID):
        raise FileError(f'groups must be "{QUERY_ID}" for {path}, which is in SVMlight\'s format, got {groups!r}')
    tables: dict[str, Table] = {}
    datasets = read_svmlight([(files[role], contents[role]) for role in files])
    for role, (features, targets, queries) in zip(files, datasets, strict=True):
        if groups and not tables and not len(queries):
            raise ParameterError(f"groups: {path} has no {QUERY_ID}: in its lines; leave groups out")
        members = to_text_column(queries.astype(np.float64)) if groups and len(queries) else None
        tables[role] = Table(
            features, targets, targets, members, [""] * features.shape[1], _build_row_locator(files[role])
        )
    return tables


def is_svmlight(content: bytes, encoding: str | None = None) -> bool:
    """Whether a file is in SVMlight's or LIBSVM's format, ``-1 3:0.5 17:1``, perhaps with ``qid:4`` after the label.

    >>> is_svmlight(b"+1 1:0.5 3:1\\n-1\\n"), is_svmlight(b"1 2 3\\n")
    (True, False)
    """
    if b":" not in content[:_HEAD_BYTES]:
        return False
    try:
        text = decode_file(content, encoding)[0]  # a part of the bytes may end within a character
    except ValueError, LookupError:
        return False
    lines = text[:_HEAD_BYTES].replace("−", "-").split("\n")
    complete_lines = lines if len(text) <= _HEAD_BYTES else lines[:-1]
    lines = [line for line in complete_lines if line.strip() and not line.lstrip().startswith("#")]
    return any(map(_SVMLIGHT_PAIR.search, lines)) and all(map(_LOOSE_SVMLIGHT_LINE.fullmatch, lines))


def read_svmlight(files: Sequence[tuple[str, bytes]]) -> list[tuple[Any, Any, Any]]:
    """Reads files in UTF-8. The first is the training set, whose columns the others get.

    Returns features (samples, columns), targets and queries (samples,) of each file; queries may be empty.
    Columns count from 1, or from 0 if any file has a column 0. Columns that the training set lacks are left out.

    Raises:
        FileError: with the first invalid line.
    """
    from sklearn.datasets import load_svmlight_files

    contents = [content for _, content in files]
    try:
        arrays = load_svmlight_files([io.BytesIO(content) for content in contents], query_id=True)
        if not all(np.isfinite(values).all() for values in [*(X.data for X in arrays[::3]), *arrays[1::3]]):
            raise ValueError("a number is not finite")
    except (ValueError, OverflowError) as error:
        for (path, _), content in zip(files, contents, strict=True):
            _check_svmlight_lines(path, content)
        raise FileError(f"{files[0][0]}: {error}") from error
    parts = [arrays[i : i + 3] for i in range(0, len(arrays), 3)]
    if not parts[0][0].shape[0]:
        raise FileError(f"{files[0][0]}: there are no samples in it")
    columns = int(parts[0][0].indices.max(initial=0)) + 1
    return [(csr_array(X[:, :columns]), y, queries) for X, y, queries in parts]


def _check_svmlight_lines(path: str, content: bytes) -> None:
    """Raises FileError for the first invalid line."""
    for line_number, line in enumerate(content.decode().split("\n"), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        location = f"{path}:{line_number}"
        if not _SVMLIGHT_LINE.fullmatch(line):
            label, *cells = line.split("#")[0].split()
            if not re.fullmatch(_NUMBER, label):
                problem = "labels must be numbers in this format"
                if "," in label or ":" in label:
                    problem = "one label for each sample is needed"
                raise FileError(f"{location}: the label is {label!r}; {problem}")
            invalid = next(
                (cell for cell in cells if not re.fullmatch(rf"(qid:\d+|\d+:{_NUMBER})", cell)), line.strip()
            )
            raise FileError(f"{location}: {invalid[:40]!r} is not COLUMN:NUMBER; correct it, or remove the line")
        columns = np.array([int(cell) for cell in re.findall(r"\s(\d+):", line)])
        if (largest := columns.max(initial=0)) > MAX_SVMLIGHT_COLUMN:
            raise FileError(f"{location}: column {largest} exceeds the limit of {MAX_SVMLIGHT_COLUMN}; renumber them")
        if (np.diff(columns) <= 0).any():
            index = int(np.flatnonzero(np.diff(columns) <= 0)[0])
            raise FileError(f"{location}: column {columns[index + 1]} follows {columns[index]}; sort them, each once")
