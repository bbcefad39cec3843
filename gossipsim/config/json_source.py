"""A JSON parser that records the line of every key and value, for errors such as ``file:line``.

Stricter than :mod:`json`: duplicate keys, NaN, Infinity, numbers that overflow, lone surrogates, deep nesting
and huge files are errors. Mistakes after which it is clear how to go on (a trailing comma, a comment) are
reported together with what follows them.
"""

from __future__ import annotations

import bisect
import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from json.decoder import scanstring  # type: ignore[attr-defined]  # json's own, absent from typeshed
from numbers import Real
from os import PathLike, fspath
from typing import Any

from gossipsim.config.graphs import convert_at_path
from gossipsim.files.cells import detect_encoding
from gossipsim.given import constant_to_spec, object_to_spec
from gossipsim.spec import Path, describe_value
from gossipsim.spec.built import AnnotatedPath
from gossipsim.spec.plain import to_plain
from gossipsim.spec.text import shorten_name
from gossipsim.utils.spelling import get_spelling

MAX_BYTES = 4 * 2**20
MAX_DEPTH = 64
_MAX_INTEGER = 2**63

_PYTHON_OBJECT_PARAMS = ("train", "val", "test", "loss", "training_step", "collate")
"""Params of tasks whose Python objects are neither copied nor converted to JSON."""

_BLANK = re.compile(r"[ \t\r\n]*")
_COMMENT = re.compile(r"//[^\n]*|#[^\n]*|/\*.*?\*/", re.DOTALL)
_NUMBER = re.compile(r"-?(?:0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?", re.ASCII)
_WORD = re.compile(r"[^\s,:\[\]{}\"]+")
_LITERALS = {"true": True, "false": False, "null": None}
_PYTHON_LITERALS = {"True": True, "False": False, "None": None}
_NON_FINITE_WORDS = ("NaN", "nan", "Infinity", "-Infinity", "inf", "-inf")


@dataclass
class JsonSource:
    """One document: its value, the line of each path, and its syntax errors."""

    label: str
    value: Any = None
    lines: dict[Path, int] = field(default_factory=dict)
    problems: list[tuple[int | None, Path, str]] = field(default_factory=list)
    broken: set[Path] = field(default_factory=set)  # values that were reported here and are null now
    readable: bool = True  # False if no value could be read at all


class _UnreadableError(Exception):
    """Parsing cannot continue. The error is already recorded."""


def parse_json(text: str, label: str) -> JsonSource:
    """Reads a JSON text.

    >>> source = parse_json('{"lr": 1,\\n "lr": 2}', "a.json")
    >>> source.value, source.problems
    ({'lr': 1}, [(2, ('lr',), 'duplicate key; the first is on line 1')])
    """
    parser = _JsonParser(text, JsonSource(label))
    try:
        parser.read_document()
    except _UnreadableError:
        parser.source.readable = False
    return parser.source


