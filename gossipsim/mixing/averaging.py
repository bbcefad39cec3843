"""Weighted means over many nodes, for all-reduces and servers.

Only the rows of participants travel, compressed ones as their payloads. A server is played by the last rank that hosts
a participant. On every route the rows are added in node order, so all give the same bits.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.mixing.messages import Compressed, Payloads
from gossipsim.network import Mask
from gossipsim.world import World
from gossipsim.world.collectives import Collectives, Scaling
from gossipsim.world.columns import get_sum_dtype

Weights = NDArray[np.float64]
"""A weight for each of all N nodes, (N,)."""

Answer = Callable[[Tensor], Compressed]
"""A server's mean (d,) -> its compressed answer, one row with the compressor and the shapes of the request."""

Combine = Callable[[Tensor, Tensor, Mask], Tensor]
"""The participants' rows (m, d), their shares (m, 1) and their mask (N,) -> a server's result (d,)."""


def average_masked(world: World, X: Tensor, mask: Mask | None) -> Tensor:
    """The mean (d,) of the rows of the nodes in a mask (N,), or of all nodes; zero without any. Collective."""
    return world.mean(X) if mask is None else Average(world, X, mask).among_all(world.collectives)


class Average:
    """One mean of the participants' rows. Each method is collective, and is a way to compute it.

    Args:
        message: The hosted rows (n, d). They must not change until the mean is known.
        participants: Mask (N,). Without any, the mean is zero.
        weights: Positive weight of each node, (N,). None: equal weights.
        combine: Replaces the mean at a server, which then needs all rows instead of their sum.

    Attributes:
        server: The rank that plays the server.
    """

    def __init__(
        self,
        world: World,
        message: Tensor | Compressed,
        participants: Mask,
        weights: Weights | None = None,
        combine: Combine | None = None,
    ) -> None:
        self._world, self._participants, self._combine = world, participants, combine
        self._rows = message.rows if isinstance(message, Compressed) else message
        self._payloads = message.payloads if isinstance(message, Compressed) else None
        self._counts = world.count_by_rank(participants)
        self.server = max((rank for rank, count in enumerate(self._counts) if count), default=0)
        self._sum_dtype = get_sum_dtype(self._rows.dtype)
        self._shares: Tensor | None = None
        if weights is not None and len(np.unique(weights[participants])) > 1:
            shares = torch.from_numpy(weights[participants] / weights[participants].sum())
            self._shares = shares.to(self._rows.device, self._sum_dtype, non_blocking=True).unsqueeze(1)

    def among_all(self, collectives: Collectives) -> Tensor:
        """The mean (d,) on every rank, by an all-reduce. Payloads cannot be added, so each goes to all ranks."""
        if self._payloads is None:
            return self._reduce_rows(collectives, everywhere=True)
        return self._reduce_payloads(collectives, self._payloads, range(self._world.size))

    def at_server(self, collectives: Collectives) -> Tensor:
        """The mean (d,) on the server's rank; zero on the others."""
        if self._combine is not None:
            return self._combine_rows(collectives, self._combine)
        if self._payloads is None:
            return self._reduce_rows(collectives, everywhere=False)
        return self._reduce_payloads(collectives, self._payloads, range(self.server, self.server + 1))

    def through_server(self, collectives: Collectives, answer: Answer | None = None) -> Tensor:
        """The server's answer (d,) on every rank. Default: the uncompressed mean."""
        if self._payloads is None and self._combine is None:
            mean = self.among_all(collectives)
            return mean if answer is None else answer(mean).rows[0]
        mean = self.at_server(collectives)
        if answer is None:
            collectives.broadcast(mean, self.server)
            return mean
        assert self._payloads is not None
        reply = answer(mean).payloads if self._world.rank == self.server else None
        data = self._payloads.data.new_empty(self._payloads.data.shape[1]) if reply is None else reply.data[0]
        collectives.broadcast(data, self.server)
        return self._payloads.decode(data)

    def _reduce_rows(self, collectives: Collectives, *, everywhere: bool) -> Tensor:
        if not any(self._counts) or self._rows.is_meta:  # the rows of a rehearsal may have no values
            return self._rows.new_zeros(self._rows.shape[1])
        scaling = Scaling(self._shares, self._normalize)
        return collectives.sum_rows(self._select_hosted(self._rows), self._counts, scaling, everywhere=everywhere)

    def _reduce_payloads(self, collectives: Collectives, payloads: Payloads, receivers: range) -> Tensor:
        total = self._rows.new_zeros(self._rows.shape[1], dtype=self._sum_dtype)  # whole, since payloads are decoded so
        for k, data in enumerate(collectives.gather_rows(self._select_hosted(payloads.data), self._counts, receivers)):
            row = payloads.decode(data) if self._shares is None else payloads.decode(data) * self._shares[k]
            total = total.add_(row) if k else total.copy_(row)
        return self._normalize(total).to(self._rows.dtype)

    def _combine_rows(self, collectives: Collectives, combine: Combine) -> Tensor:
        messages = self._rows if self._payloads is None else self._payloads.data
        rows = collectives.gather_rows(self._select_hosted(messages), self._counts, [self.server])
        if not len(rows) or rows.is_meta:
            return self._rows.new_zeros(self._rows.shape[1])
        if self._payloads is not None:
            rows = torch.stack([self._payloads.decode(data) for data in rows])
        shares = self._shares
        if shares is None:
            shares = rows.new_full((len(rows), 1), 1 / len(rows), dtype=self._sum_dtype)
        return combine(rows, shares, self._participants)

    def _select_hosted(self, rows: Tensor) -> Tensor:
        """The rows of the hosted participants."""
        if self._counts[self._world.rank] == len(rows):
            return rows
        hosted = self._world.hosted
        index = torch.from_numpy(np.flatnonzero(self._participants[hosted.start : hosted.stop]))
        return rows.index_select(0, index.to(rows.device, non_blocking=True))

    def _normalize(self, total: Tensor) -> Tensor:
        count = sum(self._counts)
        if count < self._world.nodes:
            total += 0  # the other nodes count as zeros, which turn -0.0 into 0.0
        return total.div_(max(count, 1)) if self._shares is None else total
