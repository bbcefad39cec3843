"""The events of asynchronous gossip; identical on every rank.

Every node computes one gradient after the other, and none waits for another. Either a node exchanges rows with a random
neighbor whenever its gradient is ready, or exchanges are events of their own, which each node starts at the ticks of a
Poisson clock. A tick at which one of the two nodes is still in an exchange is skipped.

Without links, or with `compute=0`, gradients take independent exponential times with the mean 1. So each event belongs
to any node with equal probability: the one with the smallest of N uniform numbers. Its partner is its neighbor with the
smallest number.

Source: Boyd, Ghosh, Prabhakar and Shah, "Randomized Gossip Algorithms", IEEE TIT 2006.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossipsim.network.arrivals import Uniform
from gossipsim.network.clock import Clock, Mask, Seconds
from gossipsim.network.spectrum import Matrix
from gossipsim.utils.streams import draws


@dataclass(frozen=True)
class PairEvent:
    """An event of asynchronous gossip, from `mix.next_pair`.

    Attributes:
        node: The node whose gradient is ready, or which starts an exchange.
        partner: The neighbor with which it exchanges rows. Without an exchange, it is `node`.
        time: Seconds since the start. Without simulated computing times, the unit is the mean time of a gradient.
        has_gradient: Whether `node` has finished a gradient.
        nodes: The total number of nodes, N.
    """

    node: int
    partner: int
    time: float
    has_gradient: bool
    nodes: int

    @property
    def finished(self) -> Mask:
        """Mask (N,) of the node whose gradient is ready. It is empty if the event is only an exchange."""
        mask = np.zeros(self.nodes, dtype=bool)
        mask[self.node] = self.has_gradient
        return mask

    @property
    def pair(self) -> Mask:
        """Mask (N,) of `node` and `partner`."""
        mask = np.zeros(self.nodes, dtype=bool)
        mask[[self.node, self.partner]] = True
        return mask


class PairEvents:
    """Draws the events of N nodes in order, and advances the clock.

    Attributes:
        time: Time of the latest event.
    """

    def __init__(self, nodes: int, seed: int, clock: Clock | None) -> None:
        self._nodes = nodes
        self._seed = seed
        self._clock = clock
        self.time = 0.0
        self._ticks = 0
        self._exchange_ends: Seconds = np.zeros(nodes)
        self._round = -1
        self._draws_in_round = 0
        self._mutual: tuple[Matrix, Matrix] | None = None  # W, and its edges that have both directions

    def state_dict(self) -> dict[str, Any]:
        """The state between two rounds."""
        return {"time": self.time, "ticks": self._ticks, "exchange_ends": self._exchange_ends}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        self.time = state["time"]
        self._ticks = state["ticks"]
        self._exchange_ends = state["exchange_ends"].copy()

    def draw(
        self, round_: int, W: Matrix, present: Mask, uniform: Uniform, nbytes: int, exchange_rate: float | None
    ) -> PairEvent:
        """The next event among the nodes that are online (N,), with messages of `nbytes`; see `mix.next_pair`."""
        while True:
            numbers = self._draw_numbers(round_, uniform)
            node = int(np.argmin(np.where(present, numbers, np.inf)))
            if exchange_rate is None:
                return self._finish_gradient(node, present, W, numbers, nbytes)
            if not self._is_tick_next(present, exchange_rate):
                return self._finish_gradient(node, present, None, numbers, nbytes)
            partner = self._choose_partner(node, W, numbers)
            if partner != node and self._begin_exchange(node, partner, nbytes):
                return PairEvent(node, partner, self.time, has_gradient=False, nodes=self._nodes)

    def _draw_numbers(self, round_: int, uniform: Uniform) -> NDArray[np.float64]:
        if round_ != self._round:
            self._round = round_
            self._draws_in_round = 0
        lap, position = divmod(self._draws_in_round, self._nodes)
        self._draws_in_round += 1
        return uniform(f"event {lap}" if lap else "event", round_ * self._nodes + position)

    def _finish_gradient(
        self, node: int, present: Mask, W: Matrix | None, numbers: NDArray[np.float64], nbytes: int
    ) -> PairEvent:
        """The event of the next gradient, with an exchange on the graph of W. A clock replaces the random `node`."""
        clock = self._clock
        if clock is not None and clock.computes:
            self.time = max(self.time, clock.find_next_finish(present))
            node = clock.next_to_finish(present)
        elif W is not None:  # otherwise the ticks have advanced the time
            self.time += 1 / int(present.sum())
        partner = node if W is None else self._choose_partner(node, W, numbers)
        if clock is not None and partner != node:
            clock.swap(node, partner, nbytes)
        if clock is not None and clock.computes:
            clock.begin(node)
        return PairEvent(node, partner, self.time, has_gradient=True, nodes=self._nodes)

    def _choose_partner(self, node: int, W: Matrix, numbers: NDArray[np.float64]) -> int:
        if self._mutual is None or self._mutual[0] is not W:
            self._mutual = W, (W * W.T).tocsr()
        mutual = self._mutual[1]
        neighbors = mutual.indices[mutual.indptr[node] : mutual.indptr[node + 1]]
        neighbors = neighbors[neighbors != node]
        return int(neighbors[np.argmin(numbers[neighbors])]) if len(neighbors) else node

    def _is_tick_next(self, present: Mask, rate: float) -> bool:
        """Whether an exchange comes before the next gradient. A Poisson clock has no memory, so each call may draw."""
        rng = draws(self._seed, "exchange ticks", self._ticks)
        self._ticks += 1
        online = int(present.sum())
        tick = self.time + rng.exponential() / (rate * online) if rate else math.inf
        if self._clock is not None and self._clock.computes:
            finish = self._clock.find_next_finish(present)
        else:
            finish = self.time + rng.exponential() / online
        self.time = max(self.time, min(tick, finish))
        return tick < finish

    def _begin_exchange(self, node: int, partner: int, nbytes: int) -> bool:
        """Starts an exchange while both nodes keep computing. Returns False if one of them is in another exchange."""
        clock = self._clock
        if clock is None:
            return True
        if not clock.computes:  # the events have no simulated times, so the exchange waits for its turn
            clock.swap(node, partner, nbytes)
            return True
        pair = np.array([node, partner])
        if self._exchange_ends[pair].max() > self.time:
            return False
        self._exchange_ends[pair] = self.time + clock.travel(pair, pair[::-1], nbytes).max()
        clock.seconds[pair] = np.maximum(clock.seconds[pair], self.time)
        return True
