"""Groups of items, and dotted paths into nested mappings."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any


def group_by[Item, Key](items: Iterable[Item], key: Callable[[Item], Key]) -> dict[Key, list[Item]]:
    """The items with each key. Keys and items keep their order."""
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def get_nested(values: Any, path: str, default: Any = None) -> Any:
    """The value at a dotted path, or `default` if there is none."""
    for key in path.split("."):
        if not isinstance(values, Mapping) or key not in values:
            return default
        values = values[key]
    return values


def flatten_nested(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """The innermost values by their dotted paths."""
    flat: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, Mapping):
            flat |= flatten_nested(value, f"{prefix}{key}.")
        else:
            flat[f"{prefix}{key}"] = value
    return flat


def split_names(names: str | Iterable[str] | None) -> list[str]:
    """A list of names, which may be given as one text with commas.

    >>> split_names("topology, lr"), split_names(""), split_names(["topology"])
    (['topology', 'lr'], [], ['topology'])
    """
    if isinstance(names, str):
        return [name.strip() for name in names.split(",") if name]
    return list(names or ())
