"""Classification with cross-entropy and accuracy, and a small data set of handwritten digits.

:class:`SoftCrossEntropy` is the training loss for label smoothing and mixup.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional

from gossipsim.data.digits import digits
from gossipsim.spec.built import notes_state
from gossipsim.spec.ranges import NonNegativeInt, PositiveInt
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.tasks.closed_form import ClosedForm
from gossipsim.tasks.outputs import get_logits, select_labeled
from gossipsim.tasks.task import InMemory
from gossipsim.utils.streams import generator


def accuracy(output: Tensor, target: Tensor) -> float:
    """The fraction of rows of `output` (batch, classes) whose largest entry is at `target` (batch,)."""
    return float((output.argmax(dim=1) == target).double().mean())


class Classification(InMemory):
    """Mean cross-entropy of logits (batch, num_classes) against class indices (batch,); metric `accuracy`.

    Args:
        train: (inputs, targets) of the training set, with equal first dimensions.
        val: (inputs, targets) of the validation set; None or empty without one.
        test: (inputs, targets) of the test set; None or empty without one.
        num_classes: Number of classes.
    """

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        """The mean cross-entropy of a batch."""
        return functional.cross_entropy(output, target)

    def closed_form(self, outputs: int) -> ClosedForm | None:
        """See :mod:`gossipsim.tasks.closed_form`."""
        return ClosedForm("softmax") if outputs > 1 else None

    def metrics_fn(self, output: Tensor, target: Tensor) -> dict[str, float]:
        """The fraction of a batch that is classified correctly."""
        return {"accuracy": accuracy(output, target)}

    def name_metrics(self) -> tuple[str, ...] | None:
        """See :mod:`gossipsim.tasks.stacked_metrics`."""
        return ("accuracy",)


@notes_state
@keeps_arguments
@checked
class DigitsSupervisedTask(Classification):
    """Handwritten digits of 8 x 8 pixels in 10 classes, included in the package: 1797 samples in [0, 1], (1, 8, 8).

    The samples are split after a fixed permutation, which is independent of seeds and sizes: first the test set, then
    the validation set, then the training set.
    Source: UCI optical recognition of handwritten digits (E. Alpaydin, C. Kaynak; CC BY 4.0), data/DIGITS.md.

    Args:
        train_size: Number of training samples.
        val_size: Number of validation samples.
        test_size: Number of test samples.

    Raises:
        ValueError: The sizes add up to more than 1797.

    >>> DigitsSupervisedTask().split
    {'train': 1297, 'val': 200, 'test': 300}
    """

    def __init__(
        self, train_size: PositiveInt = 1297, val_size: NonNegativeInt = 200, test_size: NonNegativeInt = 300
    ) -> None:
        images, labels = digits()
        sizes = {"train_size": train_size, "val_size": val_size, "test_size": test_size}
        if sum(sizes.values()) > len(labels):
            raise ValueError(
                f"train_size + val_size + test_size = {train_size} + {val_size} + {test_size} exceeds the "
                f"{len(labels)} available digits"
            )
        inputs = images.unsqueeze(1).to(torch.float32) / 16
        order = torch.randperm(len(labels), generator=generator(0, None, "digits split"))
        test, val = order[:test_size], order[test_size : test_size + val_size]
        train = order[test_size + val_size :][:train_size]
        super().__init__((inputs[train], labels[train]), (inputs[val], labels[val]), (inputs[test], labels[test]), 10)


@dataclass(frozen=True)
class SoftCrossEntropy:
    """Mean cross-entropy against (1 - smoothing) target + smoothing / classes.

    Targets are class indices, or probabilities (batch, classes).

    Attributes:
        class_dim: See :func:`~gossipsim.tasks.outputs.move_classes_last`.
    """

    smoothing: float = 0.0
    class_dim: int | None = None

    def __call__(self, output: object, target: Tensor) -> Tensor:
        if target.is_floating_point():
            logits = get_logits(output)
            target = functional.pad(target, (0, logits.shape[1] - target.shape[1]))  # outputs that are not a class
        else:
            logits, target = select_labeled(output, target, self.class_dim)
        if not len(target):
            return logits.sum()
        return functional.cross_entropy(logits, target, label_smoothing=self.smoothing)


@torch.no_grad()
def is_cross_entropy(loss: torch.Tensor, output: object, targets: torch.Tensor, class_dim: int | None) -> bool:
    """Whether the value of a loss is the plain cross-entropy of an output, with a class as each target."""
    if targets.is_floating_point():
        return False
    try:
        return torch.allclose(loss, SoftCrossEntropy(0.0, class_dim)(output, targets))
    except ValueError, IndexError:
        return False
