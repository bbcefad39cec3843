"""Text tables of any length, read by pandas.

Detected first, each once: delimiter, lines above the table, names of columns, and decimal commas. What could be read in
two ways is rejected, with file, line and what to write instead, or reported as a choice that an argument overrides.
"""

from __future__ import annotations

import csv
import io
import re
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import islice
from typing import Any, NamedTuple

from gossipsim.utils.files.cells import SPREADSHEET_ERROR, decode_file, is_missing, parse_number, replace_number_signs
from gossipsim.utils.files.columns import (
    Column,
    Columns,
    build_text_column,
    find_count_start,
    infer_column_type,
    is_text,
    mask_present,
    to_column,
)
from gossipsim.utils.files.paths import FileError, ParameterError
from gossipsim.utils.files.quotes import allow_long_cells, has_open_quote, refuse_stray_quotes

Row = Sequence[str]
ClassifyColumns = Callable[[Columns], tuple[Collection[int], Collection[int]]]

_HEAD_LINES = 200
"""Number of lines used to detect the header."""
_MAX_SAMPLED_CELLS = 100_000
"""Number of cells used to detect the types of columns."""
_MAX_UNIT_LENGTH = 4
"""Number of characters in a long unit, such as km/h."""

_NAMED_DELIMITERS = {"tab": "\t", "comma": ",", "semicolon": ";", "space": " "}
_BLANKS, _BLANKS_OR_COMMAS = " ", " ,"
_TWO_COLONS = "::"
"""The delimiter of MovieLens. It loses ties, since names such as ``fe80::1`` contain it."""
_OTHER_BLANKS = "\v\f\u00a0\u2009\u202f\u3000"
_DELIMITERS = ("\t", ";", "|", ",", _BLANKS, _BLANKS_OR_COMMAS, _TWO_COLONS)
_NUMBER_ROWS = {",": r"([-+.\de]+\s+)+[-+.\de]+", "\t": r"([-+.\de]+\s+){2,}[-+.\de]+"}
"""Rows of numbers between blanks, whose decimal commas or single tabs are not delimiters."""

_EMPTY_LINE = re.compile(r"[\s;,|\"]*")
_THOUSANDS_POINT = re.compile(r"[-+]?[1-9]\d{0,2}(\.\d{3})+")
_NUMBER_SIGN = re.compile(rf'"[^"\n]*"|\{{[^{{}}\n]*\}}|{SPREADSHEET_ERROR}|#')
_LIKELY_COMMENT = re.compile(r"(?<!\S)#(?! ?\d+ *([,;|\t]|$)).*")
"""What is left out to detect the delimiter, which is needed to be sure."""
_COMMENT_START = re.compile(rf"\s*\"?(?!{SPREADSHEET_ERROR})(?:#|%|```)")
"""The beginning of a line that may be a comment."""
_COMMENT_LINE = re.compile(r"(^|\n)[ \t\"]*(#|%|```)")

_COMMA_NUMBER = re.compile(r"[-+]?[\d.]*,[\d.,]*(e[-+]?\d+)?", re.IGNORECASE)
_THOUSANDS_COMMA = re.compile(r"[-+]?[1-9]\d{0,2}(,\d{3})+(\.\d*)?")  # 1,234.5
_DECIMAL_COMMA = re.compile(r"[-+]?(\d*|\d{1,3}(\.\d{3})+),\d*(e[-+]?\d+)?", re.IGNORECASE)  # 1.234,5


