"""Shared by all executors: starting, computing and finishing a run, and the observers that are notified."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol, cast

from gossipsim.experiments.builder.build import build_components
from gossipsim.experiments.builder.devices import explain_memory_errors
from gossipsim.experiments.builder.inputs import record_changes, write_inputs
from gossipsim.experiments.builder.parts import Parts
from gossipsim.experiments.execution.continuation import continue_from
from gossipsim.experiments.execution.faults import inject_faults
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.results import CannotWrite
from gossipsim.results.states import RESULT_STATES
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.runs import get_class_attribute
from gossipsim.spec.objects.groups import reset_objects
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.checkpoints import keeps_nodes
from gossipsim.trainers.options import get_threads
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.warning_names import GENERAL
from gossipsim.world import Transport
from gossipsim.world.collectives import blocks
from gossipsim.world.failure import Failure
from gossipsim.world.gpus import deterministic_mode, forget_successful_fork
from gossipsim.world.launcher import Emit
from gossipsim.world.processes import use_threads


class Observer(Protocol):
    """Receives progress events from runs. By default, a resume is a note, and other events are ignored."""

    def started(self, entry: RunEntry) -> None:
        return

    def progressed(self, entry: RunEntry, message: dict[str, Any]) -> None:
        return

    def polled(self, entry: RunEntry, step: int, total: int) -> None:
        """The run has looked for a request to stop. It does so a few times per second, whatever it records."""
        return

    def noted(self, entry: RunEntry, text: str) -> None:
        return

    def resumed(self, entry: RunEntry, text: str) -> None:
        self.noted(entry, text)

    def noted_monitoring(self, text: str) -> None:
        return

    def warned(self, entry: RunEntry, text: str) -> None:
        return

    def ended(self, entry: RunEntry, status: str, failure: Failure | None) -> None:
        return


FindMore = Callable[[Sequence[RunEntry]], list[RunEntry]]
"""Given the runs in progress, returns additional runs for idle cores."""


class Executor(Protocol):
    """A `LocalExecutor`, a `LongRunExecutor` or a `TorchrunExecutor`."""

    def count(self, run: RunSpec) -> int:
        """Number of ranks of a run."""

    def describe_route(self, run: RunSpec) -> str:
        """The transport and the device of a run, such as "gloo, cpu"."""

    def execute(self, entries: list[RunEntry], observer: Observer, find_more: FindMore | None = None) -> None: ...


def simulate_run(run: RunSpec, directory: Path, transport: Transport, emit: Emit) -> str:
    """Builds the components of a run and trains. Returns "complete", "diverged" or "interrupted"."""
    reset_objects()
    forget_successful_fork()
    with record_changes(run, directory, is_writer=transport.rank == 0) as save_changes:

        def handle_message(message: dict[str, Any]) -> None:
            if "saving" in message:  # a checkpoint must never be ahead of the record of inputs
                if message["durable"]:  # any other is the state before the last round, and the end of the run follows
                    save_changes()
            else:
                emit(message)

        with explain_memory_errors(run):
            return _fit(run, directory, transport, handle_message)


def _fit(run: RunSpec, directory: Path, transport: Transport, emit: Emit) -> str:
    if get_class_attribute(run.trainer, "fit") is not SupervisedTrainer.fit:
        parts: Any = Parts(run)
        with (
            deterministic_mode(transport.device),
            use_threads(get_threads(parts.trainer)),
            inject_faults(run.faults, parts.strategy, directory, emit) as parts.strategy,
        ):
            return cast(str, parts.trainer.fit(parts, transport, directory, emit))
    components = build_components(run, transport.device)
    with (
        deterministic_mode(transport.device),
        inject_faults(run.faults, components.algorithm.strategy, directory, emit) as strategy,
    ):
        components = replace(components, algorithm=replace(components.algorithm, strategy=strategy))
        return cast(str, components.trainer.fit(components, transport, directory, emit))


def begin_run(entry: RunEntry, observer: Observer) -> None:
    """Marks a run as running, and records its inputs. If it continues a shorter run, copies that run's last checkpoint.

    Raises:
        CannotWrite: naming the file or directory.
    """
    entry.begin()
    write_inputs(entry.run, entry.directory)
    if entry.shorter and not entry.checkpoints.names():
        reason = continue_from(entry.shorter, entry.run, entry.directory)
        if reason is not None:
            observer.noted(entry, f"starts from step 0 instead of continuing a shorter run: {reason}")


def end_run(entry: RunEntry, observer: Observer, status: str, failure: Failure | None = None) -> None:
    """Writes the final status of a run, keeps its last checkpoint for longer runs, and notifies the observer.

    If the status of a result cannot be written, the run has failed. If the failure cannot be written either, run.json
    keeps the status "running", and readers find that its process is dead.
    """
    try:
        if failure is None or entry.status() == "running":
            entry.mark(status, failure)
    except CannotWrite as error:
        if failure is None:
            end_run(entry, observer, "failed", Failure.of(error))
            return
    if status in RESULT_STATES:
        entry.checkpoints.keep_last(wanted=keeps_nodes(entry.run.trainer))
    if status != "interrupted":
        observer.ended(entry, status, failure)


def mark_interrupted(entry: RunEntry) -> None:
    """Marks a running run as interrupted. If that cannot be written, readers infer it from the dead process."""
    with suppress(CannotWrite):
        if entry.status() == "running":
            entry.mark("interrupted")


def forward_message(observer: Observer, entry: RunEntry, message: dict[str, Any]) -> None:
    """Forwards a message of a run to the observer."""
    if "monitoring" in message:
        observer.noted_monitoring(message["note"])
    elif "polled_at" in message:
        observer.polled(entry, message["polled_at"], message["total_steps"])
    elif "resumed_at" in message:
        observer.resumed(entry, message["note"])
    elif "note" in message:
        observer.noted(entry, message["note"])
    elif "warning" in message:
        observer.warned(entry, WarningText(message.get("warning_name", GENERAL), message["warning"]))
    else:
        observer.progressed(entry, message)


def locate_failure(failure: Failure, run: RunSpec, size: int) -> Failure:
    """Adds the node to a failure, if the rank hosts only one."""
    if failure.node is not None or failure.rank is None or failure.secondary:
        return failure
    return replace(failure, node=find_only_node(run, size, failure.rank))


def find_only_node(run: RunSpec, size: int, rank: int) -> int | None:
    """The node that a rank hosts, or None if it hosts several.

    Args:
        size: Number of ranks.
    """
    hosted = blocks(run.network["nodes"], size)[rank]
    return hosted[0] if len(hosted) == 1 else None


class ObserverGroup:
    """Notifies several observers, in order."""

    def __init__(self, *observers: Observer) -> None:
        self._observers = observers

    def started(self, entry: RunEntry) -> None:
        for observer in self._observers:
            observer.started(entry)

    def progressed(self, entry: RunEntry, message: dict[str, Any]) -> None:
        for observer in self._observers:
            observer.progressed(entry, message)

    def polled(self, entry: RunEntry, step: int, total: int) -> None:
        for observer in self._observers:
            observer.polled(entry, step, total)

    def resumed(self, entry: RunEntry, text: str) -> None:
        for observer in self._observers:
            observer.resumed(entry, text)

    def noted(self, entry: RunEntry, text: str) -> None:
        for observer in self._observers:
            observer.noted(entry, text)

    def noted_monitoring(self, text: str) -> None:
        for observer in self._observers:
            observer.noted_monitoring(text)

    def warned(self, entry: RunEntry, text: str) -> None:
        for observer in self._observers:
            observer.warned(entry, text)

    def ended(self, entry: RunEntry, status: str, failure: Failure | None) -> None:
        for observer in self._observers:
            observer.ended(entry, status, failure)


class RunCollector(Observer):
    """Collects the failures of runs, even if run.json could not be written."""

    def __init__(self) -> None:
        self.failures: dict[Path, Failure] = {}

    def ended(self, entry: RunEntry, status: str, failure: Failure | None) -> None:
        if failure is not None:
            self.failures[entry.directory] = failure


class RunWarnings(Observer):
    """Passes on the warnings of runs in progress."""

    def __init__(self, warn: Callable[[list[str]], None]) -> None:
        self._warn = warn

    def warned(self, entry: RunEntry, text: str) -> None:
        self._warn([text])


class MonitoringNotes(Observer):
    """Passes on the notes about the traffic that records cause."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note

    def noted_monitoring(self, text: str) -> None:
        self._note(text)


class TotalStepsWriter(Observer):
    """Writes `total_steps` to run.json at a run's first message, for `gossipsim watch`.

    If that fails, the run continues; its own next write reports the error.
    """

    def __init__(self) -> None:
        self._written: set[RunEntry] = set()

    def progressed(self, entry: RunEntry, message: dict[str, Any]) -> None:
        if entry not in self._written:
            self._written.add(entry)
            with suppress(CannotWrite):
                entry.mark("running", total_steps=message["total"])

    def started(self, entry: RunEntry) -> None:
        self._written.discard(entry)
