"""Acts on the decisions about runs before any is trained, and tells the user their reasons."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from gossipsim.builder.inputs import list_changed_values
from gossipsim.execution.decisions import Decision, Refused, decide, list_pending
from gossipsim.execution.experiment import MAX_LISTED, Experiment
from gossipsim.execution.rank_by import explain_new_ranking
from gossipsim.results import run_to_experiment
from gossipsim.results.files import SET_ASIDE_FOLDER
from gossipsim.utils.named_warnings import WarningText


def prepare_runs(
    experiment: Experiment, *, reuse: bool = False, restart: bool = False, debug: bool = False
) -> tuple[list[Decision], list[str]]:
    """Decides on the runs of an open experiment, and does all but their training. Also returns the warnings."""
    warnings = experiment.set_aside_stale_results(replaced=reuse)
    decisions = decide(experiment, reuse=reuse, restart=restart, debug=debug)
    warnings += explain_new_ranking(experiment.plan, experiment.key, experiment.directory)
    experiment.write_description()
    experiment.take_results({decision.entry: decision.source for decision in decisions if decision.source})
    if restart:
        for entry in list_pending(decisions):
            entry.checkpoints.clear()
    return decisions, [*warnings, *warn_about_decisions(decisions), *experiment.warnings()]


def warn_about_decisions(decisions: Sequence[Decision]) -> list[str]:
    """Warnings about work in the experiment itself that is lost, or that resumes without a part of its state."""
    results = _select_refusals(decisions, "result")
    consequence = f"the run will be repeated, and its files moved to {SET_ASIDE_FOLDER}"
    lines = [
        WarningText("repeated-run", f"{decision.entry.directory}: {decision.reason}; {consequence}")
        for decision in results[:MAX_LISTED]
    ]
    if len(results) > MAX_LISTED:
        lines.append(WarningText("repeated-run", f"{len(results) - MAX_LISTED} more results have changed files"))
    for decision in _select_refusals(decisions, "checkpoint")[:MAX_LISTED]:
        lines.append(
            WarningText("repeated-run", f"{decision.entry.directory}: {decision.reason}; it starts from step 0")
        )

    resumed = [decision.entry.directory for decision in decisions if decision.action == "resume"]
    if changed := sorted({name for directory in resumed for name in list_changed_values(directory)}):
        lines.append(
            WarningText(
                "incomplete-checkpoint",
                f"training has changed {', '.join(changed[:MAX_LISTED])}, which checkpoints omit; if the result "
                "depends on it, keep it in an attribute, and train again",
            )
        )
    return lines + describe_unextended(decisions, "shorter run")


def describe_unextended(decisions: Sequence[Decision], refused: Refused) -> list[str]:
    """A line for each reason why shorter runs are passed over."""
    lines: list[str] = []
    for reason, count in Counter(decision.reason for decision in _select_refusals(decisions, refused)).items():
        subject = "1 run starts" if count == 1 else f"{count} runs start"
        lines.append(WarningText("repeated-run", f"{subject} from step 0 instead of continuing shorter ones: {reason}"))
    return lines


def describe_changes(decisions: Sequence[Decision]) -> str | None:
    """What has changed for the first run that was trained before. One edit usually explains them all."""
    refusals = _select_refusals(decisions, "takeover") or _select_refusals(decisions, "earlier training")
    return refusals[0].reason if refusals else None


def count_copies(decisions: Sequence[Decision]) -> Counter[Path]:
    """The number of copied results, by their experiment."""
    return Counter(run_to_experiment(decision.source.directory) for decision in decisions if decision.source)


def _select_refusals(decisions: Sequence[Decision], refused: Refused) -> list[Decision]:
    return [decision for decision in decisions if decision.refused == refused]
