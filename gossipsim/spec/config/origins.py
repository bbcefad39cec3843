"""Errors and warnings as data: the setting that they concern, a message, and the place where it was written.

The exceptions of building a part become such errors, too; see :func:`config_errors_at` and :class:`BuildErrors`.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from gossipsim.spec.build import BuildError
from gossipsim.spec.config.json_source import JsonSource, parse_json
from gossipsim.utils.named_warnings import WarningText, get_warning_name
from gossipsim.utils.spelling import get_spelling
from gossipsim.utils.text import Mismatch, Path, format_dotted_path, format_error_line, make_printable
from gossipsim.utils.user_code import TracedMessage, format_user_frames, join_frames
from gossipsim.utils.warning_names import GENERAL

DICT_SOURCE = "<config>"
"""The source of a configuration that was given as a dict."""

OVERRIDE_FLAG = "--set "
"""The source of an override is this flag with the dotted path."""

_TOKEN = re.compile(r"\[(\d+)\]|\[\"((?:[^\"\\]|\\.)*)\"\]|([^.\[\]]+)")


@dataclass(frozen=True)
class Origin:
    """The place where a setting was written.

    Attributes:
        source: A file, "<config>" for a dict, or an override such as "--set network.nodes".
        line: The line in a file.
        path: The place in the source.
        is_override: Whether the source is a single value, which replaces one of the configuration.
    """

    source: str
    line: int | None = None
    path: Path = ()
    is_override: bool = False

    def __str__(self) -> str:
        location = self.source if self.line is None else f"{self.source}:{self.line}"
        return f"{location}: {format_dotted_path(self.path)}" if self.path else location


@dataclass(frozen=True)
class Issue:
    """An error or a warning. Each entrance renders it in its own terms; `str` gives those of a configuration file.

    >>> print(Issue(("network", "nodes"), "too many", Origin("a.json", 3, ("grid", "network.nodes", 1))))
    a.json:3: grid["network.nodes"][1]: too many

    Attributes:
        path: The setting in a run or in its configuration; empty if the message concerns none.
        origin: None if the setting was not written anywhere.
        frames: The lines of the user's code that have raised the error.
        kind: A name for code that treats this issue in a special way, whatever its wording.
        remark: For a warning of several runs, which of them it concerns.
        name: For a warning, the name that `ignore_warnings` takes.
    """

    path: Path
    message: str
    origin: Origin | None = None
    frames: str = field(default="", compare=False)
    kind: str = field(default="", compare=False)
    remark: str = field(default="", compare=False)
    name: str = field(default=GENERAL, compare=False)

    @classmethod
    def at(cls, path: str, message: str, *, name: str | None = None) -> Issue:
        """An issue about the setting at a dotted path. Without `name`, it has the name of its message."""
        return cls(parse_path(path), message, name=name or get_warning_name(message))

    def to_warning(self) -> str:
        """The same text as `str`, which keeps the name."""
        return WarningText(self.name, str(self))

    def __str__(self) -> str:
        location = format_dotted_path(self.path) if self.origin is None else str(self.origin)
        text = f"{self.message} ({self.remark})" if self.remark else self.message
        return f"{location}: {text}" if location else text


def sort_issues(issues: Iterable[Issue]) -> list[Issue]:
    """Sorts by file and line, and drops those that read the same. Issues of the command line come last."""

    def locate(issue: Issue) -> tuple[bool, str, int]:
        origin = issue.origin or Origin("", is_override=True)
        return origin.is_override, origin.source, origin.line or 0

    by_text = {str(issue): issue for issue in issues}
    for text in list(by_text):  # another check may have found the same error without its remedy
        by_text.pop(text.rpartition("; ")[0], None)
    return sorted(by_text.values(), key=locate)


class ConfigError(Exception):
    """An invalid configuration, or invalid arguments.

    If your code has raised an error, the message shows the lines of your code that led to it.

    Attributes:
        errors: One line per error: ``file:line: path: message``, or ``argument: message``.
        issues: The same errors as data.
    """

    def __init__(self, errors: Sequence[Issue | str]) -> None:
        self.issues = [Issue((), error) if isinstance(error, str) else error for error in errors]
        self.errors = [make_printable(str(issue)) for issue in self.issues]
        super().__init__("\n".join(map(join_frames, self.errors, (issue.frames for issue in self.issues))))

    def __reduce__(self) -> tuple[type[ConfigError], tuple[list[Issue]]]:
        return type(self), (self.issues,)


@dataclass(frozen=True)
class Anchor:
    """A place in a source. Messages omit paths inside a `is_atomic` one, such as a value from the command line."""

    source: JsonSource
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
            elif isinstance(value, dict) and isinstance(part, int) and part < len(value):  # a sweep with labels
                value = list(value.values())[part]
            else:
                return self.path[:depth], value
        return self.path, value

    def find_line(self) -> int | None:
        """The line of the nearest enclosing path that has one."""
        lines = self.source.lines
        return next((lines[self.path[:n]] for n in range(len(self.path), -1, -1) if self.path[:n] in lines), None)

    def to_origin(self, path: Path) -> Origin:
        """The origin that names `path`, on the line of this anchor."""
        return Origin(self.source.label, self.find_line(), () if self.is_atomic else path, self.is_atomic)


class Origins:
    """Maps the paths of a document or a run to their origins."""

    def __init__(self, anchors: Mapping[Path, Anchor]) -> None:
        self._anchors = dict(anchors)

    def replaced(self, path: Path, anchor: Anchor) -> Origins:
        """A copy with another origin for a path and everything below it."""
        path = _path_to_key(path)
        remaining = {key: place for key, place in self._anchors.items() if key[: len(path)] != path}
        return Origins(remaining | {path: anchor})

    def list_assigned(self, key: str) -> tuple[tuple[Path, Anchor], ...]:
        """The path and place of each value in a section that was written outside of that section."""
        return tuple((path, anchor) for path, anchor in self._anchors.items() if len(path) > 1 and path[0] == key)

    def anchor(self, path: Path) -> Anchor:
        key = _path_to_key(path)
        for depth in range(len(path), -1, -1):
            enclosing = self._anchors.get(key[:depth])
            if enclosing is not None:
                return Anchor(enclosing.source, (*enclosing.path, *path[depth:]), enclosing.is_atomic)
        raise KeyError(path)

    def is_written(self, path: Path) -> bool:
        """Whether the value at a path was given, and is not a default."""
        anchor = self.anchor(path)
        return anchor.find_existing_path() == anchor.path

    def of(self, path: str) -> Origin:
        """The origin of the innermost enclosing part that was written."""
        return self._find_origin(parse_path(path))

    def locate(self, issue: Issue) -> Issue:
        """An issue about a setting of the run, with the origin of that setting."""
        if issue.origin is not None or not issue.path:
            return issue
        return replace(issue, origin=self._find_origin(issue.path))

    def _find_origin(self, path: Path) -> Origin:
        anchor = self.anchor(path)
        unwritten = anchor.path[:1] if anchor.source is self.anchor(()).source else ()
        return anchor.to_origin(anchor.find_existing_path() or unwritten)


def _path_to_key(path: Path) -> Path:
    return tuple(str(part) for part in path)


def parse_path(path: str) -> Path:
    """The parts of a dotted path."""
    return tuple(int(index) if index else quoted or word for index, quoted, word in _TOKEN.findall(path))


def _advise_on_commas(source: JsonSource) -> str:
    """The remedy for a refused `--set path=a,b`, which is a sweep in Hydra; empty for any other source."""
    if not source.label.startswith(OVERRIDE_FLAG) or not get_spelling().has_flags:
        return ""
    if not isinstance(source.value, str) or "," not in source.value or source.value.startswith("="):
        return ""
    path = source.label.removeprefix(OVERRIDE_FLAG).removeprefix("grid.")
    if path.partition(".")[0] not in ("task", "model", "optimizer", "trainer", "strategy", "partition", "network"):
        return ""
    values = []
    for word in source.value.split(","):
        parsed = parse_json(word, source.label)
        values.append(word.strip() if parsed.problems else parsed.value)
    setting = f"grid.{path}={json.dumps(values)}"
    return f"; to compare several values, write {OVERRIDE_FLAG}{shlex.quote(setting)}"


class ErrorCollector:
    """Collects the errors of a configuration, so that all are reported at once."""

    def __init__(self) -> None:
        self._issues: list[Issue] = []

    def add(self, anchor: Anchor, message: str) -> None:
        """A message about a path of a source; the path is shown in full even if the source lacks it."""
        if anchor.path in anchor.source.broken:
            return
        path = anchor.path[:-1] if anchor.is_bare_spec() else anchor.path
        origin = Origin(anchor.source.label, anchor.find_line(), path, anchor.is_atomic)
        frames = message.frames if isinstance(message, TracedMessage) else ""
        if isinstance(message, Mismatch) and origin.is_override and not get_spelling().has_flags:
            message = message.in_python
        self._issues.append(Issue(path, str(message) + _advise_on_commas(anchor.source), origin, frames))

    def add_all(self, origins: Origins, prefix: Path, problems: Iterable[tuple[Path, str]]) -> None:
        """Messages about paths below `prefix`."""
        for path, message in problems:
            self.add(origins.anchor((*prefix, *path)), message)

    def add_source(self, source: JsonSource) -> None:
        """Adds the syntax errors of a source."""
        for line, path, message in source.problems:
            self._issues.append(Issue(path, message, Origin(source.label, line, path)))

    def raise_if_any(self) -> None:
        if self._issues:
            raise ConfigError(sort_issues(self._issues))


def config_error(path: str, message: str) -> ConfigError:
    """An error about the setting at a dotted path of the run."""
    return ConfigError([Issue.at(path, message)])


@contextmanager
def config_errors_at(path: str) -> Iterator[None]:
    """Converts exceptions to errors about the setting at `path`."""
    try:
        yield
    except ConfigError:
        raise
    except BuildError as error:
        raise config_error(f"{path}.{error.path}" if error.path else path, error.message) from error
    except (Exception, SystemExit) as error:
        prefix = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
        raise config_error(path, f"{prefix}{format_error_line(error)}") from error


@contextmanager
def locate_errors(origins: Origins) -> Iterator[None]:
    """Gives errors about the settings of a run their file and line."""
    try:
        yield
    except ConfigError as error:
        located = ConfigError([origins.locate(issue) for issue in error.issues])
        raise located.with_traceback(error.__traceback__) from error.__cause__


def abbreviate_names(names: Sequence[str]) -> str:
    """The first names, and the number of the others.

    >>> abbreviate_names("abcde")
    'a, b, c and 2 more'
    """
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


class BuildErrors:
    """The errors of several parts. One invalid part does not hide the errors of the others."""

    def __init__(self) -> None:
        self._issues: dict[Issue, None] = {}
        self._cause: BaseException | None = None

    def __bool__(self) -> bool:
        return bool(self._issues)

    def attempt[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T | None:
        """The result of a call; None if it raises a ConfigError, which is noted."""
        try:
            return function(*args, **kwargs)
        except ConfigError as error:
            issues = error.issues
            if len(issues) == 1 and not issues[0].frames:  # several have been collected like this before
                issues = [replace(issues[0], frames=format_user_frames(error.__cause__))]
            self.extend(issues)
            self._cause = self._cause or error.__cause__
            return None

    def blame_run(self, title: str) -> None:
        """Notes on the first exception which run has raised it, for `--debug`. Call it after checking each run."""
        if self._cause is not None:
            vars(self._cause).setdefault("run_title", title)

    def extend(self, issues: Iterable[Issue]) -> None:
        self._issues.update(dict.fromkeys(issues))

    def to_error(self, order: Callable[[Iterable[Issue]], list[Issue]] = list) -> ConfigError:
        """All errors in one. Its cause is the first exception behind them, which may be the user's own."""
        error = ConfigError(order(self._issues))
        error.__cause__ = self._cause
        return error

    def raise_if_any(self) -> None:
        if self:
            raise self.to_error()
