"""Trackers: send the records of runs to TensorBoard, Weights & Biases or Trackio.

Training code does not depend on them. The process that starts the runs reads `steps.jsonl` and `history.jsonl` while
they are written and forwards new records, so tracking does not change the results.
"""

from __future__ import annotations

import importlib
import json
import os
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, TracebackType
from typing import IO, TYPE_CHECKING, Any, ClassVar, Protocol

from gossipsim.results import LABELS, is_finite, safe_name
from gossipsim.utils.installing import format_install_hint

if TYPE_CHECKING:
    from gossipsim.execution.experiment import RunEntry
    from gossipsim.world import Failure


# Tracks runs: checks and opens trackers, and forwards the records of running runs to them.

TRACKERS = ("tensorboard", "wandb", "trackio")
"""The trackers. Their modules and packages have the same names."""

RECORD_KINDS = ("steps", "history")
"""Files that are read. At the same step, records of steps.jsonl come first."""


def check_trackers(names: Sequence[str]) -> tuple[str, ...]:
    """Checks that trackers can be used. Returns their names without duplicates.

    Raises:
        ValueError: for an unknown tracker, one that is not installed, or wandb without a login.
    """
    for name in names:
        if name not in TRACKERS:
            raise ValueError(f"--track {name}: expected {', '.join(TRACKERS)}")
        if find_spec(name) is None:
            raise ValueError(f"--track {name}: {name} is not installed; {format_install_hint(name)}")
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
            f"--track wandb: {reason} To upload later, set WANDB_MODE=offline and use `wandb sync`"
        ) from error


def open_trackers(names: Sequence[str], experiment: Path, project: str) -> dict[str, Tracker]:
    """Opens trackers, whose files are stored in the experiment's directory.

    Args:
        project: Name of the project in wandb and trackio.
    """

    opened: dict[str, Tracker] = {}
    for name in names:
        if name == "tensorboard":
            opened[name] = TensorBoard(experiment)
        else:
            opened[name] = (Wandb if name == "wandb" else Trackio)(experiment, project)
    return opened


class Log(Protocol):
    """One run in a tracker."""

    def record(self, kind: str, step: int, values: Mapping[str, float]) -> None:
        """Logs the finite numbers of a record of "steps" or "history". Steps never decrease."""

    def end(self, status: str) -> None:
        """Ends the run, with status complete, diverged, failed or interrupted."""


class Tracker(Protocol):
    """A tool that logs runs."""

    def start(self, entry: RunEntry) -> Log: ...


class Tracking:
    """Observer that forwards the records of running runs to trackers.

    If a tracker raises an error, it is reported once and the tracker is not used any more. The runs continue.

    Args:
        trackers: Trackers by name.
        warn: Prints a warning.
    """

    def __init__(self, trackers: Mapping[str, Tracker], warn: Callable[[str], None]) -> None:
        self._trackers = dict(trackers)
        self._warn = warn
        self._runs: dict[RunEntry, _TrackedRun] = {}

    def __enter__(self) -> Tracking:
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for entry in list(self._runs):
            self.ended(entry, "interrupted", None)

    def started(self, entry: RunEntry) -> None:
        tracked = self._runs[entry] = _TrackedRun(GrowingRecords(entry.directory), {})
        for name, tracker in list(self._trackers.items()):
            with self._disable_on_error(name):
                tracked.logs[name] = tracker.start(entry)

    def progressed(self, entry: RunEntry, message: dict[str, Any]) -> None:
        self._forward(self._runs[entry], message["step"])

    def noted(self, entry: RunEntry, text: str) -> None:
        pass

    def ended(self, entry: RunEntry, status: str, failure: Failure | None) -> None:
        tracked = self._runs.pop(entry)
        self._forward(tracked, None)
        tracked.records.close()
        for name, log in tracked.logs.items():
            with self._disable_on_error(name):
                log.end(status)

    def _forward(self, tracked: _TrackedRun, step: int | None) -> None:
        if not tracked.logs:
            return
        for kind, record in tracked.records.read_until(step):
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
                self._warn(f"{name} tracking failed ({reason}); continuing without it")
            for tracked in self._runs.values():
                tracked.logs.pop(name, None)


@dataclass
class _TrackedRun:
    records: GrowingRecords
    logs: dict[str, Log]


