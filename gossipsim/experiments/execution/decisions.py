"""Decides for each run of an experiment whether it must be trained, prepares it, and says why.

    keep     the experiment has its result
    copy     another experiment has its result
    resume   it has a checkpoint, here or in another experiment
    extend   a shorter run has a checkpoint
    train    it starts from step 0

The first action that applies is taken. Other experiments are searched only with `resume`. Commands, scripts, torchrun
and Slurm all call :func:`decide`, which writes nothing.

:func:`prepare_runs` acts on the decisions before any run is trained, and tells the user their reasons.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from gossipsim.experiments.builder.inputs import list_changed_values
from gossipsim.experiments.execution.choice import (
    describe_other_unfinished,
    describe_refusal,
    describe_unused_work,
    list_experiments,
)
from gossipsim.experiments.execution.continuation import Continuation, ShorterRuns, read_other_lengths
from gossipsim.experiments.execution.experiment import Experiment
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.execution.rank_by import explain_new_ranking
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.stored_work import StoredWork, Work
from gossipsim.results.files import run_to_experiment
from gossipsim.results.manifest import RUN_RECORD, SET_ASIDE_FOLDER
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_option

Action = Literal["keep", "copy", "resume", "extend", "train"]
Refused = Literal["shorter run", "other experiment"]

MAX_LISTED = 10
"""Maximum number of runs or variables that are listed one by one."""


@dataclass(frozen=True)
class Decision:
    """The action chosen for a run, and the reason.

    Attributes:
        work: The result or checkpoint that the run takes. It is copied if it lies in another experiment.
        stale: Why the result or checkpoint in the run's own directory is set aside, or None.
        refused: For "train", the other stored work that cannot be used for this `reason`, if there is any.
        turn: Execution order. Lower numbers run first, and ties keep the order of the plan.
    """

    entry: RunEntry
    action: Action
    reason: str
    work: Work | None = None
    stale: str | None = None
    refused: Refused | None = None
    turn: int = 0


def decide(experiment: Experiment, *, resume: bool = False) -> list[Decision]:
    """A decision for each run, in the order of its entries."""
    plan = experiment.plan
    searches_others = resume and not plan.runs[0].faults  # injected faults are not in the key, and need training
    search = StoredWork(plan, list_experiments(plan) if searches_others else [])
    stale = experiment.find_stale_work(search)
    found = experiment.find_best_work(search)
    attempted = plan.study.attempted if plan.study else frozenset()

    decisions = {}
    for entry in experiment.entries:
        if entry not in stale and entry.run.key in attempted and entry.status() != "missing":
            # Only the next launch retries a failed run.
            decisions[entry] = Decision(entry, "keep", "an earlier stage has executed it")
        elif experiment.restarts:
            decisions[entry] = Decision(entry, "train", stale.get(entry, "all runs start again"))
        elif entry in found:
            decisions[entry] = _take_work(entry, found[entry])

    undecided = [entry for entry in experiment.entries if entry not in decisions]
    others = read_other_lengths([entry.run for entry in undecided], search, experiment.directory)
    shorter_runs = ShorterRuns([*experiment.stored_runs, *others])
    for entry in undecided:
        decisions[entry] = _start_run(entry, shorter_runs.of(entry.run), stale.get(entry), search)
    return [replace(decisions[entry], stale=stale.get(entry)) for entry in experiment.entries]


def _take_work(entry: RunEntry, work: Work) -> Decision:
    is_own = work.directory == entry.directory
    if work.is_result:
        if is_own:
            return Decision(entry, "keep", "it has a result", work)
        return Decision(entry, "copy", f"{work.experiment} has its result", work)
    return Decision(entry, "resume", "it has a checkpoint" if is_own else f"{work.experiment} has its checkpoint", work)


def _start_run(entry: RunEntry, shorter: Continuation, stale: str | None, search: StoredWork) -> Decision:
    """The decision on a run that has no usable result or checkpoint."""
    if shorter.directories:
        reason = f"{run_to_experiment(shorter.directories[0])} has a shorter run"
        return Decision(replace(entry, shorter=shorter.directories), "extend", reason)
    if stale is not None:
        return Decision(entry, "train", stale)
    if entry.run in search.refusals:
        return Decision(entry, "train", describe_refusal(*search.refusals[entry.run]), refused="other experiment")
    if shorter.refusal is not None:
        return Decision(entry, "train", shorter.refusal, refused="shorter run")
    return Decision(entry, "train", "it has no result")


def put_failures_first(decisions: Sequence[Decision]) -> list[Decision]:
    """The same decisions, with failed runs scheduled first."""
    return [replace(decision, turn=-1) if decision.entry.status() == "failed" else decision for decision in decisions]


def put_errors_last(decisions: Sequence[Decision]) -> list[Decision]:
    """The same decisions, with runs that raised an error scheduled last, since an error ends a torchrun job.

    The run with the most recent error goes last of all, so restarts try each of these runs.
    """
    pending = list_pending(decisions)
    raised = [entry for entry in pending if entry.has_raised()]
    raised.sort(key=lambda entry: (entry.directory / RUN_RECORD).stat().st_mtime_ns)
    # The other seeds of a broken cell usually have the same error, and each would cost a restart.
    broken_cells = {entry.directory.parent for entry in raised}
    turns = {entry: 1 for entry in pending if entry.directory.parent in broken_cells}
    turns |= {entry: turn for turn, entry in enumerate(raised, start=2)}
    return [replace(decision, turn=turns.get(decision.entry, 0)) for decision in decisions]


def list_pending(decisions: Sequence[Decision]) -> list[RunEntry]:
    """The runs to execute, in order."""
    ordered = sorted(decisions, key=lambda decision: decision.turn)
    return [decision.entry for decision in ordered if decision.action not in ("keep", "copy")]


def prepare_runs(
    experiment: Experiment, module_texts: dict[Path, bytes], *, resume: bool = False
) -> tuple[list[Decision], list[str]]:
    """Decides on the runs of an open experiment, and does all but their training. Also returns the warnings.

    Args:
        module_texts: See :func:`~gossipsim.experiments.execution.code_folder.store_code`.
    """
    decisions = decide(experiment, resume=resume)
    stale = _collect_stale_runs(experiment, decisions)
    warnings = warn_about_decisions(experiment, decisions)
    warnings += explain_new_ranking(experiment.plan, experiment.key, experiment.directory)
    experiment.set_aside(list(stale))
    experiment.write_description(module_texts=module_texts)
    experiment.take_work({decision.entry: decision.work for decision in decisions if decision.work})
    if experiment.restarts:
        for entry in list_pending(decisions):
            entry.checkpoints.clear()
    return decisions, warnings


def _collect_stale_runs(experiment: Experiment, decisions: Sequence[Decision]) -> dict[Path, str]:
    """The directories whose work must not count, with the reason."""
    planned = {decision.entry.directory: decision.stale for decision in decisions if decision.stale}
    return planned | experiment.stale_others


def warn_about_decisions(experiment: Experiment, decisions: Sequence[Decision]) -> list[str]:
    """Warnings about stored work that is set aside or passed over, or that resumes without a part of its state."""
    stale = _collect_stale_runs(experiment, decisions)
    texts = [f"{directory}: {reason}; its files move to {SET_ASIDE_FOLDER}" for directory, reason in stale.items()]
    if len(texts) > MAX_LISTED:
        texts[MAX_LISTED:] = [f"the files of {len(texts) - MAX_LISTED} more runs move to {SET_ASIDE_FOLDER}"]
    for reason, count in Counter(d.reason for d in decisions if d.refused == "shorter run").items():
        subject = "1 run starts" if count == 1 else f"{count} runs start"
        texts.append(f"{subject} from step 0 instead of continuing shorter ones: {reason}")
    lines: list[str] = [WarningText("repeated-run", text) for text in texts]

    resumed = [work.directory for work in _list_used_work(decisions) if not work.is_result]
    if changed := sorted({name for directory in resumed for name in list_changed_values(directory)}):
        lines.append(
            WarningText(
                "incomplete-checkpoint",
                f"training has changed {', '.join(changed[:MAX_LISTED])}, which checkpoints omit; if the result "
                "depends on it, keep it in an attribute, and train again",
            )
        )
    return lines


def describe_stored_work(experiment: Experiment, decisions: Sequence[Decision], options: Options) -> list[str]:
    """A line about the stored work that the runs use, and one about the work that they leave unused."""
    used = describe_used_work(_list_used_work(decisions), len(decisions), options)
    runs = [decision.entry.run for decision in decisions if decision.action == "train"]
    if not runs or experiment.restarts:
        unused = None
    elif options.resume:  # one edit usually explains all refusals
        refusals = [decision.reason for decision in decisions if decision.refused == "other experiment"]
        unused = refusals[0] if refusals else describe_other_unfinished(experiment)
    elif experiment.plan.first_stage is not experiment.plan:  # the first stage of the study has had this line
        unused = None
    else:
        unused = describe_unused_work(experiment, runs, options)
    return [line for line in (used, unused) if line]


def describe_used_work(works: Sequence[Work], total: int, options: Options) -> str | None:
    """Names the experiments whose results and checkpoints some of `total` runs take, and what the user vouches for."""
    if not works:
        return None
    results = [work for work in works if work.is_result]
    checkpoints = [work for work in works if not work.is_result]
    parts = []
    if results:
        untracked = ", which are not tracked" if options.track else ""
        parts.append(f"reusing {len(results)} of {total} runs: results of {_name_experiments(results)}{untracked}")
    if any(work.run.trainer["params"].get("callbacks") for work in results):
        parts.append("their callbacks were not called")
    if checkpoints:
        parts.append(f"resuming {len(checkpoints)} of {total} runs: checkpoints of {_name_experiments(checkpoints)}")
    unchecked = "other files, environment variables and packages are not compared"
    return "; ".join([*parts, f"{unchecked}, so use {spell_option('new', True)} if they have changed"])


def _list_used_work(decisions: Sequence[Decision]) -> list[Work]:
    return [decision.work for decision in decisions if decision.work]


def _name_experiments(works: Sequence[Work]) -> str:
    return ", ".join(dict.fromkeys(str(work.experiment) for work in works))
