"""The messages about `rank_by` that need stored results."""

from __future__ import annotations

from pathlib import Path

from gossipsim.config import ConfigError, Issue, Plan
from gossipsim.results import Results, read_json
from gossipsim.results.cells import get_metric, is_measured
from gossipsim.results.files import read_experiment_number
from gossipsim.results.rank_by import RANKS_BY_TARGET, begins_with_error
from gossipsim.spec import did_you_mean
from gossipsim.utils.spelling import get_spelling


def require_rank_by(plan: Plan, results: Results) -> None:
    """Raises a ConfigError if all runs have ended without recording the quantity of `rank_by`."""
    cells = results.cells
    if plan.rank_by is None or results.failed or not any(cell.complete for cell in cells):
        return
    if is_measured(cells, plan.rank_by):
        return
    field = get_metric(cells, plan.rank_by).measured_field
    remedy = "correct the name, and repeat the call"
    if get_spelling().has_flags:
        remedy = f"correct the name, and continue with --exp-id {read_experiment_number(results.directory)}"
    message = (
        f"no run has recorded {field!r}{did_you_mean(field, results.metrics)}; there are {', '.join(results.metrics)}. "
        f"The runs are stored in {results.directory}: {remedy}"
    )
    raise ConfigError([plan.runs[0].origins.locate(Issue.at("rank_by", message))])


def explain_new_ranking(plan: Plan, directory: Path) -> list[str]:
    """A warning if a stored study has selected its winners without its first target, which now decides."""
    is_tuned = any(run.tuned for run in plan.runs)
    if not is_tuned or plan.rank_by or plan.selection.get("metric") or not begins_with_error(plan.targets):
        return []
    try:
        stored = read_json(directory / "resolved.json")
    except (OSError, ValueError):
        return []
    if RANKS_BY_TARGET in stored:
        return []
    return [
        f"tune: the winners are selected again, by the cost of the target for {next(iter(plan.targets))}, since a "
        "first target for an error acts as rank_by; set rank_by or selection to choose another metric"
    ]
