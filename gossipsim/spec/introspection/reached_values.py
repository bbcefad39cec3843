"""Watches the Python values that some code reads, such as a global weight, or an attribute of a loss."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from types import FunctionType, ModuleType

import numpy as np
from numpy.typing import NDArray
from torch import nn

from gossipsim.spec.introspection.python_code import PURE_PACKAGES, CodeReport, get_package
from gossipsim.spec.introspection.references import CONTAINERS
from gossipsim.utils.attributes import get_attributes


class ReachedValues:
    """A shallow copy of the variables, containers, attributes and arrays that some code reaches.

    The entries of tensors are not copied.

    Args:
        ignored: Objects whose attributes the caller watches.

    Attributes:
        size: The number of entries that each comparison reads.
    """

    def __init__(self, code: CodeReport, ignored: Iterable[object]) -> None:
        self._lookups = code.lookups
        ignored_ids = set(map(id, ignored))
        objects = [value for key, value in code.objects.items() if key not in ignored_ids]
        self._arrays: list[NDArray[np.generic]] = [value for value in objects if isinstance(value, np.ndarray)]
        self._containers = [container for value in objects for container in _iter_containers(value)]
        self.size = len(self._lookups) + sum(map(len, self._containers)) + sum(array.size for array in self._arrays)

    def read(self) -> list[object]:
        """The present values, for :meth:`has_changed`."""
        entries = itertools.chain.from_iterable(self._containers)
        return [*map(operator.call, self._lookups), *entries, [array.tobytes() for array in self._arrays]]

    def has_changed(self, earlier: list[object]) -> bool:
        """Whether any of the values is another object by now, or an array has other entries."""
        present = self.read()
        if len(present) != len(earlier) or present.pop() != earlier[-1]:
            return True
        return any(map(operator.is_not, present, earlier))


def _iter_containers(value: object) -> Iterator[Collection[object]]:
    """Live views of the entries and the attributes of an object."""
    if isinstance(value, dict):
        yield from (value.keys(), value.values())
    elif isinstance(value, (*CONTAINERS, bytearray)):
        yield value
    elif isinstance(value, partial):
        yield from _iter_containers(value.keywords)
    elif isinstance(value, FunctionType) and value.__kwdefaults__:
        yield from _iter_containers(value.__kwdefaults__)
    if _may_have_changing_attributes(value):
        attributes = get_attributes(value)
        yield attributes.values()
        for attribute in attributes.values():  # such as the buffers of a module, whose own code is not read
            if isinstance(attribute, dict):
                yield attribute.values()


def _may_have_changing_attributes(value: object) -> bool:
    if isinstance(value, type | ModuleType):  # the lookups cover them
        return False
    if isinstance(value, FunctionType):
        return get_package(value) not in PURE_PACKAGES
    return isinstance(value, nn.Module) or get_package(value) != "gossipsim"  # our tasks fill caches
