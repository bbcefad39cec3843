"""Partitions by label and by size: label shards, sorted, Dirichlet, k classes per node, quantity skew."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.data.partition import Ints, index_classes, make_numpy_generator, require_single_targets, sort_shards
from gossipsim.spec.ranges import Positive, PositiveInt
from gossipsim.spec.signature import checked

_MAX_DRAWS = 10_000
_TRIAL_DRAWS, _MAX_MEAN_LACKING = 100, 50  # if 50 nodes lack samples on average, about one draw in e^50 succeeds
_FEWER_NODES = "use fewer nodes, or more training samples"


@checked
@dataclass(frozen=True)
class Shards:
    """Label shards: samples sorted by label, cut into equal pieces, `shards_per_node` random pieces per node.

    Source: McMahan et al., Communication-Efficient Learning of Deep Networks from Decentralized Data, AISTATS
    2017 (section 3, with 2 pieces per node).

    Args:
        shards_per_node: Number of pieces per node. Small values are heterogeneous.

    Raises:
        ValueError: There are fewer samples than pieces.
    """

    shards_per_node: PositiveInt = 2

    def __call__(self, labels: Tensor, nodes: int, generator: torch.Generator) -> list[Tensor]:
        rng = make_numpy_generator(generator)
        by_label = np.argsort(require_single_targets(labels, self), kind="stable")
        pieces = np.array_split(by_label, nodes * self.shards_per_node)
        assignment = rng.permutation(len(pieces)).reshape(nodes, self.shards_per_node)
        shards = [np.concatenate([pieces[k] for k in row]) for row in assignment]
        return sort_shards(shards, self, len(labels), "use fewer nodes or a smaller shards_per_node")


@dataclass(frozen=True)
class Sorted:
    """Samples sorted by label and cut into equal pieces (they differ by at most one), node 0 first; no draws.

    The worst case on a ring: neighbors own nearly the same few classes, so information about a class has to travel half
    the ring. Targets that are not classes are sorted by value.

    Raises:
        ValueError: if there are fewer samples than nodes.

    >>> [shard.tolist() for shard in Sorted()(torch.tensor([1, 0, 1, 0]), 2, torch.Generator())]
    [[1, 3], [0, 2]]
    """

    def __call__(self, labels: Tensor, nodes: int, generator: torch.Generator) -> list[Tensor]:
        pieces = np.array_split(np.argsort(require_single_targets(labels, self), kind="stable"), nodes)
        return sort_shards(pieces, self, len(labels), _FEWER_NODES)


@checked
@dataclass(frozen=True)
class Dirichlet:
    """Label skew of strength `alpha`: small is heterogeneous, large approaches IID.

    Args:
        alpha: Concentration of the symmetric Dirichlet distribution.
        by: "class" splits each class among the nodes, in proportions drawn from Dirichlet(alpha) over nodes. Shard
            sizes vary (Yurochkin et al., ICML 2019). "node" draws the class proportions of each node from
            Dirichlet(alpha) over classes. Shards have equal sizes, give or take one sample (after Hsu et al., 2019). If
            the nodes' shares of a class exceed its size, its samples are assigned at random and the nodes are filled up
            from the remaining classes.
        min_samples: Minimum number of samples per node. With `by="class"`, proportions are redrawn until every node
            has them. Default: the first draw counts.

    Raises:
        ValueError: A node has no samples, or `min_samples` cannot be reached.
    """

    alpha: Positive
    by: Literal["class", "node"] = "class"
    min_samples: PositiveInt | None = None

    def __call__(self, labels: Tensor, nodes: int, generator: torch.Generator) -> list[Tensor]:
        rng = make_numpy_generator(generator)
        classes, label = index_classes(labels, self)
        members = [rng.permutation(np.flatnonzero(label == c)) for c in range(len(classes))]
        counts = self._draw_counts(np.array([len(m) for m in members]), nodes, rng)
        ends = counts.cumsum(axis=1)
        starts = ends - counts
        shards = [np.concatenate([m[starts[c, i] : ends[c, i]] for c, m in enumerate(members)]) for i in range(nodes)]
        remedy = (
            "use fewer nodes"
            if self.by == "node"
            else 'set min_samples=1 to draw until none is empty, raise alpha, or use by="node"'
        )
        return sort_shards(shards, self, len(labels), remedy)

    def _draw_counts(self, supply: Ints, nodes: int, rng: np.random.Generator) -> Ints:
        """Number of samples per class and node, (classes, nodes)."""

        def draw() -> Ints:
            if self.by == "node":
                return _draw_equal_shards(rng.dirichlet(np.full(len(supply), self.alpha), size=nodes), supply, rng)
            return _split_classes(rng.dirichlet(np.full(nodes, self.alpha), size=len(supply)), supply)

        return _draw_until_min_samples(self.min_samples, draw, supply, nodes, f"alpha={self.alpha}", ', or by="node"')


@checked
@dataclass(frozen=True)
class QuantitySkew:
    """Random shards whose sizes are drawn from Dirichlet(alpha): nodes differ in size only.

    Source: Li et al., Federated Learning on Non-IID Data Silos: An Experimental Study, ICDE 2022 (quantity skew).

    Args:
        alpha: Concentration of the Dirichlet distribution. Small values give most samples to a few nodes, large ones
            equal sizes.
        min_samples: Minimum number of samples per node. Proportions are redrawn until every node has them. Default:
            the first draw counts.

    Raises:
        ValueError: A node has no samples, or `min_samples` cannot be reached.
    """

    alpha: Positive
    min_samples: PositiveInt | None = None
    homogeneous: ClassVar[bool] = True

    def __call__(self, labels: Tensor, nodes: int, generator: torch.Generator) -> list[Tensor]:
        rng = make_numpy_generator(generator)
        order, supply = rng.permutation(len(labels)), np.array([len(labels)])

        def draw() -> Ints:
            return _split_classes(rng.dirichlet(np.full(nodes, self.alpha), size=1), supply)

        counts = _draw_until_min_samples(self.min_samples, draw, supply, nodes, f"alpha={self.alpha}")
        shards = np.split(order, counts[0].cumsum()[:-1])
        remedy = "set min_samples=1 to draw until none is empty, raise alpha, or use fewer nodes"
        return sort_shards(shards, self, len(labels), remedy)


@checked
@dataclass(frozen=True)
class ClassesPerNode:
    """Each node owns samples of exactly `classes_per_node` classes, chosen at random.

    Each class has the same number of owners, give or take one, and they share its samples equally. A single node owns
    all classes.

    Source: "#C = k" of Li et al., Federated Learning on Non-IID Data Silos: An Experimental Study, ICDE 2022. Their
    draw is not balanced and can leave samples without an owner.

    Args:
        classes_per_node: Number of classes per node.

    Raises:
        ValueError: There are fewer classes than `classes_per_node`, a class without an owner, or a class with fewer
            samples than owners.
    """

    classes_per_node: PositiveInt = 2

    def __call__(self, labels: Tensor, nodes: int, generator: torch.Generator) -> list[Tensor]:
        rng = make_numpy_generator(generator)
        classes, label = index_classes(labels, self)
        owners = [[0]] * len(classes) if nodes == 1 else self._draw_owners(len(classes), nodes, rng)
        shares: list[list[Ints]] = [[] for _ in range(nodes)]
        for c, owning in enumerate(owners):
            members = rng.permutation(np.flatnonzero(label == c))
            if len(members) < len(owning):
                raise ValueError(
                    f"class {classes[c]} has {len(members)} training samples for {len(owning)} owners ({self} over "
                    f"{nodes} nodes): use fewer nodes, a smaller classes_per_node, or more training samples"
                )
            for node, share in zip(rng.permutation(owning), np.array_split(members, len(owning)), strict=True):
                shares[node].append(share)
        return sort_shards([np.concatenate(s) for s in shares], self, len(labels), _FEWER_NODES)

    def _draw_owners(self, classes: int, nodes: int, rng: np.random.Generator) -> list[list[int]]:
        """The nodes that own each class: node by node, those with the fewest owners so far, ties at random."""
        per_node = self.classes_per_node
        if per_node > classes:
            raise ValueError(
                f"classes_per_node must be at most {classes}, the classes of the training set, got {per_node}"
            )
        if nodes * per_node < classes:
            raise ValueError(
                f"classes_per_node: {nodes} nodes x {per_node} leaves some of {classes} classes without an owner, and "
                f"every sample needs one: set it to at least {math.ceil(classes / nodes)}, or use at least "
                f"{math.ceil(classes / per_node)} nodes"
            )
        owners: list[list[int]] = [[] for _ in range(classes)]
        for node in rng.permutation(nodes).tolist():  # in node order, neighbors would have no class in common
            load = np.array([len(owning) for owning in owners])
            for c in np.lexsort((rng.random(classes), load))[:per_node]:
                owners[c].append(node)
        return owners


def _draw_until_min_samples(
    min_samples: int | None, draw: Callable[[], Ints], supply: Ints, nodes: int, drawn_with: str, remedy: str = ""
) -> Ints:
    """Counts (classes, nodes), drawn until each node has `min_samples` samples; None takes the first draw."""
    if min_samples is None:
        return draw()
    if min_samples * nodes > supply.sum():
        raise ValueError(f"min_samples: {nodes} nodes x {min_samples} is more than {supply.sum()} training samples")
    lacking = 0
    for attempt in range(1, _MAX_DRAWS + 1):
        counts = draw()
        lacking += int(np.count_nonzero(counts.sum(axis=0) < min_samples))
        if counts.sum(axis=0).min() >= min_samples:
            return counts
        if attempt == _TRIAL_DRAWS and lacking > _MAX_MEAN_LACKING * _TRIAL_DRAWS:
            break
    raise ValueError(
        f"min_samples={min_samples} was not reached by {nodes} nodes in {attempt} draws with {drawn_with}: "
        f"lower min_samples, raise alpha, use fewer nodes{remedy}"
    )


def _split_classes(proportions: NDArray[np.float64], supply: Ints) -> Ints:
    """Splits supply[c] in the ratios of `proportions` (classes, nodes), rounding the cumulative sums."""
    ends = np.rint(proportions.cumsum(axis=1) * supply[:, None]).astype(np.int64)
    ends[:, -1] = supply
    return np.asarray(np.diff(ends, axis=1, prepend=0))


def _draw_equal_shards(proportions: NDArray[np.float64], supply: Ints, rng: np.random.Generator) -> Ints:
    """Counts (classes, nodes) that sum to `supply`, in equal shards near `proportions` (nodes, classes)."""
    nodes, classes = proportions.shape
    counts = np.zeros((classes, nodes), dtype=np.int64)
    unfilled = np.array([len(part) for part in np.array_split(np.arange(supply.sum()), nodes)])
    remaining = supply.copy()
    while unfilled.any():  # each round uses up a class or ends
        weights = proportions * (remaining > 0)
        weights[weights.sum(axis=1) == 0] = remaining
        demand = rng.multinomial(unfilled, weights / weights.sum(axis=1, keepdims=True)).T
        for c in range(classes):
            if demand[c].sum() > remaining[c]:
                demand[c] = rng.multivariate_hypergeometric(demand[c], remaining[c])
        counts += demand
        remaining -= demand.sum(axis=1)
        unfilled -= demand.sum(axis=0)
    return counts
