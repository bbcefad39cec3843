"""Grouped samples (by writer, user, hospital or domain) and their partition among nodes.

A task has the groups of its training samples in ``groups``, as :class:`Groups` or as an integer or string per sample,
and those of its test samples in ``test_groups``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossipsim.data.partition import Ints, make_numpy_generator, sort_shards
from gossipsim.spec.ranges import Probability
from gossipsim.spec.signature import checked


@dataclass(frozen=True)
class Groups:
    """The group of each sample.

    Attributes:
        index: (samples,) int64, into `names`.
        names: names of the groups.
    """

    index: Tensor
    names: tuple[str, ...]

    @classmethod
    def of(cls, groups: Groups | Tensor | Sequence[Any]) -> Groups:
        """From an integer or string per sample.

        >>> Groups.of(["ann", "bob", "ann"])
        Groups(index=tensor([0, 1, 0]), names=('ann', 'bob'))
        """
        if isinstance(groups, cls):
            return groups
        labels = groups.cpu().numpy() if isinstance(groups, Tensor) else np.asarray(groups)
        if labels.ndim != 1 or labels.dtype.kind not in "iubUO":
            raise ValueError(
                f"groups must be one integer or string per sample, got {labels.dtype} of shape {tuple(labels.shape)}"
            )
        names, index = np.unique(labels, return_inverse=True)
        return cls(torch.from_numpy(index.astype(np.int64)), tuple(map(str, names.tolist())))

    def among(self, names: Sequence[str]) -> Tensor:
        """The group of each sample as an index into other names; -1 for groups that they lack."""
        positions = {name: position for position, name in enumerate(names)}
        return torch.tensor([positions.get(name, -1) for name in self.names], dtype=torch.int64)[self.index]


@checked
@dataclass(frozen=True)
class ByGroup:
    """Natural heterogeneity: each node owns whole groups of samples, such as writers, users or domains.

    With more groups than nodes, groups in random order are assigned to the node with the fewest samples so far. With
    fewer groups, several nodes share a group at random, and larger groups have more nodes.

    Args:
        skew: fraction of the samples that is partitioned by group; the others are assigned at random. 1 gives each
            node its own groups, 0 is the same as :class:`IID`.

    Raises:
        ValueError: for a skew outside [0, 1], or fewer samples than nodes.

    >>> groups = Groups.of(["ann", "bob", "ann", "bob"])
    >>> sorted(shard.tolist() for shard in ByGroup()(torch.zeros(4), 2, torch.Generator(), groups))
    [[0, 2], [1, 3]]
    """

    skew: Probability = 1.0

    @property
    def homogeneous(self) -> bool:
        """Whether all nodes draw from one distribution."""
        return self.skew == 0

    def __call__(self, labels: Tensor, nodes: int, generator: torch.Generator, groups: Groups) -> list[Tensor]:
        rng = make_numpy_generator(generator)
        order, group = rng.permutation(len(labels)), groups.index.numpy()
        mixed, grouped = np.split(order, [round((1 - self.skew) * len(labels))])
        members = [grouped[group[grouped] == k] for k in range(len(groups.names))]
        assigned = _assign_groups([samples for samples in members if len(samples)], nodes, rng)
        shards = [np.concatenate(parts) for parts in zip(np.array_split(mixed, nodes), assigned, strict=True)]
        return sort_shards(shards, self, len(labels), "use fewer nodes, or more training samples")


def _assign_groups(groups: list[Ints], nodes: int, rng: np.random.Generator) -> list[Ints]:
    """The samples of each node, partitioned by group."""
    if not groups:
        return [np.empty(0, dtype=np.int64)] * nodes
    if len(groups) < nodes:
        owners = np.ones(len(groups), dtype=np.int64)
        sizes = np.array([len(group) for group in groups])
        for _ in range(nodes - len(groups)):
            owners[np.argmax(sizes / owners)] += 1
        pieces = [piece for group, count in zip(groups, owners, strict=True) for piece in np.array_split(group, count)]
        return [pieces[k] for k in rng.permutation(nodes)]
    shards: list[list[Ints]] = [[] for _ in range(nodes)]
    sizes = np.zeros(nodes, dtype=np.int64)
    for k in rng.permutation(len(groups)):
        node = int(np.argmin(sizes))
        shards[node].append(groups[k])
        sizes[node] += len(groups[k])
    return [np.concatenate(shard) for shard in shards]


def split_like_train_set(
    labels: Tensor, shards: Sequence[Tensor], held_out_labels: Tensor, generator: torch.Generator
) -> list[Tensor]:
    """Splits held-out samples like the training set: a node gets the same fraction of each class or group.

    Each held-out sample belongs to one node. Labels that are not in the training set are split in proportion to the
    nodes' numbers of samples.

    Args:
        labels: (samples,) the class or group of each training sample, from 0.
        shards: indices of each node's training samples.
        held_out_labels: (held-out samples,) their class or group; -1 if the training set lacks it.

    >>> labels, shards = torch.tensor([0, 0, 1, 1]), [torch.tensor([0, 1]), torch.tensor([2, 3])]
    >>> split_like_train_set(labels, shards, torch.tensor([1, 0, 1]), torch.Generator())
    [tensor([1]), tensor([0, 2])]
    """
    rng, width = make_numpy_generator(generator), int(max(labels.max(), held_out_labels.max())) + 1
    counts = np.stack([np.bincount(labels[shard].numpy(), minlength=width) for shard in shards], axis=1)
    shard_sizes = np.array([len(shard) for shard in shards])
    pieces: list[list[Ints]] = [[] for _ in shards]
    for label in range(-1, width):
        members = rng.permutation(np.flatnonzero(held_out_labels.numpy() == label))
        owned = counts[label] if label >= 0 and counts[label].any() else shard_sizes
        ends = np.rint(owned.cumsum() / owned.sum() * len(members)).astype(np.int64)
        for node, part in enumerate(np.split(members, ends[:-1])):
            pieces[node].append(part)
    return [torch.from_numpy(np.sort(np.concatenate(parts))) for parts in pieces]
