"""Recognizes that an object is still as its constructor has left it, without building a second one to compare.

Such an object stands for its class and params, and runs can copy it. This is for tasks, which are costly to build.
"""

from __future__ import annotations

import copy
import functools
import inspect
import os
import sys
import weakref
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Self

from gossipsim.utils.signatures import get_signature

_notes: weakref.WeakKeyDictionary[Any, tuple[int, int | None]] = weakref.WeakKeyDictionary()
"""Checksums of each object, and of the files that it may have been built from. Inside it, they would change its key."""

_is_noting = ContextVar("is_noting", default=True)


def notes_state[T](cls: type[T]) -> type[T]:
    """Class decorator, on top of `keeps_arguments`: notes a checksum of each new object for :func:`check_unchanged`."""
    initialize = cls.__init__

    @functools.wraps(initialize)
    def initialize_and_note(self: Any, *args: Any, **kwargs: Any) -> None:
        if type(self) is not cls or not _is_noting.get():
            initialize(self, *args, **kwargs)
            return
        torch = sys.modules["torch"]
        before = _compute_checksum([args, kwargs, torch.get_rng_state()])
        initialize(self, *args, **kwargs)
        # A constructor that has drawn random numbers or changed its arguments may not give the same object again.
        is_repeatable = before is not None and before == _compute_checksum([args, kwargs, torch.get_rng_state()])
        if is_repeatable and (state := _compute_checksum(self)) is not None:
            _notes[self] = state, _sum_sources(self)

    setattr(cls, "__init__", initialize_and_note)  # noqa: B010  mypy takes no assignment
    return cls


@contextmanager
def skip_noting() -> Iterator[None]:
    """A context for building objects that the user does not get."""
    token = _is_noting.set(False)
    try:
        yield
    finally:
        _is_noting.reset(token)


def is_built_by_user() -> bool:
    """Whether the constructor that is running was called by the user, and not for a spec."""
    return _is_noting.get()


def check_unchanged(value: Any) -> bool | None:
    """Whether the arguments of an object would build it again; None if only building it can show that."""
    note = next((note for noted, note in _notes.items() if noted is value), None)  # it may not be hashable
    if note is None:
        return None
    state, sources = note
    if _compute_checksum(value) != state:
        return False
    return True if _sum_sources(value) == sources else None


class AnnotatedPath(str):
    """A class path with attributes, which copies keep and pickles lose."""

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (str.__str__(self),)


class PathWithDefaults(AnnotatedPath):
    """The class path of a part with params that gossipsim has chosen. They cause no warning if they have no effect."""

    defaults: frozenset[str]

    def __new__(cls, path: str, *defaults: str) -> PathWithDefaults:
        marked = super().__new__(cls, path)
        marked.defaults = frozenset(defaults)
        return marked


class OptimizerPath(AnnotatedPath):
    """The class path of an optimizer object. Its params omit the values that equal a default, even if they were set."""


class BuiltPath(AnnotatedPath):
    """The class path of an unchanged object. It does not keep the object alive."""

    _reference: weakref.ref[Any]

    def __new__(cls, path: str, value: object) -> BuiltPath:
        built = super().__new__(cls, path)
        built._reference = weakref.ref(value)
        return built

    def copy_object(self, params: Mapping[str, Any]) -> Any:
        """A copy of the object if `params` would build an equal one; otherwise None.

        They may differ in the object's `unused_arguments`. The object itself is not safe to use: a model may change its
        inputs in place.
        """
        if (value := self._reference()) is None:
            return None
        parameters = get_signature(type(value)).parameters
        defaults = {name: parameter.default for name, parameter in parameters.items()}
        arguments = defaults | value.arguments
        # Other arguments, such as data sets, are the user's objects, and may be too large to copy.
        is_plain = all(isinstance(argument, int | float | str | None) for argument in arguments.values())
        unused = {name: arguments[name] for name in getattr(value, "unused_arguments", ())}
        if is_plain and _compute_checksum(arguments) == _compute_checksum(defaults | dict(params) | unused):
            return copy.deepcopy(value) if check_unchanged(value) else None
        return None


def _sum_sources(value: Any) -> int | None:
    """A checksum of the data that a class declares by `inputs`, and of the files that its arguments name."""
    sources: list[object] = [value.inputs(**value.arguments) if hasattr(value, "inputs") else None]
    for argument in value.arguments.values():
        if isinstance(argument, str | os.PathLike):
            with suppress(OSError, ValueError):  # it is not a file
                status = os.stat(os.path.expanduser(argument))
                sources.append((status.st_ino, status.st_size, status.st_mtime_ns))
    return _compute_checksum(sources)


def _compute_checksum(value: object) -> int | None:
    """A checksum that is valid in this process; None if the value cannot be read.

    CRC-32 is three times as fast as the SHA-256 of keys, and enough to notice an edit.
    """
    checksum = 0
    try:
        for content in _iter_contents(value):
            checksum = zlib.crc32(content, checksum)
    except Exception:  # a lock, an open file
        return None
    return checksum


def _iter_contents(value: Any, holders: tuple[int, ...] = ()) -> Iterator[Any]:
    """The state of an object as buffers. It reads all numbers: version counters miss writes through numpy or `data`."""
    torch = sys.modules["torch"]
    if value is None or isinstance(value, int | float | str):
        yield f"{value!r},".encode()
    elif isinstance(value, bytes):
        yield value
    elif inspect.isfunction(value) or inspect.isclass(value):
        yield f"<{id(value)}>".encode()
    elif type(value) in (torch.Tensor, torch.nn.Parameter):
        yield f"{value.dtype} {value.shape} {value.device}".encode()
        yield value.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
    elif id(value) in holders:  # as through a bound method
        yield f"<holder {holders.index(id(value))}>".encode()
    elif type(value) in (list, tuple) and set(map(type, value)) <= {str, int, float}:  # such as names of columns
        yield repr(value).encode()
    elif type(value) in (list, tuple, dict):
        yield f"{len(value)} items:".encode()
        items = value.items() if isinstance(value, dict) else value
        for item in items:
            yield from _iter_contents(item, (*holders, id(value)))
    else:
        parts = value.__reduce_ex__(4)  # those from which `copy` would make it; the last two are iterators
        listed = [list(part) if isinstance(part, Iterator) else part for part in parts]
        yield from _iter_contents(listed, (*holders, id(value)))
