"""Caches of the objects that the runs of an experiment share."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Generic, TypeVar

T = TypeVar("T")

_caches: list[Cache[Any]] = []


class Cache(Generic[T]):
    """A cache of the objects built from specs.

    Args:
        size: Minimum number of objects to keep. The oldest is removed first.
        nbytes: Memory of an object.
        budget: Total memory up to which more than `size` objects are kept.
    """

    def __init__(self, size: int, nbytes: Callable[[T], int] | None = None, budget: int = 0) -> None:
        self._size, self._nbytes, self._budget = size, nbytes or (lambda _: 0), budget
        self._used = 0
        self._made: dict[str, T] = {}
        _caches.append(self)

    def get(self, spec: Any, make: Callable[[], T]) -> T:
        """Returns the cached object for a spec, or builds it by `make()`."""
        key = cache_key(spec)
        if key not in self._made:
            self._made[key] = made = make()
            self._used += self._nbytes(made)
            while len(self._made) > self._size and self._used >= self._budget:
                self._used -= self._nbytes(self._made.pop(next(iter(self._made))))
        return self._made[key]

    def keys(self) -> frozenset[str]:
        """The :func:`cache_key` of every cached object."""
        return frozenset(self._made)

    def clear(self) -> None:
        self._made.clear()
        self._used = 0


def cache_key(spec: Any) -> str:
    """A text that is equal for equal specs."""
    return json.dumps(spec, sort_keys=True)


def clear_caches() -> None:
    """Clears all caches, since files and the user's modules may have changed since the last experiment."""
    for cache in _caches:
        cache.clear()
