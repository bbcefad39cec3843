"""Fits the columns of a LaTeX table into the text width of a plain ``article``. Widths are points in its 10 pt font.

A table that is too wide first wraps its headings, then gets narrower gaps, wraps its labels, and takes a smaller font.
Only then do its columns continue below.
"""

import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

_TEXT_WIDTH = 330.0  # 345 without the indent of a paragraph
_PAGE_LINES = 40  # of 45, since headings wrap
_MARGINS = 12.0  # of the first and the last column together
_GAP, _TIGHT_GAP = 12.0, 6.0
_SMALL_SCALE = 0.85  # of \footnotesize
_BOLD_SCALE = 1.15
_TITLE_LIMITS = (110.0, 80.0, 62.0)
_LABEL_LIMITS = (math.inf, 160.0, 130.0, 110.0, 90.0, 75.0, 60.0)

# Computer Modern, rounded up. Other characters count as wide as an M.
_LETTERS_BY_WIDTH = {
    2.8: ".,:;!'[]il|",
    3.4: " -fj",
    4.0: "()rst_I",
    4.5: "cez",
    5.0: "0123456789ago*/$–†↑↓{}\\",
    5.6: "bdhknpquvxyJS",
    7.3: "wBCEFLPTZ",
    7.9: "ADGHKNOQRUVXY&+=<>±×≤≥",
    8.4: "m%#",
    10.3: "W—→∞…",
}
_LETTER_WIDTHS = {letter: width for width, letters in _LETTERS_BY_WIDTH.items() for letter in letters}
_OTHER_WIDTH = 9.2
_POWER_WIDTH = 16.0  # what "times ten to the" needs beyond an e
_MINUS_WIDTH = 4.4  # beyond a hyphen


@dataclass(frozen=True)
class ColumnSize:
    """The widths of a column's heading and of its widest entry, on one line and if they wrap."""

    title: float
    wrapped_title: float
    entries: float
    wrapped_entries: float

    def fit(self, title_limit: float, label_limit: float) -> float:
        """The width of the column if what exceeds these limits wraps."""
        return max(
            min(self.title, title_limit), self.wrapped_title, min(self.entries, label_limit), self.wrapped_entries
        )


@dataclass(frozen=True)
class Layout:
    """The widths of the `labels`, and of the `numbers` that stand side by side in each of the `parts`."""

    labels: list[float]
    numbers: list[float]
    parts: list[slice]
    gap: float
    is_small: bool

    @property
    def width(self) -> float:
        return sum(self.labels) + sum(self.numbers) + self.gap * (len(self.labels) + len(self.numbers) - 1)

    @property
    def spare_width(self) -> float:
        """What is left of the text width; negative if the table does not fit."""
        scale = _SMALL_SCALE if self.is_small else 1.0
        return (_TEXT_WIDTH - _MARGINS) / scale - self.width

    @property
    def title_width(self) -> float:
        """The room for a title above all numbers. It has margins of its own, even if the gaps are narrower."""
        below = sum(self.numbers) + self.gap * (len(self.numbers) - 1)
        return below + max(self.spare_width, 0.0) - _MARGINS

    def exceeds_page(self, rows: Iterable[Sequence[str]]) -> bool:
        """Whether rows with these labels are too long for one page."""
        lines = 2  # the heading and its rules
        for labels in rows:
            pairs = zip(labels, self.labels, strict=True)
            lines += max([1, *(math.ceil(measure_text(label) / width) for label, width in pairs if label)])
        return lines * len(self.parts) > _PAGE_LINES

    def enclose(self, environment: str) -> tuple[str, str]:
        """The first and the last line of the table."""
        separator = "" if self.gap == _GAP else rf"@{{\hspace{{{format_width(self.gap)}}}}}"
        columns = separator.join("l" * len(self.labels) + "c" * len(self.numbers))
        begin = rf"\begin{{{environment}}}{{{columns}}}"
        end = rf"\end{{{environment}}}"
        if self.is_small:
            return rf"{{\footnotesize{begin}", f"{end}}}"
        return begin, end


def format_width(width: float) -> str:
    """A length that follows the size of the font.

    >>> format_width(61.2)
    '6.2em'
    """
    return f"{math.ceil(width) / 10:g}em"


def measure_text(text: str) -> float:
    return sum(_LETTER_WIDTHS.get(letter, _OTHER_WIDTH) for letter in text)


def measure_number(text: str, *, is_bold: bool) -> float:
    """The width of a text such as "(1.2 ± 0.3)e-04" as a formula."""
    width = measure_text(text) + _MINUS_WIDTH * text.count("-")
    if re.search(r"e[+-]\d", text):
        width += _POWER_WIDTH
    return width * _BOLD_SCALE if is_bold else width


def split_word(word: str) -> list[str]:
    """The pieces between which a line may break: after punctuation, and within very long words.

    >>> split_word("SGD(weight_decay=0.1)")
    ['SGD(', 'weight_', 'decay=', '0.1)']
    """
    return re.findall(r"[^_(,=]{20}(?=[^_(,=]{5})|[^_(,=]+[_(,=]*|[_(,=]+", word)


def _measure_longest_piece(texts: Sequence[str]) -> float:
    pieces = [piece for text in texts for word in text.split() for piece in split_word(word)]
    return max(map(measure_text, pieces), default=0.0)


def size_labels(title: str, labels: Sequence[str]) -> ColumnSize:
    """The size of a column whose entries may wrap."""
    widest = max(map(measure_text, labels), default=0.0)
    return ColumnSize(measure_text(title), _measure_longest_piece([title]), widest, _measure_longest_piece(labels))


def size_numbers(title: str, widths: Sequence[float]) -> ColumnSize:
    """The size of a column whose entries have these widths."""
    widest = max(widths, default=0.0)
    return ColumnSize(measure_text(title), _measure_longest_piece([title]), widest, widest)


def choose_layout(labels: Sequence[ColumnSize], numbers: Sequence[ColumnSize]) -> Layout:
    """The first layout that fits, or else the narrowest."""
    for layout in _list_layouts(labels, numbers):
        if layout.spare_width >= 0:
            break
    return layout


def _list_layouts(labels: Sequence[ColumnSize], numbers: Sequence[ColumnSize]) -> Iterator[Layout]:
    """From the best to the narrowest."""
    steps = [(_GAP, limit, math.inf) for limit in (math.inf, *_TITLE_LIMITS)]
    steps += [(_TIGHT_GAP, _TITLE_LIMITS[-1], limit) for limit in _LABEL_LIMITS]
    count = max(len(numbers), 1)
    for size in dict.fromkeys(math.ceil(count / part_count) for part_count in range(1, count + 1)):
        parts = [slice(start, start + size) for start in range(0, count, size)]
        for is_small in (False, True):
            for gap, title_limit, label_limit in steps:
                label_widths = [column.fit(title_limit, label_limit) for column in labels]
                widths = [column.fit(title_limit, label_limit) for column in numbers]
                shared_widths = [max(widths[index::size]) for index in range(min(size, len(widths)))]
                yield Layout(label_widths, shared_widths, parts, gap, is_small)