def read_text_table(
    path: str,
    content: bytes,
    encoding: str | None = None,
    delimiter: str | None = None,
    *,
    header: bool | None = None,
    classify: ClassifyColumns = lambda names: ((), ()),
    matrix: bool = False,
    square: bool = False,
) -> Columns:
    """Reads the table in a text file.

    Args:
        encoding: None: detected; a file that is not in UTF-8 must then have its texts in ASCII.
        delimiter: a character, "::", or "tab", "comma", "semicolon", "space"; None: detected.
        header: whether the first row names the columns; None: detected.
        classify: returns the columns that stay texts, and the unused ones. Called when the names are known, before the
            values are read.
        matrix: the cells are numbers and names, not data: a comment may follow a row.
        square: as many rows as columns are expected, which distinguishes a first row 0, 1, 2 of numbers from names.
            Blanks may separate thousands.

    Raises:
        FileError: if the file is not a table, with the line.
    """
    try:
        text, detected = decode_file(content, encoding)
        lines = Lines(path, text, delimiter, comments=matrix, digit_groups=square)
        lines.check_quotes()
        table = lines.read_table(find_header(lines, header, matrix=matrix, square=square), classify)
    except FileError:
        raise
    except LookupError:
        raise ParameterError(f"encoding: there is no {encoding!r}; write utf-8, utf-16, cp1252, ...") from None
    except (ValueError, csv.Error) as error:
        remedy = ", or set encoding, such as gbk" if isinstance(error, UnicodeError) and not matrix else ""
        raise FileError(f"{path}: {error}{remedy}") from None
    if not (matrix or encoding or detected.startswith("utf")):
        _check_encoding(table)
    return table


def _check_encoding(table: Columns) -> None:
    """Raises FileError for non-ASCII texts."""
    for values in table.values:
        row = next((i for i, text in enumerate(values) if not text.isascii()), None) if is_text(values) else None
        if row is not None:
            problem = f"{table.locate_row(row)}: {values[row]!r} may be misread, as the file is not UTF-8"
            raise ParameterError(f"encoding: {problem}; say what it is, such as cp1252 or gbk")


