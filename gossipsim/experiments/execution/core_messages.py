"""Messages about runs that have more threads than cores, or that leave cores idle."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any

from gossipsim.experiments.execution.executor import Observer
from gossipsim.experiments.execution.local import LocalExecutor, find_fork_problem, uses_gpu
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.spec.config import Issue, RunSpec
from gossipsim.trainers.record_schedule import LONG_RUN_SECONDS
from gossipsim.utils.launchers import is_under_torchrun
from gossipsim.utils.limits import count_cores
from gossipsim.utils.spelling import get_spelling, spell_entry, spell_option
from gossipsim.utils.thread_binding import limit_to_bound_threads
from gossipsim.world.failure import Failure
from gossipsim.world.gpus import system_allows_forks
from gossipsim.world.rank_devices import count_local_ranks

PACE_SECONDS = 5.0
"""A run is watched for this long before its length is estimated, since many runs stop early."""


def warn_about_threads(
    runs: Sequence[RunSpec], processes: int | str, jobs: int | str, job_cores: int | None = None
) -> list[Issue]:
    """A warning if runs with several threads have more of them than there are cores.

    Args:
        job_cores: The cores of each Slurm job. None: the runs are executed on this machine.
    """
    threaded = [run for run in runs if run.threads > 1]
    if not threaded:
        return []
    executor = LocalExecutor(processes, jobs if jobs == "auto" else min(int(jobs), len(runs)))

    def count_processes(run: RunSpec) -> int:
        if is_under_torchrun():
            return count_local_ranks()
        return 1 if find_fork_problem(run) else executor.count_requested([run])

    largest = max(threaded, key=lambda run: run.threads * count_processes(run))
    count = count_processes(largest)
    available = job_cores or count_cores()
    cores = job_cores or limit_to_bound_threads(available, largest.threads)
    if largest.threads * count <= cores:
        return []
    demand = f"{largest.threads} threads"
    if count > 1:
        demand += f" in each of {count} processes"
    remedy = "use fewer" if job_cores is None else f"use fewer, or --cpus {largest.threads * count}"
    if cores < available:
        remedy = "set OMP_PROC_BIND=false, since OpenMP binds the threads of all processes to the same cores"
    text = f"{demand} share {cores} core{'s' * (cores > 1)}, which can be many times slower; {remedy}"
    return [largest.origins.locate(Issue.at("trainer.params.threads", text, name="slow-execution"))]


class IdleCores(Observer):
    """Gives a note if a long run on this machine leaves at least half of the cores idle."""

    def __init__(self, executor: LocalExecutor, pending: Sequence[RunEntry], note: Callable[[str], None]) -> None:
        self._executor = executor
        self._has_many_runs = len(pending) > 1
        self._note = note
        self._ranks: dict[RunEntry, int] = {}  # of the runs in progress
        self._peak_cores = 0  # the last runs of a sweep leave cores idle, whatever the settings
        self._first_steps: dict[RunEntry, tuple[int, float]] = {}
        self._is_decided = False

    def dismiss(self) -> None:
        """Gives no note, because the layout has been chosen by measurement."""
        self._is_decided = True

    def started(self, entry: RunEntry) -> None:
        self._first_steps.pop(entry, None)
        self._ranks[entry] = self._executor.count(entry.run)
        busy = sum(ranks * active.run.threads for active, ranks in self._ranks.items())
        self._peak_cores = max(self._peak_cores, busy)

    def ended(self, entry: RunEntry, status: str, failure: Failure | None) -> None:
        self._ranks.pop(entry, None)

    def progressed(self, entry: RunEntry, message: dict[str, Any]) -> None:
        step = message["step"]
        if self._is_decided or not step or message["total"] is None:  # the first step can include compiling
            return
        now = monotonic()
        first_step, start = self._first_steps.setdefault(entry, (step, now))
        if step <= first_step or now - start < PACE_SECONDS:
            return
        seconds = (now - start) * message["total"] / (step - first_step)
        if seconds < LONG_RUN_SECONDS or uses_gpu(entry.run):
            return
        self._is_decided = True
        cores = limit_to_bound_threads(count_cores(), entry.run.threads)
        if 2 * self._peak_cores > cores:
            return
        if remedy := self._advise(entry, cores, uses_threads=message.get("uses_threads", False)):
            self._note(f"training uses {self._peak_cores} of {cores} cores; to use more, try {remedy}")

    def _advise(self, entry: RunEntry, cores: int, *, uses_threads: bool) -> str:
        """Processes come first, because they also divide the time in Python, and keep the bits."""
        run = entry.run
        ranks = self._ranks[entry]
        run_cores = cores // len(self._ranks)
        is_short_of_memory = self._executor.cores is not None
        may_add_processes = system_allows_forks() and not is_short_of_memory and not find_fork_problem(run)
        settings = []
        possible_ranks = min(run.network["nodes"], run_cores // run.threads)
        if may_add_processes and possible_ranks > ranks:
            ranks = possible_ranks
            settings.append(spell_option("processes", ranks))
        if uses_threads and run_cores // ranks > run.threads:
            settings.append(_spell_threads(run_cores // ranks))
        remedies = [" with ".join(settings)] if settings else []
        if may_add_processes and self._has_many_runs and self._executor.jobs == 1:
            remedies.append(spell_option("jobs", "auto"))
        return ", or ".join(remedies)


def _spell_threads(count: int) -> str:
    entry = spell_entry("trainer.params.threads", count)
    return entry if get_spelling().name_argument else f"{entry} in trainer.params"
