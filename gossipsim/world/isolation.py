"""Calls functions in a forked process, so that their side effects, their output and their crashes stay there."""

from __future__ import annotations

import faulthandler
import json
import os
import signal
import sys
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from typing import NoReturn, TypeVar

from gossipsim.world.gpus import can_fork
from gossipsim.world.processes import reopen_files

T = TypeVar("T")

MAX_SECONDS = 900
"""Time limit per function."""


def call_isolated(functions: Sequence[Callable[[], T]]) -> list[T | None]:
    """The results of the functions, which are JSON values; None for one that kills its process or does not end.

    A process that cannot fork, see :mod:`gossipsim.world.gpus`, calls them itself.
    """
    if functions and not can_fork():
        return [function() for function in functions]
    results: list[T | None] = []
    while len(results) < len(functions):
        results += _call_until_failure(functions[len(results) :])
    return results


def _call_until_failure(functions: Sequence[Callable[[], T]]) -> list[T | None]:
    receiver, sender = Pipe(duplex=False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # of forking with threads, as DataLoaders do
        child = os.fork()
    if child == 0:
        receiver.close()
        _run_child(functions, sender)
    sender.close()
    results: list[T | None] = []
    try:
        with receiver, suppress(EOFError):
            while len(results) < len(functions) and receiver.poll(MAX_SECONDS):
                results.append(json.loads(receiver.recv_bytes()))
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    return results if len(results) == len(functions) else [*results, None]


def _run_child(functions: Sequence[Callable[[], T]], sender: Connection) -> NoReturn:
    try:
        with open(os.devnull, "r+") as devnull:
            for descriptor in (0, 1, 2):
                os.dup2(devnull.fileno(), descriptor)
            sys.stdout = sys.stderr = devnull
            sys.breakpointhook = lambda *args, **kwargs: None
            reopen_files()
            faulthandler.disable()
            warnings.simplefilter("ignore")
            for function in functions:
                sender.send_bytes(json.dumps(function()).encode())
    finally:
        os._exit(0)
