"""Functions stay under 50 lines, docstrings and signatures not counted.

Tests may have long functions: tables of what is expected are data.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from tests.architecture.source import list_nodes

ROOT = Path(__file__).parents[2]
FUNCTION_LINES = 50

Function = ast.FunctionDef | ast.AsyncFunctionDef


def _body_lines(function: Function) -> int:
    body = function.body
    if ast.get_docstring(function, clean=False) is not None:
        body = body[1:]
    return 0 if not body else (body[-1].end_lineno or 0) - body[0].lineno + 1


def _long_functions(file: Path) -> Iterator[str]:
    for node, _ in list_nodes(file):
        if isinstance(node, Function) and (lines := _body_lines(node)) >= FUNCTION_LINES:
            yield f"{file.relative_to(ROOT)}:{node.lineno}: {node.name} has {lines} lines"


def test_functions_have_fewer_than_50_lines() -> None:
    assert [
        line
        for folder in ("gossipsim", "examples")
        for file in sorted((ROOT / folder).rglob("*.py"))
        for line in _long_functions(file)
    ] == []
