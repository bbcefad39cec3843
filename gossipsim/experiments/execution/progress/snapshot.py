"""The current progress of an experiment, read from its files, possibly on another machine with the same disk."""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from gossipsim.experiments.execution.progress.remaining_time import Estimate, UnderWay, Work
from gossipsim.experiments.execution.progress.table import (
    Line,
    MetricScope,
    Overall,
    choose_metric_scopes,
    format_duration,
    format_main_metric,
)
from gossipsim.experiments.execution.progress.titles import find_varying, format_title
from gossipsim.results.cells import Run
from gossipsim.results.coordinates import Coordinates
from gossipsim.results.files import LABELS, read_json
from gossipsim.results.lock import is_locked, read_lock_holders
from gossipsim.results.manifest import RUN_RECORD
from gossipsim.results.metrics import WITHIN_ROUND
from gossipsim.results.rank_by import RANKS_BY_TARGET
from gossipsim.results.run_record import RunRecord
from gossipsim.results.short_labels import shorten_run_labels
from gossipsim.results.states import FINAL_STATES
from gossipsim.utils.text import make_printable

SILENCE_SECONDS = 300.0
"""Seconds without a new record after which the process of a running run may be dead."""

_TAIL_BYTES = 1 << 16  # bytes at the end of a file that are searched for its last record


@dataclass(frozen=True)
class RunState:
    """State of a run. Unknown values are None.

    Attributes:
        speed: Node-steps per second.
        elapsed, remaining: Seconds since the start, and until the end.
        silent: Seconds since the last record, if more than `SILENCE_SECONDS`.
        seconds: Time for training and evaluation, up to the last evaluation.
        error: Why it has failed.
        short_labels, scope: The labels and the kind of metric beside its bar.
    """

    directory: str
    labels: Mapping[str, str]
    seed: int
    status: str = "missing"
    step: int | None = None
    total_steps: int | None = None
    loss: float | None = None
    metrics: dict[str, Any] = field(default_factory=dict)
    speed: float | None = None
    elapsed: float = 0.0
    remaining: float | None = None
    silent: float | None = None
    seconds: float | None = None
    spec: dict[str, Any] = field(default_factory=dict)
    stage: str | None = None
    error: str | None = None
    short_labels: Mapping[str, str] | None = None
    scope: MetricScope | None = None

    @property
    def work(self) -> Work:
        return Work(tuple(self.labels[label] for label in LABELS), 1.0)

    def line(self, rank_by: str | None = None) -> Line:
        return Line(
            self.short_labels or self.labels,
            self.seed,
            step=self.step,
            total=self.total_steps,
            loss=self.loss,
            metric=format_main_metric(self.metrics, self.spec, rank_by, self.stage, self.scope),
            evaluated_step=self.metrics.get("step"),
            speed=self.speed,
            remaining=self.remaining,
            silent=self.silent,
        )

    def as_json(self) -> dict[str, Any]:
        """The state as JSON values."""
        return {
            "directory": self.directory,
            **self.labels,
            "seed": self.seed,
            "status": self.status,
            "step": self.step,
            "total_steps": self.total_steps,
            "loss": self.loss,
            "metrics": self.metrics,
            "node_steps_per_second": self.speed,
            "eta_seconds": self.remaining,
            "silent_seconds": self.silent,
            "error": self.error,
        }


