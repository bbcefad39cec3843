"""Executes the runs of a call from Python in the caller's process, and moves a long one to the free cores.

Nothing is predicted: a run starts alone, and its pace shows whether it is long. It then stops at a checkpoint, and
resumes on several ranks, with the same bits. It returns to the caller's process for good if the ranks are slower, or
if they fail. So an error of the run is raised there again, and is recorded as if the run had never left.
"""

from __future__ import annotations

import math
import mmap
import statistics
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any

from gossipsim.experiments.execution.executor import FindMore, Observer
from gossipsim.experiments.execution.local import LocalExecutor
from gossipsim.experiments.execution.parallel_calls import Allowance, find_allowance, must_fork_before_training
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.spec.config import RunSpec
from gossipsim.utils.limits import CoreUsage
from gossipsim.world.failure import Failure
from gossipsim.world.stopping import listen_for_stop

WATCH_SECONDS = 1.0
"""A run is watched for this long before each decision to move it."""

TRIAL_SECONDS = 3.0
"""Ranks are watched for this long before each comparison. A short disturbance should not cost the whole gain."""

SAMPLE_SECONDS = 0.1
"""The shortest interval that is timed. Messages of ranks arrive in bursts."""

MIN_REMAINING_SECONDS = 4.0
"""A run with less time left gains little: the ranks take some tenths of a second to start."""

RANK_STEP_SECONDS = 4e-4
"""The least work per rank and step. With less, the exchange between the ranks takes most of the gain."""

_ALONE = LocalExecutor(processes=1)


@dataclass(frozen=True)
class LongRunExecutor:
    """Executes one run after the other, each on as many processes as pay.

    Args:
        note: Receives a line whenever a run moves.
    """

    note: Callable[[str], None]

    def count(self, run: RunSpec) -> int:
        return 1

    def describe_route(self, run: RunSpec) -> str:
        return _ALONE.describe_route(run)

    def execute(self, entries: list[RunEntry], observer: Observer, find_more: FindMore | None = None) -> None:
        """See :meth:`LocalExecutor.execute`. No run is started ahead, so `find_more` is not called."""
        for entry in _ALONE.together(entries):
            self._execute_run(entry, observer)

    def _execute_run(self, entry: RunEntry, observer: Observer) -> None:
        relay = _Relay(observer)
        start = _Start(entry)
        first = LocalExecutor(processes=1, in_process=not must_fork_before_training(entry.run))
        if relay.execute(first, entry, start.should_move):
            return
        if start.ranks > 1:
            self.note(f"layout: a long run continues on {start.ranks} processes; processes=1 keeps it in this one")
            is_slower = partial(_is_slower, step_seconds=start.step_seconds)
            if relay.execute(LocalExecutor(start.ranks), entry, is_slower):
                return
            self.note("layout: the run returns to this process")
        relay.execute(_ALONE, entry, _never)


class Pace:
    """The recent speed of a run, from its polls. The first round does not count: it compiles and traces.

    Attributes:
        startup_seconds: The time until the end of that round.
    """

    def __init__(self) -> None:
        self.startup_seconds = 0.0
        self._created = monotonic()
        self._samples: list[tuple[float, int]] = []  # time and step
        self._total = 0

    def add(self, step: int, total: int) -> None:
        now = monotonic()
        self._total = total
        if not self._samples:
            self.startup_seconds = now - self._created
            self._samples.append((now, step))
            return
        last_time, last_step = self._samples[-1]
        if step > last_step and now - last_time >= SAMPLE_SECONDS:
            self._samples.append((now, step))

    def restart(self) -> None:
        del self._samples[:-1]

    @property
    def seconds(self) -> float:
        """The time that has been watched."""
        return self._samples[-1][0] - self._samples[0][0]

    @property
    def step_seconds(self) -> float:
        """The usual time of a step. The median ignores an occasional evaluation or compilation."""
        pairs = zip(self._samples, self._samples[1:], strict=False)
        return statistics.median((end - start) / (last - first) for (start, first), (end, last) in pairs)

    @property
    def remaining_seconds(self) -> float:
        return self.step_seconds * (self._total - self._samples[-1][1])


