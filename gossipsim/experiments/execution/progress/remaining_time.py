"""Estimates the remaining time: of a run from its recent steps, of an experiment from its finished runs."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from gossipsim.results.files import LABELS

SPEED_WINDOW = 30.0
"""Time window in seconds for measuring the speed of a run."""

RESOLUTION = 0.25
"""Minimum seconds between stored steps, as a run can report 100,000 per second."""


class Pace:
    """Steps per second of one run over the last `SPEED_WINDOW` seconds, evaluations included."""

    def __init__(self) -> None:
        self.step = 0
        self._seen: deque[tuple[float, int]] = deque()

    def reached(self, step: int, now: float) -> None:
        self.step = step
        if len(self._seen) >= 2 and now - self._seen[-2][0] < RESOLUTION:
            self._seen[-1] = (now, step)
        else:
            self._seen.append((now, step))
        while len(self._seen) > 2 and self._seen[1][0] < now - SPEED_WINDOW:
            self._seen.popleft()

    @property
    def speed(self) -> float | None:
        """Steps per second. None before the second step."""
        if not self._seen:
            return None
        (begin, first), (end, last) = self._seen[0], self._seen[-1]
        return (last - first) / (end - begin) if last > first and end > begin else None

    def remaining(self, total: int, now: float) -> float | None:
        """Seconds until step `total`. Counts down between messages."""
        if self.speed is None:
            return None
        return max(0.0, (total - self.step) / self.speed - (now - self._seen[-1][0]))


@dataclass(frozen=True)
class Work:
    """The amount of work of a run, to estimate its duration from similar runs."""

    kind: tuple[str, ...]
    amount: float

    @classmethod
    def of(cls, labels: Mapping[str, str], spec: Mapping[str, Any]) -> Work:
        """The amount is steps * nodes, or epochs, which have the same number of node-steps for any number of nodes."""
        params = spec["trainer"].get("params", {})
        steps, epochs = params.get("steps"), params.get("epochs")
        amount = steps * spec["network"]["nodes"] if steps is not None else epochs
        return cls(tuple(labels[label] for label in LABELS), float(amount or 1))


@dataclass(frozen=True)
class UnderWay:
    """A running run. `remaining` is None until its speed is known."""

    work: Work
    elapsed: float
    remaining: float | None


class Estimate:
    """Estimates durations from the most similar finished runs."""

    def __init__(self) -> None:
        # prefix of a kind -> (sum of seconds per amount, number of runs)
        self._rates: dict[tuple[str, ...], tuple[float, int]] = {}

    def learn(self, work: Work, seconds: float) -> None:
        for length in range(len(work.kind) + 1):
            total, count = self._rates.get(work.kind[:length], (0.0, 0))
            self._rates[work.kind[:length]] = (total + seconds / work.amount, count + 1)

    def expect(self, work: Work) -> float | None:
        """Expected seconds of a run, from other seeds, or else the same optimizer, model, task or any run."""
        for length in range(len(work.kind), -1, -1):
            if known := self._rates.get(work.kind[:length]):
                return work.amount * known[0] / known[1]
        return None

    def remaining(self, waiting: Iterable[Work], under_way: Iterable[UnderWay], jobs: int) -> float | None:
        """Seconds until all runs have ended, with `jobs` concurrent runs. None if nothing is known yet."""
        under_way = list(under_way)
        source = self if self._rates else self._from_pace(under_way)
        active_seconds = [source._expect_remaining(run) for run in under_way]
        waiting_seconds = [source.expect(work) for work in waiting]
        known = [seconds for seconds in active_seconds + waiting_seconds if seconds is not None]
        if len(known) < len(active_seconds) + len(waiting_seconds):
            return None
        return max([sum(known) / max(1, jobs), *(seconds for seconds in active_seconds if seconds is not None)])

    def _expect_remaining(self, run: UnderWay) -> float | None:
        if run.remaining is not None:
            return run.remaining
        expected = self.expect(run.work)
        return None if expected is None else max(0.0, expected - run.elapsed)

    @staticmethod
    def _from_pace(under_way: list[UnderWay]) -> Estimate:
        """An estimate from the speed of the running runs, for use before any run has ended."""
        guess = Estimate()
        for run in under_way:
            if run.remaining is not None:
                guess.learn(run.work, run.elapsed + run.remaining)
        return guess
