"""Source files, parsed and searched once for all tests of the code."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

_SEARCHED = (ast.Call, ast.Import, ast.ImportFrom, ast.FunctionDef, ast.AsyncFunctionDef)
_LEAVES = (ast.Name, ast.Constant)


@cache
def list_nodes(file: Path) -> list[tuple[ast.AST, bool]]:
    """The calls, imports and functions of a file, and whether each is outside of all functions."""
    nodes = []
    waiting: list[tuple[object, bool]] = [(ast.parse(file.read_text()), True)]
    while waiting:
        node, is_top = waiting.pop()
        if isinstance(node, _SEARCHED):
            nodes.append((node, is_top))
            is_top = is_top and not isinstance(node, ast.FunctionDef)
        for field in getattr(node, "_fields", ()):
            value = getattr(node, field)
            if isinstance(value, list):
                waiting += [(child, is_top) for child in value]
            elif isinstance(value, ast.AST) and not isinstance(value, _LEAVES):
                waiting.append((value, is_top))
    return nodes
