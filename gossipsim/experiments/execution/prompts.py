"""Detects `breakpoint()` and `input()`, so that progress bars can be removed before they use the terminal.

Debuggers are detected by their base class. A wrapper of `sys.breakpointhook` would make them stop in its own frame.
Later breakpoints only reset the first debugger.
"""

from __future__ import annotations

import bdb
import builtins
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any

_PROMPTS = ((bdb.Bdb, "__init__"), (bdb.Bdb, "reset"), (builtins, "input"))


@contextmanager
def intercept_prompts(on_prompt: Callable[[], None]) -> Iterator[None]:
    """In this context, calls `on_prompt` before each prompt of this process, but not of its forks."""
    process = os.getpid()

    def wrap_prompt(prompt: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(prompt)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if os.getpid() == process:
                on_prompt()
            return prompt(*args, **kwargs)

        return wrapper

    with ExitStack() as restore:
        for owner, name in _PROMPTS:
            restore.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, wrap_prompt(getattr(owner, name)))
        yield
