"""Gossip that does not wait, for one node per process and a fixed, symmetric W.

Each edge has at most one open swap for each matrix that the strategy mixes. Both ends send their row once. When node i
has the answer of j,

    x_i <- x_i + w_ij (sent_j - sent_i)

and j adds the opposite in its own time, so the sum over the nodes is preserved. Until then the edge contributes
nothing. Without delays this is W x. A node waits only for a swap that it has opened `max_age` rounds ago.

Waits cannot form a cycle. If i waits for j, and j for a third node, then j has opened its swap before i has.

Timing enters in one place: the number of letters that a node finds in its mailbox at each exchange.
"""

from __future__ import annotations

import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor

from gossipsim.integrations.own_loop.mailbox import Letter, Mailbox
from gossipsim.integrations.own_loop.trace import Trace
from gossipsim.mixing.exchange import Exchange
from gossipsim.mixing.messages import Compressed
from gossipsim.mixing.mix import Mix
from gossipsim.mixing.state import Traffic
from gossipsim.network import Matrix, Network
from gossipsim.world import World
from gossipsim.world.columns import get_sum_dtype
from gossipsim.world.transport import Transfer
from gossipsim.world.world import IncomingRows


@dataclass
class _Lane:
    """The swaps of one matrix with one neighbor.

    Attributes:
        sent: The row of the open swap, on the CPU; None if no swap is open.
        opened: The round in which it was sent.
        answers: The neighbor's rows as bytes. The neighbor can be one swap ahead.
        transfers: This node's rows that are not known to have arrived.
    """

    sent: Tensor | None = None
    opened: int = 0
    answers: deque[Tensor] = field(default_factory=deque)
    transfers: deque[Transfer] = field(default_factory=deque)


class Swaps:
    """The swaps of one node with its neighbors. A matrix is known by the name of its rows.

    A pause of all nodes has three phases: :meth:`begin_pause`, :meth:`settle` and :meth:`finish_pause`.

    Args:
        open_mailbox: Length of the headers -> the node's mailbox.
    """

    def __init__(
        self, W: Matrix, node: int, max_age: int, open_mailbox: Callable[[int], Mailbox], trace: Trace
    ) -> None:
        row = W[[node]].tocoo()
        pairs = zip(row.col.tolist(), row.data.tolist(), strict=True)
        self._weights = {peer: weight for peer, weight in pairs if peer != node}
        self._node = node
        self._max_age = max_age
        self._trace = trace
        # The messages and bytes of each node, as far as this one knows. Every header passes them on.
        self._counts = np.zeros((W.shape[0], 2), dtype=np.int64)
        self._mailbox = open_mailbox(1 + self._counts.size)
        self._lanes: defaultdict[tuple[int, int], _Lane] = defaultdict(_Lane)  # by topic and neighbor
        self._names: dict[int, str] = {}  # by topic
        self._paused: set[int] = set()  # the neighbors whose last letter has been read
        self._last_letters: list[Transfer] = []
        self._is_listening = False
        self._is_muted = False

    @property
    def traffic(self) -> Traffic:
        """The messages of all nodes that this one has heard of. After :meth:`finish_pause`, that is all of them."""
        return Traffic(*self._counts.sum(axis=0).tolist())

    @property
    def own_counts(self) -> list[int]:
        """The messages and bytes of this node."""
        return [int(count) for count in self._counts[self._node]]

    def restore_traffic(self, traffic: Traffic) -> None:
        """Continues to count from a total, after a pause."""
        self._counts[:] = 0
        self._counts[0] = traffic.messages, traffic.bytes_sent

    def offer(self, name: str, row: Tensor, round_: int) -> None:
        """Sends a row (width,) to each neighbor with which no swap is open."""
        if self._is_muted:
            return
        self._listen()
        topic = _to_topic(name)
        self._names[topic] = name
        peers = [peer for peer in self._weights if peer not in self._paused and self._lanes[topic, peer].sent is None]
        if not peers:
            return
        sent = row.to("cpu", copy=True)
        self._trace.check("message", sent)
        self._counts[self._node] += len(peers), len(peers) * sent.nbytes
        for peer in peers:
            lane = self._lanes[topic, peer]
            lane.sent = sent
            lane.opened = round_
            lane.transfers.append(self._send(peer, topic, sent.view(torch.uint8)))

    def collect(self, name: str, round_: int) -> Tensor | None:
        """Closes the swaps that are answered or too old. Returns their sum of w_ij (sent_j - sent_i), if any."""
        if self._is_muted:
            return None
        topic = _to_topic(name)
        for peer in self._weights:
            for _ in range(self._trace.decide(f"mail from {peer}", partial(self._mailbox.count_unread, peer))):
                self._read_letter(peer)
            lane = self._lanes[topic, peer]
            is_due = lane.sent is not None and round_ - lane.opened >= self._max_age
            while is_due and not lane.answers and peer not in self._paused:
                self._read_letter(peer)
        return self._close_answered(topic)

    @contextmanager
    def mute(self) -> Iterator[None]:
        """A context in which exchanges send nothing and change nothing."""
        self._is_muted = True
        try:
            yield
        finally:
            self._is_muted = False

    def begin_pause(self) -> None:
        """Sends the last letters, so that no neighbor waits for this node."""
        self._listen()
        self._last_letters = [
            self._send(peer, 0, torch.empty(0, dtype=torch.uint8, device="cpu")) for peer in self._weights
        ]

    def check_neighbors(self) -> None:
        """Raises PeerLost if the connection to a neighbor has broken."""
        for peer in self._weights:
            self._mailbox.count_unread(peer)

    def settle(self) -> dict[str, Tensor]:
        """Reads all letters, once every node has begun the pause. Returns the last corrections, by name.

        A swap that only one end has opened is dropped by both.
        """
        for peer in self._weights:
            while peer not in self._paused:
                self._read_letter(peer)
        corrections = {name: self._close_answered(topic) for topic, name in self._names.items()}
        return {name: correction for name, correction in corrections.items() if correction is not None}

    def finish_pause(self, counts: list[list[int]]) -> None:
        """Takes :attr:`own_counts` of all nodes, once they have settled. No message is in flight afterwards."""
        for transfer in [*self._last_letters, *(sent for lane in self._lanes.values() for sent in lane.transfers)]:
            transfer.wait()
        self._counts[:] = counts
        self._last_letters.clear()
        self._lanes.clear()
        self._paused.clear()
        self._is_listening = False

    def close(self) -> None:
        """Closes the mailbox."""
        self._mailbox.close()

    def _listen(self) -> None:
        if not self._is_listening:
            self._is_listening = True
            self._mailbox.listen(list(self._weights))

    def _send(self, peer: int, topic: int, data: Tensor) -> Transfer:
        return self._mailbox.send(peer, Letter([topic, *self._counts.ravel().tolist()], data))

    def _read_letter(self, peer: int) -> None:
        (topic, *counts), data = self._mailbox.read(peer)
        np.maximum(self._counts, np.reshape(counts, self._counts.shape), out=self._counts)
        if len(data):
            self._lanes[topic, peer].answers.append(data)
        else:
            self._paused.add(peer)

    def _close_answered(self, topic: int) -> Tensor | None:
        total = None
        for peer, weight in self._weights.items():
            lane = self._lanes[topic, peer]
            if lane.sent is None or not lane.answers:
                continue
            answer = lane.answers.popleft().view(lane.sent.dtype).to(get_sum_dtype(lane.sent.dtype))
            correction = answer.sub_(lane.sent).mul_(weight)
            total = correction if total is None else total.add_(correction)
            lane.sent = None
            while len(lane.transfers) > 1:  # the neighbor has closed the swap before, so that row has arrived
                lane.transfers.popleft().wait()
        return total


