"""Notices edits of the losses, regularizers and metrics of built-in tasks, which shortcuts would bypass.

    closed forms and criteria   copy the loss and the regularizer, for the engines "closed" and "fast"
    the engine "functions"      copies the call of a node's function
    stacked metrics             copy the loss and the metrics, for evaluations
    GPU metrics                 copy the metrics, without waiting for their values
    gradient accumulation       assumes that the loss is a mean over samples
    derived metrics             replace those of a language model on large sets

The tables work as in :mod:`~gossipsim.engines.edits`. They name classes by their paths in :mod:`gossipsim.tasks`,
because the loop needs this module and imports no task.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping

from gossipsim.engines.digests import find_edited_method

PACKAGE = "gossipsim.tasks."

DigestsByPath = Mapping[str, Mapping[str, str]]
"""By class and name of the method. A task has the entry of its nearest listed class."""

LOSSES: DigestsByPath = {
    "classification:Classification": {"loss_fn": "f418065b", "regularizer": "00000000"},
    "dataset:DatasetTask": {"loss_fn": "f2dcc6b7", "regularizer": "00000000"},
    "functions:FunctionTask": {"loss_fn": "381a2384", "regularizer": "00000000"},
    "least_squares:LeastSquares": {"loss_fn": "4773bf35", "regularizer": "00000000"},
    "logistic:LogisticTask": {"loss_fn": "d5c189a9", "regularizer": "ca55a034"},
    "matrix_completion:MatrixCompletionTask": {"loss_fn": "2d948ea0", "regularizer": "00000000"},
    "table:TableTask": {"loss_fn": "846f7d7a", "_penalty": "64ea00dc"},
    "text:LanguageModeling": {"loss_fn": "a967bcfa"},
}

LOSS_PARTS: Mapping[str, DigestsByPath] = {
    "dataset:DatasetTask": {"conventions:Call": {"__call__": "f7c488f0"}},
    "functions:FunctionTask": {
        "functions:NodeObjective": {
            "__call__": "ec7590bc",
            "evaluate": "9966e480",
            "_is_whole": "e4d12e66",
            "_evaluate_on": "3436dcfc",
            "_average": "ff8ba155",
        },
        "functions:_GivenGradient": {"forward": "4fdcd6fd", "backward": "eff92950"},
    },
    "table:TableTask": {"linear_problem:Objective": {"loss": "30a540da", "compute_scalar_losses": "d0837df6"}},
}
"""The methods of other classes that the loss of a task calls."""

METRICS: DigestsByPath = {
    "classification:Classification": {"metrics_fn": "bb9d49f2"},
    "dataset:DatasetTask": {"metrics_fn": "d1c59182"},
    "loaders:LoaderTask": {"metrics_fn": "f27d664a"},
    "logistic:LogisticTask": {"metrics_fn": "38c14c76"},
    "table:TableTask": {"metrics_fn": "834d1d85"},
    "text:LanguageModeling": {"metrics_fn": "50e11926"},
}


def find_edited_loss(task: object) -> str | None:
    """The name of an edited built-in method that a task's loss or regularizer consists of, or None."""
    for base in _list_built_in_bases(task):
        for path, digests in LOSS_PARTS.get(_get_path(base), {}).items():
            if method := find_edited_method(pkgutil.resolve_name(PACKAGE + path), digests):
                return method
    return _find_edit(task, LOSSES)


def find_edited_metrics(task: object) -> str | None:
    """The name of a task's built-in `metrics_fn` if it was edited, or None."""
    return _find_edit(task, METRICS)


def _find_edit(task: object, table: DigestsByPath) -> str | None:
    bases = _list_built_in_bases(task)
    for base in bases:
        if digests := table.get(_get_path(base)):
            # The nearest class also shows a method that was added below the listed one.
            nearest = next(cls for cls in bases if issubclass(cls, base))
            return find_edited_method(nearest, digests)
    return None


def _list_built_in_bases(task: object) -> list[type]:
    """The built-in classes of a task, nearest first. An override in a user's subclass is not an edit."""
    return [cls for cls in type(task).__mro__ if cls.__module__.startswith(PACKAGE)]


def _get_path(cls: type) -> str:
    return f"{cls.__module__.removeprefix(PACKAGE)}:{cls.__qualname__}"
