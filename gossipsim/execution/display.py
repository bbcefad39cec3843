"""Display of a running experiment: progress bars on a terminal, one bar in a notebook, plain lines elsewhere.

Also prints warnings, failures and the final table.
"""

from __future__ import annotations

import bdb
import builtins
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, wraps
from types import TracebackType
from typing import Any, TextIO

from rich.console import Console, RenderableType
from rich.live import Live
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from gossipsim.config.names import short_paths
from gossipsim.execution.executor import Silent
from gossipsim.execution.experiment import Entry, Experiment
from gossipsim.execution.progress import (
    STATUS_STYLES,
    Estimate,
    Line,
    NotebookBar,
    Overall,
    Pace,
    UnderWay,
    Work,
    clock,
    draw,
    headline,
    per_second,
    short_title,
    values_of,
)
from gossipsim.results import LABELS, Results, mean_table, recorded
from gossipsim.results.metrics import MEAN_SQUARE_DISTANCE, RELATIVE, Mode, headlines, mode_of
from gossipsim.results.statistics import with_spread
from gossipsim.spec import did_you_mean
from gossipsim.world import Failure

REFRESHES = 4
"""Updates per second. More would slow down a run in this process."""

METRICS_BY_WIDTH = ((140, 4), (100, 2), (0, 1))
"""(Width of the terminal, number of metrics in the final table)."""

HEARTBEAT = 30.0
"""Seconds between lines about the same run, if there are no bars."""


@dataclass
class _UnderWay:
    """A running run and its latest progress."""

    entry: Entry
    began: float
    pace: Pace = field(default_factory=Pace)
    total: int | None = None
    loss: float | None = None
    metrics: dict[str, Any] = field(default_factory=dict)
    printed: float = 0.0

    @property
    def nodes(self) -> int:
        nodes: int = self.entry.run.network["nodes"]
        return nodes

    @property
    def speed(self) -> float | None:
        return None if self.pace.speed is None else self.pace.speed * self.nodes

    def remaining(self, now: float) -> float | None:
        return None if self.total is None else self.pace.remaining(self.total, now)

    def line(self, now: float) -> Line:
        return Line(
            self.entry.run.labels,
            self.entry.run.seed,
            step=None if self.total is None else self.pace.step,
            total=self.total,
            loss=self.loss,
            metric=headline(self.metrics),
            speed=self.speed,
            remaining=self.remaining(now),
        )


