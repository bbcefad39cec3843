"""Fault injection: faults that happen on purpose, each at a given step of a process or node.

They are requested by the key `faults` of an experiment or by GOSSIPSIM_FAULTS, and happen in every run of it. They do
not influence results: a run that resumes after a fault ends with the same bytes as one without.

A wrapper around the strategy triggers them in its rounds, so nothing else in a run knows of faults.

Each fault is recorded in the run's faults.jsonl before it happens, so that it does not happen again when the run is
resumed. Faults of files use Python's audit events for opening and renaming (`sys.addaudithook`), where an
exception prevents the operation. Files that are already open are redirected to Linux's /dev/full, which cannot be
synchronized; so calls of ``os.fsync`` are reported to the hooks, too.
"""

from __future__ import annotations

import ctypes
import errno
import json
import math
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any
from unittest import mock

from gossipsim.nodes import Nodes
from gossipsim.spec.config.faults import Fault
from gossipsim.utils.launchers import is_under_torchrun

LEDGER = "faults.jsonl"
"""File in a run's directory with the faults that have happened, in order."""

_NEWEST_CHECKPOINT = "checkpoint/step_*.pt"
_FULL_DEVICE = "/dev/full"
_MORE_THAN_ANY_MEMORY = 1 << 62
"""Bytes."""

_Action = Callable[[Fault, Nodes], object]

_Hook = Callable[[str, tuple[Any, ...]], None]
"""Gets an event and its arguments before an operation of this process. An exception prevents the operation."""


@contextmanager
def inject_faults(
    faults: Sequence[Fault], strategy: Any, directory: Path, emit: Callable[[dict[str, Any]], None]
) -> Iterator[Any]:
    """The strategy with these faults in this process; `strategy` itself if there are none.

    Args:
        faults: Faults to inject.
        strategy: Strategy of the run.
        directory: Directory of the run.
        emit: Receives a note about each fault that did not happen.
    """
    if not faults:
        yield strategy
        return
    faulty = _FaultyStrategy(strategy, faults, directory)
    with install_hooks(faulty.hooks):
        yield faulty
    if faulty.rank == 0:
        for fault in faults:
            if not (_count_in_ledger(directory, fault) or faulty.was_due_elsewhere(fault)):
                emit({"note": f"the fault {fault} did not happen"})


