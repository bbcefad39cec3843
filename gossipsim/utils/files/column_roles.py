"""Selects target, groups and features of tables, and handles categories and missing cells.

The first table is the training set. Others get the same features, by name, or by position if a file has no names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from gossipsim.utils.files.cells import find_respelling, is_missing_name, parse_number
from gossipsim.utils.files.columns import (
    Column,
    Columns,
    build_text_column,
    counts_rows,
    infer_column_type,
    is_text,
    mask_present,
    to_text_column,
)
from gossipsim.utils.files.paths import FileError, ParameterError


class NeedsTableOption(FileError):
    """The message advises an option of the table, such as `missing` or `leave_out`."""


Missing = Literal["error", "drop", "mean"]
Categories = Literal["one-hot", "error"]

MAX_CATEGORIES = 200
"""Maximum number of categories in a column."""

_MAX_MIXED_CATEGORIES = 10
"""Maximum number of categories if some are numbers, as in 2, 3, 4, 5more."""

_BLOCK_ROWS = 4096
"""Rows of the feature matrix that are filled at once, so that they stay in the cache."""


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
        categories: the categories of the columns of texts, by their names: those of the training set and of this file.
        dropped_rows: the number of rows that are omitted because of missing cells.
    """

    features: Any
    targets: Column
    labels: Column
    groups: Column | None
    names: list[str]
    locate_row: Callable[[int], str]
    choices: str = ""
    categories: Mapping[str, list[str]] = field(default_factory=dict)
    dropped_rows: int = 0


