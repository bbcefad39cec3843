"""Local ranks: forked from a process that has loaded torch, and monitored until they have finished.

A job succeeds only when every rank has *reported* that it finished. The first failure that is not the consequence of
another one is reported as the cause. (torch's elastic launcher hangs if a rank exits with 0 too early, and can blame a
victim.)

Ranks that have finished a job wait for the next one. Forking and connecting eight ranks takes 0.2 to 0.4 s, giving them
a job 1 ms.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any

from gossipsim.utils.freed_memory import keep_freed_memory
from gossipsim.world import processes
from gossipsim.world.failure import Failure
from gossipsim.world.forks import create_process
from gossipsim.world.gpus import require_gpus, system_allows_forks
from gossipsim.world.processes import CrashTraces, request_trace
from gossipsim.world.rendezvous import Rendezvous
from gossipsim.world.stopping import STOP_SIGNALS, listen_for_stop
from gossipsim.world.transport import STOPPED_MESSAGE, Transport

REPORT_SECONDS = 0.5
"""Seconds from the first sign of a failure to the end of the job, in which the rank that caused it can report."""

IDLE_CHECK_SECONDS = 1.0
"""Seconds between an idle rank's checks that its launcher is alive, on systems without a signal for it."""

FILES_PER_RANK = 8
"""Open files of the launcher per rank, and of a rank per gloo peer, with a margin."""

STOP_MESSAGE = {"stop": True}
"""The launcher's message to rank 0 that requests a stop."""

Emit = Callable[[dict[str, Any]], None]
Target = Callable[[Transport, Emit, Any], None]
"""The function that ranks run for each job: (transport, emit, job), where the job is a JSON value."""


class Ranks:
    """`size` ranks that run `target(transport, emit, job)` for one job after the other.

    They are forked for the first job. After :meth:`begin`, call :meth:`poll` until :attr:`busy` is False. It returns
    the JSON values that the ranks `emit`. Then :attr:`failure` is None if the ranks are ready for the next job;
    otherwise it is the cause of the failure, and all ranks have ended. Call :meth:`stop` at the end.
    """

    def __init__(
        self,
        size: int,
        target: Target,
        *,
        device: str = "cpu",
        gpus: Sequence[int] | None = None,
        shares_memory: bool = True,
    ) -> None:
        if not system_allows_forks():
            raise ValueError("this needs forked processes, which macOS can abort; run it on Linux")
        require_gpus(device, size)
        self.size = size
        self.failure: Failure | None = None
        self.busy = False
        self._failures: list[Failure] = []
        self._finished: set[int] = set()
        self._dead: set[int] = set()
        self._deadline: float | None = None
        self._stopped = processes.StoppedProcesses()
        self._killed_for_memory = processes.count_oom_kills()
        self._traces = CrashTraces()
        self._rendezvous = Rendezvous(size, device, gpus, shares_memory=shares_memory)
        _allow_open_files(FILES_PER_RANK * size)
        pipes = [Pipe() for _ in range(size)]
        self._pipes = [launcher_end for launcher_end, _ in pipes]
        self._rank_pipes = [rank_end for _, rank_end in pipes]
        self._processes = [
            create_process(
                partial(_run_rank, rank, target, rank_end, self._rendezvous, self._traces, os.getpid()),
                name=f"gossipsim-rank-{rank}",
                daemon=True,
            )
            for rank, (_, rank_end) in enumerate(pipes)
        ]

    def alive(self) -> bool:
        """Whether all ranks are running."""
        return not self._dead and all(process.is_alive() for process in self._processes)

    def begin(self, job: object) -> None:
        """Gives every rank the same job. Forks the ranks for the first one.

        Raises:
            OSError: The system does not allow so many processes. None is left running.
        """
        self._finished.clear()
        self.busy = True
        for pipe in self._pipes:
            with suppress(OSError):  # a rank has just died, which poll() detects
                pipe.send_bytes(json.dumps(job).encode())
        if not self._rank_pipes:
            return
        sys.stdout.flush()
        try:
            for process, rank_end in zip(self._processes, self._rank_pipes, strict=True):
                process.start()
                rank_end.close()
        except BaseException:  # e.g. too many processes
            self.stop()
            raise
        finally:
            self._rank_pipes.clear()

    def ask_to_stop(self) -> None:
        """Requests rank 0 to stop the job, which all ranks do after the same round."""
        with suppress(OSError):
            self._pipes[0].send_bytes(json.dumps(STOP_MESSAGE).encode())

    def handles(self) -> list[Any]:
        """The handles for `multiprocessing.connection.wait`: messages and exits of ranks."""
        alive = [process.sentinel for r, process in enumerate(self._processes) if r not in self._dead]
        return alive + [pipe for r, pipe in enumerate(self._pipes) if r not in self._dead]

    def poll(self) -> list[dict[str, Any]]:
        """Returns the messages that have arrived, and detects failures. Does not wait."""
        messages: list[dict[str, Any]] = []
        for rank, process in enumerate(self._processes):
            if rank in self._dead:
                continue
            ended = not process.is_alive()  # check before reading the pipe: a dead rank writes no more
            messages += self._read_messages(rank)
            if ended:
                self._report_death(rank)
        for rank, process in enumerate([] if self._failures else self._processes):  # stopped ones neither fail nor end
            if process.pid is not None and self._stopped.includes(process.pid):
                self._failures.append(Failure(f"rank {rank} hangs: {STOPPED_MESSAGE}", rank=rank))
        if self._failures and self._deadline is None:
            self._deadline = time.monotonic() + REPORT_SECONDS
        if len(self._dead) == self.size or (self._deadline is not None and time.monotonic() > self._deadline):
            self.stop()
        elif len(self._finished) == self.size and not self._failures:
            self.busy = False
        return messages

    def stop(self) -> None:
        """Kills all ranks, even during a job, and sets :attr:`failure`."""
        self.failure = self._find_root_cause()
        started = [process for process in self._processes if process.pid is not None]
        for process in started:
            if process.is_alive():
                process.kill()
        for process in started:
            process.join()
        self._processes.clear()  # each has two open files
        for pipe in self._pipes + self._rank_pipes:
            pipe.close()
        self._dead = set(range(self.size))
        self._rendezvous.close()
        self._traces.close()
        self.busy = False

    def _find_root_cause(self) -> Failure | None:
        """The first failure that is not the consequence of another one, or else the loss of a silent rank."""
        primary = [failure for failure in self._failures if not failure.secondary]
        if primary or not self._failures:
            return primary[0] if primary else self.failure
        reported = {failure.rank for failure in self._failures}
        silent = [rank for rank in range(self.size) if rank not in reported]
        if len(silent) == 1 and self._failures[0].peer is None:  # nccl does not name the missing rank
            self._failures[0] = self._failures[0].with_peer(silent[0])
        first = next((f for f in self._failures if f.peer is not None and f.peer not in reported), self._failures[0])
        if first.peer is None or first.peer in reported:
            return first
        stuck = self._processes[first.peer].pid
        assert stuck is not None
        request_trace(stuck)
        return replace(first, rank=first.peer, node=None, traceback=self._traces.read(), excerpt=None, secondary=False)

    def _read_messages(self, rank: int) -> list[dict[str, Any]]:
        messages = []
        pipe: Connection = self._pipes[rank]
        while pipe.poll():
            try:
                message = json.loads(pipe.recv_bytes())
            except EOFError, ConnectionResetError:  # reset: it died with an unread job
                break
            if "failure" in message:
                self._failures.append(Failure(**message["failure"]))
            elif "finished" in message:
                self._finished.add(rank)
            else:
                messages.append(message)
        return messages

    def _report_death(self, rank: int) -> None:
        self._dead.add(rank)
        code = self._processes[rank].exitcode
        assert code is not None
        if any(failure.rank == rank for failure in self._failures):
            return
        cause = processes.describe_exit(code, self._killed_for_memory)
        trace = self._traces.read() if code < 0 else None
        self._failures.append(Failure(f"rank {rank} {cause} before the run had finished", rank=rank, traceback=trace))