@dataclass(frozen=True)
class Snapshot:
    """State of all runs of an experiment, in its order.

    Attributes:
        at_work: Whether a process or a queued job may start the next run.
        rank_by: The quantity that decides the experiment, if it names one.
        may_grow: Whether its launcher may add a stage of tuning.
    """

    directory: Path
    name: str
    runs: list[RunState]
    elapsed: float
    at_work: bool = True
    rank_by: str | None = None
    may_grow: bool = False

    @property
    def statuses(self) -> dict[str, int]:
        """Number of runs per status."""
        return dict(Counter(run.status for run in self.runs))

    @property
    def ended(self) -> bool:
        return not self.may_grow and all(run.status in FINAL_STATES for run in self.runs)

    @property
    def abandoned(self) -> bool:
        """Whether runs remain, but no process is executing them."""
        return not (self.ended or self.under_way or self.at_work)

    @property
    def under_way(self) -> list[RunState]:
        return [run for run in self.runs if run.status == "running"]

    @property
    def varying(self) -> set[str]:
        """What differs between the runs; see :func:`find_varying`."""
        return find_varying([(run.labels, run.seed) for run in self.runs])

    def list_failures(self) -> list[str]:
        """A line for each failed run, with its reason."""
        varying = self.varying
        lines = []
        for run in self.runs:
            if run.status == "failed":
                reason = (run.error or "no reason was recorded").partition("\n")[0]
                lines.append(
                    make_printable(f"failed {format_title(run.labels, run.seed, varying, sys.maxsize)}: {reason}")
                )
        return lines

    def remaining(self) -> float | None:
        """Estimated seconds until all runs have ended, with as many concurrent runs as now."""
        estimate, waiting = Estimate(), []
        for run in self.runs:
            if run.status in FINAL_STATES and run.seconds:
                estimate.learn(run.work, run.seconds)
            elif run.status not in (*FINAL_STATES, "running"):
                waiting.append(run.work)
        active = [UnderWay(run.work, run.elapsed, run.remaining) for run in self.under_way]
        return estimate.remaining(waiting, active, len(active)) if active else None

    def overall(self) -> Overall:
        statuses = {status: n for status, n in self.statuses.items() if status not in ("running", "missing")}
        return Overall(
            total=len(self.runs),
            ended=sum(run.status in FINAL_STATES for run in self.runs),
            statuses=statuses,
            under_way=len(self.under_way),
            elapsed=self.elapsed if self.under_way else None,
            remaining=self.remaining(),
        )

    def sentence(self) -> str:
        """One line of plain text, e.g. `12/72 runs: 11 complete, 1 failed, 2 running, ETA 3:20`."""
        overall = self.overall()
        counts = ", ".join(text for text, _ in overall.counts())
        eta = f", ETA {format_duration(overall.remaining)}" if overall.remaining is not None else ""
        return f"{overall.ended}/{overall.total} runs{': ' if counts else ''}{counts}{eta}"

    def as_json(self) -> dict[str, Any]:
        return {
            "directory": str(self.directory),
            "name": self.name,
            "ended": self.ended,
            "abandoned": self.abandoned,
            "statuses": self.statuses,
            "eta_seconds": self.remaining(),
            "runs": [run.as_json() for run in self.runs],
        }


def read_snapshot(directory: Path, before: Snapshot | None = None) -> Snapshot:
    """Reads the state of an experiment.

    Args:
        before: The previous snapshot. Its finished runs are not read again.

    Raises:
        FileNotFoundError, ValueError: if resolved.json is missing or damaged.
    """
    was_locked = is_locked(directory)  # first, since the launcher may finish while its runs are read
    plan = read_json(directory / "resolved.json")
    now = time.time()
    known = {run.directory: run for run in before.runs} if before is not None else {}
    runs = [_read_run(directory, entry, known.get(entry["directory"]), now) for entry in plan["runs"]]
    runs = _relate_runs(runs, plan["runs"], plan.get("selection", {}).get("metric"))
    began = _read_mtime(directory / "env.json")
    elapsed = max(0.0, now - began) if began else 0.0
    has_launcher = was_locked or bool(read_lock_holders(directory)) or (directory / "slurm" / "jobs.json").exists()
    may_grow = was_locked and any(map(plan.get("selection", {}).get, ("seeds", "widen")))
    name = plan.get("name", directory.name)
    return Snapshot(directory, name, runs, elapsed, has_launcher, _get_rank_by(plan), may_grow)


