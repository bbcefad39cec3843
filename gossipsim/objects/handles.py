"""Handles: objects of other libraries that lead out of the run, such as an Optuna trial, a SummaryWriter or a file.

A copy of a handle would report to a copy of its study or its log, and so would a forked process. Callbacks therefore
share their handles with the caller, and run in the caller's process.
"""

from __future__ import annotations

import io
import logging
import types
import weakref
from collections.abc import Iterator
from typing import Any

import numpy as np
from torch import Tensor

from gossipsim.introspection.references import CONTAINERS, find_objects

_ENDS = (types.FunctionType, weakref.ref, logging.Logger, Tensor, np.ndarray)
"""Types that are not searched. Many helpers have a logger, which does not make them handles."""


def is_handle(value: object) -> bool:
    """Whether an object of a library holds something that cannot be pickled: a lock, a thread, a file or a socket.

    That also finds a study of Optuna, which leaves its locks behind when it is copied.
    """
    if isinstance(value, Iterator) and not isinstance(value, io.IOBase):
        return False  # if runs shared an iterator, each would depend on those before it
    parts = find_objects([value], lambda part: not isinstance(part, _ENDS))
    return any(map(_is_resource, parts.values()))


def works_across_forks(handle: object) -> bool:
    """Whether a handle is made for several processes, like a queue of `multiprocessing`."""
    return type(handle).__module__.partition(".")[0] == "multiprocessing"


def _is_resource(part: Any) -> bool:
    if isinstance(part, (*CONTAINERS, tuple, types.MappingProxyType)):
        return False
    try:
        part.__reduce_ex__(4)
    except Exception:  # TypeError for locks and files; libraries raise what they like
        return True
    return False
