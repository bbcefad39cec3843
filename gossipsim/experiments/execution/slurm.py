"""Runs an experiment as Slurm jobs, or as local processes. Each job executes a share of the runs.

submitit writes and submits the jobs. A job that reaches its time limit is requeued and
continues with the runs that have no result yet.
"""

from __future__ import annotations

import io
import math
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from gossipsim.experiments.builder.inputs import note_inputs
from gossipsim.experiments.execution.core_messages import IdleCores
from gossipsim.experiments.execution.decisions import list_pending
from gossipsim.experiments.execution.display import Display
from gossipsim.experiments.execution.executor import ObserverGroup
from gossipsim.experiments.execution.experiment import Experiment
from gossipsim.experiments.execution.header import print_shared_labels
from gossipsim.experiments.execution.local import LocalExecutor
from gossipsim.experiments.execution.progress.snapshot import read_criteria
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.stage import Stage
from gossipsim.experiments.execution.terminal import open_tolerant_stdout, print_plain
from gossipsim.results.files import read_json, write_json
from gossipsim.results.lock import lock_experiment
from gossipsim.results.states import RESULT_STATES
from gossipsim.spec.config import ConfigError
from gossipsim.spec.introspection.own_code import OwnCode, iter_class_paths, list_own_folders
from gossipsim.spec.trust import allow_only
from gossipsim.utils.freed_memory import keep_freed_memory
from gossipsim.utils.import_path import use_import_path
from gossipsim.utils.named_warnings import hide_warnings
from gossipsim.utils.text import format_install_hint

if TYPE_CHECKING:
    from submitit import Job
    from submitit.helpers import DelayedSubmission

SLURM_PARAMETERS = {
    "slurm_setup": ["export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK"],  # since 22.05, srun does not take sbatch's
    "slurm_additional_parameters": {"requeue": True},
}
"""Parameters of all Slurm jobs."""

POLL_SECONDS = 5.0
"""Seconds between polls of the queue."""

SECONDS_TO_APPEAR = 15
"""Maximum delay until a file written on another machine is visible here."""

SECONDS_TO_SUBMIT = 120.0
"""How long a job waits for the process that is still submitting the other jobs."""

MAX_IDLE_RESTARTS = 3
"""Number of restarts after which a job without a saved checkpoint is not requeued; it may have been preempted early."""


def check_cluster(executor: str, folder: Path) -> None:
    """Checks that the jobs of experiments in `folder` can be submitted from this machine.

    Raises:
        ConfigError: if submitit is not installed, there is no Slurm, or it would misread the path.
    """
    if "%" in str(folder.resolve()):
        raise ConfigError([f"Slurm takes the % in {folder.resolve()} for a placeholder; change the name or --workflow"])
    try:
        import submitit
    except ImportError:
        raise ConfigError([f"gossipsim slurm needs submitit: {format_install_hint('submitit')}"]) from None
    if executor == "slurm" and submitit.SlurmExecutor.affinity() < 0:
        raise ConfigError(["--executor slurm: srun was not found on this machine; --executor local needs no cluster"])


def submit_runs(
    stage: Stage,
    experiment: Experiment,
    cluster: Cluster,
    executor: LocalExecutor,
    *,
    job_count: int | None = None,
    runs_per_job: int | None = None,
) -> list[Job[dict[str, int]]]:
    """Submits the pending runs of an open experiment as jobs. Returns submitit's jobs.

    Raises:
        ConfigError: if jobs of an earlier submission are queued or running.
    """
    if active_jobs := cluster.list_active_jobs():
        message = f"jobs {', '.join(active_jobs)} are still queued or running; wait for them, or add --new"
        raise ConfigError([f"{experiment.directory}: {message}"])
    decisions = stage.decide(experiment)

    pending = executor.together(list_pending(decisions))
    directory = experiment.directory.resolve()
    plan = experiment.plan
    paths = [Path(path).resolve() for path in plan.search_paths]
    jobs = []
    for part in split_runs(pending, job_count=job_count, runs_per_job=runs_per_job):
        entries = [entry.resolved() for entry in part]
        jobs.append(SlurmJob(directory, entries, paths, plan.allow, executor, plan.ignore_warnings))
    return cluster.submit(jobs) if jobs else []


def split_runs(entries: Sequence[RunEntry], *, job_count: int | None, runs_per_job: int | None) -> list[list[RunEntry]]:
    """Splits runs evenly into consecutive parts, one per job."""
    if not entries:
        return []
    count = min(len(entries), job_count or math.ceil(len(entries) / (runs_per_job or 1)))
    bounds = [round(k * len(entries) / count) for k in range(count + 1)]
    return [list(entries[a:b]) for a, b in pairwise(bounds)]


