"""The partitions of ClippedGossip's experiment on two cliques, for the files in configs/papers.

Source: dumbbell.py and codes/sampler.py of github.com/epfml/byzantine-robust-decentralized-optimizer.
"""

from __future__ import annotations

import torch
from torch import Tensor

CLIQUE = 10
"""Nodes in each clique of the authors' run."""

SHARD = 30 * 32
"""Images that a node sees in the authors' run: it repeats its first 30 batches of 32."""


class DigitsByClique:
    """The first half of the nodes share the digits 0 to 4 at random, and the others the digits 5 to 9."""

    def __call__(self, labels: Tensor, nodes: int, generator: torch.Generator) -> list[Tensor]:
        if nodes < 2:
            raise ValueError(f"two cliques need at least 2 nodes, got {nodes}")
        order = torch.randperm(len(labels), generator=generator)
        is_low, first_clique = labels[order] < 5, (nodes + 1) // 2
        shards = (*order[is_low].tensor_split(first_clique), *order[~is_low].tensor_split(nodes - first_clique))
        return [shard.sort().values for shard in shards]


def draw_dumbbell_shards(labels: Tensor, *, iid: bool) -> list[Tensor]:
    """The indices of each node's images in the authors' run, in the order of its batches.

    The nodes are numbered as in `two_cliques`, whose bridge is (9, 10). That of the authors is (0, 19).

    Args:
        labels: The digits of MNIST's training set.
        iid: Whether all nodes have all digits. Otherwise, each clique has five.
    """
    generator = torch.Generator().manual_seed(0)
    if iid:
        order = _shuffle(torch.arange(len(labels)), generator)
        shards = [order[node :: 2 * CLIQUE] for node in range(2 * CLIQUE)]
    else:
        by_digit = labels.argsort(stable=True).tensor_split([int((labels < 5).sum())])
        halves = [_shuffle(half, generator) for half in by_digit]
        size = min(map(len, halves)) // CLIQUE * CLIQUE
        halves = [_shuffle(half[:size], generator) for half in halves]
        shards = [half[node::CLIQUE] for half in halves for node in range(CLIQUE)]
    renumbered = [*reversed(shards[:CLIQUE]), *reversed(shards[CLIQUE:])]
    return [_shuffle(shard, torch.Generator().manual_seed(0))[:SHARD] for shard in renumbered]


def _shuffle(indices: Tensor, generator: torch.Generator) -> Tensor:
    return indices[torch.randperm(len(indices), generator=generator)]