class _JsonParser:
    def __init__(self, text: str, source: JsonSource) -> None:
        self.text = text
        self.source = source
        self.newlines = [match.start() for match in re.finditer("\n", text)]

    def find_line(self, position: int) -> int:
        return bisect.bisect_left(self.newlines, position) + 1

    def record_problem(self, position: int, path: Path, message: str) -> None:
        self.source.problems.append((self.find_line(position), path, message))

    def record_fatal(self, position: int, path: Path, message: str) -> _UnreadableError:
        self.record_problem(position, path, message)
        return _UnreadableError()

    def reject_value(self, position: int, path: Path, message: str) -> None:
        """Records an invalid value, which is replaced by null."""
        self.record_problem(position, path, message)
        self.source.broken.add(path)

    def skip_blanks(self, position: int, path: Path) -> int:
        """Skips whitespace. Records and skips comments."""
        while True:
            blank = _BLANK.match(self.text, position)
            assert blank is not None
            position = blank.end()
            comment = _COMMENT.match(self.text, position)
            if comment is None:
                return position
            self.record_problem(position, path, 'JSON has no comments; remove it, or use the "description" key')
            position = comment.end()

    def read_document(self) -> None:
        start = self.skip_blanks(0, ())
        if start == len(self.text):
            raise self.record_fatal(start, (), "the file is empty; expected JSON")
        self.source.lines[()] = self.find_line(start)
        self.source.value, end = self.read_value(start, ())
        end = self.skip_blanks(end, ())
        if end < len(self.text):
            raise self.record_fatal(end, (), f"expected the end of the file, got {self.text[end : end + 20]!r}")

    def read_value(self, position: int, path: Path) -> tuple[object, int]:
        character = self.text[position : position + 1]
        if len(path) > MAX_DEPTH:
            raise self.record_fatal(position, path[:3], f"nested more than {MAX_DEPTH} levels deep")
        if character == "{":
            return self.read_object(position, path)
        if character == "[":
            return self.read_array(position, path)
        if character == '"':
            return self.read_string(position, path)
        number = _NUMBER.match(self.text, position)
        word = _WORD.match(self.text, position)
        if number and word and number.end() == word.end():
            return self.read_number(number, path), number.end()
        return self.read_word(word.group() if word else "", position, path)

    def read_word(self, word: str, position: int, path: Path) -> tuple[object, int]:
        end = position + len(word)
        if word in _LITERALS:
            return _LITERALS[word], end
        if word in _NON_FINITE_WORDS:
            self.reject_value(position, path, f"{word} is not JSON; give a finite number")
            return None, end
        if word in _PYTHON_LITERALS:
            self.record_problem(position, path, f"{word} is not JSON; write {json.dumps(_PYTHON_LITERALS[word])}")
            return _PYTHON_LITERALS[word], end
        if position >= len(self.text):
            raise self.record_fatal(position, path, "the file ends too early: a value, a bracket or a brace is missing")
        token = word or self.text[position]
        hint = "; strings stand in double quotes" if token[0] == "'" or token[0].isalpha() else ""
        raise self.record_fatal(position, path, f"not valid JSON: expected a value, got {token[:40]!r}{hint}")

    def read_number(self, match: re.Match[str], path: Path) -> int | float | None:
        text = match.group()
        if match.group(1) is None and match.group(2) is None:
            if len(text) <= 20 and abs(int(text)) < _MAX_INTEGER:
                return int(text)
            limit = "integers are below 2^63"
        elif math.isfinite(float(text)):
            return float(text)
        else:
            limit = "give a finite number"
        excerpt = text if len(text) <= 24 else f"{text[:20]}..."
        self.reject_value(match.start(), path, f"{excerpt} is too large; {limit}")
        return None

    def read_string(self, position: int, path: Path) -> tuple[str, int]:
        try:
            text, end = scanstring(self.text, position + 1, True)
        except json.JSONDecodeError as error:
            reason = f"{error.msg[0].lower()}{error.msg[1:]}".removesuffix(" at")
            raise self.record_fatal(error.pos, path, f"not valid JSON: {reason}{_suggest_escape(reason)}") from None
        if _has_surrogate(text):
            self.record_problem(position, path, "the string contains an unpaired surrogate")
            text = text.encode("utf-8", "replace").decode()
        return text, end

    def read_array(self, opened_at: int, path: Path) -> tuple[list[Any], int]:
        items: list[Any] = []
        position = self.skip_blanks(opened_at + 1, path)
        if self.text[position : position + 1] == "]":
            return items, position + 1
        while True:
            item_path = (*path, len(items))
            self.source.lines[item_path] = self.find_line(position)
            item, position = self.read_value(position, item_path)
            items.append(item)
            position, closed = self.read_separator(position, path, "]", opened_at)
            if closed:
                return items, position

    def read_object(self, opened_at: int, path: Path) -> tuple[dict[str, Any], int]:
        members: dict[str, Any] = {}
        position = self.skip_blanks(opened_at + 1, path)
        if self.text[position : position + 1] == "}":
            return members, position + 1
        while True:
            if self.text[position : position + 1] != '"':
                raise self.record_unexpected(position, path, "a key in double quotes", opened_at)
            start = position
            key, position = self.read_string(position, path)
            item_path = (*path, key)
            position = self.skip_blanks(position, item_path)
            if self.text[position : position + 1] != ":":
                raise self.record_unexpected(position, item_path, "a ':' after the key", opened_at)
            is_duplicate = key in members
            if is_duplicate:
                self.record_problem(
                    start, item_path, f"duplicate key; the first is on line {self.source.lines[item_path]}"
                )
            else:
                self.source.lines[item_path] = self.find_line(start)
            value, position = self.read_value(self.skip_blanks(position + 1, item_path), item_path)
            if not is_duplicate:
                members[key] = value
            position, closed = self.read_separator(position, path, "}", opened_at)
            if closed:
                return members, position

    def read_separator(self, position: int, path: Path, close: str, opened_at: int) -> tuple[int, bool]:
        """Skips a comma; returns True after the closing bracket. Records missing and trailing commas."""
        end = position
        position = self.skip_blanks(position, path)
        character = self.text[position : position + 1]
        if character == close:
            return position + 1, True
        if character == ",":
            after = self.skip_blanks(position + 1, path)
            if self.text[after : after + 1] == close:
                self.record_problem(position, path, f"not valid JSON: a comma before the closing '{close}'; remove it")
                return after + 1, True
            return after, False
        if character and character in '"{[' and (close == "]" or character == '"'):
            self.record_problem(max(end - 1, 0), path, "not valid JSON: a comma is missing after this value")
            return position, False
        raise self.record_unexpected(position, path, f"',' or '{close}'", opened_at)

    def record_unexpected(self, position: int, path: Path, expected: str, opened_at: int) -> _UnreadableError:
        if position >= len(self.text):
            bracket, line = self.text[opened_at], self.find_line(opened_at)
            return self.record_fatal(
                position, path, f"the file ends too early: '{bracket}' of line {line} is not closed"
            )
        excerpt = self.text[position : position + 20].split("\n")[0]
        comma = re.search(r"\d,$", self.text[:position]) and re.match(r"\d+", excerpt)
        hint = "; decimals follow a point, not a comma" if comma else ""
        return self.record_fatal(position, path, f"not valid JSON: expected {expected}, got {excerpt!r}{hint}")