class Lines:
    """The rows of a text file.

    Args:
        delimiter: None: the one that gives most lines the same number of cells.
        comments: whether a comment may follow a row. Otherwise, comments are lines that begin with ``#`` and have
            another number of cells than the table.
        digit_groups: whether a cell such as ``1 220,5`` is a number.

    Attributes:
        head: the first rows, each with the number of its last line.
        width: number of cells in most rows.
    """

    def __init__(
        self, path: str, text: str, delimiter: str | None = None, *, comments: bool = False, digit_groups: bool = False
    ) -> None:
        self.path = path
        self._comments = comments
        if declared := re.match(r"\"?sep=(.)\"?[ \t]*(?=\n)", text, re.IGNORECASE):  # Excel's first line
            text = text[declared.end() :]
            delimiter = delimiter or declared[1]
        if comments and any(sign in text for sign in "%`"):
            text = re.sub(r"(?m)^[ \t]*(%|```).*", "", text)
        first_lines = [replace_number_signs(line, r"\s,;|") for line in _list_first_lines(text)]
        if comments:
            first_lines = [_LIKELY_COMMENT.sub("", line) for line in first_lines]
        nonempty = [line for line in first_lines if not _EMPTY_LINE.fullmatch(line)]
        uncommented = [line for line in nonempty if not _COMMENT_START.match(line)]
        # If all lines look like comments, they are values, such as the color #ff0000.
        table = uncommented or nonempty or [""]
        if table[0].lower().startswith("@relation"):
            raise FileError(f"{path}: is in the format ARFF; save it as CSV")
        self.delimiter = _NAMED_DELIMITERS.get(delimiter or "", delimiter) or _detect_delimiter(table)
        if self.delimiter == _TWO_COLONS:  # the fast readers take only one character
            text = text.replace(_TWO_COLONS, "\t")
            self.delimiter = "\t"
        if len(self.delimiter.strip(" ")) > 1:
            raise ParameterError(
                f"delimiter must be one character, ::, or {', '.join(_NAMED_DELIMITERS)}, got {delimiter!r}"
            )
        has_blanks = self.delimiter.startswith(" ")
        text = replace_number_signs(text, r"\s," if has_blanks else re.escape(self.delimiter))
        if digit_groups and not has_blanks:
            text = _join_digit_groups(text, self.delimiter)
        self.text = cut_comments(path, text, self.delimiter) if comments else text
        self.first_lines = _list_first_lines(self.text)
        self.head = [(row, line) for row, line in _split_rows(self.first_lines, self.delimiter) if any(row)]
        self.width = self._find_width(has_comments=len(table) != len(nonempty))

    def _find_width(self, *, has_comments: bool) -> int:
        """The most common number of cells. The larger one wins a tie, since titles are shorter than rows."""
        counts = Counter(len(row) for row, _ in self.head if not (has_comments and _COMMENT_START.match(row[0])))
        return max(counts, key=lambda width: (counts[width], width), default=0)

    def check_quotes(self) -> None:
        """Raises FileError if stray quotes join several rows."""
        if not has_open_quote(self.text):
            return
        lines = self.text.split("\n")

        def split_without_quotes(line: str) -> Row:
            return next(_split_rows([line.replace('"', "")], self.delimiter))[0]

        with allow_long_cells(self.text):
            rows = _split_rows(lines, self.delimiter)
            refuse_stray_quotes(self.path, lines, rows, self.width, self.delimiter, split_without_quotes)

    def rows(self, start: int = 0) -> Iterator[tuple[list[str], int]]:
        """The rows after line `start`, each with the number of its last line; without comments and empty rows."""
        for row, line in _split_rows(self.text.split("\n")[start:], self.delimiter):
            if any(row) and (self._comments or len(row) == self.width or not _COMMENT_START.match(row[0])):
                yield row, start + line

    def read_table(self, header: Header, classify: ClassifyColumns) -> Columns:
        """The table, without empty columns and rows."""
        names, first = self._align_names(header)
        below = [row for row, line in self.head if line > header.start and len(row) == self.width]
        present = [i for i in range(first, self.width) if names[i] or any(row[i] for row in below)]

        def locate_row(row: int) -> str:
            return f"{self.path}:{self._find_row(header.start, row)[1] if row >= 0 else header.start}"

        def cells(row: int) -> list[str]:
            row_cells, line = self._find_row(header.start, row)
            if len(row_cells) != self.width:
                raise self._build_width_error(row_cells, line)
            return [row_cells[i] for i in present]

        table = Columns(
            self.path, [names[i] for i in present], [], locate_row, bool(header.names), header.choice, cells=cells
        )
        as_written, unused = ({present[i] for i in indices} for indices in classify(table))
        all_columns, decimal = self._read_columns(header.start, below, as_written)
        _check_empty(all_columns, set(range(first, self.width)).difference(present), locate_row)

        used_columns = [values for i, values in enumerate(all_columns) if i not in unused]
        normalize_cell = detect_number_format(used_columns, decimal, locate_row)
        has_decimal_commas = normalize_cell("0,5") == "0.5"
        if has_decimal_commas and decimal == ".":  # the first rows did not show them
            all_columns, _ = self._read_columns(header.start, below, as_written, ",")
        values = [
            all_columns[i] if i in as_written | unused else infer_column_type(all_columns[i], normalize_cell)
            for i in present
        ]
        return replace(table, values=values, normalize_cell=normalize_cell, written=[all_columns[i] for i in present])

    def _align_names(self, header: Header) -> tuple[list[str], int]:
        """A name for each cell of a row, and the index of the first column with data."""
        names = header.names or [""] * self.width
        if len(names) == self.width - 1:  # R writes no name above the row names, which are not data
            return ["", *names], 1
        if len(names) != self.width:
            problem = f"{len(names)} names of columns above rows of {self.width} cells"
            raise FileError(f"{self.path}:{header.start}: {problem}; give each column one")
        return names, 0

    def _find_row(self, start: int, row: int) -> tuple[list[str], int]:
        return next(islice(self.rows(start), row, None))

    def _build_width_error(self, row: Row, line: int) -> FileError:
        message = f"a row of {len(row)} cells where others have {self.width}; complete it, or put quotes around texts"
        return FileError(f"{self.path}:{line}: {message}")

    def _read_columns(
        self, start: int, below: Sequence[Row], texts: Collection[int], decimal: str = ""
    ) -> tuple[list[Column], str]:
        """All columns, and the decimal sign: by default, that of the first rows."""
        first = zip(*below[: 1 + _MAX_SAMPLED_CELLS // self.width], strict=True)
        columns = {i: cells for i, cells in enumerate(first) if all(map(_looks_numeric, cells))}
        if not decimal:
            commas = (cell for cells in columns.values() for cell in cells if "," in cell)
            decimal = "," if any(map(_proves_decimal_comma, commas)) else "."
        numbers = [
            i for i, cells in columns.items() if i not in texts and all(not cell or _is_number(cell) for cell in cells)
        ]
        table = self._read_frame(start, decimal, {i: object for i in range(self.width) if i not in numbers})
        if late := [i for i in numbers if table[i].dtype.kind not in "biuf"]:  # read in parts of several types
            return self._read_columns(start, below, {*texts, *late}, decimal)
        # Searching all columns for empty rows is slow. One column without gaps rules them out.
        first_numeric = numbers[0] if numbers else 0
        if table[first_numeric].isna().any() and (empty := table.isna().all(axis=1)).any():
            table = table[~empty]
        return [to_column(table[i]) for i in table], decimal

    def _read_frame(self, start: int, decimal: str, types: dict[int, Any]) -> Any:
        """The rows after line `start`, as pandas reads them."""
        import pandas as pd

        above = "".join(self.first_lines[:start])
        blanks = self.delimiter.startswith(" ")
        options: Any = {"header": None, "decimal": decimal, "dtype": types, "na_values": [""], "keep_default_na": False}
        is_odd = blanks and (self.delimiter == _BLANKS_OR_COMMAS or any(sign in self.text for sign in _OTHER_BLANKS))
        has_marks = any(self.text.find(sign, len(above)) >= 0 for sign in "#%`")
        has_marks = has_marks and bool(_COMMENT_LINE.search(self.text, max(len(above) - 1, 0)))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", pd.errors.DtypeWarning)
            if not is_odd and not has_marks:
                options["skipinitialspace"] = any(self.delimiter + " " in line for line in self.first_lines)
                body = io.BytesIO(self.text.encode())
                body.seek(len(above.encode()))
                with suppress(pd.errors.ParserError, pd.errors.EmptyDataError):
                    table = pd.read_csv(body, sep=r"\s+" if blanks else self.delimiter, **options)
                    if table.shape[1] == self.width:
                        return table
            clean = io.StringIO()
            for row, line in self.rows(start):
                if len(row) > self.width or (len(row) < self.width and not clean.tell()):
                    raise self._build_width_error(row, line)
                csv.writer(clean).writerow(row)
            clean.seek(0)
            return pd.read_csv(clean, **options)


def _list_first_lines(text: str) -> list[str]:
    return [line[0] for line in islice(re.finditer(r".*\n|.+", text), _HEAD_LINES)] or [""]


def _join_digit_groups(text: str, delimiter: str) -> str:
    """A table without the blanks between the thousands of its numbers.

    >>> _join_digit_groups("Room 1 220;1 220,5;1 22", ";")
    'Room 1 220;1220,5;1 22'
    """
    blank = f"[ {_OTHER_BLANKS}]"
    separator = re.escape(delimiter)
    number = rf"[1-9]\d{{0,2}}(?:{blank}\d{{3}})+"
    cell = rf'(?m)((?:^|{separator})[ "]*)({number})(?=(?:[.,]\d+)?[ "]*(?:[{separator}#]|$))'
    return re.sub(cell, lambda match: match[1] + re.sub(blank, "", match[2]), text)


def cut_comments(path: str, text: str, delimiter: str) -> str:
    """A text without its comments, and with all its lines. The ``#`` of names such as ``Clinic #1`` and ``C#`` stays.

    Raises:
        FileError: if a ``#`` may be either.

    >>> cut_comments("links.csv", "C#,Clinic #1 # a name\\n0,1#a number", ",")
    'C#,Clinic #1 \\n0,1'
    """
    if "#" not in text:
        return text
    has_blanks = delimiter.startswith(" ")
    separator = re.compile(r"[\s,]+(?=\S)" if has_blanks else re.escape(delimiter))
    lines = text.split("\n")
    list_cells = cache(lambda: {cell.strip() for line in lines for cell in separator.split(line)})

    def find_comment(line: str, number: int) -> int | None:
        for sign in _NUMBER_SIGN.finditer(line):
            if sign[0] != "#":
                continue
            before = separator.split(line[: sign.start()])[-1]
            after = separator.split(line[sign.end() :], maxsplit=1)[0]
            name, is_apart = before.strip(), before.endswith((" ", "\t"))
            is_numbered = bool(re.match(r" ?\d", after))
            if not name or _is_number(name) or name.endswith(('"', ",", "]", "}")):
                return sign.start()
            is_known = name in list_cells()  # another line has this name as a whole cell
            words = after.partition("#")[0].split()
            if is_known and words and after[0].isspace():
                return sign.start()  # b # 10
            if is_numbered and not (has_blanks and is_apart) and not (is_known and len(words) > 1):
                continue  # Clinic #1
            if not is_apart and not after[:1].strip():
                continue  # C#
            # Blanks end a name between blanks.
            if not is_numbered and (not after[:1].strip() or (has_blanks and is_apart)):
                return sign.start()
            problem = f"the # of {f'{before}#{after}'.strip()!r} may be part of a name, or begin a comment"
            raise FileError(f"{path}:{number}: {problem}; put the name in quotes, or a blank on each side of the #")
        return None

    return "\n".join(line[: find_comment(line, k)] if "#" in line else line for k, line in enumerate(lines, 1))


def normalize_numbers(rows: list[list[str]], locate_row: Callable[[int], str]) -> list[list[str]]:
    """Rows of any lengths, with their numbers in Python's notation. Raises FileError for an ambiguous comma."""
    with_commas = {i for row in rows for i, cell in enumerate(row) if "," in cell and _looks_numeric(cell)}
    if not with_commas:
        return rows
    first_rows = {cell: k for k, row in reversed(list(enumerate(rows))) for cell in row if _looks_numeric(cell)}
    cells = sorted(first_rows, key=first_rows.__getitem__)
    column = build_text_column(range(len(cells)), cells)
    normalize_cell = detect_number_format([column], ".", lambda k: locate_row(first_rows[cells[k]]))

    def normalize(cell: str, position: int) -> str:
        # In a column without commas, 0.5 has only one reading. Another column may hold lists such as "10,20".
        is_plain = position not in with_commas and not _THOUSANDS_POINT.fullmatch(cell)
        return cell if is_plain or cell not in first_rows else normalize_cell(cell)

    return [[normalize(cell, position) for position, cell in enumerate(row)] for row in rows]


def _check_empty(columns: Sequence[Column], indices: Iterable[int], locate_row: Callable[[int], str]) -> None:
    """Raises FileError for a value in a column that was left out because its first rows are empty."""
    for i in indices:
        has_value = mask_present(columns[i])
        if has_value.any():
            location = locate_row(int(has_value.argmax()))
            raise FileError(f"{location}: column {i} has a value here and none above; name it, or remove it")


def _detect_delimiter(lines: Sequence[str]) -> str:
    """The first delimiter that gives the most lines equally many cells, two or more.

    The Sniffer of the csv module takes the comma of ``0,5;0,25``, and finds none in a single column.
    """
    sample = lines[:50]
    title = next((i for i, line in enumerate(sample) if "," in line), 0)
    title = title if all("," in line for line in sample[title:]) else 0

    def count_agreeing_rows(delimiter: str) -> int:
        if delimiter == _TWO_COLONS and not any(_TWO_COLONS in line for line in sample):
            return 0
        numbers = re.compile(_NUMBER_ROWS.get(delimiter, "(?!)"), re.IGNORECASE)
        rows = [row for row, _ in _split_rows(sample[title if delimiter == _BLANKS_OR_COMMAS else 0 :], delimiter)]
        if delimiter in (_BLANKS, _BLANKS_OR_COMMAS):  # "area; rooms" has more than a blank between its cells
            rows = [row for row in rows if not any(cell.endswith((",", ";")) for cell in row)]
        widths = (len(row) for row in rows if len(row) > 1 and not any(map(numbers.fullmatch, row)))
        return max(Counter(widths).values(), default=0)

    return max(_DELIMITERS, key=count_agreeing_rows)


def _split_rows(lines: Iterable[str], delimiter: str) -> Iterator[tuple[list[str], int]]:
    """Each row with the number of its last line."""
    if delimiter in (_BLANKS, _BLANKS_OR_COMMAS):
        blank = dict.fromkeys(map(ord, "\t" + _OTHER_BLANKS + delimiter[1:]), " ")
        lines = (line.translate(blank).strip() for line in lines)
    if delimiter == _TWO_COLONS:
        lines = (line.replace(_TWO_COLONS, "\t") for line in lines)
        delimiter = "\t"
    reader = csv.reader(lines, delimiter=delimiter[0], skipinitialspace=True)
    for row in reader:
        yield list(map(str.strip, row)), reader.line_num


def detect_number_format(
    columns: Sequence[Column], decimal: str, locate_row: Callable[[int], str]
) -> Callable[[str], str]:
    """Returns what turns a cell into Python's notation, without decimal commas and thousands separators.

    Raises:
        FileError: if a comma may be either, as in ``1,234`` alone, or is both.
    """
    numbers = _list_numeric_texts(columns)
    commas = [(cell, column) for cell, column in numbers if "," in cell]
    is_decimal = decimal == "," or any(_proves_decimal_comma(cell) for cell, _ in commas)
    thousands = [(cell, column) for cell, column in commas if _proves_thousands_comma(cell)]
    if is_decimal and thousands:  # a file has one notation
        raise _build_comma_error(*thousands[0], locate_row)
    if is_decimal:
        dotted = any(re.search(r"\.\d{3},", cell) for cell, _ in commas)
        return lambda cell: _replace_decimal_comma(cell, dotted)
    if not commas:
        return str
    if thousands or _has_decimal_points(columns, numbers):  # beside 0.5, the comma of 1,234 is not a decimal sign
        return lambda cell: cell.replace(",", "") if _THOUSANDS_COMMA.fullmatch(cell) else cell
    raise _build_comma_error(*commas[0], locate_row)


def _list_numeric_texts(columns: Sequence[Column]) -> list[tuple[str, Column]]:
    """The distinct cells of the text columns that look numeric throughout, each with its column."""
    numbers: list[tuple[str, Column]] = []
    for column in columns:
        if is_text(column):
            cells = column.categories.tolist()
            if all(map(_looks_numeric, cells)):
                numbers.extend((cell, column) for cell in cells)
    return numbers


def _proves_decimal_comma(cell: str) -> bool:
    """True for 0,5 and 1.234,5, but not for 1,234, which has two readings."""
    return bool(_DECIMAL_COMMA.fullmatch(cell)) and not _THOUSANDS_COMMA.fullmatch(cell)


def _proves_thousands_comma(cell: str) -> bool:
    """True for 1,234.5 and 1,234,567, but not for 1,234."""
    return bool(_THOUSANDS_COMMA.fullmatch(cell)) and not _DECIMAL_COMMA.fullmatch(cell)


def _has_decimal_points(columns: Sequence[Column], numeric_texts: Sequence[tuple[str, Column]]) -> bool:
    has_fractions = any((values % 1 > 0).any() for values in columns if not is_text(values))
    return has_fractions or any("." in cell for cell, _ in numeric_texts)


def _build_comma_error(cell: str, column: Column, locate_row: Callable[[int], str]) -> FileError:
    row = next(row for row, value in enumerate(column) if value == cell)
    problem = f"the comma of {cell} may stand for decimals or for thousands"
    return FileError(f"{locate_row(row)}: {problem}; write a decimal point, or leave the comma out")


def _replace_decimal_comma(cell: str, dotted: bool) -> str:
    """A cell of a file with decimal commas; `dotted`: with points between thousands, as some cell has both."""
    if _DECIMAL_COMMA.fullmatch(cell):
        return cell.replace(".", "").replace(",", ".")
    if dotted and _THOUSANDS_POINT.fullmatch(cell):
        return cell.replace(".", "")
    return f"{cell} among decimal commas" if re.search(r"\d\.\d", cell) else cell


class Header(NamedTuple):
    """Names of columns, if the file has any, and the line after which the values start; `choice`: a guess, in words."""

    names: list[str]
    start: int
    choice: str = ""


def find_header(lines: Lines, has_header: bool | None, *, matrix: bool = False, square: bool = False) -> Header:
    """Finds the names of the columns: words above numbers, or 0, 1, 2, ... as pandas writes them.

    Args:
        has_header: whether there are names; None: detected.
        matrix, square: see :func:`read_text_table`.

    Raises:
        FileError: if the first row may have names or values.
    """
    head = lines.head
    width = lines.width
    if not head:
        raise FileError(f"{lines.path}: there is no table in it")
    index = 0
    while index < len(head) - 1 and _is_preamble(head[index][0], width):
        index += 1
    row, line = head[index]
    below = [other for other, _ in head[index + 1 :] if len(other) == width]
    try:
        has_names = _has_names(row, below, matrix, square) if has_header is None else has_header
    except ValueError as error:
        raise FileError(f"{lines.path}:{line}: {error}") from None
    if has_names:
        return _read_names(lines, index, below, is_detected=has_header is None, matrix=matrix, square=square)
    if index == 0:
        return Header([], 0)
    above, start = head[index - 1]
    names = _read_commented_names(above, width) if has_header is None else []
    return Header(names, start)


def _read_names(
    lines: Lines, index: int, below: Sequence[Row], *, is_detected: bool, matrix: bool, square: bool
) -> Header:
    """The header that begins at ``lines.head[index]``. It includes a second row of units or names."""
    row, start = lines.head[index]
    names = [" ".join(cell.split()) for cell in row]
    has_second_row = len(below) > 1 and (_has_units(below) or (matrix and _is_second_header(below[0])))
    if square and below and below[0][0] in names[1:]:  # the row of a site, which may have dashes for missing values
        has_second_row = False
    if has_second_row:
        _, start = lines.head[index + 1]
        # Split at blanks, a title can have one word per column. Long words below it are the names, not units.
        if lines.delimiter.startswith(" ") and max(map(len, below[0])) > _MAX_UNIT_LENGTH:
            names = list(below[0])
    is_guess = has_second_row or (is_detected and not _is_certain_header(row, below))
    if not is_guess:
        return Header(names, start)
    preview = ", ".join(names[:4]) + (", ..." if len(names) > 4 else "")
    return Header(names, start, f"header: {preview}")


def _read_commented_names(row: Row, width: int) -> list[str]:
    """The names in a comment above the values, as numpy.savetxt writes them; empty for any other row."""
    fits_columns = width > 1 and len(row) == width  # any comment would fit a single column
    if not fits_columns or not _COMMENT_START.match(row[0]) or any(map(_is_number, row)):
        return []
    first_name = row[0].lstrip("#").strip() or row[0]  # "#" alone is a name
    return [first_name, *row[1:]]


def _is_preamble(row: Row, width: int) -> bool:
    """Whether a first row is a comment, or text above a table of several columns."""
    title = len(row) < width - 1 or (not any(row[1:]) if width > 1 else len(row) > 1)
    return bool(_COMMENT_START.match(row[0])) or (title and bool(row[0]) and not _is_number(row[0]))


def _has_names(row: Row, below: Sequence[Row], matrix: bool, square: bool) -> bool:
    """Whether a first row has names.

    Raises:
        ValueError: if it may have values as well.
    """
    numbers = list(filter(_is_number, row))
    if not below:
        if numbers or matrix:
            return False
        raise ValueError("there are no rows below the names of the columns")
    all_columns = list(zip(*below, strict=True))
    repeats_labels = not row[0] and list(all_columns[0]) == list(row[1 : len(below) + 1])
    if square and repeats_labels and all(below[0]):  # a symmetric table with an empty diagonal also repeats its values
        return True
    columns = all_columns[-len(row) :]  # R writes no cell above the row names
    if _has_unnamed_index(row, below) and _is_index(all_columns[0]):
        # Beside other numbers, an empty first cell may be a missing value.
        are_names = not numbers or find_count_start(numbers) == 0 or _are_numeric_names(row, columns)
        if are_names:
            return True
    if any(map(_is_word, row)):
        return _are_words_names(row, columns)
    is_counting = len(numbers) > 1 and find_count_start(row) is not None
    return is_counting and _is_counting_header(row, below, matrix, square)


def _is_index(column: Row) -> bool:
    """Whether a column can label the rows: words, or consecutive numbers in any order."""
    in_numeric_order = sorted(column, key=lambda label: (len(label), label))
    return find_count_start(in_numeric_order) is not None or all(map(_is_word, column))


def _are_words_names(row: Row, columns: Sequence[Row]) -> bool:
    """Whether a first row with at least one word has names. Raises ValueError if it may have values as well."""
    numbers = list(filter(_is_number, row))
    above = [cell for cell, column in zip(row, columns, strict=False) if _is_word(cell) and _is_mostly_numeric(column)]
    if above:
        # A word above numbers is a name. Beside an ordinary number, it may also be a mistyped value.
        if not numbers or _are_numeric_names(row, columns):
            return True
        problem = f"{above[0]!r} stands above numbers, beside the number {numbers[0]}: correct it if it is a value"
        raise ValueError(f"{problem}; if these are names of columns, begin each with a letter; or else remove the line")
    if _recurs_below(row, columns):
        return False
    if numbers:  # as in "country, 2019, 2020, 2021"; two numbers often ascend by chance
        return len(numbers) > 2 and _are_numeric_names(row, columns)
    # With words above words, the only evidence left is that names are distinct.
    words = list(filter(_is_word, row))
    return len(set(words)) == len(words)


def _recurs_below(row: Row, columns: Sequence[Row]) -> bool:
    """Whether a cell occurs again in its column, as values do, but names and units do not."""
    return any(cell and cell in column for cell, column in zip(row, columns, strict=False))


def _has_unnamed_index(row: Row, below: Sequence[Row]) -> bool:
    """Whether there is no name above the first column, as pandas and R write an index."""
    return len(row) == len(below[0]) - 1 or (len(row) > 1 and not row[0])


def _is_certain_header(row: Row, below: Sequence[Row]) -> bool:
    """Whether a row of names is no guess: words above numbers, or beside an index."""
    words = not any(map(_is_number, row)) and any(map(_is_mostly_numeric, zip(*below, strict=True)))
    return not below or words or _has_unnamed_index(row, below)


def _are_numeric_names(row: Row, columns: Sequence[Row]) -> bool:
    """Whether the numbers in a row name columns: 0, 1, 2, ... above decimals, or years above anything else."""
    numbered = [(cell, column) for cell, column in zip(row, columns, strict=False) if _is_number(cell)]
    labels = [cell for cell, _ in numbered]
    if len(numbered) < 2 or not all(map(str.isdecimal, labels)):
        return False
    if find_count_start(labels) == 0 and not all(cell.isdecimal() for _, column in numbered for cell in column):
        return True
    values = [[value for cell in column if (value := _parse_comma_number(cell)) is not None] for _, column in numbered]
    out_of_range = all(
        other and not min(other) <= int(label) <= max(other) for label, other in zip(labels, values, strict=True)
    )
    return out_of_range and sorted(set(map(int, labels))) == list(map(int, labels))


def _is_counting_header(row: Row, below: Sequence[Row], matrix: bool, square: bool) -> bool:
    """Whether 0, 1, 2, ... are names, as pandas writes them for columns without any."""
    if square:
        return len(below) == len(row)
    first, all_integers = find_count_start(row), all(cell.isdecimal() for other in below for cell in other)
    if first == 0 and len(row) > 2 and not all_integers:
        return True
    if first == 0 or (matrix and len(row) > 2 and not all_integers):
        problem = f"{', '.join(row[:3])}, ... may be headings or values; remove the line, or write {first}.0"
        raise ValueError(f"{problem} if these are no names of columns")
    return False


def _has_units(below: Sequence[Row]) -> bool:
    """Whether the row under the names has units, such as `cm, kg`, and is not a sample."""
    row, columns = below[0], list(zip(*below[1:], strict=True))
    units = [cell for cell, column in zip(row, columns, strict=True) if _is_mostly_numeric(column)]
    if _recurs_below(row, columns):
        return False
    return any(map(_is_word, units)) and not any(re.search(r"\d", cell) for cell in units)


def _is_second_header(row: Row) -> bool:
    """Whether a row under names has names too: `about 0.5` is a broken value, and n0 is a name."""
    return all(map(_is_word, row)) and not re.search(r"(?<![^\W_])\d", " ".join(row))


def _looks_numeric(cell: str) -> bool:
    return bool(_COMMA_NUMBER.fullmatch(cell)) or parse_number(cell) is not None or is_missing(cell)


def _parse_comma_number(cell: str) -> float | None:
    return parse_number(cell.replace(",", "."))


def _is_number(cell: str) -> bool:
    return _parse_comma_number(cell) is not None


def _is_word(cell: str) -> bool:
    return not _is_number(cell) and not is_missing(cell)


def _is_mostly_numeric(column: Row) -> bool:
    present = [cell for cell in column if not is_missing(cell)]
    return bool(present) and sum(map(_is_number, present)) > len(present) / 2