@dataclass(frozen=True)
class SlurmJob:
    """The work of one job. It contains the runs, so editing the configuration has no effect on queued jobs."""

    directory: Path
    entries: list[RunEntry]
    search_paths: list[Path]
    allow: tuple[str, ...]
    executor: LocalExecutor
    ignore_warnings: Sequence[str] = ()

    def __call__(self) -> dict[str, int]:
        """Executes the runs that have no result yet. Returns the number of runs per status."""
        keep_freed_memory()
        allow_only(self.allow)
        use_import_path([str(path) for path in self.search_paths])
        self._check_code_unchanged()
        note_inputs(entry.run for entry in self.entries)
        from gossipsim.utils.torch_private import import_compiler

        import_compiler()  # once here, not in every forked rank

        with (
            hide_warnings(self.ignore_warnings),
            _requeue_at_time_limit(self._read_progress),
            lock_experiment(self.directory, shared=True, patience=SECONDS_TO_SUBMIT),
        ):
            pending = [entry for entry in self.entries if not entry.has_result()]
            console = Console(width=160, file=open_tolerant_stdout())
            print_shared_labels(console, self.entries)
            with Display(console, self.entries, pending, *read_criteria(self.directory)) as display:
                idle_cores = IdleCores(self.executor, pending, partial(print_plain, console))
                self.executor.execute(pending, ObserverGroup(display, idle_cores))
        return dict(Counter(entry.status() for entry in self.entries))

    def _check_code_unchanged(self) -> None:
        """Checks that the user's own modules are unchanged since the job was submitted.

        Raises:
            RuntimeError: naming the changed modules.
        """
        for run in (entry.run for entry in self.entries if entry.run.code):
            digests = OwnCode(iter_class_paths([run.resolved(), run.metrics]), list_own_folders()).digests
            if changed := [name for name in sorted({*digests, *run.code}) if digests.get(name) != run.code.get(name)]:
                raise RuntimeError(f"changed since this job was submitted: {', '.join(changed)}; submit it again")

    def checkpoint(self) -> DelayedSubmission:
        """Called by submitit at the time limit. Returns the work to requeue, which is the same."""
        from submitit.helpers import DelayedSubmission

        return DelayedSubmission(self)

    def _read_progress(self) -> list[bool | list[str]]:
        """The progress of all runs on disk: a result, or names of checkpoints."""
        return [entry.status() in RESULT_STATES or entry.checkpoints.names() for entry in self.entries]


@contextmanager
def _requeue_at_time_limit(read_progress: Callable[[], object]) -> Iterator[None]:
    """In this context, Slurm's warning before the time limit stops the runs like Ctrl-C, so that they are saved. Then
    submitit's own signal handler requeues the job.

    Slurm signals every process of a job. Forked ranks ignore the signal; this process tells them when to stop.

    Raises:
        TimeoutError: if nothing was saved, so that another attempt would get no further.
        SystemExit: if the job is cancelled.
    """
    from submitit import JobEnvironment

    warning_signal, parent_pid, received = signal.Signals[f"SIG{JobEnvironment.USR_SIG}"], os.getpid(), list[int]()

    def stop(signum: int, _: object) -> None:
        received.append(signum)
        signal.raise_signal(signal.SIGINT)

    def leave_to_parent() -> None:
        if os.getppid() == parent_pid:
            signal.pthread_sigmask(signal.SIG_BLOCK, (warning_signal, signal.SIGTERM, signal.SIGCONT))

    before = read_progress()
    os.register_at_fork(after_in_child=leave_to_parent)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs of a shell ignore it
    requeue = signal.signal(warning_signal, stop)
    try:
        yield
    except KeyboardInterrupt:
        if not received:
            raise SystemExit("cancelled; run the same `gossipsim slurm` command to resume") from None
    finally:
        signal.signal(warning_signal, requeue)
    if received:
        if read_progress() == before and int(os.environ.get("SLURM_RESTART_COUNT", "0")) >= MAX_IDLE_RESTARTS:
            raise TimeoutError("the job reached its time limit before any run saved a checkpoint; increase --time")
        signal.raise_signal(warning_signal)


