"""Trackers: send the records of runs to TensorBoard, Weights & Biases or Trackio.

Training code does not depend on them. The process that starts the runs reads `steps.jsonl` and `history.jsonl` while
they are written and forwards new records, so tracking does not change the results.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import math
import os
import shutil
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Protocol

from gossipsim.results.files import LABELS, safe_name
from gossipsim.results.metrics import is_finite
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_option
from gossipsim.utils.text import format_install_hint

if TYPE_CHECKING:
    from gossipsim.experiments.execution.experiment import Experiment
    from gossipsim.experiments.execution.run_entry import RunEntry
    from gossipsim.experiments.execution.stored_work import Work
    from gossipsim.world.failure import Failure

RECORD_KINDS = ("steps", "history")
"""Files that are read."""


def check_trackers(names: Sequence[str]) -> tuple[str, ...]:
    """Checks that trackers can be used. Returns their names without duplicates.

    Raises:
        ValueError: for an unknown tracker, one that is not installed, or wandb without a login.
    """
    for name in names:
        if name not in TRACKERS:
            raise ValueError(f"{spell_option('track', name)}: expected {', '.join(TRACKERS)}")
        if find_spec(name) is None:
            raise ValueError(f"{spell_option('track', name)}: {name} is not installed; {format_install_hint(name)}")
    if "wandb" in names:
        _log_in_to_wandb()
    return tuple(dict.fromkeys(names))


def _log_in_to_wandb() -> None:
    """Logs in to wandb before the run, as it may ask for a key on the terminal."""
    wandb = importlib.import_module("wandb")
    if wandb.setup().settings.mode in ("offline", "disabled"):
        return
    try:
        wandb.login()
    except Exception as error:
        reason = " ".join(str(error).split())
        raise ValueError(
            f"{spell_option('track', 'wandb')}: {reason} To upload later, set WANDB_MODE=offline and use `wandb sync`"
        ) from error


class Log(Protocol):
    """One run in a tracker, whose files are in the experiment's directory."""

    def record(self, kind: str, step: int, values: Mapping[str, float]) -> None:
        """Logs the finite numbers of a record as `steps/<field>` or `history/<metric>`. Each kind comes in order."""

    def end(self, status: str) -> None:
        """Ends the run, with status complete, diverged, failed or interrupted."""


