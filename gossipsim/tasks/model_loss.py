"""Models that compute their own loss from `labels`, as those of transformers do: which outputs belong to which labels.

A causal language model gets ``labels = input_ids``, and scores the output at position t against the label at t + 1.
Metrics must do the same. Whether a model shifts is found by trying it, so that it also holds for the user's own models.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossipsim.tasks.outputs import IGNORE_INDEX, find_logits, move_classes_last
from gossipsim.tasks.signatures import find_objective

LABELS = "labels"
"""The entry of samples, and the parameter of `forward`, for which a model computes its own loss."""


@dataclass(frozen=True)
class LabelUse:
    """How a model's outputs and loss relate to the labels.

    Attributes:
        has_loss: The loss is the model's own.
        per_token: The loss is a mean over the positions that have a label.
        shifts: The output at a position predicts the label of the next one.
        is_language: The labels are tokens, so the loss has a perplexity.
        is_binary: Each output has its own label of 0 or 1.
    """

    has_loss: bool = False
    per_token: bool = False
    shifts: bool = False
    is_language: bool = False
    is_binary: bool = False

    def align(self, output: Any, labels: Any) -> tuple[Any, Any]:
        """(output, target), with the label that each position of the output predicts."""
        output = read_model_output(output) if self.has_loss else output
        logits = find_logits(output)
        if self.per_token and logits is not None and logits.shape[1] > labels.shape[1]:  # virtual tokens of peft
            labels = functional.pad(labels, (logits.shape[1] - labels.shape[1], 0), value=IGNORE_INDEX)
        return output, shift_labels(labels) if self.shifts else labels

    def read_loss(self, output: Any, target: Tensor) -> Tensor:
        """The model's loss. It is 0 without any labels, for which the model would return NaN."""
        if isinstance(output, Tensor):  # metric objects try the loss on logits of their own
            return self.compute_usual_loss(output, target)
        if self.per_token and (target == IGNORE_INDEX).all() and (logits := find_logits(output)) is not None:
            return logits[..., :1].sum() * 0
        loss: Tensor = output["loss"]
        return loss

    def compute_usual_loss(self, logits: Tensor, target: Tensor) -> Tensor:
        """The loss that transformers has for such labels."""
        if not target.is_floating_point():
            return functional.cross_entropy(move_classes_last(logits, target).flatten(0, -2).float(), target.flatten())
        loss = functional.binary_cross_entropy_with_logits if self.is_binary else functional.mse_loss
        return loss(logits.reshape(target.shape).float(), target.float())


def shift_labels(labels: Tensor) -> Tensor:
    """The label of the next position.

    >>> shift_labels(torch.tensor([[5, 6, 7]]))
    tensor([[   6,    7, -100]])
    """
    return functional.pad(labels[..., 1:], (0, 1), value=IGNORE_INDEX)


def read_model_output(output: Any) -> Mapping[str, Any]:
    """A mapping with the "loss" and the "logits" of an output, if it has them: also from (loss, logits) or a loss."""
    if isinstance(output, Mapping):
        return output
    if isinstance(output, Tensor) or type(output) in (tuple, list):
        parts = [output] if isinstance(output, Tensor) else output
        has_loss = len(parts) and isinstance(parts[0], Tensor) and not parts[0].dim()
        return dict(zip(("loss", "logits"), parts, strict=False)) if has_loss else {}
    return {name: getattr(output, name) for name in ("loss", "logits") if hasattr(output, name)}


def find_label_use(model: nn.Module, output: Any, labels: Any, relabel: Callable[[Tensor], Any]) -> LabelUse:
    """How a model that has been given labels uses them.

    Args:
        output: Its output for a batch with these labels.
        relabel: Returns its output for the same batch with other labels.
    """
    output = read_model_output(output)
    if not isinstance(loss := output.get("loss"), Tensor):
        return LabelUse()
    use, logits = LabelUse(has_loss=True), find_logits(output)
    if not isinstance(labels, Tensor):
        return use
    if labels.is_floating_point():
        binary = replace(use, is_binary=True)
        return binary if _reproduces_loss(binary, output, labels) else use
    if not has_token_labels(output, labels, has_prefix=hasattr(model, "peft_config")):
        return use
    candidates = [replace(use, per_token=True, shifts=shifts) for shifts in (False, True)]
    matching = [candidate for candidate in candidates if _reproduces_loss(candidate, output, labels)]
    if len(matching) != 1:  # a loss with further terms, or outputs that are equal for all labels
        first_only = torch.full_like(labels, IGNORE_INDEX)
        first_only[:, 0] = 0
        try:
            loss = read_model_output(relabel(first_only))["loss"]
        except IndexError, RuntimeError, ValueError:  # it cannot ignore labels
            return use
        has_prefix = logits is not None and logits.shape[1] > labels.shape[1]
        matching = [candidates[has_prefix or not loss.isfinite() or not loss]]
    return replace(matching[0], is_language=matching[0].shifts or find_objective(model) is not None)


def has_token_labels(output: Any, labels: Tensor, *, has_prefix: bool = False) -> bool:
    """Whether labels are (batch, positions) classes, and the logits, if any, (batch, positions, classes)."""
    if labels.dim() != 2 or labels.is_floating_point():
        return False
    logits = find_logits(output)
    return logits is None or (logits.dim() == 3 and (has_prefix or logits.shape[:2] == labels.shape))


def has_logits(output: Any) -> bool:
    """Whether an output has logits for metrics."""
    return find_logits(output) is not None


def is_shifted(batch: Mapping[str, Any]) -> bool:
    """Whether the labels of a batch are already the next tokens of its `input_ids`."""
    tokens, labels = batch.get("input_ids"), batch[LABELS]
    if tokens is None or tokens.shape != labels.shape:
        return False
    ignored = labels == IGNORE_INDEX
    return bool((ignored[:, :-1] | (labels[:, :-1] == tokens[:, 1:])).all() and (~ignored & (labels != tokens)).any())


def are_equal_losses(first: Tensor, second: Tensor) -> bool:
    """Whether two losses differ only by rounding."""
    return math.isclose(first.item(), second.item(), rel_tol=1e-5)


def _reproduces_loss(use: LabelUse, output: Mapping[str, Any], labels: Tensor) -> bool:
    try:
        return are_equal_losses(use.compute_usual_loss(output["logits"], use.align(output, labels)[1]), output["loss"])
    except KeyError, IndexError, RuntimeError, ValueError:
        return False
