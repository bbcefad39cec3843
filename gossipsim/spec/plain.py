"""Converts the containers of other libraries, such as the configurations of Hydra, to lists and dicts."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

DATA_NAMES = ("train", "val", "test", "data")
"""Arguments and params with samples. A data set can be a Sequence or a Mapping, and must not be read here."""

_KEPT_TYPES = (str, bytes, bytearray, memoryview, range, deque, list, tuple, dict)
"""Containers that stay what they are, with their subclasses."""

_MAX_DEPTH = 20  # deeper values may be cyclic


class Choices:
    """Several values for one setting: the base of `Sweep` and `Tune`."""


def refuse_choices(owner: str, arguments: Mapping[str, object]) -> None:
    """Raises ValueError if an argument of a class or function is a sweep, or has candidates."""
    for name, value in arguments.items():
        if isinstance(value, Choices):
            remedy = f"pass functools.partial({owner}, {name}=gs.{value!r})"
            raise ValueError(f"{owner} takes one value of {name}; {remedy}") from None


def to_plain(value: Any, depth: int = 0) -> Any:
    """A value in which all sequences and mappings of settings are lists and dicts; the value itself if they are.

    Raises:
        ValueError: if a configuration of OmegaConf has a missing value, or an interpolation that cannot be resolved.

    >>> from collections import UserList
    >>> type(to_plain({"hidden": UserList([8, 4])})["hidden"])
    <class 'list'>
    """
    if isinstance(value, int | float | str | None) or depth > _MAX_DEPTH:
        return value
    if is_omegaconf(value):
        return _resolve(value)
    if type(value) is dict:
        entries = {name: _convert_entry(name, entry, depth + 1) for name, entry in value.items()}
        return value if _are_same(entries.values(), value.values()) else entries
    if type(value) in (list, tuple):
        items = [to_plain(item, depth + 1) for item in value]
        return value if _are_same(items, value) else type(value)(items)
    return _convert_settings(value, depth)


def to_python_numbers(value: Any) -> Any:
    """A number of numpy or torch as Python's, also within lists, tuples and dicts. Samples stay as they are.

    >>> import numpy as np
    >>> to_python_numbers({"hidden": (np.int64(8), np.float32(0.5))})
    {'hidden': (8, 0.5)}
    """
    if type(value) is dict:
        entries = {
            name: _convert_number(entry) if name in DATA_NAMES else to_python_numbers(entry)
            for name, entry in value.items()
        }
        return value if _are_same(entries.values(), value.values()) else entries
    if type(value) in (list, tuple):
        items = [to_python_numbers(item) for item in value]
        return value if _are_same(items, value) else type(value)(items)
    return _convert_number(value)


def is_omegaconf(value: object) -> bool:
    """Whether a value is a DictConfig or a ListConfig."""
    return isinstance(value, getattr(sys.modules.get("omegaconf"), "Container", ()))


def _resolve(node: Any) -> Any:
    omegaconf = sys.modules["omegaconf"]
    try:
        return omegaconf.OmegaConf.to_container(node, resolve=True, throw_on_missing=True)
    except omegaconf.errors.OmegaConfBaseException as error:
        raise ValueError(f"{error.full_key}: {str(error).splitlines()[0]}") from None


def _convert_number(value: Any) -> Any:
    if getattr(type(value), "ndim", None) is not None and value.ndim == 0 and hasattr(value, "item"):
        number = value.item()
        return number if isinstance(number, int | float) else value
    return value


def _convert_entry(name: object, entry: object, depth: int) -> Any:
    if name in DATA_NAMES and not is_omegaconf(entry):
        return entry
    return to_plain(entry, depth)


def _convert_settings(value: Any, depth: int) -> Any:
    """Another container as a list or a dict, if it holds only numbers and texts. With more, it may be a data set."""
    if isinstance(value, _KEPT_TYPES) or callable(value) or not _holds_settings(value, depth):
        return value
    return to_plain(dict(value) if isinstance(value, Mapping) else list(value), depth)


def _holds_settings(value: object, depth: int) -> bool:
    if isinstance(value, str | bytes) or not isinstance(value, Mapping | Sequence) or depth > _MAX_DEPTH:
        return False
    items = value.values() if isinstance(value, Mapping) else value
    return all(isinstance(item, int | float | str | None) or _holds_settings(item, depth + 1) for item in items)


def _are_same(first: Any, second: Any) -> bool:
    return all(new is old for new, old in zip(first, second, strict=True))
