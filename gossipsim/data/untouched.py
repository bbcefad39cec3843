"""Gives every process the user's data sets as they were before the first read, as a DataLoader does for its workers.

Many data sets open a connection, a file or a thread pool at their first access, so that each worker gets its own. The
checks of a run read samples long before any process is forked. So the attributes of a data set are noted before its
first read. If it has opened something, they are put back before each fork and at the end of the call.

Objects of libraries, such as an HTTP session, are put back only in the fork, since here other threads may be using
them. For what is opened elsewhere, such as in a global variable, see :func:`gossipsim.world.isolation.try_fork`.
"""

from __future__ import annotations

import functools
import io
import os
import threading
import types
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import Dataset

from gossipsim.spec.introspection.references import CONTAINERS, Snapshot, find_objects
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.user_code import is_user_object

MAX_SEARCHED_ENTRIES = 64
"""Longer lists and dicts of plain values hold samples. Searching them could take longer than reading them."""

_OWN_TYPES = (*CONTAINERS, tuple, Dataset, types.SimpleNamespace, threading.local, types.MethodType, functools.partial)
"""Types that are part of a data set, although a library defines them."""


@dataclass
class _Untouched:
    """The state of a data set or a collator before its first read, and that of the objects of libraries in it."""

    own: Snapshot
    of_libraries: Snapshot


_states: list[_Untouched] = []
_noted: dict[int, Any] = {}  # the objects of all states; many data sets may be subsets of one
_being_read: list[object] = []
_inherited: list[Any] = []  # kept alive in a fork, since a finalizer may end the parent's connection
_is_handle_by_type: weakref.WeakKeyDictionary[type, bool] = weakref.WeakKeyDictionary()


@contextmanager
def reading(data: object) -> Iterator[None]:
    """The context in which a data set is read, or a collator is called."""
    if id(data) not in _noted and _is_new_state(data):
        own = find_objects([data], lambda value: _is_new_state(value) and _is_own(value))
        objects = find_objects([data], _is_new_state)
        _states.append(_Untouched(Snapshot(own.values()), Snapshot(objects[key] for key in objects.keys() - own)))
        _noted.update(objects)
    _being_read.append(data)
    try:
        yield
    finally:
        _being_read.pop()


def close_datasets() -> None:
    """Puts back the attributes of the data sets that have opened something. Python then closes what was open."""
    if _being_read:  # a data set forks its own helpers
        return
    for state in _states:
        if _has_opened(state.own) or _has_opened(state.of_libraries):
            state.own.restore()


def release_datasets() -> None:
    """Closes the data sets, and forgets their state."""
    close_datasets()
    _states.clear()
    _noted.clear()


def forget_unopened_datasets() -> None:
    """Lets go of the data sets that have opened nothing, which may be large. Their next read notes them again."""
    _states[:] = [state for state in _states if _has_opened(state.own) or _has_opened(state.of_libraries)]
    _noted.clear()
    _noted.update({id(value): value for state in _states for value in state.own.objects + state.of_libraries.objects})


@contextmanager
def changing_datasets() -> Iterator[None]:
    """A context whose changes to the data sets reach later forks, unless it opens something."""
    close_datasets()
    yield
    for state in _states:
        if not _has_opened(state.own):
            state.own = Snapshot(state.own.objects)


def _restore_in_fork() -> None:
    if _being_read:
        return
    for state in _states:
        if _has_opened(state.of_libraries):
            _inherited.extend(state.of_libraries.list_additions())
            state.of_libraries.restore()


os.register_at_fork(before=close_datasets, after_in_child=_restore_in_fork)


def _is_own(value: object) -> bool:
    return isinstance(value, _OWN_TYPES) or is_user_object(type(value))


def _is_new_state(value: Any) -> bool:
    """Whether an object may come to hold a handle, and is not noted yet."""
    if id(value) in _noted or isinstance(value, Tensor | np.ndarray | types.FunctionType | weakref.ref):
        return False
    if isinstance(value, (*CONTAINERS, tuple)) and len(value) > MAX_SEARCHED_ENTRIES:
        first = next(iter(value.values() if isinstance(value, dict) else value))
        return first is None or isinstance(first, Dataset)  # places for open files, or the parts of a ConcatDataset
    return True


def _has_opened(snapshot: Snapshot) -> bool:
    return any(map(_is_handle, find_objects(snapshot.list_additions(), _is_new_state).values()))


def _is_handle(value: Any) -> bool:
    """Whether an object belongs to its process, as a socket or a lock does: pickle refuses these."""
    if get_attributes(value) and not isinstance(value, io.IOBase):  # its attributes decide
        return False
    if type(value) not in _is_handle_by_type:
        try:
            value.__reduce_ex__(4)
            _is_handle_by_type[type(value)] = False
        except Exception:  # each type has its own way to refuse
            _is_handle_by_type[type(value)] = True
    return _is_handle_by_type[type(value)]
