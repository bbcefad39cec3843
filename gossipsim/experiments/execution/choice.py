"""Chooses the experiment that a start continues, and names the stored work that it leaves unused.

A call trains. It continues an experiment only in these cases:

    exp_id     the user has named it
    restart    an earlier attempt of the same job has used it
    resume     it has the same runs, and the most of their best work
    unasked    it is unfinished, and the keys and the source of gossipsim prove that nothing has changed
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path

from gossipsim.experiments.builder.inputs import has_complete_key
from gossipsim.experiments.execution.environment import digest_source
from gossipsim.experiments.execution.experiment import Experiment
from gossipsim.experiments.execution.jobs import Job
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.execution.stored_work import StoredWork, Work, explain_unusable_revision
from gossipsim.results.existing import compute_plan_key, read_configurations, read_run_directories
from gossipsim.results.files import find_experiments, read_experiment_number
from gossipsim.results.lock import UNFINISHED, is_locked
from gossipsim.results.manifest import has_manifest
from gossipsim.spec.config import ConfigError, Plan, RunSpec
from gossipsim.trainers.checkpoints import CheckpointFolder
from gossipsim.utils.spelling import get_spelling, spell_option

CREATES_NAMED_EXPERIMENT = ContextVar("creates_named_experiment", default=False)
"""Whether `exp_id` may name a new experiment, as in gossip-fw-bench. Otherwise, a typo is refused."""


def follow_restart(plan: Plan, options: Options, job: Job) -> Options:
    """The options with which a restarted job continues its own experiment of a plan. Unchanged if it has none."""
    if not job.is_restarted:
        return options
    experiments = reversed(list_same_plan(plan))
    own = job.find_own(path for path in experiments if options.exp_id in (None, read_experiment_number(path)))
    if own is None:
        return options
    return replace(options, exp_id=read_experiment_number(own), new=False, skip_existing=True)


def list_same_plan(plan: Plan) -> list[Path]:
    """The experiments that have run a plan, newest first."""
    key = compute_plan_key(plan)
    return [path for path in list_experiments(plan) if key in read_configurations(path)]


def list_experiments(plan: Plan) -> list[Path]:
    """The experiments with the name of a plan, newest first."""
    return find_experiments(Path(plan.workflow))[::-1]


def choose_experiment(plan: Plan, options: Options) -> Path | None:
    """The directory of the experiment to continue, or None to start a new one.

    Raises:
        ConfigError: if `exp_id` does not exist.
    """
    if options.exp_id is not None:
        return _find_numbered(Path(plan.workflow), options.exp_id)
    if options.new:
        return None
    # Debugging and submitting again are requests to continue, whatever code the runs have.
    is_requested = options.resume or options.debug or options.submits_jobs
    if not is_requested and not all(map(has_complete_key, plan.runs)):
        return None
    candidates = [path for path in list_same_plan(plan) if not (options.debug and is_locked(path))]
    if options.resume and not plan.runs[0].faults:  # a finished experiment would skip the injected faults
        return _choose_furthest(plan, candidates)

    may_rebuild = options.owns_process and not options.debug
    search = StoredWork(plan, list_experiments(plan))
    for directory in candidates:
        if not may_rebuild and not _is_unfinished(directory):
            continue
        experiment = Experiment(plan, directory)
        if experiment.is_finished():
            if may_rebuild and experiment.has_other_views() and _is_proven_equal(experiment):
                return directory
            may_rebuild = False  # only for the newest one
        elif (is_requested or _is_proven_equal(experiment)) and not experiment.has_stale_work(search):
            return directory
    return None


def _find_numbered(workflow: Path, exp_id: int) -> Path | None:
    existing = find_experiments(workflow)
    directory = workflow / f"exp_{exp_id:04d}"
    if directory in existing:
        return directory
    if CREATES_NAMED_EXPERIMENT.get():
        return None
    names = ", ".join(path.name for path in existing) or "none"
    raise ConfigError([f"--exp-id {exp_id}: {directory} does not exist (existing experiments: {names})"])


def _choose_furthest(plan: Plan, candidates: Sequence[Path]) -> Path | None:
    """The candidate that has the best work of the most runs. The newest one wins a tie."""
    if not candidates:
        return None
    search = StoredWork(plan, list_experiments(plan))
    best = search.find(plan.runs)
    counts = {}
    for directory in candidates:
        experiment = Experiment(plan, directory)
        if experiment.has_stale_work(search):
            continue
        ranks = {work.run.key: work.rank for work in experiment.work.values()}
        counts[directory] = sum(ranks.get(run.key) == work.rank for run, work in best.items())
        if counts[directory] == len(best):
            break
    return max(counts, key=counts.__getitem__, default=None)


def _is_proven_equal(experiment: Experiment) -> bool:
    """Whether nothing can have changed since the runs of an experiment began."""
    if not all(map(has_complete_key, experiment.plan.runs)):
        return False
    return all(work.record.source == digest_source() for work in experiment.work.values())


def _is_unfinished(experiment: Path) -> bool:
    """Whether an experiment was cut short, or lacks a result. It reads no run."""
    return (experiment / UNFINISHED).exists() or not all(map(has_manifest, read_run_directories(experiment).values()))


def describe_unused_work(experiment: Experiment, runs: Sequence[RunSpec], options: Options) -> str | None:
    """A line about the work of other experiments that a start without `resume` leaves unused, or None.

    Args:
        runs: The runs that start from step 0.
    """
    others = [path for path in list_experiments(experiment.plan) if path != experiment.directory]
    if _has_unfinished_work(runs, others):
        search = StoredWork(experiment.plan, others)
        unfinished = [work for work in search.find(runs).values() if _is_unfinished(work.experiment)]
        if unfinished:
            source = max(unfinished, key=lambda work: work.rank).experiment
            return f"{source} is unfinished, and stays unused; {_advise_on_resume(source, experiment, options)}"
        for work, reason in search.refusals.values():
            if _is_unfinished(work.experiment):
                return describe_refusal(work, reason)
    if options.owns_process and not options.new and (suggestion := _suggest_results(runs, others)):
        return suggestion
    return describe_other_unfinished(experiment)


def describe_refusal(work: Work, reason: str) -> str:
    kept = "results" if work.is_result else "checkpoints"
    return f"training again instead of using {work.experiment}: {reason}; its {kept} are kept"


def describe_other_unfinished(experiment: Experiment) -> str | None:
    """A line if the experiment before a new one is unfinished, but has none of its runs. Older ones had their line."""
    previous = [path for path in list_experiments(experiment.plan) if path != experiment.directory][:1]
    if experiment.stored_runs or not previous or not _is_unfinished(previous[0]) or is_locked(previous[0]):
        return None
    directories = read_run_directories(previous[0])
    if any(run.key in directories for run in experiment.plan.runs):
        return None
    if not any(has_manifest(path) or CheckpointFolder(path, key).names() for key, path in directories.items()):
        return None
    remedy = f"to continue it, repeat its {'command' if get_spelling().has_flags else 'call'} unchanged"
    resume = spell_option("resume", True)
    return f"{previous[0]} is unfinished, but has other settings, code or data; {remedy}, with {resume}"


def _has_unfinished_work(runs: Sequence[RunSpec], experiments: Sequence[Path]) -> bool:
    """Whether an unfinished experiment lists a run that no later, finished one has."""
    keys = {run.key for run in runs}
    for experiment in experiments:
        if not keys:
            break
        listed = keys.intersection(read_run_directories(experiment))
        if listed and _is_unfinished(experiment):
            return True
        keys -= listed
    return False


def _advise_on_resume(source: Path, experiment: Experiment, options: Options) -> str:
    if not options.new:
        return f"to continue it, add {spell_option('resume', True)}"
    if get_spelling().has_flags:
        return f"to continue it, replace --new by --exp-id {read_experiment_number(source)}"
    return f"to continue it, delete {experiment.directory}, and replace new=True by resume=True"


def _suggest_results(runs: Sequence[RunSpec], experiments: Sequence[Path]) -> str | None:
    """Names the newest experiment with results of these runs. Their records are not compared."""
    for experiment in experiments:
        directories = read_run_directories(experiment)
        stored = filter(None, (Work.read(run, directories[run.key]) for run in runs if run.key in directories))
        results = [work for work in stored if work.is_result]
        if count := sum(not explain_unusable_revision(work.run, work.directory, work.record) for work in results):
            share = "all" if count == len(runs) else f"{count} of"
            resume = spell_option("resume", True)
            return f"{experiment} already has results of {share} these runs; to use them, add {resume}"
    return None
