"""The messages about `rank_by` that need stored results."""

from __future__ import annotations

import warnings
from dataclasses import replace
from pathlib import Path

from gossipsim.results import Results, load
from gossipsim.results.cells import get_metric, is_measured
from gossipsim.results.existing import read_configurations
from gossipsim.results.files import find_experiments, read_experiment_number, read_json
from gossipsim.results.races import infer_rank_by
from gossipsim.results.rank_by import USES_FINEST_TARGET, begins_with_error
from gossipsim.results.recorded_run import is_partial
from gossipsim.spec.config import ConfigError, Issue, Plan
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import get_spelling
from gossipsim.utils.text import did_you_mean


def require_rank_by(plan: Plan, results: Results) -> None:
    """Raises a ConfigError if all runs have ended without recording the quantity of `rank_by`."""
    cells = results.cells
    if plan.rank_by is None or results.failed or not any(cell.complete for cell in cells):
        return
    if is_measured(cells, plan.rank_by):
        return
    field = get_metric(cells, plan.rank_by).measured_field
    if any(is_partial(run, field) for run in results.runs):  # the name is right, and these runs have a warning
        return
    remedy = "correct the name, and repeat the call"
    if get_spelling().has_flags:
        remedy = f"correct the name, and continue with --exp-id {read_experiment_number(results.directory)}"
    message = (
        f"no run has recorded {field!r}{did_you_mean(field, results.metrics)}; there are {', '.join(results.metrics)}. "
        f"The runs are stored in {results.directory}: {remedy}"
    )
    raise ConfigError([plan.runs[0].origins.locate(Issue.at("rank_by", message))])


def explain_new_ranking(plan: Plan, key: str, directory: Path) -> list[str]:
    """A warning if the first target of a plan selects other winners than its stored study has."""
    is_tuned = any(run.tuned for run in plan.runs)
    if not is_tuned or plan.rank_by or not begins_with_error(plan.targets):
        return []
    stored = _load_study_with_other_rule(plan, key, directory)
    if stored is None:
        return []
    if plan.selection.get("metric") != stored.selection.get("metric"):  # the user has asked for other winners
        return []
    # Final runs would keep their candidate as the winner.
    tuning_runs = [replace(run, stage=None) for run in stored.runs if run.stage != "final"]
    rank_by = infer_rank_by(stored.cells, plan.targets)
    again = replace(stored, runs=tuning_runs, targets=plan.targets, rank_by=rank_by)
    earlier = {
        (selection.task, selection.model, selection.cell, selection.optimizer): selection.chosen
        for selection in stored.selections
    }
    changes = []
    for selection in again.selections:
        before = earlier[selection.task, selection.model, selection.cell, selection.optimizer]
        if before and selection.chosen and before.params != selection.chosen.params:
            changes.append(f"{selection.chosen.optimizer} replaces {before.optimizer}")
    if not changes:
        return []
    error, values = next(iter(plan.targets.items()))
    rule = f"by the cost of the target {min(values):g} for {error}"
    if rank_by is None:
        rule = f"without the target for {error}, since the runs have different feasible sets"
    others = f", and {len(changes) - 1} more" if len(changes) > 1 else ""
    return [
        WarningText(
            "deciding-metric",
            f"tune: the winners are selected again, {rule}: {changes[0]}{others}; "
            "set rank_by or selection to choose another metric",
        )
    ]


def _load_study_with_other_rule(plan: Plan, key: str, directory: Path) -> Results | None:
    """The study that a plan continues or repeats; None if there is none, or if its targets select in the same way."""
    if not (directory / "resolved.json").exists():
        newest_first = reversed(find_experiments(directory.parent))
        directory = next((other for other in newest_first if key in read_configurations(other)), directory)
    try:
        listing = read_json(directory / "resolved.json")
        if USES_FINEST_TARGET in listing and list(listing["targets"].items()) == list(plan.targets.items()):
            return None
        with warnings.catch_warnings(action="ignore"):  # the command reports doubts about the runs that it uses
            return load(directory)
    except OSError, ValueError:
        return None
