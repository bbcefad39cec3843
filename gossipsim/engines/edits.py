"""Notices edits of the built-in methods that an engine does not call, because it has a faster copy of them.

The tables hold the digest that each method had when its copy was written. A copy is used only while the running method
has this digest. It covers the functions that the method calls by a global name, but no comments or docstrings, and is
the same in all versions of Python.

To keep an edit and the speed, change the copy too, and enter the digest that `tests/engines/test_edits.py` prints.
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Mapping
from functools import cache, lru_cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import TypeGuard

from torch.optim import Optimizer

from gossipsim.introspection.bytecode import describe_instructions, walk_code
from gossipsim.introspection.module_source import parse_source
from gossipsim.optim import constrained
from gossipsim.optim import constraints as sets
from gossipsim.optim.constrained import ConstrainedOptimizer, LmoOptimizer, Member
from gossipsim.optim.constraints.base import NormBall, VectorSet
from gossipsim.optim.stacking import EXACT_SETS
from gossipsim.optim.step_sizes import Move, OpenLoop
from gossipsim.optim.stochastic_frank_wolfe import StochasticFrankWolfe

Digests = Mapping[type, Mapping[str, str]]
"""By class and name of the method. The entries of a set also apply to its subclasses."""

COMPILED_STEP: Digests = {
    StochasticFrankWolfe: {
        "step": "af80d7fd",
        "_prepare": "a24eb91c",
        "_update": "4812af69",
        "_estimate_gradient": "5a989be9",
        "_find_vertex": "f7910424",
        "_call_oracle": "635dc7de",
    },
    LmoOptimizer: {"_prepare": "15750059"},
    Member: {
        "shape": "ecd1b2b1",
        "height": "f5999850",
        "parts": "b4d1572d",
        "lmo": "c1dc34ab",
        "approach": "6c6d821d",
        "norms": "94369e05",
    },
}
"""The methods that :mod:`~gossipsim.engines.fast.frank_wolfe` replaces in every step."""

COMPILED_STEP_SIZE: Digests = {
    StochasticFrankWolfe: {"_approach_vertices": "ab8f3702", "_choose_gamma": "1a346294"},
    OpenLoop: {"choose": "ad88c046"},
    Move: {"__init__": "c0591782", "clip": "b9e2c774"},
}
"""The methods that it also replaces if there is a `step_size`."""

COMPILED_ORACLES: Digests = {
    VectorSet: {"lmo_rows": "64db8fea"},
    NormBall: {"r": "ad12af94"},
    sets.L1: {"_find_vertex": "c95c3f6d"},
    sets.L2: {"_find_vertex": "87b68a2a"},
    sets.Linf: {"_find_vertex": "4e86bb61"},
    sets.KSparsePolytope: {"_find_vertex": "9e75af94", "_resolve_k": "2fc37ebc"},
}
"""The methods of the sets that it replaces."""

STACKED_ORACLES: Digests = {
    VectorSet: {"lmo": "89d09f9f"},
    sets.Box: {"lmo": "6bea652d"},
    sets.Ellipsoid: {"lmo": "3b0f93d2"},
    sets.SpectralBall: {"lmo": "9c829876"},
}
"""The methods that `lmo_rows` replaces if nodes share an optimizer."""

STACKED_PROJECTIONS: Digests = {
    sets.L1: {"project": "5ebb4269", "violation": "4e129b6a", "norm": "fe26a35d"},
    sets.L2: {"project": "5ebb4269", "_find_nearest": "306a7c7c", "violation": "4e129b6a", "norm": "e5c0ac78"},
    sets.RowNormBall: {"project": "5ebb4269", "_find_nearest": "ac1f2e72", "violation": "4e129b6a", "norm": "944d835f"},
    sets.ColumnNormBall: {
        "project": "5ebb4269",
        "_find_nearest": "ac1f2e72",
        "violation": "4e129b6a",
        "norm": "944d835f",
    },
    sets.ProbabilitySimplex: {"project": "5ebb4269", "violation": "e952a6ff"},
    sets.UnitSimplex: {"project": "5ebb4269", "violation": "e952a6ff"},
    sets.Box: {"project": "2368757d"},
    sets.Unconstrained: {"project": "c74fa35e"},
}
"""The methods that `project_rows` replaces if nodes share an optimizer."""


def find_edited_step(optimizer: StochasticFrankWolfe) -> str | None:
    """The name of an edited method that the compiled step of this optimizer would skip, or None."""
    entries = [*COMPILED_STEP.items(), (constrained.Member, COMPILED_STEP[Member])]  # a reload replaces that class
    if any(rule is not None for rule in optimizer._rules):
        entries += COMPILED_STEP_SIZE.items()
    for cls, digests in entries:
        if method := _find_edited_method(cls, digests):
            return method
    return _find_edited_set(optimizer, COMPILED_ORACLES)


def find_edited_oracle(optimizer: Optimizer) -> str | None:
    """The name of an edited oracle for one row, which this optimizer would skip if it were stacked; or None."""
    if not isinstance(optimizer, ConstrainedOptimizer):
        return None
    return _find_edited_set(optimizer, STACKED_ORACLES if isinstance(optimizer, LmoOptimizer) else STACKED_PROJECTIONS)


def _find_edited_set(optimizer: ConstrainedOptimizer, table: Digests) -> str | None:
    used = {type(feasible_set) for group in optimizer._sets for feasible_set in group}
    for cls in EXACT_SETS:
        if cls in used and (method := _find_edit_in_bases(cls, table)):
            return method
    return None


def is_oracle_edited(cls: type, operation: str) -> bool:
    """Whether `lmo` or `project` of a built-in set has an edit that its form for many rows would skip."""
    return _find_edit_in_bases(cls, STACKED_ORACLES if operation == "lmo" else STACKED_PROJECTIONS) is not None


def _find_edit_in_bases(cls: type, table: Digests) -> str | None:
    for base in cls.__mro__:
        if method := _find_edited_method(cls, table.get(base, {})):
            return method
    return None


def _find_edited_method(cls: type, digests: Mapping[str, str]) -> str | None:
    for name, digest in digests.items():
        if hash_method(cls, name) != digest:
            return f"{cls.__name__}.{name}"
    return None


def hash_method(cls: type, name: str) -> str | None:
    """The digest of a method or property as it runs now, with the global functions of its package that it calls."""
    method = getattr(cls, name, None)
    if isinstance(method, property):
        method = method.fget
    # PyTorch wraps `step` for `no_grad` and its profiler. Any other wrapper is an edit.
    while _get_module(method).startswith("torch.") and hasattr(method, "__wrapped__"):
        method = vars(method)["__wrapped__"]
    if not _is_built_in(method):
        return None
    functions = [method]
    for function in functions:  # grows during the loop
        names = {name for code in walk_code(function.__code__) for name in code.co_names}
        for global_name in sorted(names):
            callee = function.__globals__.get(global_name)
            if _is_built_in(callee) and callee not in functions:  # leaving out a replacement changes the digest too
                functions.append(callee)
    digests = [_hash_source(function.__code__) for function in functions]
    return hashlib.sha256(repr(digests).encode()).hexdigest()[:8]


def _is_built_in(value: object) -> TypeGuard[FunctionType]:
    return isinstance(value, FunctionType) and _get_module(value).startswith("gossipsim.optim.")


def _get_module(function: object) -> str:
    """The module that has defined a function. Unlike `__module__`, `functools.wraps` does not change it."""
    return str(getattr(function, "__globals__", {}).get("__name__"))


@cache
def _hash_source(running: CodeType) -> str | None:
    """The digest of a function's text; None if its file has other code, as after an edit without a reload."""
    try:
        text = Path(running.co_filename).read_bytes()
        stored = _load_functions(running.co_filename, text).get(running.co_qualname)
    except (OSError, SyntaxError):
        return None
    if stored is None:
        return None
    if stored != running and describe_instructions(stored) != describe_instructions(running):
        return None
    lines = [line.decode() for line in text.splitlines(keepends=True)[stored.co_firstlineno - 1 :]]
    definition = "".join(inspect.getblock(lines))
    if definition[0].isspace():  # a method cannot be dedented if one of its comments starts at the margin
        definition = "class Owner:\n" + definition
    try:
        return parse_source(definition.encode(), readable=True).hash_code()
    except SyntaxError:  # a lambda within a longer statement
        return None


@lru_cache(maxsize=16)
def _load_functions(file: str, text: bytes) -> dict[str, CodeType]:
    """The functions that an import of a file would define, by qualified name. `text` keeps the cache current."""
    module = SourceFileLoader("", file).get_code("")  # never executed
    assert module is not None
    return {code.co_qualname: code for code in walk_code(module)}
