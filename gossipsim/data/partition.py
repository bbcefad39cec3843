"""Partitions of the training set among the nodes: the protocol, the IID partition, and statistics.

``partition(labels, nodes, generator)`` returns one sorted int64 index tensor per node. The shards of the built-in
partitions are disjoint and contain every sample. Equal values of `alpha` do not mean equal heterogeneity across
variants; measure it with :func:`class_histogram` and :func:`total_variation`. One node: all samples, in order.

- :mod:`gossipsim.data.skews`: by label or size.
- :mod:`gossipsim.data.groups`: by writer, user or domain.
- :mod:`gossipsim.data.assigned`: by a column of the inputs, or from a file.
- :mod:`gossipsim.data.feature_shift`: with different inputs on each node.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.data.columns import Column, Values
from gossipsim.utils.signatures import get_signature

Ints = NDArray[np.int64]


class Partition(Protocol):
    """Protocol of a partition. Your own needs no base class.

    Optional parameters of ``__call__``: `inputs`, the training inputs (samples, ...), and `groups`, the group of each
    sample (:class:`gossipsim.data.Groups`).
    Optional attributes:

    - ``homogeneous = True``: all nodes sample from the same distribution. Default: they may differ.
    - ``transform(inputs, shards, generator) -> inputs``: changes the training inputs of the nodes, keeping their shape.
      `generator` is shared by all nodes. Held-out sets are not changed, so the nodes have no own test data.
    """

    def __call__(self, labels: Tensor, nodes: int, generator: torch.Generator) -> list[Tensor]:
        """Returns a non-empty index tensor into `labels` (samples,) for each node."""


def run_partition(
    partition: Callable[..., list[Tensor]],
    labels: Tensor,
    inputs: Tensor,
    nodes: int,
    generator: torch.Generator,
    groups: object = None,
) -> list[Tensor]:
    """Calls `partition`, with `inputs` and `groups` if it has such parameters."""
    parameters = get_signature(partition).parameters
    extras = {name: value for name, value in {"inputs": inputs, "groups": groups}.items() if name in parameters}
    return partition(labels, nodes, generator, **extras)


def transform_inputs(partition: object, inputs: Tensor, shards: Sequence[Tensor], generator: torch.Generator) -> Tensor:
    """The training inputs after the ``transform`` of `partition`, if it has one.

    Raises:
        ValueError: if the transform changes the shape.
    """
    transform = getattr(partition, "transform", None)
    if transform is None:
        return inputs
    transformed: Tensor = transform(inputs, shards, generator)
    if transformed.shape != inputs.shape:
        raise ValueError(
            f"transform changed the shape of the inputs from {tuple(inputs.shape)} to {tuple(transformed.shape)}"
        )
    return transformed


def make_numpy_generator(generator: torch.Generator) -> np.random.Generator:
    """A numpy generator seeded with 256 bits drawn from `generator`, which advances."""
    words = torch.randint(0, 2**32, (8,), generator=generator, dtype=torch.int64)
    return np.random.default_rng(words.tolist())


def flatten_targets(targets: Values) -> Tensor | None:
    """The target of each sample, (samples,), from a vector, a column or one-hot classes; None if samples have several.

    >>> flatten_targets(torch.tensor([[3], [1]])), flatten_targets(torch.tensor([[0.0, 1.0], [1.0, 0.0]]))
    (tensor([3, 1]), tensor([1, 0]))
    """
    if isinstance(targets, Column):
        return None
    if targets.numel() == len(targets):
        return targets.reshape(-1)
    if targets.dim() == 2 and ((targets == 0) | (targets == 1)).all() and (targets.sum(1) == 1).all():
        return targets.to(torch.uint8).argmax(1)
    return None


def targets_to_classes(targets: Values, num_classes: int) -> Tensor | None:
    """The class of each sample, (samples,), from 0 to num_classes - 1; None if the targets are not classes.

    A single output means two classes.
    """
    labels = flatten_targets(targets)
    if labels is None or labels.is_floating_point() or labels.is_complex() or not num_classes:
        return None
    labels = labels.long()
    return labels if int(labels.min()) >= 0 and int(labels.max()) < max(num_classes, 2) else None


def require_single_targets(labels: Tensor, partition: object) -> NDArray[Any]:
    """The target of each sample, (samples,).

    Raises:
        ValueError: if samples have several targets.
    """
    targets = flatten_targets(labels)
    if targets is None:
        raise ValueError(
            f"{type(partition).__name__} needs one target per sample, but this task's targets have shape "
            f"{tuple(labels.shape[1:])}: use gossipsim.data.IID, QuantitySkew, ByColumn, ByGroup or FromFile"
        )
    return targets.cpu().numpy()


def index_classes(labels: Tensor, partition: object) -> tuple[NDArray[Any], Ints]:
    """The distinct classes, ascending, and the index of each sample's class among them, (samples,).

    Raises:
        ValueError: if the targets are not integers, one per sample.
    """
    targets = require_single_targets(labels, partition)
    if not (targets == np.rint(targets.astype(np.float64))).all():
        raise ValueError(
            f"{type(partition).__name__} partitions by class, but this task's targets are not integers: "
            "use gossipsim.data.Sorted or Shards, which sort the targets, IID or QuantitySkew"
        )
    classes, label = np.unique(targets, return_inverse=True)
    return classes, label.astype(np.int64)


def sort_shards(shards: Sequence[Ints], partition: object, samples: int, remedy: str) -> list[Tensor]:
    """Converts `shards` to sorted tensors.

    Raises:
        ValueError: if a node has no samples; the message ends with `remedy`.
    """
    for node, shard in enumerate(shards):
        if len(shard) == 0:
            raise ValueError(
                f"node {node} has no training samples ({partition} over {len(shards)} nodes, "
                f"{samples} samples): {remedy}"
            )
    return [torch.from_numpy(np.sort(shard).astype(np.int64)) for shard in shards]


@dataclass(frozen=True)
class IID:
    """Random shards of equal size (up to one sample).

    Raises:
        ValueError: if there are fewer samples than nodes.

    >>> [len(shard) for shard in IID()(torch.zeros(10), 3, torch.Generator())]
    [4, 3, 3]
    """

    homogeneous: ClassVar[bool] = True

    def __call__(self, labels: Tensor, nodes: int, generator: torch.Generator) -> list[Tensor]:
        shards = np.array_split(make_numpy_generator(generator).permutation(len(labels)), nodes)
        return sort_shards(shards, self, len(labels), "use fewer nodes, or more training samples")


def class_histogram(labels: Tensor, shards: Sequence[Tensor], num_classes: int) -> Tensor:
    """Number of samples per node and class, (nodes, num_classes) int64; wider if labels exceed `num_classes`.

    >>> class_histogram(torch.tensor([0, 1, 1]), [torch.tensor([0, 1]), torch.tensor([2])], 2).tolist()
    [[1, 1], [0, 1]]
    """
    width = max(num_classes, int(labels.max()) + 1)
    return torch.stack([torch.bincount(labels[shard], minlength=width) for shard in shards])


def total_variation(histogram: Tensor) -> Tensor:
    """Total-variation distance between the class distributions of each node and of all nodes, (nodes,) in [0, 1].

    `histogram` (nodes, num_classes) is returned by :func:`class_histogram`.

    >>> total_variation(torch.tensor([[2, 0], [0, 2]])).tolist()
    [0.5, 0.5]
    """
    counts = histogram.double()
    overall = counts.sum(dim=0) / counts.sum()
    return (counts / counts.sum(dim=1, keepdim=True) - overall).abs().sum(dim=1) / 2
