"""Finds the metrics that cover only a part of a run, because `metrics` changed before it was resumed."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from gossipsim.results.metrics import get_base_metric
from gossipsim.trainers.model_metrics import parse_pruned_metric, select_model_metrics
from gossipsim.utils.named_warnings import WarningText


def is_field_of(field: str, metric: str) -> bool:
    """Whether a field of the records has the values of a metric, on any data set. A dict or a vector has several.

    >>> [is_field_of(field, "f1") for field in ("local_val_f1_mean", "test_f1_pruned_0.5", "test_macro_f1")]
    [True, True, False]
    """
    return field == metric or f"{get_base_metric(field)}_".startswith(f"{metric}_")


def find_partial_fields(
    history: Sequence[Mapping[str, Any]], changed: Collection[str], current: Collection[str]
) -> list[str]:
    """The fields of a resumed run that some evaluations lack, or have measured by another definition.

    Args:
        changed: The names under `metrics` that were added, dropped or redefined between its attempts.
        current: The names under `metrics` now.
    """
    partial = []
    for field in dict.fromkeys(field for record in history for field in record):
        unpruned = field.partition("_pruned_")[0]
        metric = max((name for name in (*changed, *current) if is_field_of(unpruned, name)), key=len, default="")
        if metric in changed and not select_model_metrics([metric], ()):
            partial.append(field)
        elif (metric in changed or parse_pruned_metric(field)) and not all(field in record for record in history):
            partial.append(field)  # a built-in metric has one definition, and `log` or `rank_by` can request it, too
    return partial


def describe_partial_fields(fields: Sequence[str]) -> str:
    return WarningText(
        "missing-metric",
        f"metrics changed before a run was resumed, so its best values and costs of {', '.join(fields)} "
        "are unknown and left out; --new or new=True trains it again",
    )
