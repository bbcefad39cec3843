"""Brings the exceptions and the Python warnings of a forked rank to the caller. They travel as JSON."""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gossipsim.utils.user_code import join_frames
from gossipsim.world.failure import Failure
from gossipsim.world.launcher import Emit


@contextmanager
def send_warnings(emit: Emit) -> Iterator[None]:
    """A context that sends the warnings which pass the filters, instead of showing them."""

    def send(message: Warning | str, category: type[Warning], filename: str, lineno: int, *_: object) -> None:
        warning = message if isinstance(message, Warning) else category(message)
        emit({"python_warning": pack_exception(warning) | {"text": str(message), "file": filename, "line": lineno}})

    with warnings.catch_warnings():
        warnings.showwarning = send  # type: ignore[assignment]
        yield


def show_warning(packed: dict[str, Any]) -> None:
    """Shows or records a warning of :func:`send_warnings`. The rank has applied the filters of this process."""
    warning = _rebuild_exception(packed, packed["text"])
    if not isinstance(warning, Warning):
        warning = UserWarning(packed["text"])
    warnings.showwarning(warning, type(warning), packed["file"], packed["line"])


def pack_exception(error: BaseException) -> dict[str, Any]:
    """The classes of an exception, and its arguments and attributes as far as they are JSON values."""
    return {
        "classes": [_identify_class(cls) for cls in type(error).__mro__],
        "args": error.args if _is_json(error.args) else None,
        "attributes": {name: value for name, value in vars(error).items() if _is_json(value)},
    }


def unpack_exception(packed: dict[str, Any] | None, failure: Failure) -> BaseException:
    """A copy of the exception of a failure, with the user's frames as a note. A RuntimeError if there was none."""
    error = RuntimeError(failure.message) if packed is None else _rebuild_exception(packed, failure.message)
    error.add_note(join_frames(f"It was raised in another process ({failure.where()}).", failure.details))
    return error


def _rebuild_exception(packed: dict[str, Any], message: str) -> BaseException:
    """An exception of the same class or, if only the rank has imported that, of its nearest base class."""
    known = {_identify_class(cls): cls for cls in _iter_subclasses(BaseException)}
    cls = next(known[name] for name in packed["classes"] if name in known)
    args = [message.removeprefix(f"{cls.__name__}: ")] if packed["args"] is None else packed["args"]
    try:
        error = cls.__new__(cls, *args)  # its constructor may not take its own `args`
        vars(error).update(packed["attributes"])
        is_readable = bool(str(error)) or not args
    except Exception:  # it needs values that are not JSON
        is_readable = False
    return error if is_readable else RuntimeError(message)


def _identify_class(cls: type) -> str:
    return f"{cls.__qualname__} {id(cls)}"  # a fork keeps the addresses, and local classes have no path


def _iter_subclasses(cls: type[BaseException]) -> Iterator[type[BaseException]]:
    yield cls
    for subclass in cls.__subclasses__():
        yield from _iter_subclasses(subclass)


def _is_json(value: object) -> bool:
    try:
        json.dumps(value)
    except TypeError, ValueError:
        return False
    return True