def read_json(path: str | PathLike[str], label: str) -> JsonSource:
    """Reads a JSON file. Errors are recorded in the source, not raised."""
    source = JsonSource(label, readable=False)
    try:
        with open(fspath(path), "rb") as file:
            content = file.read(MAX_BYTES + 1)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        source.problems.append((1, (), f"cannot read the file: {reason}"))
        return source
    if len(content) > MAX_BYTES:
        source.problems.append((1, (), f"the file is larger than {MAX_BYTES // 2**20} MiB; is it a configuration?"))
        return source
    try:
        text = content.decode(detect_encoding(content) or "utf-8").removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        line = content[: error.start].count(b"\n") + 1
        source.problems.append((line, (), f"not UTF-8 text: {error.reason}; save the file as UTF-8"))
        return source
    return parse_json(text, label)


def to_json(value: Any, path: Path, problems: list[tuple[Path, str]]) -> Any:
    """A copy of a Python value as JSON. Records values that a configuration cannot contain.

    Tuples, ranges and arrays become lists, numpy's numbers plain ones, and paths strings. Other objects become specs,
    see :mod:`gossipsim.given`.
    """
    if len(path) > MAX_DEPTH:
        problems.append((path[:3], f"nested more than {MAX_DEPTH} levels deep"))
        return None
    if isinstance(value, AnnotatedPath):
        return value
    value = convert_at_path(value, path)
    if path[-2:-1] == ("params",) and path[-1] in _PYTHON_OBJECT_PARAMS and _has_objects(value):
        return constant_to_spec(value)
    if not isinstance(value, dict | list | tuple):  # such as a list of Hydra among the keywords of a partial
        try:
            value = to_plain(value)
        except ValueError as error:
            problems.append((path, str(error)))
            return None
    if isinstance(value, Mapping):
        return _mapping_to_json(value, path, problems)
    if not isinstance(value, type) and callable(as_list := getattr(value, "tolist", None)):
        return to_json(as_list(), path, problems)
    if isinstance(value, list | tuple | range):
        return [to_json(item, (*path, i), problems) for i, item in enumerate(value)]
    if isinstance(value, PathLike):
        value = fspath(value)
    if not _is_builtin(value):
        is_param = any("params" in str(part) or part == "tune" for part in path)
        return to_json(object_to_spec(value, inside=is_param), path, problems)
    if problem := _find_json_problem(value):
        problems.append((path, problem))
        return None
    return value


