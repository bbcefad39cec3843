"""The text of a file, whatever its encoding, and the meaning of a cell: a number, a missing value, or a text."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Iterable
from functools import lru_cache

_NON_TEXT_SIGNATURES = {
    b"PK": "a spreadsheet or an archive: save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook: save the sheet as CSV",
    b"\x1f\x8b": "compressed: unpack it",
    b"\x93NUMPY": "a numpy array: name it .npy",
    b"%%MatrixMarket": "a MatrixMarket file: save it as a dense table, such as numpy.savetxt(path, W.toarray())",
    b"{\\rtf": "formatted text: save it as plain text",
}

SPREADSHEET_ERROR = r"#(?:N/[ABD]|NV|I/T|[A-ZÀ-Þ¡¿][A-ZÀ-Þ/0-9]*[!?])(?=[\s,;|\"]|$)"
"""Error values such as ``#DIV/0!``, in the languages that use Latin letters."""

_MISSING = re.compile(
    rf"(|\?+|\.{{1,3}}|…|[-–—]+|\*+|<?na>?|nan|n/a|nat|null|[-+]?inf(inity)?|{SPREADSHEET_ERROR})", re.I
)

_NAMES_LIKE_GAPS = re.compile(r"(?!(na|nan|NaN|NAN|nat|NaT|NAT|NA)$)(?i:na[nt]?)")
"""Names such as Nan and Nat, in a letter case in which no program writes a missing value."""

MAX_COMPARED_NAMES = 100
"""Among more names, two may differ only in case by chance, as random IDs do."""

_REPLACEMENTS = {"\r\n": "\n", "\r": "\n", "\ufeff": "", "\u200b": "", "\x1a": ""}
"""Line ends, zero-width blanks, byte-order marks of joined files, and the end of DOS files."""


def decode_file(data: bytes, encoding: str | None = None) -> tuple[str, str]:
    """The text of a file, with ``\\n`` as line end and composed characters (NFC), and its encoding.

    Args:
        encoding: None: UTF-16 or UTF-32 if the first bytes show it, otherwise UTF-8 if it is valid, or else cp1252.

    Raises:
        ValueError: if the file is not text. UnicodeError: if it has another encoding.
    """
    from bs4 import UnicodeDammit

    for start, description in _NON_TEXT_SIGNATURES.items():
        if data.startswith(start):
            raise ValueError(f"is {description}")
    if encoding is None and data:  # the library logs a failure for an empty text
        # Latin-1 accepts any bytes. So the library never guesses, obeys a declaration in the text or replaces bytes.
        decoded = UnicodeDammit(data, user_encodings=[json.detect_encoding(data), "cp1252", "latin-1"])
        text, encoding = str(decoded.unicode_markup), str(decoded.original_encoding)
        if encoding == "latin-1":
            raise UnicodeError("is not text in UTF-8, UTF-16, UTF-32 or cp1252: save it as CSV in UTF-8")
    else:
        encoding = encoding or "utf-8"
        text = data.decode(encoding)
    if "\0" in text:
        raise ValueError("is not text: save it as CSV")
    for old, new in _REPLACEMENTS.items():
        if old[0] in text:  # far faster than replace
            text = text.replace(old, new)
    return unicodedata.normalize("NFC", text), encoding


def decode_text(data: bytes) -> str:
    """The text of :func:`decode_file`."""
    return decode_file(data)[0]


def replace_number_signs(text: str, delimiters: str) -> str:
    """A table whose numbers have ASCII signs instead of typographic ones. Names stay as they are written.

    Args:
        delimiters: The characters between cells, as in a character class of a regular expression.

    >>> replace_number_signs("A−,Ward −1,−1．5e−3", ",")
    'A−,Ward −1,-1.5e-3'
    """
    if "．" in text:
        text = re.sub(r"(?<=\d)．(?=\d)", ".", text)
    if "−" not in text:
        return text
    cell_end = rf'[ \t"]*(?:[{delimiters}#]|$)'
    text = re.sub(rf"(?im)(?<=[\d.]e)−(?=\d+{cell_end})", "-", text)
    magnitude = r"(?:inf|[\d.,]*?(?:e[-+]?\d+)?)"  # empty in a dash that marks a gap
    return re.sub(rf'(?im)((?:^|[{delimiters}])[ \t"]*)−(?={magnitude}{cell_end})', r"\1-", text)


def is_missing(cell: str) -> bool:
    """Whether a cell marks a missing value; `none` and a single minus may be names.

    >>> [is_missing(cell) for cell in ("", "?", "n/a", "#N/A", "none", "-", "$")]
    [True, True, True, True, False, False, False]
    """
    return cell != "-" and bool(_MISSING.fullmatch(cell))


def is_missing_text(cell: str) -> bool:
    """Whether a cell among texts marks a missing value. Nan is a province.

    >>> [is_missing_text(cell) for cell in ("nan", "NaN", "NA", "Nan", "Nat")]
    [True, True, True, False, False]
    """
    return is_missing(cell) and not _NAMES_LIKE_GAPS.fullmatch(cell)


def is_missing_name(cell: str) -> bool:
    """Whether a cell marks the missing name of a client or a site. NA is North America.

    >>> [is_missing_name(cell) for cell in ("", "?", "nan", "NA", "Clinic #1")]
    [True, True, True, False, False]
    """
    return cell != "NA" and is_missing_text(cell)


@lru_cache(maxsize=1 << 12)
def parse_number(cell: str) -> float | None:
    """The finite number in a cell. ``1_1`` is a name, although Python reads it as 11.

    >>> parse_number("1e3"), parse_number("1_1")
    (1000.0, None)
    """
    try:
        value = float(cell)
    except ValueError:
        return None
    return value if abs(value) < float("inf") and "_" not in cell else None


def split_numbers(label: str) -> list[int | str]:
    """A key that sorts n2 before n10."""
    return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", label.casefold())]


def fold_spelling(name: str) -> str:
    """A name without what people vary: letter case, blanks, a final period, minus signs and character width."""
    return " ".join(unicodedata.normalize("NFKC", name).split()).casefold().rstrip(".").replace("−", "-")


def find_respelling(names: Iterable[str]) -> str | None:
    """Names two of the `names` that differ only in spelling, unless there are very many.

    >>> find_respelling(["Oslo", "Bern", "OSLO"])
    "'Oslo' and 'OSLO' differ only in spelling"
    """
    distinct = dict.fromkeys(names)
    if len(distinct) > MAX_COMPARED_NAMES:
        return None
    spellings: dict[str, str] = {}
    for name in distinct:
        if (other := spellings.setdefault(fold_spelling(name), name)) != name:
            return f"{other!r} and {name!r} differ only in spelling"
    return None
