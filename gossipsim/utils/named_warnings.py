"""Warnings with names: how they are shown, hidden and stored. :mod:`~gossipsim.utils.warning_names` lists them."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from gossipsim.utils.warning_names import GENERAL

# Not a ContextVar: threads warn too, and a training loop can outlive the one that was created before it.
_hidden_names: dict[object, Collection[str]] = {}


class WarningText(str):
    """The text of a warning, with its name in `WARNINGS`. Pickling keeps the name; JSON and formatting drop it."""

    name: str

    def __new__(cls, name: str, text: str) -> WarningText:
        warning = super().__new__(cls, text)
        warning.name = name
        return warning

    def __reduce__(self) -> tuple[type[WarningText], tuple[str, str]]:
        return WarningText, (self.name, str(self))


def get_warning_name(text: str) -> str:
    """The name of a warning. The plain sentences of the user's code have the general one."""
    return text.name if isinstance(text, WarningText) else GENERAL


def format_warning(text: str) -> str:
    """The text, followed by its name.

    >>> format_warning(WarningText("not-converged", "the run has stalled"))
    'the run has stalled [not-converged]'
    """
    return f"{text} [{get_warning_name(text)}]"


@contextmanager
def hide_warnings(names: Collection[str]) -> Iterator[None]:
    """A context in which this process and its forks show no warning with these names. The newest open one decides."""
    token = object()
    _hidden_names[token] = names
    try:
        yield
    finally:
        del _hidden_names[token]


def _is_hidden(text: str) -> bool:
    contexts = list(_hidden_names.values())
    return bool(contexts) and get_warning_name(text) in contexts[-1]


def list_warning_lines(texts: Iterable[str]) -> list[str]:
    """The lines to print for the warnings that are not hidden."""
    return [f"warning: {format_warning(text)}" for text in texts if not _is_hidden(text)]


def issue_warning(text: str, category: type[Warning], *, stacklevel: int, is_printed: bool = False) -> None:
    """Issues a Python warning with the attribute `name`, unless it is hidden.

    Args:
        stacklevel: As in `warnings.warn`.
        is_printed: Whether a printed line shows the name. Otherwise the message ends with it.
    """
    if _is_hidden(text):
        return
    warning = category(str(text) if is_printed else format_warning(text))
    vars(warning)["name"] = get_warning_name(text)
    warnings.warn(warning, stacklevel=stacklevel + 1)


def to_run_message(text: str) -> dict[str, str]:
    """The message of a run in progress to its launcher, which travels as JSON."""
    return {"warning": str(text), "warning_name": get_warning_name(text)}


def to_summary_fields(texts: Sequence[str]) -> dict[str, list[str]]:
    """The fields of summary.json: the plain texts, and their names in the same order."""
    return {"warnings": list(map(str, texts)), "warning_names": list(map(get_warning_name, texts))}


def read_summary_warnings(summary: Mapping[str, Any]) -> list[str]:
    """The warnings in the fields of :func:`to_summary_fields`."""
    texts = summary.get("warnings", ())
    names = summary.get("warning_names", ())
    if len(names) != len(texts):  # an earlier version or the user's trainer has written the texts
        return list(texts)
    return list(map(WarningText, names, texts))


def explain_no_effect(path: str, reason: str, subject: str = "") -> str:
    """The warning about a setting at a dotted path that has no effect. Its section decides the warning's name.

    >>> explain_no_effect("optimizer", "NIDS takes its own steps", "momentum")
    'momentum has no effect, because NIDS takes its own steps'
    """
    text = f"{subject} has no effect, because {reason}".lstrip()
    section = path.partition(".")[0]
    if section in ("network", "strategy"):
        return WarningText("unused-network-setting", text)
    if section == "optimizer":
        return WarningText("unused-optimizer-setting", text)
    return WarningText("unused-setting", text)
