"""A program that follows the manual of the last release finds its names, and can call them with the same arguments.

A line of documented_names.txt is a name below `gossipsim`, with its parameters if it can be called.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
from pathlib import Path

import pytest


def find_break(line: str) -> str | None:
    """Why the shortest or the longest call of a documented signature fails, or None."""
    path, parenthesis, parameters = line.partition("(")
    owner, _, name = path.rpartition(".")
    try:
        current = getattr(pkgutil.resolve_name(owner), name)
    except ImportError, AttributeError:
        return f"{path} is gone"
    if not parenthesis:
        return None
    documented = ast.parse(f"def f({parameters}: ...").body[0].args
    unnamed = [each.arg for each in documented.posonlyargs]
    ordered = [each.arg for each in documented.args]
    keywords = [each.arg for each in documented.kwonlyargs]
    positional = unnamed + ordered
    required = positional[: len(positional) - len(documented.defaults)]
    required += [name for name, default in zip(keywords, documented.kw_defaults, strict=True) if default is None]
    signature = inspect.signature(current)
    try:
        signature.bind(*unnamed, **dict.fromkeys(name for name in required if name not in unnamed))
        signature.bind(*unnamed, **dict.fromkeys(ordered + keywords))
        by_position = signature.bind(*positional, **dict.fromkeys(keywords)).arguments
    except TypeError as error:
        return f"{path}: {error}"
    if any(by_position.get(name, name) != name for name in ordered):
        return f"{path}: the order of the parameters has changed"
    return None


def test_documented_names_work() -> None:
    lines = Path(__file__).with_name("documented_names.txt").read_text().splitlines()
    breaks = [find_break(f"gossipsim.{line}") for line in lines]
    assert len(lines) > 500
    assert [text for text in breaks if text is not None] == []


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("textwrap.dedent(text)", None),
        ("textwrap.fill(width=..., text=...)", "textwrap.fill: missing a required argument: 'text'"),
        ("textwrap.fill(width, text)", "textwrap.fill: the order of the parameters has changed"),
        ("textwrap.indent(text, prefix, *, tabs=...)", "textwrap.indent: got an unexpected keyword argument 'tabs'"),
        ("textwrap.unwrap(text)", "textwrap.unwrap is gone"),
        ("textwrap.TextWrapper.justify", "textwrap.TextWrapper.justify is gone"),
    ],
)
def test_breaks_are_found_in_an_invented_manual_of_textwrap(line: str, expected: str | None) -> None:
    assert find_break(line) == expected
