"""The origin of each part of a run as ``file:line: path``, and errors sorted by it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gossipsim.config.json_source import Source
from gossipsim.spec import Path, format_dotted_path, make_printable

_TOKEN = re.compile(r"\[(\d+)\]|\[\"((?:[^\"\\]|\\.)*)\"\]|([^.\[\]]+)")


class ConfigError(Exception):
    """An invalid configuration. `errors` has one line per error: ``file:line: path: message``."""

    def __init__(self, errors: Sequence[str]) -> None:
        self.errors = [make_printable(line) for line in errors]
        super().__init__("\n".join(self.errors))

    def __reduce__(self) -> tuple[type[ConfigError], tuple[list[str]]]:
        return type(self), (self.errors,)


@dataclass(frozen=True)
class Anchor:
    """A place in a source. Messages omit paths inside a `is_atomic` one, such as a value from the command line."""

    source: Source
    path: Path = ()
    is_atomic: bool = False

    def find_existing_path(self) -> Path:
        """The longest part of the path that the source has."""
        return self._walk()[0]

    def is_bare_spec(self) -> bool:
        """Whether this is the class of a spec given as a string."""
        existing, value = self._walk()
        return self.path[-1:] == ("class",) and existing == self.path[:-1] and isinstance(value, str)

    def _walk(self) -> tuple[Path, object]:
        value: object = self.source.value
        for depth, part in enumerate(self.path):
            if isinstance(value, dict) and part in value:
                value = value[part]
            elif isinstance(value, list) and str(part).isdigit() and int(part) < len(value):
                value = value[int(part)]
            else:
                return self.path[:depth], value
        return self.path, value

    def find_line(self) -> int | None:
        """The line of the nearest enclosing path that has one."""
        lines = self.source.lines
        return next((lines[self.path[:n]] for n in range(len(self.path), -1, -1) if self.path[:n] in lines), None)

    def format_location(self, path: Path) -> str:
        line = self.find_line()
        location = self.source.label if line is None else f"{self.source.label}:{line}"
        return location if self.is_atomic or not path else f"{location}: {format_dotted_path(path)}"


class Origins:
    """Maps the paths of a document or a run to their origins."""

    def __init__(self, anchors: Mapping[Path, Anchor]) -> None:
        self._anchors = dict(anchors)

    def replaced(self, path: Path, anchor: Anchor) -> Origins:
        """A copy with another origin for a path and everything below it."""
        path = _path_to_key(path)
        remaining = {
            other_path: other_anchor
            for other_path, other_anchor in self._anchors.items()
            if other_path[: len(path)] != path
        }
        return Origins(remaining | {path: anchor})

    def anchor(self, path: Path) -> Anchor:
        key = _path_to_key(path)
        for depth in range(len(path), -1, -1):
            enclosing = self._anchors.get(key[:depth])
            if enclosing is not None:
                return Anchor(enclosing.source, (*enclosing.path, *path[depth:]), enclosing.is_atomic)
        raise KeyError(path)

    def of(self, path: str) -> str:
        """``file:line: path.in.that.file`` of the innermost enclosing part that was written in a file.

        For a dict ``<config>: path``, for an override ``--set path``.
        """
        parts = _parse_path(path)
        anchor = self.anchor(parts)
        unwritten = anchor.path[:1] if anchor.source is self.anchor(()).source else ()
        return anchor.format_location(anchor.find_existing_path() or unwritten)


def _path_to_key(path: Path) -> Path:
    return tuple(str(part) for part in path)


def _parse_path(path: str) -> Path:
    return tuple(int(index) if index else quoted or word for index, quoted, word in _TOKEN.findall(path))


class ErrorCollector:
    """Collects errors without duplicates."""

    def __init__(self) -> None:
        self._sort_keys: dict[str, tuple[bool, str, int, int]] = {}

    def __bool__(self) -> bool:
        return bool(self._sort_keys)

    def add(self, anchor: Anchor, message: str) -> None:
        """A message about a path of a source; the path is shown in full even if the source lacks it."""
        if anchor.path in anchor.source.broken:
            return
        path = anchor.path[:-1] if anchor.is_bare_spec() else anchor.path
        location = f"{anchor.format_location(())}: {format_dotted_path(path)}" if path else anchor.format_location(())
        self.add_line(anchor.source.label, anchor.find_line() or 0, f"{location}: {message}", anchor.is_atomic)

    def add_line(self, label: str, line: int, text: str, last: bool = False) -> None:
        self._sort_keys.setdefault(text, (last, label, line, len(self._sort_keys)))

    def add_source(self, source: Source) -> None:
        """Adds the syntax errors of a source."""
        for line, path, message in source.problems:
            location = source.label if line is None else f"{source.label}:{line}"
            text = f"{location}: {format_dotted_path(path)}: {message}" if path else f"{location}: {message}"
            self.add_line(source.label, line or 0, text)

    def raise_if_any(self) -> None:
        if self._sort_keys:
            raise ConfigError(sorted(self._sort_keys, key=self._sort_keys.__getitem__))