@dataclass
class ColumnRoles:
    """The roles of the columns in a training set and the tables that belong to it.

    Attributes:
        target, groups: name or index of a column. None: the column called target, label, ...; no groups.
        leave_out: columns that are not features, in addition to an index. []: keep the index, too.
        missing: "error"; "drop": omit samples with missing cells; "mean": keep NaN, for the mean of the column.
        categories: "one-hot": a column of 0 and 1 for each category; "error".
        known_categories: categories by the name of their column, instead of those in the training set.
        has_positions: whether the features are the row and the column of a matrix entry.
    """

    target: str | int | None = None
    groups: str | int | None = None
    leave_out: Sequence[str | int] | None = None
    missing: Missing = "error"
    categories: Categories = "one-hot"
    known_categories: Mapping[str, list[str]] = field(default_factory=dict)
    has_positions: bool = False
    _train_table: Columns | None = None
    _index: int | None = None  # the column that is left out as an index
    _features: dict[int, list[str] | None] = field(default_factory=dict)  # index: its categories, None for numbers

    def find_text_columns(self, table: Columns) -> list[int]:
        """The columns of target and groups, which are read as text; a later table may lack the groups."""
        train = self._train_table or table
        target_column = train.find_target() if self.target is None else train.find(self.target, "target")
        group_column = None if self.groups is None else train.find(self.groups, "groups")
        if target_column == group_column:
            raise ParameterError(
                f"groups: {train.describe_column(target_column)} is the target already; name another column"
            )
        if table is not train:
            _check_column_count(table, train)
        if group_column is None or not (table.names == train.names or train.names[group_column] in table.names):
            return [_find_matching_column(table, train, target_column)]
        return [_find_matching_column(table, train, target_column), _find_matching_column(table, train, group_column)]

    def classify_columns(self, table: Columns) -> tuple[list[int], list[int]]:
        """The columns to be read as text (see :meth:`find_text_columns`), and the unused ones."""
        text_columns = self.find_text_columns(table)
        if self._train_table is None:
            return text_columns, [table.find(name, "leave_out") for name in self.leave_out or ()]
        used = text_columns + [_find_matching_column(table, self._train_table, column) for column in self._features]
        return text_columns, [column for column in range(len(table.names)) if column not in used]

    def extract_samples(self, table: Columns) -> Table:
        """The samples of a table. The first call gets the training set."""
        if self._train_table is None:
            table.check_last_row()
            self._features = self._select_features(table)
            self._train_table = table
        target, *group_columns = self.find_text_columns(table)
        labels = table.values[target]
        targets = infer_column_type(labels, table.normalize_cell)
        feature_columns = [_find_matching_column(table, self._train_table, column) for column in self._features]
        for column, texts in zip(feature_columns, self._features.values(), strict=True):
            if texts is None and is_text(table.values[column]):
                raise _build_stray_text_error(table, column)
        columns = {target: targets} | {column: table.values[column] for column in feature_columns}
        columns |= {column: _read_groups(table, column) for column in group_columns}
        rows: Any = self._mask_complete_rows(table, columns, {target, *group_columns})
        used_rows = np.flatnonzero(rows)
        rows = slice(None) if len(used_rows) == len(labels) else rows
        names, features = self._build_features(columns, feature_columns, rows)
        groups = columns[group_columns[0]][rows] if group_columns else None
        locate_row = (
            table.locate_row if len(used_rows) == len(labels) else lambda row: table.locate_row(int(used_rows[row]))
        )
        categories = {}
        for column, (train_column, texts) in zip(feature_columns, self._features.items(), strict=True):
            if texts:
                found = filter(None, to_text_column(columns[column]).unique())
                categories[self._train_table.describe_column(train_column)] = sorted({*texts, *found})
        guesses = self._describe_guesses(table)
        samples = features, targets[rows], labels[rows], groups
        return Table(*samples, names, locate_row, guesses, categories, len(labels) - len(used_rows))

    def _select_features(self, table: Columns) -> dict[int, list[str] | None]:
        """The features of a training set."""
        target_column, *group_columns = self.find_text_columns(table)
        keeps_indices = self.leave_out is not None and not len(self.leave_out)
        if not keeps_indices and table.index == target_column:
            raise ParameterError(
                f"target: {table.describe_column(target_column)} of {table.path} only numbers the rows; "
                f"{table.describe_columns()}"
            )
        left_out = [table.find(name, "leave_out") for name in self.leave_out or ()]
        excluded = {target_column, *group_columns, *left_out}
        feature_columns = [column for column in range(len(table.values)) if column not in excluded]
        is_named = all(table.names[column] for column in feature_columns)
        if not keeps_indices and not (is_named and self._needs_all(feature_columns)):
            self._index = table.index
            feature_columns = [column for column in feature_columns if column != self._index]
        if not feature_columns:
            raise FileError(f"{table.path}: no column is left for the features; {table.describe_columns()}")
        features = {column: self._find_categories(table, column) for column in feature_columns}
        if keeps_indices or self._needs_all(feature_columns):
            return features
        for column in feature_columns:
            if table.is_index(column) or counts_rows(table.values[column]):
                raise NeedsTableOption(
                    f"{table.path}: {table.describe_column(column)} seems to only number the rows, and may reveal "
                    f"the target; remove it with leave_out=[{table.names[column] or column!r}] of TableTask; to use "
                    "it as a feature, set leave_out=[], and delete unused columns from the file"
                )
        return features

    def _needs_all(self, feature_columns: Sequence[int]) -> bool:
        """Whether no column can be spared: it is the only feature, such as the time, or a position in a matrix."""
        return len(feature_columns) <= (2 if self.has_positions else 1)

    def _find_categories(self, table: Columns, column: int) -> list[str] | None:
        """The categories of a column; None for a column of numbers.

        Raises:
            FileError: for texts that hardly recur.
        """
        values = table.values[column]
        if not is_text(values):
            return None
        if (known := self.known_categories.get(table.describe_column(column))) is not None:
            return known
        counts = Counter({text: count for text, count in values.value_counts().items() if text and count})
        numbers = [text for text in counts if parse_number(text) is not None]
        stray = numbers and (len(counts) > _MAX_MIXED_CATEGORIES or 1 in counts.values())
        if stray and 2 * sum(counts[text] for text in numbers) > counts.total():
            raise _build_stray_text_error(table, column)
        if self.categories == "error" or len(counts) > min(MAX_CATEGORIES, counts.total() / 2):
            row = next(row for row, text in enumerate(values) if text)
            problem = f"{table.describe_column(column)} has texts, such as {values[row]!r}, and numbers are needed"
            remedy = "name it in leave_out, or write a column of 0 and 1 for each text, as pandas.get_dummies does"
            raise NeedsTableOption(f"{table.locate_row(row)}: {problem}; {remedy}")
        _check_spelling(table, column, counts)
        return sorted(counts)

    def _mask_complete_rows(self, table: Columns, columns: dict[int, Column], required: set[int]) -> NDArray[np.bool_]:
        """A mask of the rows that are used.

        Raises:
            FileError: for a missing value, unless `missing` covers it.
        """
        rows = np.ones(len(next(iter(columns.values()))), dtype=bool)
        for column, values in columns.items():
            present = mask_present(values)
            if present.all() or (self.missing == "mean" and column not in required):
                continue
            if self.missing != "drop":
                missing_rows = np.flatnonzero(~present)
                suffix = f", nor in {len(missing_rows) - 1} more rows" if len(missing_rows) > 1 else ""
                noun = "value" if column in required or is_text(values) else "finite number"
                remedy = "" if column in required else ' or "mean"'
                location = table.locate_row(int(missing_rows[0]))
                problem = f"{location}: {table.describe_column(column)} has no {noun} here{suffix}"
                raise NeedsTableOption(f'{problem}; fill it in, or set missing to "drop"{remedy}')
            rows &= present
        if not rows.any():
            raise ParameterError(
                f"missing: each row of {table.path} lacks a value; name columns that are mostly empty in leave_out"
            )
        return rows

    def _build_features(
        self, columns: dict[int, Column], feature_columns: Sequence[int], rows: NDArray[np.bool_] | slice
    ) -> tuple[list[str], NDArray[np.float64]]:
        """The features and their names, with one-hot categories."""
        assert self._train_table is not None
        names: list[str] = []
        encoders = []
        for column, (train_column, texts) in zip(feature_columns, self._features.items(), strict=True):
            values, name = columns[column][rows], self._train_table.names[train_column]
            names += [name] if texts is None else [f"{name or train_column}={text}" for text in texts]
            encoders.append(_build_encoder(values, texts))
        features = np.empty((len(values), len(names)))
        for start in range(0, len(features), _BLOCK_ROWS):
            block = slice(start, start + _BLOCK_ROWS)
            np.concatenate([encode(block) for encode in encoders], axis=1, out=features[block])
        return names, features

    def _describe_guesses(self, table: Columns) -> str:
        """The reader's guesses, in one line."""
        assert self._train_table is not None
        index = self._index
        texts = [self._train_table.describe_column(column) for column, texts in self._features.items() if texts]
        guesses = [self._train_table.choice] if self._train_table.choice else []
        guesses += [f"index: {self._train_table.describe_column(index)}"] if index is not None else []
        guesses += [f"categories: {', '.join(texts)}"] if texts else []
        return f"{table.path}: {'; '.join(guesses)}" if guesses else ""


