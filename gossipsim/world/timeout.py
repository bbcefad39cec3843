"""The rule for timeouts: a job is stuck when none of its ranks has advanced for GOSSIPSIM_TIMEOUT.

A rank advances by real work, which calls :func:`~gossipsim.utils.progress.note_progress`: a step, a batch of an
evaluation, a piece of a message. It then raises a counter that all ranks share. A wait has no deadline of its own, and
lasts as long as that counter grows. A dead rank, a stuck one or a cut link soon makes all others wait, which stops it.

Silence is only a guess, since a compiler, a slow disk or a breakpoint is silent too. So it first gets a warning, which
names the ranks that do not wait. These ranks print their stacks if the job ends.

NCCL's waits are those of the GPU, and torch ends a process if a single one exceeds the timeout.
"""

from __future__ import annotations

import atexit
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

from gossipsim.utils.named_warnings import WarningText, list_warning_lines
from gossipsim.utils.progress import get_progress_time

TICK_SECONDS = 0.2
"""Seconds between two looks at the counter. The ranks of a stuck job give up within two ticks of each other."""

CLOSE_SECONDS = 1.0
"""The longest wait for the last request to the counter, whose machine may be unreachable."""

WARNING_SECONDS = 120.0
"""Seconds without progress until the warning."""

SUSPENSION_SECONDS = 1.0
"""A waiting rank asks in every tick. After a gap of this length, it has been suspended or has stopped waiting."""

NCCL_ALARM_SHARE = 0.9
"""The share of the timeout after which a wait of NCCL asks for the stacks. torch then ends the job without notice."""

MAX_NAMED_RANKS = 8

PROGRESS, ALARMS, FIRST_STALL = range(3)
"""The counters: of the job's progress, of waits that give up, and for each rank the progress at its last long wait."""

SharedCounters = Callable[[int, int], int]
"""Takes the index of a counter that all ranks share, and a number to add. Returns the counter's new value."""


class ProgressWatch:
    """Tells a waiting rank whether its job still advances.

    Args:
        timeout: In seconds.
        counters: A thread calls it until :meth:`close`. Without its answers, only this process's progress counts.
        ranks: All ranks of the job, as messages call them.
        rank: This one.

    Attributes:
        waits_on_gpu: Hook that returns whether a message of NCCL is incomplete.
    """

    def __init__(
        self, timeout: float, counters: SharedCounters | None = None, rank: int = 0, ranks: Sequence[int] = (0,)
    ) -> None:
        self.timeout = timeout
        self.waits_on_gpu: Callable[[], bool] = lambda: False
        self._quiet_since = 0.0  # when the progress was last seen to grow, plus any suspension since then
        self._asked_at = -math.inf
        self._stall = 0.0  # the last answer
        self._is_overdue = False
        self._is_closed = threading.Event()
        self._thread: threading.Thread | None = None
        if counters is not None:
            share = partial(self._share, counters, _StallReports(counters, rank, ranks))
            self._thread = threading.Thread(target=share, name="gossipsim-progress", daemon=True)
            self._thread.start()
            atexit.register(self.close)  # a thread inside of torch would abort the process at its exit

    def measure_stall(self, since: float) -> float:
        """The seconds without progress, for a wait that began at this `time.monotonic()`. Call it in every tick."""
        quiet_since = max(since, get_progress_time(), self._quiet_since)
        stall = time.monotonic() - quiet_since
        asked_at = time.perf_counter()
        gap = min(asked_at - self._asked_at, stall)
        if gap > SUSPENSION_SECONDS:  # time in which this rank did not run says nothing about the others
            self._quiet_since = quiet_since + gap
            stall -= gap
        self._stall = stall
        self._asked_at = asked_at
        return stall

    def is_stuck(self, since: float) -> bool:
        """Whether :meth:`measure_stall` exceeds the timeout. If so, the silent ranks first print their stacks."""
        if self.measure_stall(since) <= self.timeout:
            return False
        if self._thread is not None:
            self._is_overdue = True
            time.sleep(3 * TICK_SECONDS)  # one tick of this rank's thread, one of theirs, and the way between them
        return True

    def describe_stall(self) -> str:
        return f"no answer for {self.timeout:g} s"

    def close(self) -> None:
        """Stops using the counters."""
        atexit.unregister(self.close)
        self._is_closed.set()
        if self._thread is not None and self._thread.is_alive():
            self._thread.join(CLOSE_SECONDS)

    def _share(self, counters: SharedCounters, reports: _StallReports) -> None:
        started_at = time.monotonic()
        shared_time = 0.0
        progress = 0
        with suppress(RuntimeError):  # the job's store has gone
            while not self._is_closed.wait(TICK_SECONDS):
                own_time = get_progress_time()
                has_advanced = own_time != shared_time
                shared_time = own_time
                if not has_advanced and self.waits_on_gpu():
                    self._is_overdue = self.measure_stall(started_at) > NCCL_ALARM_SHARE * self.timeout
                is_waiting = time.perf_counter() < self._asked_at + SUSPENSION_SECONDS
                if not (has_advanced or is_waiting):
                    # Asking any earlier would only load the store.
                    if time.monotonic() > max(own_time, started_at) + self.timeout / 2:
                        reports.answer_alarm()
                    continue

                count = counters(PROGRESS, int(has_advanced))
                if count != progress:
                    progress = count
                    self._quiet_since = time.monotonic()
                    self._stall = 0.0
                    self._is_overdue = False
                if self._is_overdue:
                    reports.raise_alarm()
                elif self.timeout > WARNING_SECONDS:
                    reports.follow_stall(progress, self._stall, self.timeout)


