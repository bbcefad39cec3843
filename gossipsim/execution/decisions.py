"""Decides for each run of an experiment whether it must be trained, and says why.

    keep     the experiment has its result
    copy     another experiment has its result
    resume   it has a checkpoint
    extend   a shorter run has a checkpoint
    train    it starts from step 0

The first that applies counts. Commands, scripts, torchrun and Slurm all ask :func:`decide`, which writes nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from gossipsim.builder.inputs import list_changed_values
from gossipsim.config import Plan
from gossipsim.execution.changes import explain_changes
from gossipsim.execution.continuation import Continuation, ShorterRuns, find_shorter_elsewhere
from gossipsim.execution.experiment import FRESH, MAX_LISTED, Experiment
from gossipsim.execution.newest import find_newest
from gossipsim.execution.run_entry import RunEntry
from gossipsim.results import has_manifest, run_to_experiment
from gossipsim.results.existing import StoredRun
from gossipsim.results.files import SET_ASIDE_FOLDER

Action = Literal["keep", "copy", "resume", "extend", "train"]
Refused = Literal["result", "checkpoint", "shorter run", "shorter run elsewhere", "earlier training"]


@dataclass(frozen=True)
class Decision:
    """What happens to a run.

    Attributes:
        source: For "copy", the result.
        refused: For "train", the stored work that cannot be used for this `reason`, if there is any.
    """

    entry: RunEntry
    action: Action
    reason: str
    source: StoredRun | None = None
    refused: Refused | None = None


def decide(experiment: Experiment, *, reuse: bool = False, restart: bool = False) -> list[Decision]:
    """A decision for each run, in the order of the plan.

    Args:
        reuse: Whether the other experiments of the workflow are searched.
        restart: Whether the experiment's own results and checkpoints are ignored.
    """
    others = []
    if reuse and not (experiment.directory / FRESH).exists():
        others = experiment.list_others()

    decisions = {entry: _judge_result(experiment.plan, entry, restart=restart) for entry in experiment.entries}

    def list_undecided() -> list[RunEntry]:
        return [entry for entry, decision in decisions.items() if decision is None]

    decisions.update(_find_copies(experiment, list_undecided(), others))
    decisions.update({entry: _judge_checkpoints(entry) for entry in list_undecided()})
    decisions.update(_find_shorter_runs(experiment, list_undecided(), others))
    decisions.update(_find_changes(experiment, list_undecided()))
    return [decision or Decision(entry, "train", "it has no result") for entry, decision in decisions.items()]


def _judge_result(plan: Plan, entry: RunEntry, *, restart: bool) -> Decision | None:
    if plan.study is not None and entry.run.key in plan.study.attempted:  # only the next launch retries a failed run
        return Decision(entry, "keep", "an earlier stage has executed it")
    differences = entry.list_differences()
    if differences:
        return Decision(entry, "train", ", ".join(differences), refused="result")
    if restart:
        return Decision(entry, "train", "all runs start again")
    if differences is None:
        return None
    return Decision(entry, "keep", "it has a result")


def _find_copies(experiment: Experiment, entries: list[RunEntry], others: list[Path]) -> dict[RunEntry, Decision]:
    if not others and experiment.predecessor is not None:
        others = [experiment.predecessor]
    # A result with a damaged run.json is set aside when its run begins, and is never overwritten.
    wanted = {entry.run: entry for entry in entries if not has_manifest(entry.directory)}
    decisions = {}
    for run, stored in find_newest(experiment.plan, experiment.evidence, list(wanted), others).items():
        reason = f"{run_to_experiment(stored.directory)} has its result"
        decisions[wanted[run]] = Decision(wanted[run], "copy", reason, source=stored)
    return decisions


def _judge_checkpoints(entry: RunEntry) -> Decision | None:
    if not entry.checkpoints.names() or not entry.has_progress():
        return None
    if mismatch := entry.explain_mismatch():
        return Decision(entry, "train", mismatch, refused="checkpoint")
    return Decision(entry, "resume", "it has a checkpoint")


def _find_shorter_runs(experiment: Experiment, entries: list[RunEntry], others: list[Path]) -> dict[RunEntry, Decision]:
    fresh = [path for path in others if (path / FRESH).exists()]
    runs = [entry.run for entry in entries]
    in_others = find_shorter_elsewhere(experiment.plan, experiment.evidence, runs, others, fresh)
    in_experiment = ShorterRuns(experiment.stored_runs, experiment.evidence)
    decisions = {}
    for entry in entries:
        here = in_experiment.of(entry.run)
        elsewhere = in_others.get(entry.run, Continuation())
        if shorter := here.directories + elsewhere.directories:
            reason = f"{run_to_experiment(shorter[0])} has a shorter run"
            decisions[entry] = Decision(replace(entry, shorter=shorter), "extend", reason)
        elif here.refusal is not None:
            decisions[entry] = Decision(entry, "train", here.refusal, refused="shorter run")
        elif elsewhere.refusal is not None:
            decisions[entry] = Decision(entry, "train", elsewhere.refusal, refused="shorter run elsewhere")
    return decisions


def _find_changes(experiment: Experiment, entries: list[RunEntry]) -> dict[RunEntry, Decision]:
    by_run = {entry.run: entry for entry in entries}
    reasons = explain_changes(experiment.plan, experiment.evidence, list(by_run), experiment.directory)
    return {
        by_run[run]: Decision(by_run[run], "train", why, refused="earlier training") for run, why in reasons.items()
    }


def prepare_runs(
    experiment: Experiment, *, reuse: bool = False, restart: bool = False
) -> tuple[list[Decision], list[str]]:
    """Decides on the runs of an open experiment, and does all but their training. Also returns the warnings."""
    warnings = experiment.set_aside_stale_results(replaced=reuse)
    decisions = decide(experiment, reuse=reuse, restart=restart)
    experiment.write_description()
    experiment.take_results({decision.entry: decision.source for decision in decisions if decision.source})
    if restart:
        for entry in list_pending(decisions):
            entry.checkpoints.clear()
    return decisions, [*warnings, *warn_about_decisions(decisions), *experiment.warnings()]


def list_pending(decisions: Sequence[Decision]) -> list[RunEntry]:
    """The runs to execute."""
    return [decision.entry for decision in decisions if decision.action not in ("keep", "copy")]


def warn_about_decisions(decisions: Sequence[Decision]) -> list[str]:
    """Warnings about work in the experiment itself that is lost, or that resumes without a part of its state."""
    results = _select_refusals(decisions, "result")
    consequence = f"the run will be repeated, and its files moved to {SET_ASIDE_FOLDER}"
    lines = [f"{decision.entry.directory}: {decision.reason}; {consequence}" for decision in results[:MAX_LISTED]]
    if len(results) > MAX_LISTED:
        lines.append(f"{len(results) - MAX_LISTED} more results have changed files")
    for decision in _select_refusals(decisions, "checkpoint")[:MAX_LISTED]:
        lines.append(f"{decision.entry.directory}: {decision.reason}; it starts from step 0")

    resumed = [decision.entry.directory for decision in decisions if decision.action == "resume"]
    if changed := sorted({name for directory in resumed for name in list_changed_values(directory)}):
        lines.append(
            f"training has changed {', '.join(changed[:MAX_LISTED])}, which checkpoints omit; if the result "
            "depends on it, keep it in an attribute, and train again"
        )
    return lines + describe_unextended(decisions, "shorter run")


def describe_unextended(decisions: Sequence[Decision], refused: Refused) -> list[str]:
    """A line for each reason why shorter runs are passed over."""
    lines = []
    for reason, count in Counter(decision.reason for decision in _select_refusals(decisions, refused)).items():
        subject = "1 run starts" if count == 1 else f"{count} runs start"
        lines.append(f"{subject} from step 0 instead of continuing shorter ones: {reason}")
    return lines


def describe_changes(decisions: Sequence[Decision]) -> str | None:
    """What has changed for the first run that was trained before. One edit usually explains them all."""
    return next((decision.reason for decision in _select_refusals(decisions, "earlier training")), None)


def count_copies(decisions: Sequence[Decision]) -> Counter[Path]:
    """The number of copied results, by their experiment."""
    return Counter(run_to_experiment(decision.source.directory) for decision in decisions if decision.source)


def _select_refusals(decisions: Sequence[Decision], refused: Refused) -> list[Decision]:
    return [decision for decision in decisions if decision.refused == refused]
