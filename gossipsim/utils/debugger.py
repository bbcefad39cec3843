"""The behavior of pdb during a call: `q` is an interrupt, and a worker says how to get a prompt."""

from __future__ import annotations

import bdb
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from gossipsim.utils.launchers import find_launcher, is_under_torchrun

_STOPS = [name for name in vars(bdb.Bdb) if name.startswith("dispatch_")]
"""The methods of all debuggers that raise BdbQuit."""


def is_debugged() -> bool:
    """Whether a debugger may stop in the user's code."""
    return sys.gettrace() is not None or sys.monitoring.get_tool(sys.monitoring.DEBUGGER_ID) is not None


@contextmanager
def support_debugger() -> Iterator[None]:
    """A context in which quitting a debugger raises KeyboardInterrupt, and pdb in a worker raises RuntimeError.

    BdbQuit is an ordinary exception. A check or a trial would take it for an error of the user's code, and continue.
    """
    process = os.getpid()
    outer_debugger = getattr(sys.gettrace(), "__self__", None)
    is_one_of_several = is_under_torchrun() and find_launcher().size > 1

    def is_worker() -> bool:
        """Whether this process cannot prompt. The ranks of torchrun inherit its terminal, if it has one."""
        return os.getpid() != process or (is_one_of_several and not os.isatty(0))

    def wrap_constructor(construct: Callable[..., None]) -> Callable[..., None]:
        def construct_with_terminal(debugger: bdb.Bdb, *args: Any, **kwargs: Any) -> None:
            if is_worker() and type(debugger).__module__ == "pdb":  # remote debuggers need no terminal
                raise RuntimeError(_explain_missing_prompt())
            construct(debugger, *args, **kwargs)

        return construct_with_terminal

    def wrap_stop(stop: Callable[..., Any]) -> Callable[..., Any]:
        def stop_or_interrupt(debugger: bdb.Bdb, *args: Any) -> Any:
            nonlocal outer_debugger
            if getattr(debugger, "mode", None) == "cli":  # it sets no trace function
                outer_debugger = debugger
            try:
                return stop(debugger, *args)
            except bdb.BdbQuit, SystemExit:  # `q` exits after `breakpoint()`
                if is_worker():  # the debugger has read the end of its input
                    raise RuntimeError(_explain_missing_prompt()) from None
                raise KeyboardInterrupt("the debugger was quit") from None

        return stop_or_interrupt

    with ExitStack() as restore:
        for name, wrap in {"__init__": wrap_constructor, **dict.fromkeys(_STOPS, wrap_stop)}.items():
            restore.callback(setattr, bdb.Bdb, name, getattr(bdb.Bdb, name))
            setattr(bdb.Bdb, name, wrap(getattr(bdb.Bdb, name)))
        try:
            yield
        except KeyboardInterrupt:
            if getattr(outer_debugger, "quitting", False):  # `python -m pdb` waits for its own exception
                raise bdb.BdbQuit from None
            raise


def _explain_missing_prompt() -> str:
    remedy = "run on the CPU with --processes 1 (in Python: processes=1) and without jobs"
    if is_under_torchrun():
        remedy = f"start torchrun from a terminal, or leave out torchrun and {remedy}"
    return f"breakpoint() does not work in a worker process; {remedy}"
