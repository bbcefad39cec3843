"""The gate that every trial passes. A trial is a call of the user's code that a check makes."""

from __future__ import annotations

import builtins
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

TRIAL_ERRORS = (Exception, SystemExit)
"""What the user's code may raise on made-up values. A guard against NaN often calls `sys.exit`."""

_open_trials: list[None] = []
"""One entry per open gate. Unlike a context variable, it is visible in the threads that the user's code starts."""


def is_trial() -> bool:
    """Whether your code is being called by a check of gossipsim, and not by training or a recorded evaluation.

    Checks call a model's `forward`, and a loss, step, metric, objective or oracle only if it has no effects. The search
    for a default `lr`, budgets and `gossipsim plan` call any code, also with made-up values. Use this function to skip
    logs there. It must not change what your code returns.

    Example:
        A model that logs its activations::

            def forward(self, inputs):
                hidden = self.body(inputs)
                if not gs.is_trial():
                    writer.add_histogram("hidden", hidden)
                return self.head(hidden)
    """
    return bool(_open_trials)


@contextmanager
def trial_mode() -> Iterator[None]:
    """A context, or a decorator, in which :func:`is_trial` is true."""
    _open_trials.append(None)
    try:
        yield
    finally:
        _open_trials.pop()


def call_muted(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Calls a loss, a step or a metric. In a trial, it prints only if it fails, since the user then needs the text."""
    if not is_trial():
        return function(*args, **kwargs)
    real_print = builtins.print
    thread = threading.current_thread()
    held: list[Callable[[], None]] = []

    def hold_print(*values: object, **options: Any) -> None:
        call = partial(real_print, *values, **options)
        if threading.current_thread() is thread:
            held.append(call)
        else:
            call()

    builtins.print = hold_print
    try:
        return function(*args, **kwargs)
    except Exception:
        for call in held:
            call()
        raise
    finally:
        builtins.print = real_print
