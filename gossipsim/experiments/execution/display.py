"""Display of a running experiment: progress bars on a terminal, one bar in a notebook, plain lines elsewhere.

Also prints warnings and failures.
"""

from __future__ import annotations

import re
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from rich.console import Console, RenderableType
from rich.text import Text

from gossipsim.experiments.execution.executor import Observer
from gossipsim.experiments.execution.progress import (
    STATUS_STYLES,
    Estimate,
    Line,
    NotebookBar,
    Overall,
    Pace,
    ProgressView,
    UnderWay,
    Work,
    find_varying,
    format_duration,
    format_main_metric,
    format_speed,
    format_title,
)
from gossipsim.experiments.execution.progress.bars import TerminalBars
from gossipsim.experiments.execution.progress.table import MetricScope, choose_metric_scopes, format_final_score
from gossipsim.experiments.execution.progress.titles import list_title_forms, outline_run
from gossipsim.experiments.execution.prompts import intercept_prompts
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.terminal import print_plain
from gossipsim.results import Results
from gossipsim.results.coordinates import Coordinates
from gossipsim.results.files import read_json, read_jsonl
from gossipsim.results.metrics import MEAN_SQUARE_DISTANCE, RELATIVE
from gossipsim.results.short_labels import shorten_run_labels
from gossipsim.utils.launchers import is_under_torchrun
from gossipsim.utils.named_warnings import WarningText, list_warning_lines
from gossipsim.utils.text import did_you_mean
from gossipsim.world.failure import Failure

HEARTBEAT = 30.0
"""Seconds between lines about the same run, if there are no bars."""

_TYPICAL_NUMBERS = "test accuracy 0.9512 10.0 s"
_LABELED_SCORE = "test accuracy 0.9512 (averaged model)"

_CLASS_PATH = re.compile(r"""(?<![\w./"'`])(?:gossipsim|torch)\.(?!given\.)(?:[a-z_]+\.)+([A-Z]\w*)(?![\w(])""")
"""A built-in class in a sentence. In quotes or with arguments, it is code to be copied."""


@dataclass
class _ActiveRun:
    """A running run and its latest progress."""

    entry: RunEntry
    place: Coordinates
    began: float
    pace: Pace = field(default_factory=Pace)
    total: int | None = None
    loss: float | None = None
    metrics: dict[str, Any] = field(default_factory=dict)
    printed: float = 0.0
    rank_by: str | None = None
    scope: MetricScope | None = None

    @property
    def main_metric(self) -> str:
        run = self.entry.run
        spec = {"network": run.network, "trainer": run.trainer, "strategy": run.strategy}
        return format_main_metric(self.metrics, spec, self.rank_by, run.stage, self.scope)

    def read_final_metric(self) -> str:
        """The score of the complete run. A selection can depend on earlier records, and on the task's directions."""
        if self.scope is None or not self.scope.shows_selection(self.entry.run.stage):
            return self.main_metric
        try:
            summary = read_json(self.entry.directory / "summary.json")
            history = read_jsonl(self.entry.directory / "history.jsonl")
        except OSError, ValueError:  # the files of another machine can appear later
            return self.main_metric
        modes = summary.get("metric_modes", {})
        run = replace(outline_run(self.entry.run), history=history, summary=summary, modes=modes)
        return format_final_score(run, self.rank_by, self.scope) or self.main_metric

    def remaining(self, now: float) -> float | None:
        return None if self.total is None else self.pace.remaining(self.total, now)

    def line(self, now: float) -> Line:
        speed = self.pace.speed
        return Line(
            self.place,
            self.entry.run.seed,
            step=None if self.total is None else self.pace.step,
            total=self.total,
            loss=self.loss,
            metric=self.main_metric,
            evaluated_step=self.metrics.get("step"),
            speed=None if speed is None else speed * self.entry.run.network["nodes"],
            remaining=self.remaining(now),
        )