def _to_topic(name: str) -> int:
    """The number of a matrix in headers. Nodes may first mix their matrices in different rounds."""
    return zlib.crc32(name.encode())


def add_correction(rows: Tensor, correction: Tensor) -> None:
    """Adds a correction (width,) from the CPU to the node's rows (1, width), and rounds once."""
    rows.add_(correction.to(rows.device))


class SwappingMix(Mix):
    """`mix` for a strategy that tolerates delays: `mix(X)`, `mix.update(X)` and `mix.begin(X)` are swaps.

    Args:
        get_rows: Returns the node's matrices by name. A pause adds the last corrections to them, so only they can be
            mixed.
    """

    def __init__(
        self, world: World, network: Network, seed: int, swaps: Swaps, get_rows: Callable[[], Mapping[str, Tensor]]
    ) -> None:
        super().__init__(world, network, seed=seed)
        self._swaps = swaps
        self._get_rows = get_rows

    def _begin(self, X: Tensor | Compressed, *, overlaps: bool, compress: bool = True) -> Exchange:
        name = next((name for name, rows in self._get_rows().items() if rows is X), None)
        if name is None or isinstance(X, Compressed):
            self._refuse()
        self._swaps.offer(name, X[0], self.round)

        def add_answers(_: object, rows: Tensor, __: object, out: Tensor) -> None:
            correction = self._swaps.collect(name, self.round)
            if out is not rows:
                out.copy_(rows)
            if correction is not None:
                add_correction(out, correction)
            self.exchanges += 1
            self.traffic = self._swaps.traffic

        plan = self.get_round_state().plan
        return Exchange(plan, X, IncomingRows.there(X[:0]), None, lambda: None, by_node=add_answers)

    def _waits_for_network(self) -> bool:
        return False

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise ValueError(
            "max_age: the strategy may only call mix, mix.update and mix.begin, on nodes.X or nodes.rows(name) and "
            "without a mask; all other exchanges wait for the other nodes"
        )

    gather = to_server = from_server = _send = _mix_sparse = _apply_mask = _prepare_average = _refuse
