"""Tables for the terminal, fitted to its width without cutting a name or a number.

A table that is too wide gives way in this order: headings break into lines, constant columns move to a line below it,
optional columns are dropped, long labels break into lines, and the remaining columns continue in a further table.
"""

import itertools
import sys
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, replace

from rich.cells import cell_len
from rich.text import Text

_GAP = "  "
_MAX_WORD_SHARE = 0.6  # of the width: only longer words break, since the numbers need room too


@dataclass(frozen=True)
class Column:
    """A heading and a text per row.

    Attributes:
        is_label: Whether it identifies the rows. Labels come first, and are repeated if the table continues.
        is_optional: Whether it may be dropped. The last such column goes first.
        styles: A style of rich for each row, if any.
    """

    title: str
    texts: Sequence[str]
    is_label: bool = False
    is_optional: bool = False
    styles: Sequence[str] = ()


def fit_table(columns: Sequence[Column], width: int = sys.maxsize) -> Text:
    """The lines of a table, in at most `width` characters unless a single number needs more.

    >>> columns = [Column("graph", ["ring", "star"], is_label=True), Column("nodes", ["8", "8"])]
    >>> print(fit_table([*columns, Column("test accuracy", ["0.912", "0.875"])], 20))
           test
    graph  accuracy
    ring   0.912
    star   0.875
    all rows: nodes 8
    """
    if _measure(columns) <= width:
        return _render(columns)
    columns, constants = _select_columns(columns, width)

    labels = [column for column in columns if column.is_label]
    others = [column for column in columns if not column.is_label]
    labels = _break_labels(labels, max(width - _measure(others) - len(_GAP), width // 2), int(_MAX_WORD_SHARE * width))
    blocks = [list(labels)]
    for column in others:
        if _measure([*blocks[-1], column]) > width and len(blocks[-1]) > len(labels):
            blocks.append(list(labels))
        blocks[-1].append(column)
    table = Text("\n\n").join(map(_render, blocks))

    shared = [" ".join(f"{column.title} {column.texts[0]}".split()) for column in constants if column.texts[0].strip()]
    if shared:
        table.append("\n" + textwrap.fill(f"all rows: {'; '.join(shared)}", width, break_on_hyphens=False))
    return table


def is_shown(column: Column, columns: Sequence[Column], width: int) -> bool:
    """Whether :func:`fit_table` has room for one of the columns."""
    return _measure(columns) <= width or _break_title(column) in itertools.chain(*_select_columns(columns, width))


def _select_columns(columns: Sequence[Column], width: int) -> tuple[list[Column], list[Column]]:
    """For a table that is too wide: the columns that stay, and the constant ones that move below it."""
    columns = [_break_title(column) for column in columns]
    constants = []
    if _measure(columns) > width:
        constants = [column for column in columns if len(column.texts) > 1 and len(set(column.texts)) == 1]
    if len(constants) == len(columns):
        constants = []
    columns = [column for column in columns if column not in constants]
    while _measure(columns) > width and (optional := [column for column in columns if column.is_optional]):
        columns.remove(optional[-1])
    return columns, constants


def _measure_column(column: Column) -> int:
    return max(cell_len(line) for text in (column.title, *column.texts) for line in text.split("\n"))


def _measure(columns: Sequence[Column]) -> int:
    return sum(map(_measure_column, columns)) + len(_GAP) * (len(columns) - 1)


def _break_title(column: Column) -> Column:
    """The column with a heading that is no wider than its texts, as far as its words allow."""
    width = max(1, _measure_column(replace(column, title="")))
    title = textwrap.fill(column.title, width, break_long_words=False, break_on_hyphens=False)
    return replace(column, title=title)


def _break_labels(labels: Sequence[Column], width: int, max_word: int) -> list[Column]:
    """Breaks the widest labels into lines until all fit into `width` together, or a word would have to break."""
    words = [word for column in labels for text in column.texts for word in text.split()]
    min_limit = min(max_word, max(map(len, words), default=1))
    limit = max([1, *map(_measure_column, labels)])
    sizes = [_measure_column(column) for column in labels]
    while limit > min_limit and sum(min(size, limit) + len(_GAP) for size in sizes) - len(_GAP) > width:
        limit -= 1
    return [
        replace(column, texts=[textwrap.fill(text, limit, break_on_hyphens=False) for text in column.texts])
        for column in labels
    ]


def _render(columns: Sequence[Column]) -> Text:
    widths = [_measure_column(column) for column in columns]
    height = max(column.title.count("\n") for column in columns)
    rows = [[("\n" * (height - column.title.count("\n")) + column.title, "bold") for column in columns]]
    for index in range(len(columns[0].texts)):
        rows.append([(column.texts[index], column.styles[index] if column.styles else "") for column in columns])

    lines = []
    for row in rows:
        for number in range(1 + max(text.count("\n") for text, _ in row)):
            line = Text()
            for (text, style), width in zip(row, widths, strict=True):
                part = "".join(text.split("\n")[number : number + 1])
                line.append(part, style).append(" " * (width - cell_len(part)) + _GAP)
            line.rstrip()
            lines.append(line)
    return Text("\n").join(lines)
