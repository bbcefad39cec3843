"""Carries an exception from a forked rank to the process that has forked it."""

from __future__ import annotations

import base64
import pickle
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from gossipsim.world import Failure


def pack_exception(error: BaseException) -> dict[str, Any]:
    """An exception as JSON values."""
    packed: dict[str, Any] = {"class": [id(type(error)), type(error).__qualname__]}
    with suppress(Exception):  # its class may be local, and its attributes anything
        packed["pickle"] = base64.b64encode(pickle.dumps(error)).decode()
    return packed


def unpack_exception(packed: dict[str, Any] | None, failure: Failure) -> BaseException:
    """A copy of the exception of a failure, with its traceback as a note. A RuntimeError if there was none."""
    error = RuntimeError(failure.message) if packed is None else _rebuild_exception(packed, failure.message)
    if failure.traceback:
        error.add_note(f"\nIt was raised in another process ({failure.where()}):\n{failure.traceback.rstrip()}")
    return error


def _rebuild_exception(packed: dict[str, Any], message: str) -> BaseException:
    with suppress(Exception):  # no pickle, or a constructor that does not take its own `args`
        error: BaseException = pickle.loads(base64.b64decode(packed["pickle"]))
        return error
    for cls in _iter_subclasses(BaseException):
        if [id(cls), cls.__qualname__] == packed["class"]:  # classes keep their addresses in a fork
            with suppress(TypeError):
                return cls.__new__(cls, message.removeprefix(f"{cls.__name__}: "))
    return RuntimeError(message)


def _iter_subclasses(cls: type[BaseException]) -> Iterator[type[BaseException]]:
    for subclass in cls.__subclasses__():
        yield subclass
        yield from _iter_subclasses(subclass)
