"""The attributes of any object that a search through the user's code reaches."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any


def get_attributes(value: object) -> Mapping[str, Any]:
    """The object's `__dict__` itself, or an empty dict if it has none.

    An object with `__slots__` passes the name `__dict__` to its `__getattr__`, which may answer with anything, or raise
    any error.

    >>> class Settings(dict):
    ...     __slots__ = ()
    ...     __getattr__ = dict.get
    >>> get_attributes(Settings(lr=0.1)), "get" in get_attributes(dict)
    ({}, True)
    """
    try:
        attributes = value.__dict__
    except Exception:
        return {}
    return attributes if isinstance(attributes, dict | MappingProxyType) else {}
