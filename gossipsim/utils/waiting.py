"""Says what the program is doing if that takes long, and a person is waiting for it."""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

PATIENCE = 3.0
"""Seconds after which a wait is explained."""


def is_terminal(stream: object) -> bool:
    """Whether a stream is a terminal. A script's own stream, such as a `Tee`, may only write and flush."""
    return hasattr(stream, "isatty") and bool(stream.isatty())


@contextmanager
def explain_wait(activity: str) -> Iterator[None]:
    """Prints the `activity` on a terminal or in a notebook, once the block has taken :data:`PATIENCE` seconds.

    Files and pipes get no such line, so that their content does not depend on the speed of the machine. Of
    the ranks of a job, only the first prints it.
    """
    is_watched = is_terminal(sys.stderr) or "ipykernel" in sys.modules
    if not is_watched or os.environ.get("RANK", "0") != "0":
        yield
        return
    timer = threading.Timer(PATIENCE, lambda: print(f"{activity} ...", file=sys.stderr, flush=True))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
