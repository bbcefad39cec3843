"""Imports point downward, modules form no cycles, and heavy libraries stay in the packages that own them."""

from __future__ import annotations

import ast
import graphlib
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest
from importlinter.cli import lint_imports

from tests.architecture.source import parsed

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "gossipsim"

OWNERS = {
    "torch.distributed": {"world"},
    "matplotlib": {"report"},
    "torchvision": {"tasks"},
    "llvmlite": {"native"},
    "numba": {"native"},
    "pandas": {"files"},
    "sklearn": {"files"},
}
"""Libraries that only these packages may import."""


@dataclass(frozen=True)
class Import:
    """`importer` (a module of the package) imports `name` at a line; `top`: when it is itself imported."""

    importer: str
    name: str
    line: int
    top: bool

    def __str__(self) -> str:
        return f"{self.importer}:{self.line} imports {self.name}"


def _module(file: Path) -> str:
    parts = file.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


MODULES = {_module(file): file for file in PACKAGE.rglob("*.py")}


def _package(module: str) -> str:
    return module.split(".")[1]


def _imports(module: str) -> Iterator[Import]:
    for name in re.findall(r'import_module\("(gossipsim\.[\w.]+)"\)', MODULES[module].read_text()):
        yield Import(module, name, line=0, top=False)
    queue: list[tuple[ast.AST, bool]] = [(parsed(MODULES[module]), True)]
    while queue:
        node, top = queue.pop()
        if isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{module}:{node.lineno}: a relative import"
            yield from (Import(module, f"{node.module}.{alias.name}", node.lineno, top) for alias in node.names)
        elif isinstance(node, ast.Import):
            yield from (Import(module, alias.name, node.lineno, top) for alias in node.names)
        elif not isinstance(node, ast.expr):  # an expression has no imports
            top = top and not isinstance(node, ast.FunctionDef)
            queue += [(child, top) for child in ast.iter_child_nodes(node)]


@cache
def _all() -> list[Import]:
    return [found for module in sorted(MODULES) for found in _imports(module)]


@cache
def _own() -> list[Import]:
    """Imports between modules of the package."""
    return [found for found in _all() if found.name.split(".")[0] == "gossipsim" and found.importer != "gossipsim"]


def _target(name: str) -> str:
    """The module of the package that an imported dotted name lives in."""
    while name not in MODULES:
        name = name.rpartition(".")[0]
    return name


def test_layers_of_pyproject_hold() -> None:
    assert lint_imports(config_filename=str(ROOT / "pyproject.toml"), no_cache=True) == 0


def test_nothing_imports_the_lazy_front_door() -> None:
    """Names of `gossipsim` itself are for users; inside, an import says which package it means."""
    assert [str(found) for found in _own() if _target(found.name) == "gossipsim"] == []


def test_no_cycles() -> None:
    """Among all modules, by their imports at the top level, those for type checkers included."""
    graph: dict[str, set[str]] = {module: set() for module in MODULES}
    for found in _own():
        if found.top:
            graph[found.importer].add(_target(found.name))
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"import cycle: {' -> '.join(error.args[1])}")


@pytest.mark.parametrize("library", OWNERS)
def test_a_library_stays_with_its_owner(library: str) -> None:
    elsewhere = [
        str(found)
        for found in _all()
        if f"{found.name}.".startswith(f"{library}.")
        and (found.importer == "gossipsim" or _package(found.importer) not in OWNERS[library])
    ]
    assert elsewhere == []


@pytest.mark.parametrize("library", ["torchvision", "pandas", "sklearn"])
def test_a_library_for_data_is_imported_only_when_a_task_needs_it(library: str) -> None:
    assert [str(found) for found in _all() if found.top and found.name.split(".")[0] == library] == []