class Display:
    """Observer that shows progress: bars on a terminal or in a notebook, otherwise a line per finished run and, for
    long runs, a line every `HEARTBEAT` seconds.

    The bars are removed before `breakpoint()` or `input()` in a run of this process uses the terminal.

    Args:
        entries: All runs of the experiment.
        pending: The runs to be executed.
    """

    def __init__(self, console: Console, entries: Sequence[Entry], pending: Sequence[Entry]) -> None:
        self.console = console
        self.statuses: dict[str, int] = {}
        self._total, self._existing = len(entries), len(entries) - len(pending)
        self._jobs = 1  # maximum number of concurrent runs so far
        self._varying = _varying(entries)
        self._waiting = {entry: _work(entry) for entry in pending}
        self._under_way: dict[Entry, _UnderWay] = {}
        self._estimate = Estimate()
        self._began = time.monotonic()
        self._lock = threading.Lock()  # a separate thread draws the bars
        self._live: Live | None = None
        self._bar: NotebookBar | None = None
        self._prompts = ExitStack()

    def __enter__(self) -> Display:
        if self.console.is_jupyter and not self.console.quiet:
            self._bar = NotebookBar()
        elif self.console.is_terminal and not (self.console.is_dumb_terminal or self.console.quiet):
            self._prompts.enter_context(before_prompts(self.to_plain_lines))
            self._live = Live(
                get_renderable=self._picture, console=self.console, refresh_per_second=REFRESHES, transient=True
            )
            self._live.start()
            self.console.show_cursor(True)  # a killed process could not show it again
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.to_plain_lines()
        self._prompts.close()
        self._update_bar(at_once=True)

    def to_plain_lines(self) -> None:
        """Removes the bars. Progress is printed as lines from then on."""
        live, self._live = self._live, None
        if live is not None:
            live.stop()

    def started(self, entry: Entry) -> None:
        now = time.monotonic()
        with self._lock:
            self._waiting.pop(entry, None)
            self._under_way[entry] = _UnderWay(entry, began=now, printed=now)
            self._jobs = max(self._jobs, len(self._under_way))
        self._update_bar()

    def progressed(self, entry: Entry, message: dict[str, Any]) -> None:
        now = time.monotonic()
        run = self._under_way[entry]
        with self._lock:
            run.total = message["total"]
            run.pace.reached(message["step"], now)
            if message.get("loss") is not None:
                run.loss = message["loss"]
            run.metrics = message.get("metrics", run.metrics)
        self._update_bar()
        if self._live is None and self._bar is None and now - run.printed >= HEARTBEAT:
            run.printed = now
            self._heartbeat(entry, run.line(now))

    def noted(self, entry: Entry, text: str) -> None:
        _plain(self.console, f"{self._title(entry, len(text) + 2)}: {text}")

    def ended(self, entry: Entry, status: str, failure: Failure | None) -> None:
        with self._lock:
            run = self._under_way.pop(entry)
            self.statuses[status] = self.statuses.get(status, 0) + 1
            seconds = time.monotonic() - run.began
            if status != "failed":
                self._estimate.learn(_work(entry), seconds)
            number = self._existing + sum(self.statuses.values())
        if self._bar is not None and status == "complete":
            self._update_bar()
            return
        figures = f"{headline(run.metrics)} {seconds:.1f} s".strip()
        counted = f"{number:>{len(str(self._total))}}/{self._total}"
        title = self._title(entry, len(f"{counted} {status}  {figures}"))
        self.console.print(
            f"[dim]{counted}[/] [{STATUS_STYLES.get(status, '')}]{status}[/] ",
            escape(f"{title} "),
            f"[dim]{figures}[/]",
            sep="",
            highlight=False,
            soft_wrap=True,
        )
        if failure is not None:
            print_failure(self.console, failure)

    def _title(self, entry: Entry, others: int) -> str:
        """The title of a run, shortened on a terminal to leave room for `others` characters."""
        if not self.console.is_terminal:
            return entry.title
        return short_title(entry.run.labels, entry.run.seed, self._varying, max(20, self.console.width - others))

    def _heartbeat(self, entry: Entry, line: Line) -> None:
        share = f" ({line.step / line.total:.0%})" if line.total and line.step is not None else ""
        loss = "" if line.loss is None else f", loss {line.loss:.4g}"
        figures = (
            f": step {line.step}/{line.total}{share}{loss}, {per_second(line.speed)} node-steps/s, "
            f"ETA {clock(line.remaining)}"
        )
        _plain(self.console, f"running {self._title(entry, len('running ' + figures))}{figures}")

    def _update_bar(self, *, at_once: bool = False) -> None:
        if self._bar is not None and (at_once or self._bar.is_due()):
            self._bar.show(*self._state())

    def _picture(self) -> RenderableType:
        lines, overall = self._state()
        return draw(lines, overall, self._varying)

    def _state(self) -> tuple[list[Line], Overall]:
        """The running runs, and the whole experiment."""
        now = time.monotonic()
        with self._lock:
            lines = [run.line(now) for run in self._under_way.values()]
            active = [UnderWay(_work(r.entry), now - r.began, r.remaining(now)) for r in self._under_way.values()]
            overall = Overall(
                total=self._total,
                ended=self._existing + sum(self.statuses.values()),
                statuses=dict(self.statuses),
                under_way=len(active),
                elapsed=now - self._began,
                remaining=self._estimate.remaining(self._waiting.values(), active, self._jobs),
            )
        return lines, overall


class FailuresOnly(Silent):
    """Observer for ranks other than rank 0 of a torchrun job: prints only their own failures."""

    def __init__(self, console: Console) -> None:
        self.console = console

    def ended(self, entry: Entry, status: str, failure: Failure | None) -> None:
        if failure is not None:
            print_failure(self.console, failure)


def print_failure(console: Console, failure: Failure) -> None:
    """Prints an error with its rank and node. The traceback is printed only for the rank that failed first."""
    if failure.traceback and not failure.secondary:
        console.print(failure.traceback.rstrip(), markup=False, highlight=False, soft_wrap=True)
    place = f" at {failure.where()}" if failure.where() else ""
    console.print(f"failed{place}: {failure.message}", markup=False, style="red", soft_wrap=True)


def announce(console: Console, experiment: Experiment, pending: Sequence[Entry], *, new: bool = False) -> None:
    """Prints the number of runs and the experiment directory.

    Args:
        new: Whether a new experiment was requested with --new.
    """
    existing = len(experiment.entries) - len(pending)
    note = f", {existing} already finished" if existing else ""
    runs = f"{len(experiment.entries)} run{'s' if len(experiment.entries) > 1 else ''}"
    _plain(console, f"{experiment.plan.name}: {runs}{note} -> {experiment.directory}")
    if not (existing or new) and (before := experiment.repeats()) is not None:
        number = int(before.name.rpartition("_")[2])
        _plain(console, f"{before} already has results of all these runs; to use them, add --exp-id {number}")
    if (changes := experiment.changes(pending)) is not None:
        _plain(console, changes)


def print_warnings(console: Console, warnings: list[str]) -> None:
    for warning in warnings:
        console.print(f"warning: {warning}", style="yellow", markup=False, soft_wrap=True)


