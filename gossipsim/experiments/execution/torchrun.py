"""Executes runs on the ranks of a torchrun job.

Rank 0 decides which runs to train, and writes the experiment's files. The other ranks execute the runs that it names.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from rich.console import Console

from gossipsim.experiments.builder.user_files import find_all_files, flush_files, has_user_parts
from gossipsim.experiments.execution.decisions import Decision, list_pending
from gossipsim.experiments.execution.display import FailurePrinter
from gossipsim.experiments.execution.executor import (
    FindMore,
    Observer,
    ObserverGroup,
    begin_run,
    end_run,
    find_only_node,
    forward_message,
    locate_failure,
    mark_interrupted,
    simulate_run,
)
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.same_runs import require_same_runs
from gossipsim.experiments.execution.terminal import discard_closed_output
from gossipsim.results import CannotWrite
from gossipsim.results.existing import digest_cell
from gossipsim.results.files import run_to_experiment
from gossipsim.spec.config import ConfigError, Plan, RunSpec
from gossipsim.utils.spelling import spell_option
from gossipsim.utils.text import format_command
from gossipsim.utils.user_code import select_user_frames
from gossipsim.world import PeerLost, World
from gossipsim.world.failure import Failure
from gossipsim.world.process_group import has_reported_to_torchrun, report_to_torchrun, shares_torchrun_agent
from gossipsim.world.processes import has_ended, kill_stuck_process, single_thread_mode
from gossipsim.world.rendezvous import NETWORK_FIRST_SECONDS, TorchrunJob, describe_job_route, join_torchrun
from gossipsim.world.stopping import (
    StopRequest,
    handle_signals,
    is_second_interrupt,
    list_stop_signals,
    listen_for_stop,
    read_job_stop_timeout,
)


class TorchrunExecutor:
    """Executes runs as one rank of a torchrun job. All ranks execute the same runs; rank 0 writes the files."""

    SECONDS_FOR_FIRST_REPORT = 5.0
    SECONDS_FOR_OTHER_REPORTS = 1.0
    SECONDS_FOR_EQUAL_REPORTS = 0.3

    def __init__(self, job: TorchrunJob) -> None:
        self.transport, self.rank, self._failures = job.transport, job.transport.rank, job.failures
        self.world = World(job.transport.size, job.transport)
        self._watch = job.watch
        self._processes = job.processes
        self._running: RunEntry | None = None

    def agree(self, value: Any) -> Any:
        """Broadcasts a JSON value from rank 0. Collective."""
        return json.loads(self.world.broadcast_text(json.dumps(value)))

    def count(self, run: RunSpec) -> int:
        """Number of ranks of a run: every rank of the job."""
        return self.transport.size

    def describe_route(self, run: RunSpec) -> str:
        """The transport and the device of a run, such as "gloo, cpu"."""
        return describe_job_route(self.transport)

    def execute(self, entries: list[RunEntry], observer: Observer, find_more: FindMore | None = None) -> None:
        """Executes runs on all ranks together. An error ends the job; the rank where it occurred reports it.

        No rank is ever idle, so `find_more` is not called.

        Raises:
            KeyboardInterrupt: after a signal to any rank. A run in progress has been saved and marked as interrupted.
        """
        with single_thread_mode(), self._stop_on_signal() as request:
            for entry in entries:
                self._running = entry
                if self._execute_run(entry, observer, request):
                    raise KeyboardInterrupt
        if request.made:  # after the ranks' last message
            raise KeyboardInterrupt

    def _execute_run(self, entry: RunEntry, observer: Observer, request: StopRequest) -> bool:
        """Returns whether the job stops after this run. All ranks return the same value."""
        if self.rank == 0:
            observer.started(entry)
        with self._fail_job_on_error(entry, observer, request):
            if self.rank == 0:
                begin_run(entry, observer)
            self.agree(None)  # from here on, the run's directory exists
            emit = partial(self._forward, observer, entry, request)
            status = simulate_run(entry.run, entry.directory, self.transport, emit)
            self.world.all_gather_text("finished")  # torchrun would treat a rank's early exit as success
        if self.rank == 0:
            end_run(entry, observer, status)
        with self._fail_job_on_error(entry, observer, request):
            return any(self.world.all_gather_json(request.made or status == "interrupted"))

    @contextmanager
    def _fail_job_on_error(self, entry: RunEntry, observer: Observer, request: StopRequest) -> Iterator[None]:
        try:
            yield
        except (Exception, SystemExit) as error:
            self._fail_job(entry, observer, error, request)

    def _forward(self, observer: Observer, entry: RunEntry, request: StopRequest, message: dict[str, Any]) -> None:
        """Forwards a message of a run to the observer, on rank 0 only."""
        if "stopping" in message:
            request.grant()
        elif self.rank == 0:
            forward_message(observer, entry, message)

    @contextmanager
    def _stop_on_signal(self) -> Iterator[StopRequest]:
        """In this context, a signal requests a stop. A second Ctrl-C, or a timeout, ends this rank.

        torchrun signals all ranks after Ctrl-C, SIGTERM, a closed terminal and the death of a rank. The run's status
        is updated.
        """
        received: list[signal.Signals] = []

        def handle_signal(signum: signal.Signals) -> None:
            if is_second_interrupt(signum, received):
                give_up()
            if signum == signal.SIGHUP:
                discard_closed_output()
            received.append(signum)
            request.make()

        def give_up() -> None:
            self._record_abort()
            os._exit(128 + received[0])

        request = StopRequest(give_up, read_job_stop_timeout())
        signals = {signal.SIGTERM, signal.SIGINT, *list_stop_signals()}
        if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:  # nohup ignores it
            signals.add(signal.SIGHUP)
        with handle_signals(signals, handle_signal), listen_for_stop(lambda: request.made):
            try:
                yield request
            finally:
                request.grant()

    def _record_abort(self) -> None:
        """Notifies the other ranks that a signal is ending this rank. The run fails only if a rank failed or died."""
        own = Failure("a signal has ended the job", rank=self.rank, secondary=True, is_stop=True)
        dead = self._list_dead_ranks()
        if dead:
            own = Failure.of(PeerLost("its process has ended", dead[0]), self.rank)
        self._failures.post(own)
        entry = self._running
        is_first_survivor = all(rank in dead for rank in range(self.rank))
        if not is_first_survivor or entry is None or entry.status() != "running":
            return
        cause = self._failures.find_cause(own)
        if cause.is_stop:
            mark_interrupted(entry)
            return
        with suppress(CannotWrite):
            entry.mark("failed", self._locate_cause(cause, entry))
        self._print_next_steps(entry)

    def _print_next_steps(self, entry: RunEntry) -> None:
        """Prints on rank 0 what to do after a failed run, since the job ends without a table or a report."""
        if self.rank != 0:
            return
        experiment = run_to_experiment(entry.directory)
        text = (
            "a failed run ends a torchrun job; finished runs are kept\n"
            f"to report them, run: {format_command('report', experiment)}\n"
            f"to continue, fix the cause and start the job again with {spell_option('resume', True)}\n"
        )
        with suppress(OSError):  # the terminal may be closed, or the log's disk full
            sys.stdout.flush()
            sys.stderr.write(text)
            sys.stderr.flush()

    def _list_dead_ranks(self) -> list[int]:
        """The ranks of this machine that exited without posting a reason."""
        ended = [rank for rank, pid in enumerate(self._processes) if shares_torchrun_agent(rank) and has_ended(pid)]
        return self._failures.select_silent(ended) if ended else []

    def _fail_job(self, entry: RunEntry, observer: Observer, error: BaseException, request: StopRequest) -> NoReturn:
        """Records a failure and ends the job."""
        failure = Failure.of(error, self.rank)
        self._failures.post(failure)
        if isinstance(error, PeerLost):
            self._report_loss(entry, observer, error, request)
        else:
            # Before writing files, which may fail on a full disk. torchrun prints this traceback, too.
            report_to_torchrun(error.with_traceback(select_user_frames(error)))
            informed = ObserverGroup() if self._is_printed_elsewhere(failure) else observer
            end_run(entry, informed, "failed", self._locate_cause(failure, entry))
            self._print_next_steps(entry)
        sys.stdout.flush()
        sys.stderr.flush()
        if has_user_parts(entry.run):  # the search can delay the end of the job by a second
            flush_files(find_all_files())
        os._exit(1)

    def _is_printed_elsewhere(self, failure: Failure) -> bool:
        """Whether a lower rank with the same terminal has the same error. Most bugs hit all ranks in the same step."""
        if self.rank == 0:
            return False
        time.sleep(self.SECONDS_FOR_EQUAL_REPORTS)
        return any(rank < self.rank and shares_torchrun_agent(rank) for rank in self._failures.list_ranks_with(failure))

    def _report_loss(self, entry: RunEntry, observer: Observer, lost: PeerLost, request: StopRequest) -> None:
        """Reports the failure that has led to the loss of a peer. The rank that failed first gets to report first.

        If that rank is dead or cannot access the run's directory, rank 0 or a rank that noticed the loss records the
        failure.
        """
        is_remote = lost.peer is not None and not shares_torchrun_agent(lost.peer)
        request.wait(0 if lost.hopeless or is_remote else self.SECONDS_FOR_FIRST_REPORT)
        time.sleep(0.1 * min(self.rank, 10))  # stagger the ranks
        patience = 0 if lost.process else self.SECONDS_FOR_OTHER_REPORTS
        if lost.has_timed_out and self.transport.uses_network:
            patience += NETWORK_FIRST_SECONDS
        cause = self._locate_cause(self._failures.find_cause(Failure.of(lost, self.rank), patience), entry)
        if cause.is_stop:
            mark_interrupted(entry)
            return
        # A peer may have reported its error itself before it died.
        is_unreported = lost.peer is not None and not (lost.process and has_reported_to_torchrun(lost.peer))
        if (self.rank == 0 or is_unreported) and entry.status() == "running":
            end_run(entry, observer, "failed", cause)
            if lost.process and cause.peer == lost.peer:
                kill_stuck_process(lost.process)  # torchrun would give it 30 s
        self._print_next_steps(entry)
        if cause.secondary and cause.peer == lost.peer:
            report_to_torchrun(lost)
            return
        try:  # torchrun shows the exception that is being handled
            raise PeerLost("it failed first" if cause.secondary else cause.message, cause.rank) from None
        except PeerLost as first:
            report_to_torchrun(first)

    def _locate_cause(self, failure: Failure, entry: RunEntry) -> Failure:
        """Adds the rank and node that caused a failure. If a peer was lost, they are the peer's rank and node."""
        size = self.transport.size
        if failure.peer is not None:
            return replace(failure, rank=failure.peer, node=find_only_node(entry.run, size, failure.peer))
        return locate_failure(failure, entry.run, size)