def _relate_runs(states: list[RunState], entries: list[dict[str, Any]], selection: str | None) -> list[RunState]:
    """The states with their short labels and scopes, which depend on the other runs."""
    runs = []
    for state, entry in zip(states, entries, strict=True):
        listed = {name: entry[name] for name in ("tuned", "stage", "swept_labels") if name in entry}
        runs.append(Run(Path(), "", state.seed, dict(state.labels), entry.get("swept", {}), spec=state.spec, **listed))
    scopes = choose_metric_scopes(runs, selection)
    related = []
    for state, run in zip(states, shorten_run_labels(runs), strict=True):
        labels = Coordinates.of(run.labels, run.swept, run.swept_labels)
        related.append(replace(state, short_labels=labels, scope=scopes[state.labels["task"]]))
    return related


def read_criteria(directory: Path) -> tuple[str | None, str | None]:
    """The quantity that decides a stored experiment, and the metric of its `selection`, if it names them."""
    try:
        listing = read_json(directory / "resolved.json")
    except OSError, ValueError:
        return None, None
    return _get_rank_by(listing), listing.get("selection", {}).get("metric")


def _get_rank_by(listing: Mapping[str, Any]) -> str | None:
    if listing.get(RANKS_BY_TARGET):
        return str(next(iter(listing["targets"])))
    return listing.get("rank_by")


def _read_run(experiment: Path, entry: Mapping[str, Any], known: RunState | None, now: float) -> RunState:
    directory = experiment / entry["directory"]
    labels = {label: entry[label] for label in LABELS}
    state = {
        "directory": entry["directory"],
        "labels": Coordinates.of(labels, entry.get("swept", {}), entry.get("swept_labels", {})),
        "seed": entry["seed"],
    }
    try:
        record = RunRecord.read(directory)
    except OSError, ValueError:
        return RunState(**state)
    status = record.state
    if known is not None and known.status == status and status in FINAL_STATES:
        return known
    step_record = _read_last_record(directory / "steps.jsonl")
    evaluation = _read_last_record(directory / "history.jsonl")
    timing = _read_last_record(directory / "timing.jsonl")
    steps = [last["step"] for last in (step_record, evaluation) if "step" in last]
    state |= {
        "status": status,
        "spec": record.spec,
        "stage": entry.get("stage"),
        "error": (record.error or {}).get("message"),
        "step": max(steps, default=None),
        "total_steps": record.total_steps,
        "loss": step_record.get("batch_loss"),
        "metrics": {name: value for name, value in evaluation.items() if name != WITHIN_ROUND},
        "seconds": timing["train_seconds"] + timing["eval_seconds"] if timing else None,
    }
    if status == "running":
        state |= _estimate_progress(directory, record, state, timing.get("step"), now)
    return RunState(**state)


def _estimate_progress(
    directory: Path, record: RunRecord, state: Mapping[str, Any], timed_steps: int | None, now: float
) -> dict[str, Any]:
    """Speed and times of a running run, from its last evaluation or else from the times of its files."""
    began = _read_mtime(directory / RUN_RECORD)
    latest = max(_read_mtime(directory / name) for name in (RUN_RECORD, "steps.jsonl", "history.jsonl"))
    step, total = state["step"], state["total_steps"]
    per_step = None
    if timed_steps and state["seconds"]:
        per_step = state["seconds"] / timed_steps
    elif step and latest > began:
        per_step = (latest - began) / step
    silent = now - latest if now - latest > SILENCE_SECONDS else None
    remaining = None
    if per_step and total and silent is None:
        remaining = max(0.0, (total - step) * per_step - (now - latest))
    return {
        "speed": record.spec["network"]["nodes"] / per_step if per_step else None,
        "elapsed": max(0.0, now - began),
        "remaining": remaining,
        "silent": silent,
    }


def _read_mtime(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0


def _read_last_record(path: Path) -> dict[str, Any]:
    """The last complete line of a growing file, or {}."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
            lines = file.read().split(b"\n")[:-1]
        record: dict[str, Any] = json.loads(lines[-1])
    except OSError, ValueError, IndexError:
        return {}
    return record
