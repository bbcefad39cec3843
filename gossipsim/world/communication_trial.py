"""Finds out whether the user's code calls torch.distributed, as an optimizer with its own all-reduce does.

The first call raises, so nothing is sent, and no other rank has to take part.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Protocol
from unittest import mock
from weakref import WeakSet

import torch.distributed as dist

_OPERATION = re.compile("gather|reduce|scatter|broadcast|all_?to_?all|barrier|send|recv")

# Scripts import the functions of torch.distributed by name, but all of these end in a method of the group.
_METHODS = {name: method for name, method in vars(dist.ProcessGroup).items() if _OPERATION.search(name)}


class Observer(Protocol):
    """An observer sees the calls that other code makes to process groups, without changing them."""

    def notice_operation(self, name: str, group: dist.ProcessGroup, arguments: object) -> None:
        """Runs before an operation, such as "allreduce"."""


_observers: WeakSet[Observer] = WeakSet()


def add_observer(observer: Observer) -> None:
    _observers.add(observer)
    for name, method in _METHODS.items():
        setattr(dist.ProcessGroup, name, _observe(name, method))


def remove_observer(observer: Observer) -> None:
    _observers.discard(observer)
    if not _observers:
        for name, method in _METHODS.items():
            setattr(dist.ProcessGroup, name, method)


def _observe(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def run(group: dist.ProcessGroup, *args: Any, **options: Any) -> Any:
        for observer in list(_observers):
            observer.notice_operation(name.strip("_"), group, (args, options))
        return method(group, *args, **options)

    return run


class Communicates(BaseException):
    """The code has begun an operation of a process group. Its own `except Exception` must not hide that."""


class _RaiseOnOperation:
    """An observer of process groups that ends the code at its first operation."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()  # other threads may be exchanging the rows of a run

    def notice_operation(self, name: str, group: dist.ProcessGroup, arguments: object) -> None:
        if threading.get_ident() == self._thread:
            raise Communicates(name)


@contextmanager
def intercept_communication() -> Iterator[None]:
    """A context in which any operation of a process group raises :class:`Communicates`.

    Such code often communicates only `if dist.is_initialized()`. Under torchrun, that is true in the run, but not yet
    before it. So the context pretends that the code is on rank 0 of the job.
    """
    observer = _RaiseOnOperation()
    size = int(os.environ.get("WORLD_SIZE", "1"))
    with ExitStack() as stack:
        if size > 1 and not dist.is_initialized():
            stack.enter_context(mock.patch.object(dist, "is_initialized", return_value=True))
            stack.enter_context(mock.patch.object(dist, "get_rank", return_value=0))
            stack.enter_context(mock.patch.object(dist, "get_world_size", return_value=size))
        add_observer(observer)
        stack.callback(remove_observer, observer)
        yield


def shows_communication(error: BaseException) -> bool:
    """Whether an error comes from an intercepted operation, or from one without a process group."""
    return isinstance(error, Communicates) or "init_process_group" in str(error)  # torch raises a plain ValueError


def describe_communicating_optimizer(name: str, evidence: str) -> str:
    """The refusal of an optimizer that shares its work among ranks, as the multi-GPU Muon does."""
    return (
        f"{name} exchanges parameters or updates between nodes ({evidence}). It assumes equal gradients on all ranks, "
        "so a matrix would learn from one node's data. Use an optimizer that does not communicate, such as "
        "gossipsim.optim.Muon or torch.optim.Muon"
    )