class _Start:
    """Decides whether a run that has started alone moves.

    Attributes:
        ranks: The number of processes on which it continues.
        step_seconds: Its pace before that.
    """

    def __init__(self, entry: RunEntry) -> None:
        self.ranks = 1
        self.step_seconds = math.inf
        self._entry = entry
        self._usage: CoreUsage | None = None
        self._allowance: Allowance | None = None

    def should_move(self, pace: Pace) -> bool:
        if pace.seconds == 0:  # a brief run ends here
            return False
        if self._usage is None:
            self._usage = CoreUsage()
        if pace.seconds < WATCH_SECONDS or self._usage.seconds < WATCH_SECONDS / 2:
            return False
        self.ranks = self._count_ranks(pace, cores=self._usage.count_available())
        self.step_seconds = pace.step_seconds
        self._usage = None
        pace.restart()
        return self.ranks > 1

    def _count_ranks(self, pace: Pace, cores: int) -> int:
        nodes: int = self._entry.run.network["nodes"]
        ranks = min(nodes, cores, int(pace.step_seconds / RANK_STEP_SECONDS))
        # Two ranks save at most half of the time, and have to start the run again.
        spare_seconds = pace.remaining_seconds - MIN_REMAINING_SECONDS - 2 * pace.startup_seconds
        if ranks < 2 or spare_seconds < 0:
            return 1
        if self._allowance is None:
            self._allowance = find_allowance(self._entry)
        if spare_seconds < 2 * self._allowance.checkpoint_seconds:
            return 1
        most_hosted = math.ceil(nodes / min(ranks, self._allowance.ranks))
        return math.ceil(nodes / most_hosted)  # all ranks wait for the one with the most nodes


def _is_slower(pace: Pace, step_seconds: float) -> bool:
    """Whether ranks take longer for a step than one process did, while there is enough left to return."""
    if pace.seconds < TRIAL_SECONDS:
        return False
    is_slower = pace.step_seconds > step_seconds and pace.remaining_seconds > MIN_REMAINING_SECONDS
    pace.restart()
    return is_slower


def _never(pace: Pace) -> bool:
    return False


class _Relay(Observer):
    """Shows the parts of a run to an observer as one run."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._parts = 0
        self._step = 0

        # Of the current part
        self._pace = Pace()
        self._should_stop: Callable[[Pace], bool] = _never
        self._is_forked = False
        self._stops = mmap.mmap(-1, 1)  # a flag that forked ranks see, too
        self._has_ended = False

    def execute(self, executor: LocalExecutor, entry: RunEntry, should_stop: Callable[[Pace], bool]) -> bool:
        """Executes a part of the run, until `should_stop`. Returns whether the run has ended."""
        self._parts += 1
        self._is_forked = not executor.runs_in_process(entry.run)
        self._pace = Pace()
        self._should_stop = should_stop
        self._stops[0] = False
        thread = threading.current_thread()  # other threads may have runs of their own
        with listen_for_stop(lambda: bool(self._stops[0]) and threading.current_thread() is thread):
            executor.execute([entry], self)
        return self._has_ended

    def started(self, entry: RunEntry) -> None:
        if self._parts == 1:
            self._observer.started(entry)

    def progressed(self, entry: RunEntry, message: dict[str, Any]) -> None:
        if message["step"] >= self._step:  # steps are repeated after a failure
            self._step = message["step"]
            self._observer.progressed(entry, message)

    def polled(self, entry: RunEntry, step: int, total: int) -> None:
        if not self._stops[0]:
            self._pace.add(step, total)
            self._stops[0] = self._should_stop(self._pace)

    def noted(self, entry: RunEntry, text: str) -> None:
        self._observer.noted(entry, text)

    def resumed(self, entry: RunEntry, text: str) -> None:
        if self._parts == 1:
            self._observer.resumed(entry, text)

    def noted_monitoring(self, text: str) -> None:
        self._observer.noted_monitoring(text)

    def warned(self, entry: RunEntry, text: str) -> None:
        self._observer.warned(entry, text)

    def ended(self, entry: RunEntry, status: str, failure: Failure | None) -> None:
        if failure is None or not self._is_forked:
            self._has_ended = True
            self._observer.ended(entry, status, failure)