@contextmanager
def join_ranks(plan: Plan) -> Iterator[TorchrunExecutor]:
    """Joins the other ranks, which must have the same plan."""
    devices = dict.fromkeys(run.trainer["params"].get("device", "cpu") for run in plan.runs)
    with ExitStack() as stack:
        try:
            job = stack.enter_context(join_torchrun(*devices))
        except ValueError as error:
            raise ConfigError([str(error)]) from error
        executor = TorchrunExecutor(job)
        require_same_runs(executor.world, plan.runs)
        yield executor


@contextmanager
def announce_runs(plan: Plan, executor: TorchrunExecutor | None) -> Iterator[list[Decision]]:
    """Yields a list for the decisions. The other ranks, if any, then get its pending runs, or learn of an error."""
    decisions: list[Decision] = []
    answer = None
    try:
        yield decisions
        if executor is not None:
            cells = {digest_cell(run.key_fields): index for index, run in enumerate(plan.runs)}
            indices = {run.key: index for index, run in enumerate(plan.runs)}
            answer = []
            for entry in list_pending(decisions):
                # A cell of an earlier revision is trained again with its stored seeds, which the plan may lack.
                index = indices.get(entry.run.key, cells[digest_cell(entry.run.key_fields)])
                answer.append([index, entry.run.seed, str(entry.directory.resolve())])
    finally:
        if executor is not None:
            executor.agree(answer)


def follow_rank_0(plan: Plan, executor: TorchrunExecutor) -> None:
    """Executes the runs that rank 0 names."""
    answer = executor.agree(None)
    if answer is None:
        raise ConfigError([])
    pending = [RunEntry(_move_to_seed(plan.runs[index], seed), Path(directory)) for index, seed, directory in answer]
    executor.execute(pending, FailurePrinter(Console(stderr=True)))


def _move_to_seed(run: RunSpec, seed: int) -> RunSpec:
    return run if run.seed == seed else replace(run, seed=seed)
