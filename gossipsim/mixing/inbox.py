"""Messages per edge: `mix.gather` delivers the senders' rows one by one, where `mix(X)` delivers their weighted sum."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import scipy.sparse as sp
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.mixing.edges import EMPTY, Edges
from gossipsim.mixing.messages import Compressed, receive_rows, row_bytes
from gossipsim.mixing.plan import build_mixing_plan
from gossipsim.mixing.sparse_messages import Message, Sparse
from gossipsim.mixing.state import MixState
from gossipsim.network import Matrix
from gossipsim.network.clock import Ids


@dataclass(frozen=True)
class Inbox:
    """The messages that each of the n hosted nodes has received in one exchange, in k slots.

    k is the same on every process. A slot is empty if the node has fewer senders, or if the message was lost.

    Attributes:
        rows: The messages (n, k, width). An empty slot has the node's own row.
        senders: Their senders' IDs (n, k); -1 in an empty slot.
        weights: W[node, sender] (n, k); 0 in an empty slot, and for a sender that is not a neighbor. If the rows of W
            sum to one, a node's own weight is `1 - weights.sum(1)`.
        valid: Whether a slot holds a message, (n, k).
        mask: The entries that have arrived in sparse messages, (n, k, width); none in an empty slot. None without a
            mask.
    """

    rows: Tensor
    senders: Tensor
    weights: Tensor
    valid: Tensor
    mask: Tensor | None
    _answer: Callable[[Tensor, bool], Inbox] = field(repr=False)
    _used: set[str] = field(default_factory=set, repr=False)

    def __getattribute__(self, name: str) -> Any:
        if name == "weights":  # every inbox has them, but they act only if the strategy reads them
            self._used.add("weights")
        return super().__getattribute__(name)

    def reply(self, Z: Tensor, *, compress: bool = True) -> Inbox:
        """Sends `Z[i, j]` to the sender of each valid slot, and returns the inbox of the answers.

        The answers are sorted by ascending ID of their senders, or in the order of `to`. On an undirected graph, the
        neighbors keep the slots of this inbox. An empty slot has the node's own `Z[i, j]`, or zeros.

        Args:
            Z: The answers (n, k, width), of any width.
            compress: Whether `network.compression` applies.

        Raises:
            ValueError: Z does not have a row per slot.
        """
        if Z.ndim != 3 or Z.shape[:2] != self.valid.shape:
            n, k = self.valid.shape
            raise ValueError(f"reply: expected ({n}, {k}, width), a row per slot of the inbox, got {tuple(Z.shape)}")
        return self._answer(Z, compress)


class Route:
    """The way of one exchange's messages to the slots of the hosted nodes.

    Args:
        edges: None: those of this round's graph.
        per_edge: Whether a node has a message for each slot of its last inbox, instead of one for all receivers.
    """

    def __init__(self, mix: MixState, edges: Edges | None, *, per_edge: bool = False) -> None:
        self._mix = mix
        self._sent, self._arrived = mix.deliver(edges)
        hosted, receivers = mix.world.hosted, self._arrived.receivers
        per_node = max(1, self._sent.reply_width) if per_edge else 1
        sources = self._arrived.senders * per_node + self._arrived.reply_slots * per_edge  # numbers of the messages
        if edges is None:
            state = mix.get_round_state()
            self._W = state.delivery.W
            self._plan = state.plan
        else:
            self._W = _build_uniform_weights(mix.world.nodes, per_node, receivers, sources)
            self._plan = build_mixing_plan(self._W, mix.world)
        is_hosted = (receivers >= hosted.start) & (receivers < hosted.stop)
        self._edges = self._arrived.select(is_hosted)
        self._sources = sources[is_hosted]
        self._slots = self._to_device(self._edges.receivers - hosted.start), self._to_device(self._edges.slots)

    def gather(self, message: Message, own: Tensor) -> Inbox:
        """Sends the messages, with their traffic, time, losses and attacks. Collective.

        Args:
            own: The rows for empty slots, (n, 1, width) or (n, k, width).
        """
        mix, edges = self._mix, self._edges
        available, masks = self._receive(message)
        positions = self._to_device(self._plan.locate(self._sources))
        rows = own.expand(-1, edges.width, -1).index_put(self._slots, available[positions])
        if mix.byzantine is not None:
            self._forge(rows, available, masks)
        nbytes = row_bytes(message) if isinstance(message, Tensor) else message.nbytes
        mix.record_messages(self._sent, self._arrived, nbytes)

        mask = None
        if masks is not None:
            mask = masks.new_zeros(rows.shape).index_put_(self._slots, masks[positions])
        senders = self._fill_slots(edges.senders, EMPTY)
        weights = self._fill_slots(edges.look_up(mix.get_round_state().delivery.W), 0)
        if rows.is_floating_point():
            weights = weights.to(rows.dtype)
        answer = partial(_reply, mix, self._arrived.reverse())
        return Inbox(rows, senders, weights, senders != EMPTY, mask, answer, mix.used)

    def _receive(self, message: Message) -> tuple[Tensor, Tensor | None]:
        """The hosted messages followed by the received ones, and their masks."""
        if isinstance(message, Sparse):
            rows, masks = message.exchange(self._plan)
            return torch.cat([message.rows, rows]), torch.cat([message.mask, masks])
        hosted = message if isinstance(message, Tensor) else message.rows
        if not (self._plan.sends or self._plan.receives):
            return hosted, None
        return torch.cat([hosted, receive_rows(self._mix.world, self._plan, message).wait()]), None

    def _forge(self, rows: Tensor, available: Tensor, masks: Tensor | None) -> None:
        """Overwrites the slots that honest nodes have received from Byzantine ones."""
        W, neighborhoods = self._W, self._mix.describe_neighborhoods(self._W, masks)
        for k, seen in neighborhoods.visit(self._plan, available, attacked_only=True):
            received = self._edges.receivers == seen.node
            places = np.searchsorted(W.indices[W.indptr[seen.node] : W.indptr[seen.node + 1]], self._sources[received])
            rows[k, self._to_device(self._edges.slots[received])] = seen.rows[self._to_device(places)]

    def _fill_slots(self, values: NDArray[Any], empty: int) -> Tensor:
        """A table (n, k) with one value per edge."""
        filled = self._to_device(values)
        shape = len(self._mix.world.hosted), self._edges.width
        return filled.new_full(shape, empty).index_put_(self._slots, filled)

    def _to_device(self, values: NDArray[Any]) -> Tensor:
        return torch.from_numpy(values).to(self._mix.world.device, non_blocking=True)


def _reply(mix: MixState, edges: Edges, Z: Tensor, compress: bool) -> Inbox:
    """Sends one row of Z (n, k, width) along each edge."""
    padded = torch.nn.functional.pad(Z, (0, 0, 0, max(1, edges.width, Z.shape[1]) - Z.shape[1]))
    answers = padded[:, : max(1, Z.shape[1])]
    message: Message = answers.flatten(0, 1)
    if compress and mix.compress is not None and mix.compresses:
        message = Compressed.interleave([mix.compress(slot) for slot in answers.unbind(1)])
    return Route(mix, edges, per_edge=True).gather(message, padded[:, : edges.width])


def _build_uniform_weights(nodes: int, per_node: int, receivers: Ids, sources: Ids) -> Matrix:
    """A matrix (N, N per_node) that averages the messages to each node with its own first one.

    Attacks need weights, and chosen peers have none in W.
    """
    ids = np.arange(nodes)
    entries = np.concatenate([receivers, ids]), np.concatenate([sources, ids * per_node])
    weights = 1 / np.bincount(entries[0])[entries[0]]
    W: Matrix = sp.csr_array((weights, entries), shape=(nodes, nodes * per_node))
    W.sort_indices()
    return W
