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

from tests.architecture.source import list_nodes

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "gossipsim"

OWNERS = {
    "torch.distributed": {"world", "integrations"},
    "accelerate": {"integrations"},
    "lightning": {"integrations"},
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


def _name_module(file: Path) -> str:
    parts = file.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


MODULES = {_name_module(file): file for file in PACKAGE.rglob("*.py")}


def _find_package(module: str) -> str:
    return module.split(".")[1]


def _read_imports(module: str) -> Iterator[Import]:
    for name in re.findall(r'import_module\("(gossipsim\.[\w.]+)"\)', MODULES[module].read_text()):
        yield Import(module, name, line=0, top=False)
    for node, top in list_nodes(MODULES[module]):
        if isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{module}:{node.lineno}: a relative import"
            yield from (Import(module, f"{node.module}.{alias.name}", node.lineno, top) for alias in node.names)
        elif isinstance(node, ast.Import):
            yield from (Import(module, alias.name, node.lineno, top) for alias in node.names)


@cache
def _list_imports() -> list[Import]:
    return [statement for module in sorted(MODULES) for statement in _read_imports(module)]


@cache
def _list_internal_imports() -> list[Import]:
    """Imports between modules of the package."""
    return [
        statement
        for statement in _list_imports()
        if statement.name.split(".")[0] == "gossipsim" and statement.importer != "gossipsim"
    ]


def _find_module(name: str) -> str:
    """The module of the package that an imported dotted name lives in."""
    while name not in MODULES:
        name = name.rpartition(".")[0]
    return name


def test_imports_keep_the_layer_contracts() -> None:
    assert lint_imports(config_filename=str(ROOT / "pyproject.toml"), no_cache=True) == 0


def test_modules_do_not_import_from_the_top_level_package() -> None:
    """Names of `gossipsim` itself are for users; inside, an import says which package it means."""
    assert [
        str(statement) for statement in _list_internal_imports() if _find_module(statement.name) == "gossipsim"
    ] == []


def test_imports_form_no_cycle() -> None:
    """Among all modules, by their imports at the top level, those for type checkers included."""
    graph: dict[str, set[str]] = {module: set() for module in MODULES}
    for statement in _list_internal_imports():
        if statement.top:
            graph[statement.importer].add(_find_module(statement.name))
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"import cycle: {' -> '.join(error.args[1])}")


@pytest.mark.parametrize("library", OWNERS)
def test_library_is_imported_only_by_its_owner(library: str) -> None:
    elsewhere = [
        str(statement)
        for statement in _list_imports()
        if f"{statement.name}.".startswith(f"{library}.")
        and (statement.importer == "gossipsim" or _find_package(statement.importer) not in OWNERS[library])
    ]
    assert elsewhere == []


@pytest.mark.parametrize("library", ["torchvision", "pandas", "sklearn"])
def test_data_library_is_imported_lazily(library: str) -> None:
    assert [
        str(statement) for statement in _list_imports() if statement.top and statement.name.split(".")[0] == library
    ] == []