class Tracking:
    """Observer that forwards the records of running runs to trackers.

    If a tracker raises an error, it is reported once and the tracker is not used any more. The runs continue.

    Args:
        trackers: Names of :data:`TRACKERS`.
        stored: The result or checkpoint of each run that takes one.
        copied: The runs whose results come from other experiments.
        warn: Prints a warning.
    """

    def __init__(
        self,
        trackers: Sequence[str],
        experiment: Experiment,
        stored: Mapping[RunEntry, Work],
        copied: Sequence[RunEntry],
        warn: Callable[[str], None],
    ) -> None:
        self._trackers = {name: TRACKERS[name] for name in trackers}
        self._experiment = experiment
        self._stored = stored
        self._copied = copied
        self._warn = warn
        self._runs: dict[RunEntry, _TrackedRun] = {}

    def __enter__(self) -> Tracking:
        return self

    def __exit__(self, *_: object) -> None:
        for entry in list(self._runs):
            self.ended(entry, "interrupted", None)

    def forward_copies(self) -> None:
        """Forwards the results that the experiment has taken from others, which may be deleted later."""
        for entry in self._copied:
            if self._trackers:
                self.started(entry)
                self.ended(entry, entry.status(), None)

    def _find_origin(self, entry: RunEntry) -> str | None:
        """The name of the experiment in which the run has begun earlier; None if it begins now."""
        work = self._stored.get(entry)
        if work is None:
            return None
        origin: str = work.record.origin.get("experiment", work.experiment.name)
        return origin

    def started(self, entry: RunEntry) -> None:
        tracked = self._runs[entry] = _TrackedRun(GrowingRecords(entry.directory), {})
        for name, start_log in list(self._trackers.items()):
            with self._disable_on_error(name):
                tracked.logs[name] = start_log(self._experiment, entry, self._find_origin(entry))

    def progressed(self, entry: RunEntry, message: dict[str, Any]) -> None:
        self._forward(self._runs[entry], message["step"])

    def polled(self, entry: RunEntry, step: int, total: int) -> None:
        pass

    def resumed(self, entry: RunEntry, text: str) -> None:
        pass

    def noted(self, entry: RunEntry, text: str) -> None:
        pass

    def noted_monitoring(self, text: str) -> None:
        pass

    def warned(self, entry: RunEntry, text: str) -> None:
        pass

    def ended(self, entry: RunEntry, status: str, failure: Failure | None) -> None:
        tracked = self._runs.pop(entry)
        self._forward(tracked, math.inf)
        for name, log in tracked.logs.items():
            with self._disable_on_error(name):
                log.end(status)

    def _forward(self, tracked: _TrackedRun, step: float) -> None:
        if not tracked.logs:
            return
        for kind, record in tracked.records.read_before(step):
            values = {name: value for name, value in record.items() if name != "step" and is_finite(value)}
            for name, log in list(tracked.logs.items()):
                with self._disable_on_error(name):
                    log.record(kind, record["step"], values)

    @contextmanager
    def _disable_on_error(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if self._trackers.pop(name, None) is not None:
                reason = " ".join(f"{type(error).__name__}: {error}".split())
                self._warn(
                    WarningText("incomplete-output", f"{name} tracking failed ({reason}); continuing without it")
                )
            for tracked in self._runs.values():
                tracked.logs.pop(name, None)


@dataclass
class _TrackedRun:
    records: GrowingRecords
    logs: dict[str, Log]


class GrowingRecords:
    """Reads each record of a run once, while its files are written.

    The files are buffered separately, so a record can appear after a later one of the other file.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._offsets = dict.fromkeys(RECORD_KINDS, 0)

    def read_before(self, step: float) -> list[tuple[str, dict[str, Any]]]:
        """The new records of earlier steps, as (kind, record). A run may still rewrite those of its current step."""
        return [(kind, record) for kind in RECORD_KINDS for record in self._read_file(kind, step)]

    def _read_file(self, kind: str, step: float) -> Iterator[dict[str, Any]]:
        with suppress(FileNotFoundError), (self._directory / f"{kind}.jsonl").open("rb") as file:
            file.seek(self._offsets[kind])
            for line in file:
                if not line.endswith(b"\n") or (record := json.loads(line))["step"] >= step:
                    return
                self._offsets[kind] += len(line)
                yield record


class TensorBoardLog:
    """Event files in `<experiment>/tensorboard/<task>/<model>/<optimizer>/<cell>/seed_<s>`. A rerun replaces them."""

    def __init__(self, experiment: Experiment, entry: RunEntry, origin: str | None) -> None:
        from torch.utils.tensorboard import SummaryWriter

        folder = experiment.directory / "tensorboard" / entry.directory.relative_to(experiment.directory / "runs")
        shutil.rmtree(folder, ignore_errors=True)
        self._writer: Any = SummaryWriter(folder, flush_secs=10)
        description = json.dumps({"key": entry.run.key, **entry.run.resolved()}, indent=2)
        self._writer.add_text("run", textwrap.indent(description, "    "))  # a Markdown code block

    def record(self, kind: str, step: int, values: Mapping[str, float]) -> None:
        for name, value in values.items():
            self._writer.add_scalar(f"{kind}/{name}", value, step)

    def end(self, status: str) -> None:
        self._writer.add_text("status", status)
        self._writer.close()


_MAX_NAME_LENGTH = 128  # maximum length of a name in wandb


class _WandbLikeLog:
    """A run in Weights & Biases, or in Trackio, which has the same interface. Runs are grouped by cell."""

    def __init__(self, library: ModuleType, experiment: Experiment, entry: RunEntry, **options: Any) -> None:
        labels = entry.run.labels
        group = " / ".join(labels[name] for name in LABELS if labels[name] != "default")
        arguments = {
            "project": safe_name(experiment.plan.name),
            "name": entry.title[-_MAX_NAME_LENGTH:],
            "group": group[-_MAX_NAME_LENGTH:],
            "config": {**entry.run.resolved(), "swept": entry.run.cell, "labels": dict(labels), "key": entry.run.key},
        }
        # trackio would end the previous run of the same context.
        self._run = Context().run(library.init, **arguments | options)


class WandbLog(_WandbLikeLog):
    """Files under `<experiment>/wandb`; WANDB_MODE=offline needs no network and no account."""

    def __init__(self, experiment: Experiment, entry: RunEntry, origin: str | None) -> None:
        wandb = importlib.import_module("wandb")
        settings = wandb.Settings(silent=True, console="off")  # its console capture would record the progress bars
        folder = experiment.directory.resolve()
        # A run that is resumed or reused keeps its ID, or the mean of its group would count that seed twice.
        place = folder.with_name(origin or folder.name) / entry.run.key
        options = {"id": hashlib.sha256(os.fsencode(place)).hexdigest()[:16], "resume": "allow"}
        if project := os.environ.get("WANDB_PROJECT"):
            options["project"] = project
        super().__init__(wandb, experiment, entry, dir=str(folder), reinit="create_new", settings=settings, **options)
        # wandb drops a record whose own `step` is lower than an earlier one, so the curves get another axis.
        self._run.define_metric("*", step_metric="step")

    def record(self, kind: str, step: int, values: Mapping[str, float]) -> None:
        self._run.log({"step": step} | {f"{kind}/{name}": value for name, value in values.items()})

    def end(self, status: str) -> None:
        self._run.finish(exit_code=int(status not in ("complete", "diverged")))


class TrackioLog(_WandbLikeLog):
    """A database in Trackio's own folder, where `trackio show` finds it."""

    def __init__(self, experiment: Experiment, entry: RunEntry, origin: str | None) -> None:
        resume = "never" if origin is None else "allow"  # trackio finds the earlier run by its name
        super().__init__(importlib.import_module("trackio"), experiment, entry, embed=False, resume=resume)

    def record(self, kind: str, step: int, values: Mapping[str, float]) -> None:
        self._run.log({f"{kind}/{name}": value for name, value in values.items()}, step=step)

    def end(self, status: str) -> None:
        self._run.finish()


TRACKERS: dict[str, Callable[[Experiment, RunEntry, str | None], Log]] = {
    "tensorboard": TensorBoardLog,
    "wandb": WandbLog,
    "trackio": TrackioLog,
}
"""The trackers. Their modules and packages have the same names.

The last argument is the name of the experiment in which a resumed or reused run has begun.
"""