def close(console: Console, results: Results) -> None:
    """Prints the final table (mean and standard deviation over seeds), failures, and the path of the report."""
    rows = mean_table(results)
    names = [n for n in LABELS if n == "optimizer" or len({row[n] for row in rows}) > 1]
    most = next(count for width, count in METRICS_BY_WIDTH if console.width >= width)
    metrics = headlines(recorded(results.cells), results.cells[0].modes)[:most]
    table = Table(*[escape(", ".join(short_paths(results.swept))) if n == "cell" else n for n in names])
    for metric in [*metrics, "n"]:
        table.add_column(metric.replace("_", " "), justify="right", no_wrap=True)
    best = {metric: _best(rows, f"{metric}_mean", mode_of(metric, results.cells[0].modes)) for metric in metrics}
    for row in rows:
        diverged = f" (+{row['diverged']} diverged)" if row["diverged"] else ""
        table.add_row(
            *[escape(values_of(str(row[n])) if n == "cell" else str(row[n])) for n in names],
            *[
                Text(with_spread(row.get(f"{m}_mean"), row.get(f"{m}_std")), "bold green" if row is best[m] else "")
                for m in metrics
            ],
            f"{row['n']}{diverged}",
        )
    console.print(table)
    if any(row["n"] > 1 for row in rows):
        _plain(console, "mean ± standard deviation of the last value over n complete seeds")
    if results.failed:
        console.print(f"{len(results.failed)} run(s) failed; see the error in run.json of each", style="red")
    made = ("report", results.report) if results.report else ("results", results.directory / "results.csv")
    _plain(console, f"{made[0]}: {made[1]}")


def _best(rows: Sequence[Mapping[str, Any]], column: str, mode: Mode | None) -> Mapping[str, Any] | None:
    """The row with the best value. None if all are equal, or it is unknown whether higher is better."""
    there = [row for row in rows if row.get(column) is not None]
    if mode is None or len({row[column] for row in there}) < 2:
        return None
    return (max if mode == "max" else min)(there, key=lambda row: row[column])


def _plain(console: Console, text: str) -> None:
    console.print(text, markup=False, highlight=False, soft_wrap=True)


def valueless(results: Results) -> list[str]:
    """Warnings about targets and selections whose metric has no value in any run."""
    recorded = [*results.metrics, *([MEAN_SQUARE_DISTANCE] if "distance" in results.metrics else [])]
    undefined = {name for run in results.runs for record in run.history for name in record}.difference(recorded)
    found = []
    for metric in results.targets if recorded else ():
        if metric.removeprefix(RELATIVE) in undefined:
            found.append(f"targets: {metric!r} is undefined in all runs")
        elif metric not in recorded and metric.removeprefix(RELATIVE) not in recorded:
            found.append(f"targets: no run has recorded {metric!r}{did_you_mean(metric, recorded)}")
    selects = results.selection.get("metric")
    if selects in undefined:
        found.append(f"selection: {selects!r} is undefined in all runs, so no candidate is selected")
    return found


def _work(entry: Entry) -> Work:
    return Work.of(entry.run.labels, {"trainer": entry.run.trainer, "network": entry.run.network})


def _varying(entries: Sequence[Entry]) -> set[str]:
    """The labels that differ between runs, and "seed" if the seeds differ."""
    names = {label for label in LABELS if len({entry.run.labels[label] for entry in entries}) > 1}
    return names | ({"seed"} if len({entry.run.seed for entry in entries}) > 1 else set())


# Detects `breakpoint()` and `input()`, so that progress bars can be removed before they use the terminal.
#
# Debuggers are detected by their base class. A wrapper of `sys.breakpointhook` would make them stop in its own frame.

_PROMPTS = ((bdb.Bdb, "__init__"), (builtins, "input"))

_plain_streams: ContextVar[tuple[TextIO, TextIO] | None] = ContextVar("plain_streams", default=None)


@contextmanager
def before_prompts(give_way: Callable[[], None]) -> Iterator[None]:
    """In this context, calls `give_way` before each prompt of this process, but not of its forks.

    Forks print to the present streams. The streams of the progress bars need a thread that forks do not have.
    """
    process = os.getpid()

    def wrap_prompt(prompt: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(prompt)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if os.getpid() == process:
                give_way()
            return prompt(*args, **kwargs)

        return wrapper

    _register_fork_handler()
    with ExitStack() as restore:
        restore.callback(_plain_streams.reset, _plain_streams.set((sys.stdout, sys.stderr)))
        for owner, name in _PROMPTS:
            restore.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, wrap_prompt(getattr(owner, name)))
        yield


@cache
def _register_fork_handler() -> None:
    """The handler has no effect outside of :func:`before_prompts`."""
    os.register_at_fork(after_in_child=_restore_streams)


def _restore_streams() -> None:
    if (streams := _plain_streams.get()) is not None:
        sys.stdout, sys.stderr = streams
        _plain_streams.set(None)