class GrowingRecords:
    """Reads the records of a run while its files are written: each record once, in the order of steps."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._files: dict[str, IO[bytes]] = {}
        self._partial_lines = dict.fromkeys(RECORD_KINDS, b"")
        self._waiting: list[tuple[int, int, dict[str, Any]]] = []

    def read_until(self, step: int | None) -> list[tuple[str, dict[str, Any]]]:
        """New records up to `step`, as (kind, record). None: all.

        A run that reports step k has written all records before k. Later records are held back, as records of the other
        file may precede them.
        """
        for kind in RECORD_KINDS:
            self._waiting += [
                (record["step"], RECORD_KINDS.index(kind), record) for record in self._read(kind) if "step" in record
            ]
        self._waiting.sort(key=lambda queued: queued[:2])
        ready = [queued for queued in self._waiting if step is None or queued[0] <= step]
        self._waiting = self._waiting[len(ready) :]
        return [(RECORD_KINDS[kind], record) for _, kind, record in ready]

    def close(self) -> None:
        for file in self._files.values():
            file.close()

    def _read(self, kind: str) -> list[dict[str, Any]]:
        if kind not in self._files:
            path = self._directory / f"{kind}.jsonl"
            if not path.exists():
                return []
            self._files[kind] = path.open("rb")
        *lines, self._partial_lines[kind] = (self._partial_lines[kind] + self._files[kind].read()).split(b"\n")
        return [json.loads(line) for line in lines]


# TensorBoard event files: `<experiment>/tensorboard/<task>/<model>/<optimizer>/<cell>/seed_<s>`.


class TensorBoard:
    """Writes a folder of event files per run. Running it again replaces the folder."""

    def __init__(self, experiment: Path) -> None:
        self.experiment = experiment

    def start(self, entry: RunEntry) -> TensorBoardRun:
        from torch.utils.tensorboard import SummaryWriter

        folder = self.experiment / "tensorboard" / entry.directory.relative_to(self.experiment / "runs")
        shutil.rmtree(folder, ignore_errors=True)
        writer = SummaryWriter(folder, flush_secs=10)
        description = {"key": entry.run.key, **entry.run.resolved()}
        writer.add_text(
            "run", f"    {json.dumps(description, indent=2)}".replace("\n", "\n    ")
        )  # a Markdown code block
        return TensorBoardRun(writer)


class TensorBoardRun:
    """Scalars `steps/<field>` and `history/<metric>`."""

    def __init__(self, writer: Any) -> None:
        self._writer = writer

    def record(self, kind: str, step: int, values: Mapping[str, float]) -> None:
        for name, value in values.items():
            self._writer.add_scalar(f"{kind}/{name}", value, step)

    def end(self, status: str) -> None:
        self._writer.add_text("status", status)
        self._writer.close()


# Weights & Biases, and Trackio, which has the same interface. Runs are grouped by cell.

_MAX_NAME_LENGTH = 128  # maximum length of a name in wandb


class WandbLike:
    """Shared part of both. Subclasses define additional arguments of `init` and `finish`."""

    library: ClassVar[str]

    def __init__(self, experiment: Path, project: str) -> None:
        self.experiment = experiment.resolve()
        self.project = safe_name(project)

    def start(self, entry: RunEntry) -> WandbLikeRun:
        self.prepare()
        module = importlib.import_module(self.library)
        labels = entry.run.labels
        group = " / ".join(labels[name] for name in LABELS if labels[name] != "default")
        arguments = {
            "project": self.project,
            "name": entry.title[-_MAX_NAME_LENGTH:],
            "group": group[-_MAX_NAME_LENGTH:],
            "config": {**entry.run.resolved(), "swept": entry.run.cell, "labels": dict(labels), "key": entry.run.key},
            **self.init_arguments(module),
        }
        run = Context().run(lambda: module.init(**arguments))  # trackio would end the previous run of the same context
        return WandbLikeRun(run, self)

    def prepare(self) -> None:
        """Called before the library is imported."""

    def init_arguments(self, module: ModuleType) -> dict[str, Any]:
        return {}

    def finish_arguments(self, failed: bool) -> dict[str, Any]:
        return {}


class Wandb(WandbLike):
    """Files under `<experiment>/wandb`; WANDB_MODE=offline needs no network and no account."""

    library = "wandb"

    def init_arguments(self, module: ModuleType) -> dict[str, Any]:
        settings = module.Settings(silent=True, console="off")  # its console capture would record the progress bars
        return {"dir": str(self.experiment), "reinit": "create_new", "settings": settings}

    def finish_arguments(self, failed: bool) -> dict[str, Any]:
        return {"exit_code": int(failed)}


class Trackio(WandbLike):
    """A database in `<experiment>/trackio`, or in the folder TRACKIO_DIR."""

    library = "trackio"

    def prepare(self) -> None:
        os.environ.setdefault("TRACKIO_DIR", str(self.experiment / "trackio"))  # read when trackio is imported

    def init_arguments(self, module: ModuleType) -> dict[str, Any]:
        return {"embed": False}


class WandbLikeRun:
    """Metrics `steps/<field>` and `history/<metric>` against optimizer steps."""

    def __init__(self, run: Any, tracker: WandbLike) -> None:
        self._run, self._tracker = run, tracker

    def record(self, kind: str, step: int, values: Mapping[str, float]) -> None:
        self._run.log({f"{kind}/{name}": value for name, value in values.items()}, step=step)

    def end(self, status: str) -> None:
        self._run.finish(**self._tracker.finish_arguments(status not in ("complete", "diverged")))
