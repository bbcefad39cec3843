"""The guarantees of SECURITY.md in the source: nothing is unpickled, and no input is run as code."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

import pytest

from tests.architecture.source import list_nodes

pytestmark = pytest.mark.slow  # parsing the package takes seconds

ROOT = Path(__file__).parents[2]
FILES = sorted((ROOT / "gossipsim").rglob("*.py"))


PICKLERS = ("cloudpickle", "concurrent.futures", "copyreg", "dill", "joblib", "marshal", "pickle", "shelve", "xmlrpc")

FORK_ONLY = {"get_context", "connection", "parent_process", "process", "active_children"}
"""Allowed names of multiprocessing: forked processes, their parent and children, and pipes."""

POOL_NAMES = {
    ROOT / "gossipsim/engines/read_ahead.py": (
        "concurrent.futures.",
        "multiprocessing.current_process",
    ),
    ROOT / "gossipsim/engines/worker_start.py": (
        "pickle",
        "multiprocessing.reduction.ForkingPickler",
        "multiprocessing.get_start_method",
    ),
    ROOT / "gossipsim/spec/caller.py": ("multiprocessing.current_process",),
}
"""The exception in SECURITY.md: workers get the user's data set and return its batches, as in a DataLoader."""

EVALUATES = {
    "gossipsim/spec/signature.py": {"eval"},
    "gossipsim/spec/introspection/loaded_code.py": {"loader.source_to_code"},
}
"""Both concern modules that are imported already: postponed annotations, and bytecode that is compared but not run."""


def _where(file: Path, node: ast.AST) -> str:
    return f"{file.relative_to(ROOT)}:{getattr(node, 'lineno', 0)}"


@cache
def _nodes() -> list[tuple[Path, ast.AST]]:
    return [(file, node) for file in FILES for node, _ in list_nodes(file)]


@cache
def _calls() -> list[tuple[Path, ast.Call, str]]:
    """Every call with the dotted text of what is called."""
    return [(file, node, _dotted(node.func)) for file, node in _nodes() if isinstance(node, ast.Call)]


def _dotted(node: ast.expr) -> str:
    """`a.b.c`, and the last names of what is no such chain."""
    if isinstance(node, ast.Attribute):
        return f"{_dotted(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


@cache
def _imported() -> list[tuple[Path, ast.AST, str]]:
    return [
        (file, node, f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name)
        for file, node in _nodes()
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    ]


def _constant(call: ast.Call, keyword: str) -> object:
    values = [argument.value for argument in call.keywords if argument.arg == keyword]
    return values[0].value if values and isinstance(values[0], ast.Constant) else None


def _serves_the_pool(file: Path, name: str) -> bool:
    return name.startswith(POOL_NAMES.get(file, ()))


@pytest.mark.parametrize("library", PICKLERS)
def test_package_imports_no_pickling_library(library: str) -> None:
    imports = [(file, node, name) for file, node, name in _imported() if not _serves_the_pool(file, name)]
    assert [_where(file, node) for file, node, name in imports if f"{name}.".startswith(f"{library}.")] == []


def test_multiprocessing_is_used_only_for_forks_and_pipes() -> None:
    imported = {name for file, _, name in _imported() if not _serves_the_pool(file, name)}
    imported -= {"multiprocessing.reduction.DupFd"}  # a file for a worker
    used = {name.split(".")[1] for name in imported if name.startswith("multiprocessing.")}
    calls = [text for file, _, text in _calls() if not _serves_the_pool(file, text)]
    used |= {text.split(".")[1] for text in calls if text.startswith("multiprocessing.")}
    assert used <= FORK_ONLY


def test_pipes_carry_only_bytes() -> None:
    users = {file for file, _, name in _imported() if name.split(".")[0] == "multiprocessing"}
    assert users
    objects = [_where(f, n) for f, n, text in _calls() if f in users and text.rpartition(".")[2] in ("send", "recv")]
    assert objects == []


def test_torch_distributed_sends_no_objects() -> None:
    ends = ("_object", "_object_list", "rpc_sync", "rpc_async")
    assert [_where(f, n) for f, n, text in _calls() if text.startswith("dist.") and text.endswith(ends)] == []
    assert [_where(f, n) for f, n, name in _imported() if name.startswith("torch.distributed.rpc")] == []


@pytest.mark.parametrize(
    ("call", "keyword", "safe"), [("np.load", "allow_pickle", False), ("torch.load", "weights_only", True)]
)
def test_file_loaders_disable_pickle(call: str, keyword: str, safe: bool) -> None:
    calls = [(file, node) for file, node, text in _calls() if text == call]
    assert calls
    assert [_where(file, node) for file, node in calls if _constant(node, keyword) is not safe] == []


def test_package_evaluates_no_code() -> None:
    evaluations = [
        f"{_where(file, node)} {text}"
        for file, node, text in _calls()
        if (text in ("eval", "exec", "compile", "os.system", "os.popen", "__import__") or "source_to_code" in text)
        and text not in EVALUATES.get(str(file.relative_to(ROOT)), ())
    ]
    assert evaluations == []


def test_subprocesses_use_no_shell() -> None:
    assert [_where(file, node) for file, node, _ in _calls() if _constant(node, "shell") is True] == []
