"""Executes runs on this machine: in this process, or on forked ranks.

Forked ranks are reused for the next run with the same number of ranks.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

from gossipsim.experiments.builder.cache import list_cached
from gossipsim.experiments.builder.inspection import find_callback_handle
from gossipsim.experiments.builder.tasks import load_task, task_key
from gossipsim.experiments.builder.user_files import find_user_files, flush_files, keep_lines
from gossipsim.experiments.execution.executor import (
    FindMore,
    Observer,
    begin_run,
    end_run,
    forward_message,
    locate_failure,
    mark_interrupted,
    simulate_run,
)
from gossipsim.experiments.execution.forked_errors import pack_exception, send_warnings, show_warning, unpack_exception
from gossipsim.experiments.execution.post_mortem import PostMortem
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.mixing.kernel import compile_kernels
from gossipsim.spec.config import Issue, RunSpec
from gossipsim.spec.given import is_instance
from gossipsim.utils.containers import group_by
from gossipsim.utils.limits import count_cores
from gossipsim.utils.thread_binding import limit_to_bound_threads
from gossipsim.world.failure import Failure
from gossipsim.world.gpus import can_fork, is_gpu, list_gpus, require_gpus, resolve_device
from gossipsim.world.launcher import Emit, Ranks, wait_for_ranks
from gossipsim.world.processes import raise_on_exit, single_thread_mode
from gossipsim.world.rendezvous import describe_local_route
from gossipsim.world.stopping import StopRequest, defer_signals, stop_on_interrupt
from gossipsim.world.transport import SingleProcessTransport, Transport, find_environment_problems


@dataclass(frozen=True)
class LocalExecutor:
    """Executes runs on this machine.

    Args:
        processes: Ranks per run: a number, "nodes" (one per node) or "auto" (min(nodes, cores or GPUs / jobs)).
        jobs: Concurrent runs: a number, or "auto" (as many as there are cores or GPUs for their ranks). If `processes`
            is "auto", too, each run has one rank.
        in_process: Whether runs with one rank are executed in this process if `jobs` is 1, so that `breakpoint()`
            works. If this process cannot fork, it executes all runs itself. Otherwise, GPU runs are always forked.
        raises: Whether the first failed run raises its exception, once it is recorded. Runs in progress are then ended.
        cores: Number of cores available to "auto", one per thread. None: all cores that this process may use.
        post_mortem: The debugger for runs that fail in this process.
    """

    processes: int | str = "auto"
    jobs: int | str = 1
    in_process: bool = True
    raises: bool = False
    cores: int | None = None
    post_mortem: PostMortem | None = None

    def _can_fork(self, run: RunSpec) -> bool:
        """Whether new ranks could execute a run. A cluster job starts as a new process, which can always fork."""
        return not find_fork_problem(run) and (not self.in_process or can_fork())

    def count(self, run: RunSpec) -> int:
        """Number of ranks of a run."""
        return 1 if self.runs_in_process(run) else self._count_forked(run)

    def describe_route(self, run: RunSpec) -> str:
        """The transport and the device of a run, such as "gloo, cpu"."""
        return describe_local_route(self.count(run), _choose_device(run))

    def _count_forked(self, run: RunSpec) -> int:
        nodes: int = run.network["nodes"]
        if self.processes == "nodes":
            return nodes
        if self.processes != "auto":
            return int(self.processes)
        if self.jobs == "auto":
            return 1
        return max(1, min(nodes, self._count_processors(run) // (int(self.jobs) * count_rank_processors(run))))

    def device_problems(self, runs: list[RunSpec]) -> list[Issue]:
        """Errors about missing GPUs, and about environment variables that set the transport."""
        problems = dict.fromkeys(Issue((), message) for message in find_environment_problems())
        by_layout = {(_choose_device(run), run.network["nodes"]): run for run in reversed(runs)}
        for run in reversed(by_layout.values()):
            is_open = self.processes == "auto" or find_fork_problem(run)
            try:
                require_gpus(_choose_device(run), 1 if is_open else self._count_forked(run))
            except ValueError as error:
                problems[run.origins.locate(Issue.at("trainer.params.device", str(error)))] = None
        return list(problems)

    def count_requested(self, runs: list[RunSpec]) -> int:
        """The largest number of processes that the options explicitly request for these runs. "auto" counts as 1."""
        jobs = 1 if self.jobs == "auto" else int(self.jobs)
        ranks = [1 if self.processes == "auto" else self._count_forked(run) for run in runs]
        return max((jobs * count for count in ranks), default=1)

    def runs_in_process(self, run: RunSpec) -> bool:
        """Whether a run is executed in this process."""
        is_alone = self.in_process and self.jobs == 1 and self._count_forked(run) == 1
        return (is_alone and not uses_gpu(run)) or not self._can_fork(run)

    def together(self, entries: list[RunEntry]) -> list[RunEntry]:
        """Groups the runs that can share ranks, and within each group, the runs with the same data."""
        by_ranks = group_by(entries, lambda entry: (self.count(entry.run), _choose_device(entry.run)))
        by_data = [group_by(same_ranks, lambda entry: task_key(entry.run)) for same_ranks in by_ranks.values()]
        return [entry for groups in by_data for same_data in groups.values() for entry in same_data]

    def execute(self, entries: list[RunEntry], observer: Observer, find_more: FindMore | None = None) -> None:
        """Executes runs. A failed run is recorded, and the others continue unless the executor `raises`.

        After Ctrl-C, running runs save a checkpoint and stop after a round that their ranks agree on. A second Ctrl-C,
        or a timeout, ends them at once.

        Raises:
            KeyboardInterrupt: after marking the running runs as interrupted.
        """
        # Runs in this process come last, since it may be unable to fork after them.
        queue = deque(sorted(self.together(entries), key=lambda entry: self.runs_in_process(entry.run)))
        with (
            single_thread_mode(),
            stop_on_interrupt() as request,
            _RankPool(list(queue), observer, request, raises=self.raises) as pool,
        ):
            while (queue and not request.made) or pool.active:
                while queue and not request.made and self._has_capacity(pool, queue[0].run):
                    entry = queue.popleft()
                    if self.runs_in_process(entry.run):
                        pool.stop_idle()
                        _run_in_process(entry, observer, request, self.post_mortem, raises=self.raises)
                    else:
                        pool.begin(entry, self.count(entry.run))
                if not queue:
                    pool.stop_idle()
                if find_more and not (queue or request.made) and self._has_idle_cores(pool):
                    queue += self.together(find_more([group.entry for group in pool.active]))
                    pool.add_entries(queue)
                if request.made:
                    pool.ask_to_stop()
                if pool.active:
                    pool.poll()
        if request.made:
            raise KeyboardInterrupt

    def _has_idle_cores(self, pool: _RankPool) -> bool:
        """Whether runs are in progress, and another one like them could start."""
        return bool(pool.active) and self._has_capacity(pool, pool.active[0].entry.run)

    def _has_capacity(self, pool: _RankPool, run: RunSpec) -> bool:
        if self.jobs != "auto":
            return len(pool.active) < int(self.jobs)
        busy = sum(group.ranks.size * count_rank_processors(group.entry.run) for group in pool.active)
        return not pool.active or busy + self.count(run) * count_rank_processors(run) <= self._count_processors(run)

    def _count_processors(self, run: RunSpec) -> int:
        """Number of cores or GPUs available for the ranks of a run."""
        device = _choose_device(run)
        if is_gpu(device):
            return len(list_gpus(device))
        return limit_to_bound_threads(self.cores or self._all_cores, run.threads)

    @cached_property
    def _all_cores(self) -> int:
        return count_cores()


def find_fork_problem(run: RunSpec) -> str | None:
    """Why a run must stay in this process; None if forked processes can execute it."""
    if handle := find_callback_handle(run):
        return f"a callback holds a {handle}, which only works in this process"
    return run.fork_problem


def _choose_device(run: RunSpec) -> str:
    return resolve_device(str(run.trainer["params"].get("device", "cpu")))


def uses_gpu(run: RunSpec) -> bool:
    return is_gpu(_choose_device(run))


def count_rank_processors(run: RunSpec) -> int:
    """The processors that each rank of a run occupies: a GPU, or a core per thread."""
    return 1 if uses_gpu(run) else run.threads


def count_required_gpus(run: RunSpec, processes: int | str) -> int:
    """The minimum number of GPUs on which a run can start."""
    device = str(run.trainer["params"].get("device", "cpu"))
    if device != "cuda":
        return list_gpus(device)[0] + 1 if is_gpu(device) else 0
    return 1 if processes == "auto" else LocalExecutor(processes, in_process=False).count(run)


@dataclass(eq=False)
class _RankGroup:
    """A group of forked ranks and their current run.

    Attributes:
        known_entries: The number of entries that the pool had when the ranks were forked.
    """

    ranks: Ranks
    device: str
    gpus: list[int]
    data: frozenset[str]
    known_entries: int
    entry: RunEntry
    status: str = ""
    asked_to_stop: bool = False
    stopping: bool = False
    exceptions: dict[int | None, dict[str, Any]] = field(default_factory=dict)  # by rank
    shown_warnings: list[dict[str, Any]] = field(default_factory=list)

    def forward_messages(self, observer: Observer) -> bool:
        """Forwards the messages of the ranks. Returns whether their run is still in progress."""
        for message in self.ranks.poll():
            if "status" in message:
                self.status = message["status"]
            elif "stopping" in message:
                self.stopping = True
            elif "python_warning" in message:
                if message not in self.shown_warnings:  # each rank sends it
                    self.shown_warnings.append(message)
                    show_warning(message["python_warning"])
            elif "exception" in message:
                self.exceptions[message["rank"]] = message["exception"]
            else:
                forward_message(observer, self.entry, message)
        return self.ranks.busy


class _RankPool:
    """Groups of forked ranks that are reused from run to run. Leaving the context ends all of them.

    Ranks inherit the entries and the data that this process had loaded when they were forked. If the next run needs
    other data, they are replaced by new ranks, so that data is loaded once and not once per rank.
    """

    def __init__(self, entries: list[RunEntry], observer: Observer, request: StopRequest, *, raises: bool) -> None:
        self._raises = raises
        self.active: list[_RankGroup] = []
        self._idle: list[_RankGroup] = []
        self._entries, self._observer, self._request = entries, observer, request
        self._indices = {id(entry): index for index, entry in enumerate(entries)}

    def __enter__(self) -> _RankPool:
        return self

    def __exit__(self, *_: object) -> None:
        with defer_signals():
            for group in self.active:
                group.ranks.stop()
                mark_interrupted(group.entry)
            self.stop_idle()

    def add_entries(self, entries: Iterable[RunEntry]) -> None:
        """Adds runs, which only new ranks can execute."""
        for entry in entries:
            self._indices[id(entry)] = len(self._entries)
            self._entries.append(entry)

    def begin(self, entry: RunEntry, size: int) -> None:
        """Starts a run on idle ranks or new ones. A run that cannot be started is marked as failed."""
        try:
            self._observer.started(entry)
            begin_run(entry, self._observer)
            load_task(entry.run)  # once here, shared by the ranks
            with defer_signals():
                group = self._acquire_group(entry, size)
                group.ranks.begin(self._indices[id(entry)])
                self.active.append(group)
        except Exception as error:
            end_run(entry, self._observer, "failed", Failure.of(error))
            if self._raises:
                raise
        except BaseException:
            mark_interrupted(entry)
            raise

    def ask_to_stop(self) -> None:
        """Asks all ranks to stop. The timeout is suspended once all ranks have begun stopping."""
        for group in self.active:
            if not group.asked_to_stop:
                group.ranks.ask_to_stop()
                group.asked_to_stop = True
        if all(group.stopping for group in self.active):
            self._request.grant()

    def poll(self) -> None:
        """Waits up to 0.1 s for messages and forwards them. Finishes ended runs."""
        wait_for_ranks([group.ranks for group in self.active], timeout=0.1)
        for group in list(self.active):
            if group.forward_messages(self._observer):
                continue
            with defer_signals():
                failure = group.ranks.failure and locate_failure(group.ranks.failure, group.entry.run, group.ranks.size)
                self.active.remove(group)
                if failure is None:
                    self._idle.append(group)
                end_run(group.entry, self._observer, "failed" if failure else group.status, failure)
            if failure is not None and self._raises:
                raise unpack_exception(group.exceptions.get(failure.rank), failure)

    def stop_idle(self) -> None:
        """Ends the idle ranks."""
        while self._idle:
            self._idle.pop().ranks.stop()

    def _acquire_group(self, entry: RunEntry, size: int) -> _RankGroup:
        """Returns ranks for a run. Unsuitable idle ranks are stopped, since runs that share ranks are adjacent."""
        device = _choose_device(entry.run)
        data = task_key(entry.run)
        while self._idle:
            idle = self._idle.pop()
            knows_run = data in idle.data and self._indices[id(entry)] < idle.known_entries
            if (idle.ranks.size, idle.device) == (size, device) and knows_run and idle.ranks.alive():
                return _RankGroup(idle.ranks, device, idle.gpus, idle.data, idle.known_entries, entry)
            idle.ranks.stop()
        compile_kernels(entry.run.trainer.get("params", {}).get("dtype"))
        gpu_load = Counter(gpu for group in self.active for gpu in group.gpus)
        gpus = sorted(list_gpus(device), key=lambda gpu: gpu_load[gpu])[:size]
        files = find_user_files([known.run for known in self._entries])
        flush_files(files or ())
        ranks = Ranks(size, partial(self._execute_on_rank, files), device=device, gpus=gpus)
        return _RankGroup(ranks, device, gpus, list_cached("task"), len(self._entries), entry)

    def _execute_on_rank(self, files: list[Any] | None, transport: Transport, emit: Emit, index: int) -> None:
        """Executed by each rank: the run at `index` of the entries."""
        entry = self._entries[index]
        try:
            with send_warnings(emit), nullcontext() if files is None else keep_lines(files):
                status = simulate_run(entry.run, entry.directory, transport, emit)
        except Exception as error:
            if self._raises:
                emit({"exception": pack_exception(error), "rank": transport.rank})
            raise
        if transport.rank == 0:
            emit({"status": status})


def _run_in_process(
    entry: RunEntry, observer: Observer, request: StopRequest, post_mortem: PostMortem | None, *, raises: bool
) -> None:
    """Executes a run in this process, which hosts all nodes."""

    def handle_message(message: dict[str, Any]) -> None:
        if "stopping" in message:
            request.grant()
        else:
            forward_message(observer, entry, message)

    try:
        observer.started(entry)
        begin_run(entry, observer)
        with raise_on_exit(), nullcontext() if post_mortem is None else post_mortem.watch_run(entry.title):
            transport = SingleProcessTransport(_choose_device(entry.run))
            status = simulate_run(entry.run, entry.directory, transport, handle_message)
    except (Exception, SystemExit) as error:
        if is_instance(error, "optuna", "TrialPruned"):  # a request to end the call, not a failure
            mark_interrupted(entry)
            raise
        end_run(entry, observer, "failed", locate_failure(Failure.of(error, rank=0), entry.run, 1))
        if post_mortem is not None:
            post_mortem.inspect_run(error, entry.title)
        if raises:
            raise
    except BaseException:
        mark_interrupted(entry)
        raise
    else:
        end_run(entry, observer, status)