def wait_for_ranks(groups: list[Ranks], timeout: float) -> None:
    """Waits until any rank of any group sends a message or dies, at most `timeout` seconds."""
    wait([handle for ranks in groups for handle in ranks.handles()], timeout)


def _allow_open_files(count: int) -> None:
    """Raises this process's limit of open files, as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < count:
        limit = count if hard == resource.RLIM_INFINITY else min(count, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, limit), hard))


def _run_rank(
    rank: int, target: Target, pipe: Connection, rendezvous: Rendezvous, traces: CrashTraces, parent: int
) -> None:
    """The main function of a rank. Calls `os._exit` after a failure, as a broken process group cannot be closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the launcher handles Ctrl-C
    for signum in STOP_SIGNALS:  # and these; unlike SIG_IGN, a handler does not pass to programs that a rank starts
        signal.signal(signum, lambda *_: None)
    processes.die_with_parent(parent)
    keep_freed_memory()
    traces.enable()

    def emit(message: dict[str, Any]) -> None:
        pipe.send_bytes(json.dumps(message).encode())

    try:
        transport = rendezvous.transport(rank)
        while True:
            job = _wait_for_job(pipe, parent)
            with listen_for_stop(_StopRequested(pipe)):
                target(transport, emit, job)
            sys.stdout.flush()
            sys.stderr.flush()
            emit({"finished": True})
    except BaseException as error:
        emit({"failure": vars(Failure.of(error, rank))})
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(1)


class _StopRequested:
    """Whether the launcher has requested a stop."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe, self._requested = pipe, False

    def __call__(self) -> bool:
        self._requested = self._requested or (self._pipe.poll() and json.loads(self._pipe.recv_bytes()) == STOP_MESSAGE)
        return self._requested


def _wait_for_job(pipe: Connection, parent: int) -> Any:
    """Waits for the next job. Exits if the launcher has died."""
    while True:
        while not pipe.poll(IDLE_CHECK_SECONDS):
            if os.getppid() != parent:
                os._exit(1)
        job = json.loads(pipe.recv_bytes())
        if job != STOP_MESSAGE:  # arrived too late for the previous job
            return job