class _FaultyStrategy:
    """Forwards to a strategy, and injects the faults that are due before each step."""

    def __init__(self, strategy: Any, faults: Sequence[Fault], directory: Path) -> None:
        self.__wrapped__ = strategy
        self.rank: int | None = None
        self.hooks: list[_Hook] = []
        self._nodes: Nodes | None = None
        self._directory = directory
        self._pending = [fault for fault in faults if _count_in_ledger(directory, fault) < fault.attempts]

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def round(self, nodes: Nodes, mix: object) -> None:
        if self.rank is None:
            self._attach(nodes)
        self._inject_due(nodes)
        self.__wrapped__.round(nodes, mix)

    def was_due_elsewhere(self, fault: Fault) -> bool:
        """Whether another rank has passed the step of its fault. Its ledger may be on another disk."""
        nodes = self._nodes
        if nodes is None or _is_local_fault(fault, nodes) or fault.fault in ("tear", "corrupt"):
            return False
        exists = (fault.rank or 0) < nodes.world.size if fault.node is None else fault.node < nodes.world.nodes
        return exists and fault.step < nodes.step

    def _attach(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self.rank, original = nodes.world.rank, nodes.between_steps
        self._pending = [fault for fault in self._pending if _is_local_fault(fault, nodes)]

        def between_steps() -> None:
            original()
            self._inject_due(nodes)

        nodes.between_steps = between_steps

    def _inject_due(self, nodes: Nodes) -> None:
        for fault in list(self._pending):
            if fault.step <= nodes.step:
                self._inject(fault, nodes)

    def _inject(self, fault: Fault, nodes: Nodes) -> None:
        if fault.fault == "tear":
            self._pending.remove(fault)
            self.hooks.append(_TornCheckpoint(self._directory, lambda: _add_to_ledger(self._directory, fault)))
            return
        file = _find_target_file(self._directory, fault.file) if fault.fault == "corrupt" else None
        if fault.fault == "corrupt" and file is None:
            return  # no such file yet
        self._pending.remove(fault)
        if self.rank:  # without a shared file system, only rank 0 has the directory
            self._directory.mkdir(parents=True, exist_ok=True)
        _add_to_ledger(self._directory, fault)
        if file is not None:
            _corrupt_file(file)
        elif fault.fault == "disk":
            self.hooks.append(_FullDisk(self._directory))
        else:
            _ACTIONS[fault.fault](fault, nodes)


def _is_local_fault(fault: Fault, nodes: Nodes) -> bool:
    """Whether a fault happens in this process."""
    return fault.node in nodes.ids if fault.node is not None else nodes.world.rank == (fault.rank or 0)


def _count_in_ledger(directory: Path, fault: Fault) -> int:
    """Number of times that a fault has happened in a run."""
    try:
        return (directory / LEDGER).read_text("utf-8").splitlines().count(json.dumps(fault.record()))
    except FileNotFoundError:
        return 0


def _add_to_ledger(directory: Path, fault: Fault) -> None:
    with (directory / LEDGER).open("a", encoding="utf-8") as ledger:
        ledger.write(f"{json.dumps(fault.record())}\n")


def _send_signal(name: str) -> _Action:
    return lambda fault, nodes: os.kill(os.getpid(), signal.Signals[name])


def _hang_process(fault: Fault, nodes: Nodes) -> None:
    deadline = time.monotonic() + (fault.seconds or math.inf)
    while (remaining := deadline - time.monotonic()) > 0:
        time.sleep(min(remaining, 60))


def _raise_error(fault: Fault, nodes: Nodes) -> None:
    error = RuntimeError(f"injected fault {fault}")
    if fault.node is not None:
        error.node = fault.node  # type: ignore[attr-defined]  # like errors of code that runs for one node
    raise error


def _slow_transport(fault: Fault, nodes: Nodes) -> None:
    assert fault.seconds is not None
    nodes.world.transport = _SlowTransport(nodes.world.transport, fault.seconds)


class _SlowTransport:
    """A transport that delays every exchange."""

    def __init__(self, transport: Any, seconds: float) -> None:
        self._transport, self._seconds = transport, seconds

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def begin(self, *messages: object) -> Any:
        time.sleep(self._seconds)
        return self._transport.begin(*messages)

    def lend(self, *messages: object) -> Any:
        time.sleep(self._seconds)
        return self._transport.lend(*messages)


def _inject_nan(fault: Fault, nodes: Nodes) -> None:
    assert fault.node is not None
    nodes.X[nodes.ids.index(fault.node)] = math.nan


def _kill_launcher(fault: Fault, nodes: Nodes) -> None:
    """Kills the parent of a rank. A process that is not a rank is its own launcher: its parent is the user's shell."""
    is_rank = multiprocessing.parent_process() is not None or is_under_torchrun()
    os.kill(os.getppid() if is_rank else os.getpid(), signal.SIGKILL)


_ACTIONS: dict[str, _Action] = {
    "kill": _send_signal("SIGKILL"),
    "stop": _send_signal("SIGSTOP"),
    "segv": lambda fault, nodes: ctypes.string_at(0),
    "hang": _hang_process,
    "raise": _raise_error,
    "exit": lambda fault, nodes: os._exit(0),
    "oom": lambda fault, nodes: bytearray(_MORE_THAN_ANY_MEMORY),
    "slow": _slow_transport,
    "nan": _inject_nan,
    "launcher": _kill_launcher,
}


_active_hooks: list[Sequence[_Hook]] = []


@contextmanager
def install_hooks(hooks: Sequence[_Hook]) -> Iterator[None]:
    """Calls the hooks for audit events and ``os.fsync`` in this context. Hooks may be added to the list later."""
    _add_audit_hook()
    _active_hooks.append(hooks)
    original = os.fsync

    def fsync(descriptor: int) -> None:
        _notify_hooks("os.fsync", (descriptor,))
        original(descriptor)

    try:
        with mock.patch.object(os, "fsync", fsync):
            yield
    finally:
        _active_hooks.remove(hooks)


@cache
def _add_audit_hook() -> None:
    sys.addaudithook(_notify_hooks)  # cannot be removed


def _notify_hooks(event: str, arguments: tuple[Any, ...]) -> None:
    for hooks in _active_hooks:
        for hook in hooks:
            hook(event, arguments)


class _FullDisk:
    """Makes the disk of a folder appear full to this process."""

    def __init__(self, folder: Path) -> None:
        import fcntl  # does not exist on Windows, where this module is only imported

        self._folder = os.path.join(os.path.realpath(folder), "")
        full = os.open(_FULL_DEVICE, os.O_WRONLY)
        for descriptor in [int(link.name) for link in Path("/proc/self/fd").glob("*")]:
            with suppress(OSError):
                writes = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY
                if writes and _read_descriptor_path(descriptor).startswith(self._folder):
                    os.dup2(full, descriptor, inheritable=False)
        os.close(full)

    def __call__(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.fsync" and _read_descriptor_path(arguments[0]) == _FULL_DEVICE:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if event == "open" and not isinstance(arguments[0], int) and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            path = os.path.realpath(os.fsdecode(arguments[0]))
            if path.startswith(self._folder):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)


def _read_descriptor_path(descriptor: int) -> str:
    return os.readlink(f"/proc/self/fd/{descriptor}")


class _TornCheckpoint:
    """Kills this process after it has written a checkpoint, but before it has renamed and sealed it.

    Args:
        run: Directory of the run.
        before: Called right before.
    """

    def __init__(self, run: Path, before: Callable[[], None]) -> None:
        self._folder, self._before = os.path.realpath(run / "checkpoint"), before

    def __call__(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "os.rename":
            return
        path = os.path.realpath(os.fsdecode(arguments[1]))
        if os.path.dirname(path) == self._folder and path.endswith(".pt"):
            self._before()
            os.kill(os.getpid(), signal.SIGKILL)


def _find_target_file(directory: Path, pattern: str | None) -> Path | None:
    """The last file of a run that matches the pattern, or None."""
    matches = [path for path in directory.glob(pattern or _NEWEST_CHECKPOINT) if path.is_file() and path.stat().st_size]
    return max(matches, default=None)


def _corrupt_file(path: Path) -> None:
    """Flips all bits of the middle byte."""
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 2)
        byte = file.read(1)[0]
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 0xFF]))
