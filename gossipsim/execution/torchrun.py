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
from gossipsim.execution.experiment import RunEntry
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
from gossipsim.world.process_group import shares_torchrun_agent
from gossipsim.world.rendezvous import TorchrunJob


class TorchrunExecutor:
    """Executes runs as one rank of a torchrun job. All ranks execute the same runs, rank 0 writes the files."""

    SECONDS_FOR_FIRST_REPORT = 5.0
    SECONDS_FOR_OTHER_REPORTS = 1.0

    def __init__(self, job: TorchrunJob) -> None:
        self.transport, self.rank, self._failures = job.transport, job.transport.rank, job.failures
        self.world = World(job.transport.size, job.transport)

    def agree(self, value: Any) -> Any:
        """Broadcasts a JSON value from rank 0. Collective."""
        return json.loads(self.world.broadcast_text(json.dumps(value)))

    def execute(self, entries: list[RunEntry], observer: Observer) -> None:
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
                        self.world.all_gather_text("finished")  # torchrun takes a rank that exits early for successful
                    except (Exception, SystemExit) as error:
                        self._fail_job(entry, observer, error, request)
                if self.rank == 0:
                    end_run(entry, observer, status)
                if status == "interrupted":
                    raise KeyboardInterrupt

    def _make_forwarder(self, observer: Observer, entry: RunEntry, request: StopRequest) -> Emit:
        """Forwards messages of a run to the observer, on rank 0 only."""

        def forward(message: dict[str, Any]) -> None:
            if "stopping" in message:
                request.grant()
            elif self.rank == 0:
                forward_message(observer, entry, message)

        return forward

    @contextmanager
    def _stop_on_signal(self, entry: RunEntry) -> Iterator[StopRequest]:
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
            if received[0] == signal.SIGTERM:
                self._record_termination(entry)
            elif self.rank == 0:
                mark_interrupted(entry)
            os._exit(128 + received[0])

        request = StopRequest(give_up)
        with handle_signals((signal.SIGTERM, signal.SIGINT), handle_signal), listen_for_stop(lambda: request.made):
            try:
                yield request
            finally:
                request.grant()

    def _record_termination(self, entry: RunEntry) -> None:
        """Tells the other ranks that torchrun is ending this one. Rank 0 records the cause, if a rank has posted it."""
        message = "torchrun ended the job because a rank died; its report names the rank"
        own = Failure(message, rank=self.rank, secondary=True)
        self._failures.post(own)
        if self.rank == 0 and entry.status() == "running":
            cause = self._failures.find_cause(own)
            with suppress(CannotWrite):
                entry.mark("failed", Failure(message) if cause is own else self._locate_cause(cause, entry))

    def _fail_job(self, entry: RunEntry, observer: Observer, error: BaseException, request: StopRequest) -> NoReturn:
        """Records a failure and ends the job."""
        failure = Failure.of(error, self.rank)
        if isinstance(error, PeerLost):
            self._failures.post(failure)
            self._report_loss(entry, observer, error, request)
        else:
            report_to_torchrun(error)  # before writing files, which may fail on a full disk
            end_run(entry, observer, "failed", self._locate_cause(failure, entry))
            self._failures.post(failure)
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(1)

    def _report_loss(self, entry: RunEntry, observer: Observer, lost: PeerLost, request: StopRequest) -> None:
        """Reports the failure that has led to the loss of a peer. The rank that failed first gets to report first.

        If it is dead or does not see the run's directory, a rank that has noticed the loss records it, or rank 0.
        """
        is_remote = lost.peer is not None and not shares_torchrun_agent(lost.peer)
        request.wait(0 if lost.hopeless or is_remote else self.SECONDS_FOR_FIRST_REPORT)
        time.sleep(0.1 * min(self.rank, 10))  # not all ranks at the same time
        patience = 0 if lost.process else self.SECONDS_FOR_OTHER_REPORTS
        cause = self._locate_cause(self._failures.find_cause(Failure.of(lost, self.rank), patience), entry)
        if (self.rank == 0 or self._must_report(lost)) and entry.status() == "running":
            end_run(entry, observer, "failed", cause)
            if lost.process and cause.peer == lost.peer:
                kill_stuck_process(lost.process)  # torchrun would give it 30 s
        if cause.secondary and cause.peer == lost.peer:
            report_to_torchrun(lost)
            return
        try:  # torchrun shows the exception that is being handled
            raise PeerLost("it failed first" if cause.secondary else cause.message, cause.rank) from None
        except PeerLost as first:
            report_to_torchrun(first)

    def _locate_cause(self, failure: Failure, entry: RunEntry) -> Failure:
        """A failure with the rank and node that caused it: for the loss of a peer, those of the peer."""
        size = self.transport.size
        if failure.peer is not None:
            return replace(failure, rank=failure.peer, node=find_only_node(entry.run, size, failure.peer))
        return locate_failure(failure, entry.run, size)

    def _must_report(self, lost: PeerLost) -> bool:
        """Whether this rank has to report the death of another, which may have reported its error itself."""
        if lost.peer is None:
            return self.rank == 0
        return not (lost.process and has_reported_to_torchrun(lost.peer))
