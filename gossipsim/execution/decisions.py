"""Decides for each run of an experiment whether it must be trained, and says why.

    keep     the experiment has its result
    copy     another experiment has its result
    resume   it has a checkpoint
    extend   a shorter run has a checkpoint
    train    it starts from step 0

The first action that applies is taken. Commands, scripts, torchrun and Slurm all call :func:`decide`, which writes
nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from gossipsim.config import Plan
from gossipsim.execution.changes import explain_changes
from gossipsim.execution.continuation import Continuation, ShorterRuns, find_shorter_elsewhere
from gossipsim.execution.experiment import FRESH, Experiment
from gossipsim.execution.newest import find_newest
from gossipsim.execution.replay import REFUTATIONS
from gossipsim.execution.reuse import find_matches
from gossipsim.execution.run_entry import RunEntry
from gossipsim.execution.unfinished import explain_missing_records, select_unfinished
from gossipsim.results import has_manifest, run_to_experiment
from gossipsim.results.existing import StoredRun
from gossipsim.results.files import RUN_RECORD, read_experiment_number
from gossipsim.results.lock import is_locked

Action = Literal["keep", "copy", "resume", "extend", "train"]
Refused = Literal["result", "checkpoint", "shorter run", "shorter run elsewhere", "takeover", "earlier training"]


@dataclass(frozen=True)
class Decision:
    """The action chosen for a run, and the reason.

    Attributes:
        source: For "copy", the stored result to copy.
        refused: For "train", the stored work that cannot be used for this `reason`, if there is any.
        turn: Execution order. Lower numbers run first, and ties keep the order of the plan.
    """

    entry: RunEntry
    action: Action
    reason: str
    source: StoredRun | None = None
    refused: Refused | None = None
    turn: int = 0


def decide(
    experiment: Experiment, *, reuse: bool = False, restart: bool = False, new: bool = False, debug: bool = False
) -> list[Decision]:
    """A decision for each run, in the order of the plan.

    Args:
        reuse: Whether all other experiments of the workflow are searched, and not only the unfinished ones.
        restart: Whether the experiment's own results and checkpoints are ignored.
        new: Whether no other experiment is searched.
        debug: Whether locked experiments are skipped.
    """
    is_fresh = new or (experiment.directory / FRESH).exists()
    others = [] if is_fresh else experiment.list_others()
    if debug:
        others = [path for path in others if not is_locked(path)]

    decisions = {entry: _judge_result(experiment.plan, entry, restart=restart) for entry in experiment.entries}

    def list_undecided() -> list[RunEntry]:
        return [entry for entry, decision in decisions.items() if decision is None]

    if reuse:
        elsewhere = _find_copies(experiment, list_undecided(), others)
    else:
        elsewhere = _take_over_results(experiment, list_undecided(), others)
    decisions.update({entry: decision for entry, decision in elsewhere.items() if decision.action == "copy"})
    decisions.update({entry: _judge_checkpoints(entry) for entry in list_undecided()})
    decisions.update(_find_shorter_runs(experiment, list_undecided(), others if reuse else []))
    decisions.update({entry: elsewhere.get(entry) for entry in list_undecided()})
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
    # A result with a damaged run.json is set aside when its run begins, and is never overwritten.
    wanted = {entry.run: entry for entry in entries if not has_manifest(entry.directory)}
    decisions = {}
    for run, stored in find_newest(experiment.plan, experiment.evidence, list(wanted), others).items():
        reason = f"{run_to_experiment(stored.directory)} has its result"
        decisions[wanted[run]] = Decision(wanted[run], "copy", reason, source=stored)
    return decisions


def _take_over_results(experiment: Experiment, entries: list[RunEntry], others: list[Path]) -> dict[RunEntry, Decision]:
    """Decides on the runs that have a result in an unfinished experiment: "copy" if training would give the same."""
    if not others or experiment.plan.runs[0].faults:  # faults only occur in training
        return {}
    unfinished = select_unfinished(others, [entry.run for entry in entries])
    if not unfinished or experiment.is_repetition():
        return {}

    decisions = {}
    by_run = {entry.run: entry for entry in entries}
    for source in reversed(unfinished):
        for run, match in find_matches(experiment.plan, experiment.evidence, by_run, source).items():
            if match.mismatch in REFUTATIONS:
                decisions[by_run[run]] = _refuse_takeover(by_run[run], match.stored, match.mismatch)

    available = _find_copies(experiment, entries, unfinished)
    # Another experiment may have retrained such a run. The newest result wins.
    remaining = [path for path in experiment.list_others() if path not in unfinished]
    for entry, decision in _find_copies(experiment, list(available), [*unfinished, *remaining]).items():
        stored = decision.source
        assert stored is not None
        reason = explain_missing_records(entry.run, stored) or entry.replays.explain_unconfirmed(entry.run, stored)
        decisions[entry] = _refuse_takeover(entry, stored, reason) if reason else decision
    return decisions


def _refuse_takeover(entry: RunEntry, stored: StoredRun, reason: str) -> Decision:
    source = run_to_experiment(stored.directory)
    alternative = f"--exp-id {read_experiment_number(source)} continues that experiment"
    text = f"training again instead of using {source}: {reason}; {alternative}"
    return Decision(entry, "train", text, refused="takeover")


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
