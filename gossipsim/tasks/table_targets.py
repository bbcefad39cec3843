"""Targets as users write them (numbers, -1 and +1, 1 ... C, names), and their conversion for a loss."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.tasks.linear_problem import CLASSIFICATION_LOSSES, Name
from gossipsim.utils.files.cells import find_respelling, fold_spelling, parse_number
from gossipsim.utils.files.column_roles import Table
from gossipsim.utils.files.columns import build_text_column, encode_labels, infer_column_type
from gossipsim.utils.files.labels import MAX_SURE_CLASSES, decide_label_kind
from gossipsim.utils.files.paths import FileError
from gossipsim.world.hosting import Hosting

_MAX_LISTED_LABELS = 10


@dataclass(frozen=True)
class Targets:
    """The interpretation of a training set's targets.

    Attributes:
        objective: Their loss.
        classes: The labels as written, sorted; empty for regression.
    """

    objective: Name
    classes: tuple[str, ...] = ()

    @classmethod
    def of(cls, samples: Table, requested: Name | None) -> Targets:
        """Interprets the targets of a training set.

        Args:
            samples: The training set.
            requested: The requested loss. None infers it from the targets.

        Raises:
            FileError: The targets do not suit the loss, or could be both classes and numbers.
        """
        values = samples.targets
        is_text = values.dtype.kind == "O"
        objective = requested or _infer_objective(values)
        if objective not in CLASSIFICATION_LOSSES:
            if is_text:
                remedy = 'choose another target, or set objective to "softmax"'
                raise FileError(
                    f"objective: {objective} needs numeric targets, not strings such as {min(values)!r}; {remedy}"
                )
            return cls(objective)
        classes, _ = _index_labels(samples)
        if requested is None and len(classes) > 2:
            objective = "softmax"  # 1.1 and 1.10 are two classes, but one number
        if len(classes) < 2:
            raise FileError(
                f"target: all {len(values)} samples have the label {_format_labels(classes)}; "
                "at least two labels are needed"
            )
        if len(classes) > 2 and objective != "softmax":
            labels = f"there are {len(classes)}: {_format_labels(classes)}"
            raise FileError(f'objective: {objective} is for two labels, but {labels}; set it to "softmax"')
        if is_text:
            if problem := find_respelling(classes):
                raise FileError(f"target: the labels {problem}; use one of them")
            _check_mixture(samples)
        return cls(objective, classes)

    @classmethod
    def of_nodes(cls, tables: Sequence[Table], requested: Name | None, hosting: Hosting) -> Targets:
        """Like :meth:`of` for the tables on all ranks, which exchange the counts of their classes. Collective."""
        is_regression = requested is not None and requested not in CLASSIFICATION_LOSSES
        has_quantities = requested is None and any(_has_quantities(table.targets) for table in tables)
        if is_regression or any(hosting.gather_ranks("quantities", has_quantities)):
            return cls(requested or "least_squares")
        counted = [(names, np.bincount(index).tolist()) for names, index in map(_index_labels, tables)]
        by_table = hosting.gather_nodes("counts of labels", counted)
        names = [name for of_table, _ in by_table for name in of_table]
        codes = np.repeat(np.arange(len(names)), [count for _, counts in by_table for count in counts])
        labels = build_text_column(codes, names)
        pooled = replace(tables[0], targets=infer_column_type(labels), labels=labels)
        return cls.of(replace(pooled, locate_row=lambda _: "a node's file"), requested)

    @property
    def outputs(self) -> int:
        """Number of outputs of a model."""
        return 1 if self.objective == "hinge" else max(len(self.classes), 1)

    def tensor(self, samples: Table, prefix: str = "") -> Tensor:
        """The targets for the loss: class indices, or float64. Messages start with `prefix`.

        Raises:
            FileError: A label does not occur in the training set.
        """
        values = samples.targets
        if not self.classes:
            if values.dtype.kind == "O":
                raise FileError(f"{prefix}{samples.locate_row(0)}: the target is {values[0]!r}, not a number")
            return torch.from_numpy(values)
        labels, index = _index_labels(samples)
        class_indices = {fold_spelling(label): k for k, label in enumerate(self.classes)}
        class_indices |= {label: k for k, label in enumerate(self.classes)}
        classes = np.array([class_indices.get(label, class_indices.get(fold_spelling(label), -1)) for label in labels])[
            index
        ]
        if len(unknown := np.flatnonzero(classes < 0)):
            row = int(unknown[0])
            known = _format_labels(self.classes)
            problem = f"the label {labels[index[row]]} does not occur in the training set, which has {known}"
            raise FileError(f"{prefix}{samples.locate_row(row)}: {problem}")
        return torch.from_numpy(classes)


def _index_labels(samples: Table) -> tuple[tuple[str, ...], Any]:
    """The distinct labels, and the index of each sample's label. Booleans are 0 and 1."""
    indexed = encode_labels(samples.labels)
    is_boolean = samples.targets.dtype.kind == "f" and any(parse_number(label) is None for label in indexed[0])
    return encode_labels(samples.targets) if is_boolean else indexed


def _has_quantities(values: NDArray[Any]) -> bool:
    """Whether the targets of one node cannot be classes, whatever those of the others are."""
    if values.dtype.kind == "O":
        return False
    return len(np.unique(values)) > (2 if (values % 1).any() else MAX_SURE_CLASSES)


def _infer_objective(values: NDArray[Any]) -> Name:
    """The default loss: logistic for two labels, softmax for names or few integers, otherwise least squares."""
    labels = set(values.tolist())
    count = len(labels)
    if count == 2:
        return "logistic"
    kind = decide_label_kind(labels, len(values))
    if kind == "texts":
        raise FileError(
            f"target: {count} distinct strings in {len(values)} rows are too many for classes; choose another column"
        )
    if kind == "classes or numbers":
        problem = f"the target has {count} distinct integers, which could be classes or quantities"
        raise FileError(f'objective: {problem}; set it to "softmax" or "least_squares"')
    return "softmax" if kind == "classes" else "least_squares"


def _check_mixture(samples: Table) -> None:
    """Raises FileError for a few strings among numbers, which may be missing values."""
    text_rows = [row for row, label in enumerate(samples.targets.tolist()) if parse_number(label) is None]
    if 0 < len(text_rows) < len(samples.targets) / 2:
        row = text_rows[0]
        problem = f"{samples.locate_row(row)}: the label {samples.targets[row]!r} is a string among numbers"
        raise FileError(f"target: {problem}; remove such rows, or use strings for all labels")


def _format_labels(labels: tuple[str, ...]) -> str:
    return ", ".join(labels[:_MAX_LISTED_LABELS]) + (", ..." if len(labels) > _MAX_LISTED_LABELS else "")
