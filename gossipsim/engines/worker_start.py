"""How the workers of a DataLoader start.

A forked worker has the state of the calling process. A new interpreter, from "spawn" or "forkserver", imports the
script again and gets the data by pickle. It lacks whatever the script has set below its `__main__` guard.
"""

from __future__ import annotations

import multiprocessing
import os
import pickle
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.reduction import DupFd, ForkingPickler
from typing import Any

from torch.utils.data import DataLoader

from gossipsim.spec.caller import WORKER_VARIABLE


def choose_start_method(loader: DataLoader[Any]) -> str:
    """The start method of a loader's workers. On Linux it is "fork", unless the user has chosen another one."""
    method = get_torch_start_method(loader)
    # Creating any lock sets the global method to the default, so only another method shows a choice.
    is_chosen = loader.multiprocessing_context is not None or method != _get_default_method()
    if sys.platform == "linux" and not is_chosen:
        return "fork"
    if method == "forkserver" and multiprocessing.parent_process():  # a rank cannot use the server of its parent
        return "spawn"
    return method


def get_torch_start_method(loader: DataLoader[Any]) -> str:
    """The start method that the loader itself would use. The global method stays unset."""
    if loader.multiprocessing_context is not None:
        return str(loader.multiprocessing_context.get_start_method())
    return multiprocessing.get_start_method(allow_none=True) or _get_default_method()


def _get_default_method() -> str:
    global_context: Any = multiprocessing.context._default_context
    return str(global_context._default_context.get_start_method())


class Handover:
    """A value for workers. Those that are not forked get it through a temporary file.

    Python would write it to a pipe, and wait forever if the worker ends before it has read a large value.
    """

    def __init__(self, value: Any) -> None:
        self.value = value
        self._files = ExitStack()

    @contextmanager
    def start_workers(self) -> Iterator[None]:
        """The context in which workers are started. They end if importing the script calls gossipsim."""
        os.environ[WORKER_VARIABLE] = "1"
        try:
            with self._files:
                yield
        finally:
            os.environ.pop(WORKER_VARIABLE, None)

    def __reduce__(self) -> tuple[Any, ...]:
        file = self._files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115  open until the worker has started
        ForkingPickler(file).dump(self.value)
        file.flush()
        os.lseek(file.fileno(), 0, os.SEEK_SET)
        return _load_handover, (DupFd(file.fileno()),)


def _load_handover(descriptor: Any) -> Handover:
    with os.fdopen(descriptor.detach(), "rb") as file:
        return Handover(pickle.load(file))
