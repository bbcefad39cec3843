"""`rank_by`: the ranking criterion of a study, by its name in tables."""

from collections.abc import Sequence

from gossipsim.results.metrics import AT_BEST_VAL, is_error
from gossipsim.results.recorded_run import RecordedRun
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.targets import Targets, parse_cost

RANKS_BY_TARGET = "ranks_by_first_target"
"""An entry of resolved.json: the cost of the first target acts as `rank_by`. A study without it keeps its winners."""

USES_FINEST_TARGET = "uses_finest_target"
"""An entry beside it: the finest value decides, and only if the errors are comparable. Without it, the first value."""


def name_without_test_data(metric: str) -> str:
    """The counterpart of a metric by which candidates and models may be chosen.

    >>> [name_without_test_data(name) for name in ("steps_to_test_f1_0.9", "test_loss_at_best_val", "distance")]
    ['steps_to_val_f1_0.9', 'best_val_loss', 'distance']
    """
    name = "_".join("val" if word == "test" else word for word in metric.split("_"))
    if name.endswith(AT_BEST_VAL):
        return f"best_{name.removesuffix(AT_BEST_VAL)}"
    return name


def list_deciding_names(rank_by: str | None) -> list[str]:
    """The ranking criterion, and its validation counterpart for selection."""
    return [rank_by, name_without_test_data(rank_by)] if rank_by else []


def lacks_counterpart(run: RecordedRun) -> bool:
    """Whether a run has a validation set, but has recorded the metric of `rank_by` only on the test set."""
    if run.rank_by is None or "val_loss" not in run.recorded:
        return False
    field = resolve_metric(run.rank_by).measured_field
    return field in run.recorded and name_without_test_data(field) not in run.recorded


def explain_other_metric(rank_by: str, used: str) -> str:
    """The end of a sentence on a choice that cannot follow `rank_by`."""
    needed = resolve_metric(name_without_test_data(rank_by)).measured_field
    return f"by {used} instead of rank_by, which needs {needed} in all runs"


def add_targets(targets: Targets, names: Sequence[str]) -> dict[str, list[float]]:
    """The targets, followed by the targets of the costs among these names.

    >>> add_targets({"distance": [0.1]}, ["steps_to_distance_1e-6", "val_loss"])
    {'distance': [0.1, 1e-06]}
    """
    merged = {metric: list(values) for metric, values in targets.items()}
    for cost in filter(None, map(parse_cost, names)):
        values = merged.setdefault(cost.metric, [])
        if all(cost._replace(value=value).name != cost.name for value in values):
            values.append(cost.value)
    return merged


def begins_with_error(targets: Targets) -> bool:
    """Whether the first target is for an error. Without `rank_by`, its cost may then decide."""
    return is_error(next(iter(targets), ""))