def _check_spelling(table: Columns, column: int, texts: Iterable[str]) -> None:
    if pair := find_respelling(text for text in texts if len(text) > 2):  # codes such as a and A may differ
        raise FileError(f"{table.path}: in {table.describe_column(column)}, {pair}; use one, or rename one")


def _read_groups(table: Columns, column: int) -> Column:
    """The names of the groups, with "" for missing ones. Raises FileError for a respelled name."""
    cells = to_text_column(table.values[column])
    names = ["" if is_missing_name(cell) else cell for cell in cells.categories]
    _check_spelling(table, column, names)
    return build_text_column(cells.codes, names)


def _build_encoder(values: Column, categories: list[str] | None) -> Callable[[slice], NDArray[np.float64]]:
    """Returns a function from rows of a column to their features, (rows, 1) or one-hot (rows, categories)."""
    if categories is None:
        return lambda rows: values[rows, None]
    cells = to_text_column(values)
    one_hot = np.array([[cell == text if cell else np.nan for text in categories] for cell in cells.categories])
    return lambda rows: one_hot.take(cells.codes[rows], axis=0)


def _check_column_count(table: Columns, train: Columns) -> None:
    if not (any(table.names) and any(train.names)) and len(table.names) != len(train.names):
        counts = f"has {len(table.names)} columns, {train.path} has {len(train.names)}"
        raise FileError(f"{table.path}: {counts}; give both the same names of columns in their first line")


def _find_matching_column(table: Columns, train: Columns, column: int) -> int:
    """The index in another table of a column of the first."""
    name = train.names[column]
    if table.names == train.names or not name or not any(table.names):
        return column
    try:
        return table.find(name, "columns")
    except ParameterError as error:  # no parameter has asked for it, so the file is at fault
        raise FileError(str(error)) from None


def _build_stray_text_error(table: Columns, column: int) -> FileError:
    """The error about the first text in a column of numbers."""
    values = table.values[column]
    cells = [table.normalize_cell(text) for text in values]
    row = next(row for row, text in enumerate(cells) if text and parse_number(text) is None)
    return FileError(
        f"{table.locate_row(row)}: {table.describe_column(column)} has {cells[row]!r} among its numbers; correct it"
    )