def _mapping_to_json(value: Mapping[Any, Any], path: Path, problems: list[tuple[Path, str]]) -> dict[str, Any]:
    if callable(value.get("class")):
        value = _replace_class_by_path(value)
    value = _shorten_spec_name(value)
    for key in value:
        if not isinstance(key, str) or _has_surrogate(key):
            problems.append((path, f"keys are strings, got {describe_value(key)}"))
    return {key: to_json(item, (*path, key), problems) for key, item in value.items() if isinstance(key, str)}


def _is_builtin(value: object) -> bool:
    # Functions and classes have built-in types, so their own module decides.
    module = getattr(value, "__module__", None) or type(value).__module__
    return module == "builtins"


def _shorten_spec_name(value: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """All names that are generated for Python objects pass through here."""
    is_named_spec = "class" in value and isinstance(value.get("name"), str)
    return {**value, "name": shorten_name(value["name"])} if is_named_spec else value


def _has_objects(value: object) -> bool:
    """Whether a value is a Python object, or a container that starts with one, as opposed to JSON or a spec."""
    if isinstance(value, list | tuple | dict):
        is_spec = isinstance(value, dict) and "class" in value
        items = value.values() if isinstance(value, dict) else value[:3]
        return not is_spec and any(map(_has_objects, items))
    return not isinstance(value, str | Real | PathLike | None)


def _replace_class_by_path(spec: Mapping[str, Any]) -> dict[str, Any]:
    """A spec whose "class" is a Python object, with the class path of that."""
    inner = object_to_spec(spec["class"])
    if isinstance(inner, str):
        return {**spec, "class": inner}
    params = inner["params"] | spec["params"] if isinstance(spec.get("params"), dict) else inner["params"]
    return {**spec, "class": inner["class"], "params": params}


def _find_json_problem(value: Any) -> str | None:
    cls = type(value)
    if value is None or cls is bool:
        return None
    if cls is str:
        return "the string holds half of a surrogate pair" if _has_surrogate(value) else None
    if cls is int:
        return None if abs(value) < _MAX_INTEGER else "too large; integers are below 2^63"
    if cls is float:
        return None if math.isfinite(value) else f"expected a finite number, got {value}"
    if not get_spelling().has_flags:
        return f"a {cls.__name__} is not supported here"
    return f"a {cls.__name__} is not JSON: use numbers, strings, true, false, null, lists and objects"


def _suggest_escape(reason: str) -> str:
    """A hint for an invalid escape or control character in a string."""
    if "escape" in reason:
        return "; write / between folders, and \\\\ for a backslash"
    return "; write \\n for a line break and \\t for a tab" if "control character" in reason else ""


def _has_surrogate(text: str) -> bool:
    return any("\ud800" <= character <= "\udfff" for character in text)