class Cluster:
    """The jobs of one experiment. Their IDs are stored in `slurm/jobs.json` of its directory.

    Args:
        kind: "slurm", or "local" for processes of this machine.
        parameters: Parameters for submitit.
    """

    def __init__(self, directory: Path, kind: str, parameters: Mapping[str, Any]) -> None:
        import submitit

        self.folder, self.kind = directory / "slurm", kind
        fixed_options = {f"{kind}_max_num_timeout": sys.maxsize}  # a job without progress ends itself
        self._executor = submitit.AutoExecutor(folder=self.folder, cluster=kind, **fixed_options)
        self._executor.update_parameters(**(SLURM_PARAMETERS if kind == "slurm" else {}), **parameters)

    def list_active_jobs(self) -> list[str]:
        """IDs of jobs of an earlier submission that are still queued or running.

        They are looked up in the queue, as not every cluster has accounting. Local processes lock the experiment
        instead.
        """
        try:
            record = read_json(self.folder / "jobs.json")
        except OSError, ValueError:
            return []
        if record["executor"] != "slurm":
            return []
        # --all includes hidden partitions. By default, squeue lists the jobs in all states but the final ones.
        queue = _run_slurm_command("squeue", "--all", "--noheader", "--array", "--format=%i", f"--user={os.getuid()}")
        waiting = set(record["jobs"] if queue is None else queue.split())
        return [job for job in record["jobs"] if job in waiting]

    def submit(self, slurm_jobs: Sequence[SlurmJob]) -> list[Job[dict[str, int]]]:
        """Submits one job per share, in arrays of the maximum length that Slurm allows. Returns submitit's jobs.

        Raises:
            ConfigError: if Slurm rejects them.
        """
        jobs: list[Job[dict[str, int]]] = []
        max_size = len(slurm_jobs)
        if self.kind == "slurm":
            config = _run_slurm_command("scontrol", "show", "config") or ""
            match = re.search(r"^MaxArraySize\s*=\s*(\d+)", config, re.MULTILINE)
            max_size = max(1, int(match[1])) if match else 1001  # Slurm's default
        for first in range(0, len(slurm_jobs), max_size):
            jobs += self._submit(slurm_jobs[first : first + max_size])
            write_json(self.folder / "jobs.json", {"executor": self.kind, "jobs": [job.job_id for job in jobs]})
        return jobs

    def _submit(self, slurm_jobs: Sequence[SlurmJob]) -> list[Job[dict[str, int]]]:
        from submitit.core.utils import FailedJobError

        try:
            # submitit prints the error, too.
            with _hide_allocation(), redirect_stderr(io.StringIO()), self._executor.batch():
                return [self._executor.submit(job) for job in slurm_jobs]
        except FailedJobError as error:
            message = str(error).splitlines() or ["no reason given"]
            reason = re.sub(r"^sbatch: \w+: (Batch job submission failed: )?", "", message[-1])
            hint = "check --partition, --time, --cpus and --gpus; `sinfo` lists the partitions"
            raise ConfigError([f"Slurm rejected the jobs: {reason}; {hint}"]) from error

    def wait_for_failures(self, jobs: Sequence[Job[dict[str, int]]]) -> Iterator[str]:
        """Waits until all jobs have ended. Yields a line for each job that failed."""
        while self.list_active_jobs():
            time.sleep(POLL_SECONDS)
        for job in jobs:
            if self.kind == "local":
                job.wait()
            if (error := _read_job_error(job)) is not None:
                yield f"job {job.job_id}: {error} (log: {job.paths.stderr})"


@contextmanager
def _hide_allocation() -> Iterator[None]:
    """Hides the variables of the job that submits. The new job's `srun` would take its memory and cores from them."""
    names = [name for name in os.environ if name.startswith("SLURM_") and name != "SLURM_CONF"]
    hidden = {name: os.environ.pop(name) for name in names}
    try:
        yield
    finally:
        os.environ.update(hidden)


def _read_job_error(job: Job[dict[str, int]]) -> str | None:
    """The error that ended a job, or None if it succeeded."""
    from submitit.core.utils import pickle_load

    result = job.paths.result_pickle
    for _ in range(SECONDS_TO_APPEAR):
        if result.exists():
            outcome, message = pickle_load(result)
            return None if outcome == "success" else str(message).strip().splitlines()[-1]
        time.sleep(1)
    return "cancelled, or ended by the system"


def _run_slurm_command(*command: str) -> str | None:
    """Output of a Slurm command, or None if it fails. The user's defaults for squeue would filter its list."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SQUEUE_")}
    process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return None if process.returncode else process.stdout
