"""Exchanges that are not a product W X: rows are forged for each receiver, or combined by a robust rule.

Each receiver works on a new tensor with the rows that it combines, so the bits do not depend on their hosts.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch

from gossipsim.mixing.plan import MixingPlan
from gossipsim.network import Byzantine, Mask, Matrix, Neighborhood
from gossipsim.world import IncomingRows
from gossipsim.world.collectives import Scaling, sum_in_order
from gossipsim.world.columns import get_sum_dtype

Rule = Callable[[Neighborhood], torch.Tensor]
"""The new row (d,) of a node."""

SERVER_ID = -1
"""`Neighborhood.node` of a server."""


def weighted_sum(rows: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """The sum of rows (m, d) with weights (m, 1), bitwise identical to that of plain gossip."""
    return sum_in_order(rows, Scaling(weights))


@dataclass(frozen=True)
class NodewiseCombiner:
    """Replaces :func:`gossipsim.mixing.kernel.combine_rows` in one exchange.

    Attributes:
        rule: None: the weighted sum.
        random: Node -> its random generator in this exchange.
    """

    W: Matrix
    hosted: range
    byzantine: Byzantine | None
    rule: Rule | None
    random: Callable[[int], np.random.Generator]

    def __call__(self, plan: MixingPlan, X: torch.Tensor, arriving: IncomingRows | None, out: torch.Tensor) -> None:
        available = X.clone() if arriving is None else torch.cat([X, arriving.wait()])  # `out` may be X
        sources, weights = (
            torch.from_numpy(plan.positions).to(X.device),
            torch.from_numpy(plan.weights).to(X.device, get_sum_dtype(X.dtype)).unsqueeze(1),
        )
        honest = np.ones(self.W.shape[0], dtype=bool) if self.byzantine is None else self.byzantine.honest
        for k, node in enumerate(self.hosted):
            entries = slice(plan.starts[k], plan.starts[k + 1])
            forged = ~honest[self.W.indices[self.W.indptr[node] : self.W.indptr[node + 1]]]
            if not len(forged):
                out[k] = 0
                continue
            rows, mask = available.index_select(0, sources[entries]), torch.from_numpy(forged).to(X.device)
            neighborhood = Neighborhood(
                node, available[k].clone(), rows, weights[entries], mask, partial(self.random, node)
            )
            if honest[node] and forged.any():
                _forge_rows(self.byzantine, neighborhood, int(forged.sum()))
            isolated = len(rows) == 1 and plan.positions[entries.start] == k
            out[k] = (
                weighted_sum(rows, neighborhood.weights) if self.rule is None or isolated else self.rule(neighborhood)
            )


@dataclass(frozen=True)
class ServerCombiner:
    """Replaces a server's mean in one round.

    Attributes:
        own: The message (d,) that would leave the server's model unchanged.
        rule: None: the weighted mean.
        random: Creates the random generator of this round.
    """

    own: torch.Tensor
    byzantine: Byzantine | None
    rule: Rule | None
    random: Callable[[], np.random.Generator]

    def __call__(self, rows: torch.Tensor, shares: torch.Tensor, senders: Mask) -> torch.Tensor:
        """Combines the rows (m, d) of the senders (N,), whose shares (m, 1) add up to 1. Overwrites forged rows."""
        forged = np.zeros(len(rows), dtype=bool) if self.byzantine is None else ~self.byzantine.honest[senders]
        mask = torch.from_numpy(forged).to(rows.device)
        neighborhood = Neighborhood(SERVER_ID, self.own.clone(), rows, shares, mask, self.random)
        if forged.any():
            _forge_rows(self.byzantine, neighborhood, int(forged.sum()))
        return weighted_sum(rows, shares) if self.rule is None else self.rule(neighborhood)


def _forge_rows(byzantine: Byzantine | None, neighborhood: Neighborhood, count: int) -> None:
    """Overwrites the `count` rows of Byzantine nodes with those of the attack."""
    assert byzantine is not None
    rows, d = byzantine.attack(neighborhood), len(neighborhood.own)
    shape = tuple(rows.shape) if isinstance(rows, torch.Tensor) else type(rows).__name__
    if shape not in ((d,), (count, d)):
        raise ValueError(f"network.byzantine.attack must return a tensor ({d},) or ({count}, {d}), got {shape}")
    neighborhood.rows[neighborhood.byzantine] = rows.to(neighborhood.rows)