class Display(Observer):
    """Observer that shows progress: bars on a terminal or in a notebook, otherwise a line per finished run and, for
    long runs, a line every `HEARTBEAT` seconds.

    Bars and lines name only the labels that differ between the runs; the header has the others.

    The bars are removed before `breakpoint()` or `input()` in a run of this process uses the terminal.

    Args:
        entries: All runs of the experiment.
        pending: The runs to be executed.
        rank_by: The quantity that decides the experiment.
        selection: The metric that selects among candidates, if the experiment names one.
    """

    def __init__(
        self,
        console: Console,
        entries: Sequence[RunEntry],
        pending: Sequence[RunEntry],
        rank_by: str | None = None,
        selection: str | None = None,
    ) -> None:
        self.console = console
        self._rank_by = rank_by
        self._selection = selection
        self.statuses: dict[str, int] = {}
        self._total, self._existing = len(entries), len(entries) - len(pending)
        self._metric_width = 0
        self._jobs = 1  # maximum number of concurrent runs so far
        self._places: dict[Path, Coordinates] = {}
        self._read_entries(entries)
        self._waiting = {entry: _estimate_work(entry) for entry in pending}
        self._active: dict[RunEntry, _ActiveRun] = {}
        self._estimate = Estimate()
        self._began = time.monotonic()
        self._lock = threading.Lock()  # a separate thread draws the bars
        self._live: TerminalBars | None = None
        self._bar: NotebookBar | None = None
        self._prompts = ExitStack()
        self._failures = FailurePrinter(console)

    def __enter__(self) -> Display:
        if self.console.is_jupyter and not self.console.quiet:
            self._bar = NotebookBar()
        elif self.console.is_terminal and not (self.console.is_dumb_terminal or self.console.quiet):
            self._prompts.enter_context(intercept_prompts(self.remove_bars))
            self._live = TerminalBars(self.console, self._render)
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.remove_bars()
        self._prompts.close()
        self._update_bar(at_once=True)

    def extend(self, entries: Sequence[RunEntry], added: Sequence[RunEntry]) -> None:
        """Follows an experiment that has grown to these entries, of which the `added` ones are to be executed."""
        with self._lock:
            self._existing += len(entries) - self._total - len(added)
            self._total = len(entries)
            self._read_entries(entries)
            self._waiting |= {entry: _estimate_work(entry) for entry in added}

    def _read_entries(self, entries: Sequence[RunEntry]) -> None:
        runs = [outline_run(entry.run) for entry in entries]
        self._scopes = choose_metric_scopes(runs, self._selection)
        if self.console.is_terminal or self.console.is_jupyter:
            runs = shorten_run_labels(runs)
        for entry, run in zip(entries, runs, strict=True):
            self._places[entry.directory] = Coordinates.of(run.labels, run.swept, run.swept_labels)
        self._choose_titles(entries)

    def _choose_titles(self, entries: Sequence[RunEntry]) -> None:
        """Chooses one form for the titles of all finished runs: the longest that leaves room for the numbers."""
        self._varying = find_varying([(self._places[entry.directory], entry.run.seed) for entry in entries])
        forms = [list_title_forms(self._places[entry.directory], entry.run.seed, self._varying) for entry in entries]
        widths = [max(map(len, titles)) for titles in zip(*forms, strict=True)] or [0]
        room = sys.maxsize
        if self.console.is_terminal:
            room = self.console.width - len(f"{self._total}/{self._total} complete  ")
        self._title_form = next((form for form, width in enumerate(widths) if width + len(_LABELED_SCORE) <= room), -1)
        self._title_width = min(widths[self._title_form], max(room - len(_TYPICAL_NUMBERS), 0))

    def remove_bars(self) -> None:
        """Removes the bars. Progress is printed as lines from then on."""
        live, self._live = self._live, None
        if live is not None:
            live.stop()

    def started(self, entry: RunEntry) -> None:
        now = time.monotonic()
        with self._lock:
            self._waiting.pop(entry, None)
            scope = self._scopes[entry.run.labels["task"]]
            self._active[entry] = _ActiveRun(
                entry, self._places[entry.directory], began=now, printed=now, rank_by=self._rank_by, scope=scope
            )
            self._jobs = max(self._jobs, len(self._active))
        self._update_bar()

    def progressed(self, entry: RunEntry, message: dict[str, Any]) -> None:
        now = time.monotonic()
        run = self._active[entry]
        with self._lock:
            run.total = message["total"]
            run.pace.reached(message["step"], now)
            if message.get("loss") is not None:
                run.loss = message["loss"]
            run.metrics = message.get("metrics", run.metrics)
        self._update_bar()
        if self._live is None and self._bar is None and now - run.printed >= HEARTBEAT:
            run.printed = now
            self._print_heartbeat(entry, run.line(now))

    def noted(self, entry: RunEntry, text: str) -> None:
        print_plain(self.console, f"{self._format_title(entry, len(text) + 2)}: {text}")

    def ended(self, entry: RunEntry, status: str, failure: Failure | None) -> None:
        with self._lock:
            run = self._active.pop(entry)
            self.statuses[status] = self.statuses.get(status, 0) + 1
            seconds = time.monotonic() - run.began
            if status != "failed":
                self._estimate.learn(_estimate_work(entry), seconds)
            position = self._existing + sum(self.statuses.values())
        if status == "failed" and is_under_torchrun():  # the rank exits at once, and would leave outdated bars
            self.remove_bars()
        if self._bar is not None and status == "complete":
            self._update_bar()
            return
        counter = f"{position:>{len(str(self._total))}}/{self._total}"
        title = list_title_forms(self._places[entry.directory], entry.run.seed, self._varying)[self._title_form]
        line = Text.assemble((counter, "dim"), " ", (status, STATUS_STYLES.get(status, "")), f" {title}")
        line.pad_right(max(0, len(f"{counter} complete ") + self._title_width - len(line)))
        metric = run.read_final_metric() if status == "complete" else run.main_metric
        if self.console.is_terminal:
            metric = metric.replace("_", " ")
        self._metric_width = max(self._metric_width, len(metric))
        if self._metric_width:
            line.append(f" {metric.ljust(self._metric_width)}", "dim")
        duration = f" {seconds:.1f} s"
        wraps_alone = len(line) <= self.console.width < len(line) + len(duration)
        if not (self.console.is_terminal and wraps_alone):
            line.append(duration, "dim")
        print_plain(self.console, line)
        self._failures.ended(entry, status, failure)

    def _format_title(self, entry: RunEntry, reserved: int) -> str:
        """The title of a run, shortened on a terminal to leave room for `reserved` characters."""
        width = max(20, self.console.width - reserved) if self.console.is_terminal else sys.maxsize
        return format_title(self._places[entry.directory], entry.run.seed, self._varying, width)

    def _print_heartbeat(self, entry: RunEntry, line: Line) -> None:
        share = f" ({line.step / line.total:.0%})" if line.total and line.step is not None else ""
        loss = "" if line.loss is None else f", loss {line.loss:.4g}"
        latest = line.shown_metric or f"{format_speed(line.speed)} node-steps/s"
        figures = f": step {line.step}/{line.total}{share}{loss}, {latest}, ETA {format_duration(line.remaining)}"
        print_plain(self.console, f"running {self._format_title(entry, len('running ' + figures))}{figures}")

    def _update_bar(self, *, at_once: bool = False) -> None:
        if self._bar is not None and (at_once or self._bar.is_due()):
            self._bar.show(*self._read_state())

    def _render(self) -> RenderableType:
        return ProgressView(*self._read_state(), self._varying)

    def _read_state(self) -> tuple[list[Line], Overall]:
        """The running runs, and the whole experiment."""
        now = time.monotonic()
        with self._lock:
            lines = [run.line(now) for run in self._active.values()]
            active = [UnderWay(_estimate_work(r.entry), now - r.began, r.remaining(now)) for r in self._active.values()]
            overall = Overall(
                total=self._total,
                ended=self._existing + sum(self.statuses.values()),
                statuses=dict(self.statuses),
                under_way=len(active),
                elapsed=now - self._began,
                remaining=self._estimate.remaining(self._waiting.values(), active, self._jobs),
            )
        return lines, overall


