"""The attributes of any object that a search through the user's code reaches."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import MappingProxyType, MemberDescriptorType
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


def iter_slots(value: object) -> Iterator[tuple[str, MemberDescriptorType]]:
    """The name and the descriptor of each attribute that the object keeps in `__slots__`, also if it has no value yet.

    >>> class Point:
    ...     __slots__ = ("x", "y")
    >>> [name for name, _ in iter_slots(Point())], list(iter_slots(1j))
    (['x', 'y'], [])
    """
    for cls in type(value).__mro__:
        if "__slots__" in vars(cls):
            yield from ((name, slot) for name, slot in vars(cls).items() if isinstance(slot, MemberDescriptorType))
