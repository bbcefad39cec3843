"""Finds the metrics that cover only a part of a run, because `metrics` changed before it was resumed."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from gossipsim.results.metrics import get_base_metric
from gossipsim.results.rank_by import name_without_test_data
from gossipsim.trainers.model_metrics import parse_pruned_metric, select_model_metrics
from gossipsim.utils.named_warnings import WarningText


def is_field_of(field: str, metric: str) -> bool:
    """Whether a field of the records has the values of a metric, on any data set. A dict or a vector has several.

    >>> [is_field_of(field, "f1") for field in ("local_val_f1_mean", "test_f1_pruned_0.5", "test_macro_f1")]
    [True, True, False]
    """
    return field == metric or f"{get_base_metric(field)}_".startswith(f"{metric}_")


def list_pruned_fields(metrics: Iterable[str]) -> set[str]:
    """The fields that these names under `metrics` can request after pruning. Similar fields come from a callback.

    A metric of the test set stands for that of the validation set, too: `rank_by` adds it without a definition.

    >>> sorted(list_pruned_fields(["f1", "test_loss_pruned_0.5"]))
    ['test_loss_pruned_0.5', 'val_loss_pruned_0.5']
    """
    fields = select_model_metrics(filter(parse_pruned_metric, metrics), ("val", "test"))
    return {*fields, *map(name_without_test_data, fields)}


def find_partial_fields(
    history: Sequence[Mapping[str, Any]], changed: Collection[str], current: Collection[str]
) -> list[str]:
    """The fields of a resumed run that some evaluations lack, or have measured by another definition.

    Args:
        changed: The names under `metrics` that were added, dropped or redefined between its attempts.
        current: The names under `metrics` now.
    """
    pruned = list_pruned_fields([*changed, *current])
    partial = []
    for field in dict.fromkeys(field for record in history for field in record):
        unpruned = field.partition("_pruned_")[0]
        metric = max((name for name in (*changed, *current) if is_field_of(unpruned, name)), key=len, default="")
        if metric in changed and not select_model_metrics([metric], ()):
            partial.append(field)
        elif (metric in changed or field in pruned) and not all(field in record for record in history):
            partial.append(field)  # a built-in metric has one definition, and `log` or `rank_by` can request it, too
    return partial


def describe_partial_fields(fields: Sequence[str]) -> str:
    return WarningText(
        "missing-metric",
        f"metrics changed before a run was resumed, so its best values and costs of {', '.join(fields)} "
        "are unknown and left out; --new or new=True trains it again",
    )