class FailurePrinter(Observer):
    """Observer that prints each distinct error once, with the user's frames. run.json has the whole traceback.

    It is all that the ranks of a torchrun job print, except for rank 0.
    """

    def __init__(self, console: Console) -> None:
        self.console = console
        self._printed: list[Failure] = []

    def ended(self, entry: RunEntry, status: str, failure: Failure | None) -> None:
        if failure is None:
            return
        location = f" at {failure.where()}" if failure.where() else ""
        if any(map(failure.repeats, self._printed)):
            print_plain(self.console, f"failed{location}, with the same error as above", "red")
            return
        self._printed.append(failure)
        print_plain(self.console, f"failed{location}: {failure.message}", "red")
        if failure.details:
            print_plain(self.console, failure.details)
        if failure.excerpt is not None and not failure.secondary:
            print_plain(self.console, f"whole traceback: {entry.directory / 'run.json'}", "dim")


def print_warnings(console: Console, warnings: list[str]) -> None:
    for line in list_warning_lines(warnings):
        print_plain(console, _CLASS_PATH.sub(r"\1", line), "yellow")


def warn_undefined_metrics(results: Results) -> list[str]:
    """Warnings about targets and selections whose metric has no value in any run."""
    recorded = [*results.metrics, *([MEAN_SQUARE_DISTANCE] if "distance" in results.metrics else [])]
    undefined = {name for run in results.runs for record in run.history for name in record}.difference(recorded)
    warnings: list[str] = []
    for metric in results.targets if recorded else ():
        if metric.removeprefix(RELATIVE) in undefined:
            warnings.append(WarningText("missing-metric", f"targets: {metric!r} is undefined in all runs"))
        elif metric not in recorded and metric.removeprefix(RELATIVE) not in recorded:
            warnings.append(
                WarningText(
                    "missing-metric", f"targets: no run has recorded {metric!r}{did_you_mean(metric, recorded)}"
                )
            )
    selection_metric = results.selection.get("metric")
    if selection_metric in undefined:
        warnings.append(
            WarningText(
                "missing-metric",
                f"selection: {selection_metric!r} is undefined in all runs, so no candidate is selected",
            )
        )
    return warnings


def _estimate_work(entry: RunEntry) -> Work:
    return Work.of(entry.run.labels, {"trainer": entry.run.trainer, "network": entry.run.network})
