"""Digests of built-in methods as they run now, which reveal edits in a file or in memory.

A digest covers the functions that the method calls by a global name, but no comments or docstrings. It is the same in
all versions of Python.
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

from gossipsim.spec.introspection.bytecode import describe_instructions, walk_code
from gossipsim.spec.introspection.module_source import parse_source

ABSENT = "00000000"
"""The digest of a method that a class does not have. Adding that method is an edit, too."""


def find_edited_method(cls: type, digests: Mapping[str, str]) -> str | None:
    """The name of the first method that does not have its digest, or None."""
    for name, digest in digests.items():
        if hash_method(cls, name) != digest:
            return f"{cls.__name__}.{name}"
    return None


def hash_method(cls: type, name: str) -> str | None:
    """The digest of a method or property as it runs now, with the global functions of its package that it calls."""
    if not hasattr(cls, name):
        return ABSENT
    method = getattr(cls, name)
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
    return isinstance(value, FunctionType) and _get_module(value).startswith(("gossipsim.optim.", "gossipsim.tasks."))


def _get_module(function: object) -> str:
    """The module that has defined a function. Unlike `__module__`, `functools.wraps` does not change it."""
    return str(getattr(function, "__globals__", {}).get("__name__"))


@cache
def _hash_source(running: CodeType) -> str | None:
    """The digest of a function's text; None if its file has other code, as after an edit without a reload."""
    try:
        text = Path(running.co_filename).read_bytes()
        stored = _load_functions(running.co_filename, text).get(running.co_qualname)
    except OSError, SyntaxError:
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
