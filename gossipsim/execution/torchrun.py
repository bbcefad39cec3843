"""Executes runs on the ranks of a torchrun job."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, NoReturn

from gossipsim.execution.executor import (
    Observer,
    begin_run,
    end_run,
    find_only_node,
    forward_message,
    locate_failure,
    mark_interrupted,
    simulate_run,
)
from gossipsim.execution.experiment import Entry
from gossipsim.results import CannotWrite
from gossipsim.world import (
    Failure,
    PeerLost,
    StopRequest,
    World,
    handle_signals,
    has_reported_to_torchrun,
    kill_stuck_process,
    listen_for_stop,
    report_to_torchrun,
    single_thread_mode,
)
from gossipsim.world.launcher import Emit
from gossipsim.world.transport import Transport


class TorchrunExecutor:
    """Executes runs as one rank of a torchrun job. All ranks execute the same runs, rank 0 writes the files."""

    SECONDS_FOR_FIRST_REPORT = 5.0

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.rank = transport.rank
        self._world = World(transport.size, transport)

    def agree(self, value: Any) -> Any:
        """Broadcasts a JSON value from rank 0. Collective."""
        return json.loads(self._world.broadcast_text(json.dumps(value)))

    def execute(self, entries: list[Entry], observer: Observer) -> None:
        """Executes runs on all ranks together. An error ends the job; the rank where it occurred reports it.

        Raises:
            KeyboardInterrupt: after a signal has stopped a run, which has been saved and marked as interrupted.
        """
        with single_thread_mode():
            for entry in entries:
                if self.rank == 0:
                    observer.started(entry)
                with self._stop_on_signal(entry) as request:
                    try:
                        if self.rank == 0:
                            begin_run(entry)
                        self.agree(None)  # from here on, the run's directory exists
                        emit = self._make_forwarder(observer, entry, request)
                        status = simulate_run(entry.run, entry.directory, self.transport, emit)
                        self._world.all_gather_text("finished")  # torchrun takes a rank that exits early for successful
                    except (Exception, SystemExit) as error:
                        self._fail_job(entry, observer, error, request)
                if self.rank == 0:
                    end_run(entry, observer, status)
                if status == "interrupted":
                    raise KeyboardInterrupt

    def _make_forwarder(self, observer: Observer, entry: Entry, request: StopRequest) -> Emit:
        """Forwards messages of a run to the observer, on rank 0 only."""

        def forward(message: dict[str, Any]) -> None:
            if "stopping" in message:
                request.grant()
            elif self.rank == 0:
                forward_message(observer, entry, message)

        return forward

    @contextmanager
    def _stop_on_signal(self, entry: Entry) -> Iterator[StopRequest]:
        """In this context, the first SIGTERM or SIGINT requests a stop. A second one, or a timeout, ends this rank.

        torchrun sends these signals to all ranks, after Ctrl-C and after the death of a rank. The run's status is
        updated.
        """
        received: list[signal.Signals] = []

        def handle_signal(signum: signal.Signals) -> None:
            received.append(signum)
            if request.made:
                give_up()
            request.make()

        def give_up() -> None:
            if self.rank == 0 and received[0] != signal.SIGTERM:
                mark_interrupted(entry)
            elif self.rank == 0 and entry.status() == "running":
                message = "torchrun ended the job because a rank died; its report names the rank"
                with suppress(CannotWrite):
                    entry.mark("failed", Failure(message))
            os._exit(128 + received[0])

        request = StopRequest(give_up)
        with handle_signals((signal.SIGTERM, signal.SIGINT), handle_signal), listen_for_stop(lambda: request.made):
            try:
                yield request
            finally:
                request.grant()

    def _fail_job(self, entry: Entry, observer: Observer, error: BaseException, request: StopRequest) -> NoReturn:
        """Records a failure and ends the job. Ranks that failed only because of another rank let that one report first.

        If the rank that failed first cannot report, a rank that has noticed its death does so, or rank 0.
        """
        size, failure = self.transport.size, Failure.of(error, self.rank)
        lost = error if isinstance(error, PeerLost) else None
        if failure.peer is not None:
            failure = replace(failure, rank=failure.peer, node=find_only_node(entry.run, size, failure.peer))
        if lost is None:
            report_to_torchrun(error)  # before writing files, which may fail on a full disk
            end_run(entry, observer, "failed", locate_failure(failure, entry.run, size))
        else:
            request.wait(0 if lost.hopeless else self.SECONDS_FOR_FIRST_REPORT)
            time.sleep(0.1 * min(self.rank, 10))  # not all ranks at the same time
            if self._must_report(lost) and entry.status() == "running":
                end_run(entry, observer, "failed", locate_failure(failure, entry.run, size))
                if lost.process:
                    kill_stuck_process(lost.process)  # torchrun would give it 30 s
            report_to_torchrun(error)
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(1)

    def _must_report(self, lost: PeerLost) -> bool:
        """Whether this rank has to report the death of another, which may have reported its error itself."""
        if lost.peer is None:
            return self.rank == 0
        return not (lost.process and has_reported_to_torchrun(lost.peer))
