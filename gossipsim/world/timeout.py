"""The rule for timeouts: a job is stuck when none of its ranks has advanced for GOSSIPSIM_TIMEOUT.

A rank advances by real work, which calls :func:`~gossipsim.utils.progress.note_progress`: a step, a batch of an
evaluation, a piece of a message. It then raises a counter that all ranks share. A wait has no deadline of its own, and
lasts as long as that counter grows. A dead rank, a stuck one or a cut link soon makes all others wait, which stops it.

NCCL is the exception. Its waits are those of the GPU, and torch ends a process if a single one exceeds the timeout.
"""

from __future__ import annotations

import atexit
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from gossipsim.utils.progress import get_progress_time

TICK_SECONDS = 0.2
"""Seconds between two looks at the counter. The ranks of a stuck job give up within two ticks of each other."""

CLOSE_SECONDS = 1.0
"""The longest wait for the last request to the counter, whose machine may be unreachable."""

_ABANDONED = -(1 << 45)
"""Added to the counter, it ends the waits of all ranks."""

SharedCounter = Callable[[int], int]
"""Adds a number to a counter that all ranks share, and returns its new value."""


class ProgressWatch:
    """Tells a waiting rank whether its job still advances.

    Args:
        timeout: In seconds.
        counter: A thread calls it until :meth:`close`. Without its answers, only this process's progress counts.
    """

    def __init__(self, timeout: float, counter: SharedCounter | None = None) -> None:
        self.timeout = timeout
        self._counted_at = 0.0  # when the counter was last seen to grow
        self._is_asked = False
        self._is_abandoned = False
        self._counter = counter
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._share, args=(counter,), name="gossipsim-progress", daemon=True)
        if counter is not None:
            self._thread.start()
            atexit.register(self.close)  # a thread inside of torch would abort the process at its exit

    def measure_stall(self, since: float) -> float:
        """The seconds without progress, for a wait that began at this `time.monotonic()`. Call it in every tick."""
        self._is_asked = True
        if self._is_abandoned:
            return math.inf
        return time.monotonic() - max(since, get_progress_time(), self._counted_at)

    def is_stuck(self, since: float) -> bool:
        """Whether :meth:`measure_stall` exceeds the timeout."""
        return self.measure_stall(since) > self.timeout

    def describe_stall(self) -> str:
        return f"no answer for {self.timeout:g} s"

    def abandon(self) -> None:
        """Ends the waits of all ranks, as if the job were stuck."""
        self._is_abandoned = True
        if self._counter is not None:
            with suppress(RuntimeError):
                self._counter(_ABANDONED)

    def close(self) -> None:
        """Stops using the counter."""
        atexit.unregister(self.close)
        self._is_closed.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_SECONDS)

    def _share(self, counter: SharedCounter) -> None:
        shared_time = 0.0
        last_count = 0
        with suppress(RuntimeError):  # the job's store has gone
            while not self._is_closed.wait(TICK_SECONDS):
                own_time = get_progress_time()
                has_advanced = own_time != shared_time
                if not (has_advanced or self._is_asked):
                    continue
                self._is_asked = False
                shared_time = own_time
                count = counter(int(has_advanced))
                if count < 0:
                    self._is_abandoned = True
                if count != last_count:
                    last_count = count
                    self._counted_at = time.monotonic()
