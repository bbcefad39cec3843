"""Imports point downward, modules form no cycles, and heavy libraries stay in the packages that own them."""

from __future__ import annotations

import ast
import graphlib
import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from importlib import import_module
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
    "matplotlib": {"results.report"},
    "torchvision": {"tasks"},
    "llvmlite": {"utils.native"},
    "numba": {"utils.native"},
    "pandas": {"utils.files"},
    "sklearn": {"utils.files"},
}
"""Libraries that only these packages may import."""

LATER_IMPORTS = {
    "gossipsim.spec.given": "gossipsim.spec.objects.",
    "gossipsim.spec.locate": "gossipsim.spec.given",
}
"""The imports within functions that lead to a module which builds on the importer."""

COMPETITOR = "gossipsim.cli.bench.rank_script"
"""The script of a benchmark, with what a user would write without gossipsim."""

CONTRACTS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
KERNEL = next(contract for contract in CONTRACTS if contract["name"].startswith("The kernel"))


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


FORKING_INTERPRETER = """
import json, os, sys
import torch

for line in sys.stdin:
    if os.fork() == 0:
        exec(json.loads(line), {})
        sys.stdout.flush()
        os._exit(0)
    print("exit status", os.wait()[1], flush=True)
"""


@pytest.fixture(scope="module")
def list_modules() -> Iterator[Callable[[str], list[str]]]:
    """Runs code where only torch is imported, and returns the modules of the package that it prints as JSON."""

    def run(code: str) -> list[str]:
        print(json.dumps(code), file=interpreter.stdin, flush=True)
        lines = []
        while not (line := next(interpreter.stdout)).startswith("exit status"):
            lines.append(line)
        assert line == "exit status 0\n"
        return [name for name in json.loads(lines[-1]) if name in MODULES]

    command = [sys.executable, "-c", FORKING_INTERPRETER]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as interpreter:
        yield run


@pytest.mark.slow
def test_short_name_finds_a_strategy_that_is_not_imported_yet(list_modules) -> None:
    code = (
        "from gossipsim.spec.short_names import expand_short_name\n"
        "assert expand_short_name('strategy', 'NIDS') == 'gossipsim.strategies.NIDS'\n"
        "print([])"
    )
    assert list_modules(code) == []


@pytest.mark.slow
def test_imports_keep_the_layer_contracts() -> None:
    assert lint_imports(config_filename=str(ROOT / "pyproject.toml"), no_cache=True) == 0


@pytest.mark.slow
def test_kernel_loads_nothing_beyond_its_fence(list_modules) -> None:
    """The contract sees neither the `__init__` of packages, nor whether the imports that it ignores are lazy."""
    # The package of the training loop exports the whole trainer, so the loop's file is run without it.
    loop = "gossipsim.trainers.loop"
    sources = [name for name in KERNEL["source_modules"] if name != loop]
    imported = ", ".join([*sources, "gossipsim.strategies.d2"])
    code = f"import json, runpy, sys, {imported}; runpy.run_path({str(MODULES[loop])!r})"
    loaded = list_modules(f"{code}; print(json.dumps(list(sys.modules)))")
    assert set(sources) <= set(loaded)
    assert [name for name in KERNEL["forbidden_modules"] if name in loaded] == []


@pytest.mark.slow
def test_forked_ranks_inherit_what_the_kernel_imports_on_first_use(list_modules) -> None:
    """Otherwise every rank would import it again."""
    code = """
import json, os, sys, tempfile, traceback
import torch
import gossipsim as gs

def note_modules():
    if any(frame.filename.endswith("world/launcher.py") for frame in traceback.extract_stack()):
        at_fork.append(list(sys.modules))

at_fork = []
os.register_at_fork(before=note_modules)
x = torch.randn(16, 3)
with tempfile.TemporaryDirectory() as folder:
    os.chdir(folder)
    gs.train(torch.nn.Linear(3, 2), (x, (x[:, 0] > 0).long()), nodes=2, processes=2, epochs=1, engine="loop")
print(json.dumps(at_fork[0]))
"""
    lazy = ["engines.selection", "nodes.oracles", "strategies.atoms", "strategies.d2", "utils.native.row_sums"]
    assert {f"gossipsim.{name}" for name in lazy} <= set(list_modules(code))


@pytest.mark.parametrize("package", ["gossipsim.trainers", "gossipsim.trainers.algorithm", "gossipsim.strategies"])
def test_lazy_exports_are_those_that_type_checkers_see(package: str) -> None:
    module = import_module(package)
    declared = {}
    for statement in _read_imports(package):
        source, _, name = statement.name.rpartition(".")
        if source.startswith(f"{package}."):
            declared[name] = getattr(import_module(source), name)
    assert declared == {name: getattr(module, name) for name in module.__all__}
    assert set(declared) <= set(dir(module))
    with pytest.raises(AttributeError, match="has no attribute 'Missing'"):
        _ = module.Missing


@pytest.mark.slow
def test_modules_do_not_import_from_the_top_level_package() -> None:
    """Names of `gossipsim` itself are for users; inside, an import says which package it means."""
    assert [
        str(statement) for statement in _list_internal_imports() if _find_module(statement.name) == "gossipsim"
    ] == []


@pytest.mark.slow
def test_imports_form_no_cycle() -> None:
    """Among all modules, including the imports within functions and those for type checkers, but not LATER_IMPORTS."""
    graph: dict[str, set[str]] = {module: set() for module in MODULES}
    for statement in _list_internal_imports():
        imported = _find_module(statement.name)
        if statement.top or not imported.startswith(LATER_IMPORTS.get(statement.importer, ())):
            graph[statement.importer].add(imported)
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"import cycle: {' -> '.join(error.args[1])}")


@pytest.mark.slow
@pytest.mark.parametrize("library", OWNERS)
def test_library_is_imported_only_by_its_owner(library: str) -> None:
    elsewhere = [
        str(statement)
        for statement in _list_imports()
        if f"{statement.name}.".startswith(f"{library}.")
        and statement.importer != COMPETITOR
        and not any(statement.importer.startswith(f"gossipsim.{owner}.") for owner in OWNERS[library])
    ]
    assert elsewhere == []


@pytest.mark.slow
@pytest.mark.parametrize("library", ["torchvision", "pandas", "sklearn"])
def test_data_library_is_imported_lazily(library: str) -> None:
    assert [
        str(statement) for statement in _list_imports() if statement.top and statement.name.split(".")[0] == library
    ] == []