class _StallReports:
    """What one rank prints about a job that does not advance. The job's progress identifies a stall."""

    def __init__(self, counters: SharedCounters, rank: int, ranks: Sequence[int]) -> None:
        self._counters = counters
        self._rank = rank
        self._ranks = ranks
        self._posted = 0
        self._has_warned = False
        self._knows_alarm = False

    def follow_stall(self, progress: int, seconds: float, timeout: float) -> None:
        """Posts that this rank waits. Later, the first of the waiting ranks names the others."""
        stall = progress + 1  # a counter begins at 0
        if seconds > WARNING_SECONDS / 2 and self._posted != stall:
            self._posted = self._counters(FIRST_STALL + self._rank, stall - self._posted)
            self._has_warned = False
        if seconds < WARNING_SECONDS or self._has_warned:
            return
        self._has_warned = True
        silent = []
        for rank in self._ranks:
            if self._counters(FIRST_STALL + rank, 0) != stall:
                silent.append(rank)
            elif rank < self._rank:
                return
        awaited = name_ranks(silent) if silent else f"a message to rank {self._rank}"
        warning = WarningText(
            "missing-rank",
            f"the job has waited {WARNING_SECONDS:g} s for {awaited}, and will end after {timeout:g} s "
            "without progress; GOSSIPSIM_TIMEOUT sets that limit in seconds",
        )
        for line in list_warning_lines([warning]):
            _write_error(line)

    def raise_alarm(self) -> None:
        """Asks the silent ranks for their stacks."""
        if not self._knows_alarm:
            self._knows_alarm = True
            self._counters(ALARMS, 1)

    def answer_alarm(self) -> None:
        """Prints the stack of this silent rank, once another one gives up."""
        if not self._knows_alarm and self._counters(ALARMS, 0):
            self._knows_alarm = True
            frame = sys._current_frames().get(threading.main_thread().ident or 0)
            stack = "".join(traceback.format_stack(frame)).rstrip()
            _write_error(f"rank {self._rank} has not advanced within the timeout; it is at:\n{stack}")


def _write_error(text: str) -> None:
    with suppress(OSError, ValueError):  # a closed stream must not end the watch
        sys.stderr.write(f"{text}\n")
        sys.stderr.flush()


def name_ranks(ranks: Collection[int]) -> str:
    """Names some ranks in a message.

    >>> name_ranks([3]), name_ranks(range(1, 11))
    ('rank 3', 'ranks 1, 2, 3, 4, 5, 6, 7, 8 and 2 more')
    """
    numbers = ", ".join(map(str, sorted(ranks)[:MAX_NAMED_RANKS]))
    if len(ranks) > MAX_NAMED_RANKS:
        numbers += f" and {len(ranks) - MAX_NAMED_RANKS} more"
    return f"rank {numbers}" if len(ranks) == 1 else f"ranks {numbers}"
