"""The state behind `mix`: the graph of the current round, its dropped messages, and the traffic and time so far.

The trainer and the exchanges use these members. The operations of strategies are in :mod:`gossipsim.mixing.mix`.

Every process simulates the whole network. Graphs and message drops follow from the seed and the round, so all processes
have the same W, the same traffic and the same clock without exchanging them. Only the plan differs between processes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch

from gossipsim.mixing.averaging import Weights
from gossipsim.mixing.conservation import Conservation
from gossipsim.mixing.disagreement import ROW_SUM_TOLERANCE, Disagreement
from gossipsim.mixing.edges import Edges
from gossipsim.mixing.messages import Compressed
from gossipsim.mixing.neighborhoods import Neighborhoods
from gossipsim.mixing.plan import MixingPlan, build_mixing_plan
from gossipsim.network import Byzantine, Clock, Collective, Delivery, Links, Mask, Matrix, Network, among, messages
from gossipsim.network.arrivals import Arrivals, Uniform
from gossipsim.network.clock import Ids, Seconds, rows_sent
from gossipsim.network.pair_events import PairEvents
from gossipsim.utils.streams import draw_uniform, draws
from gossipsim.world import World

Products = list[tuple[Matrix, int | None]]
"""The arguments `M` and `messages` of calls of `mix.by`."""

OTHER_UPLOAD = "other upload"
"""Marks a client that has sent other bytes than `next_arrival` has timed."""


@dataclass
class Traffic:
    """The messages of the algorithm so far, over all nodes; independent of the number of processes.

    Attributes:
        messages: Number of rows sent over directed edges.
        bytes_sent: Their total size in bytes.
    """

    messages: int = 0
    bytes_sent: int = 0

    def count(self, edges: int, nbytes: int) -> None:
        """Counts a message of `nbytes` over each of `edges` directed edges."""
        self.messages += edges
        self.bytes_sent += edges * nbytes


@dataclass
class RoundState:
    """W of one round before and after message loss, and what this process derives from it.

    Attributes:
        graph: W as the network defines it.
        delivery: W after message loss, and the number of messages that were sent.
        present: Mask (N,) of the nodes that are online. None: all.
        plan: This process's part of the product with the W of `delivery`.
        differences: W - I for the W of `delivery`, with its plan. Computed by the first compressed exchange.
        edges: The result of :meth:`MixState.deliver` for the graph, computed on first use.
    """

    graph: Matrix
    delivery: Delivery
    present: Mask | None
    plan: MixingPlan
    differences: tuple[Matrix, MixingPlan] | None = None
    edges: tuple[Edges, Edges] | None = None

    @cached_property
    def disagreement(self) -> Disagreement:
        """This process's part of X - W X, with the W of `delivery`."""
        return Disagreement(self.delivery.W, self.plan)

    @cached_property
    def sent(self) -> Matrix | None:
        """W among the nodes that are online, before messages were dropped. None if no message was dropped."""
        if self.delivery.messages == messages(self.delivery.W):
            return None
        return self.graph if self.present is None else among(self.graph, self.present)


@dataclass
class MixState:
    """The network of a run, as one process sees it.

    Its methods look up the graph of the round, deliver single messages, and count traffic and simulated time. Between
    rounds, they make up for deferred updates, and save the state.

    Args:
        links: Model of drops and delays. None: reliable links, no simulated time.
        seed: Random seed of the links.
        compress: Compresses the rows of every exchange, (n, d) -> :class:`Compressed`. None: no compression.
        byzantine: Nodes that forge their messages over the graph. None: all are honest.
        defers: Whether rows that no node needs yet may stay out of date until :meth:`catch_up`.
        idle_rows_lag: Whether nothing reads the rows of a server's idle clients before :meth:`catch_up`.
        allows_lag: Whether that holds for everything but the strategy, which then decides; see `Mix.serve_model`.
        from_differences: Whether float32 rows are averaged from their differences, if the rows of W sum to one.

    Attributes:
        traffic: Messages and bytes sent so far.
        round: Number of the round, t of W_t. The trainer increments it.
        exchanges: Number of exchanges so far.
        averaged: Whether a message was ever sent outside the graph's edges, as in an average of all nodes.
        clock: Simulated time of every node, if the links have a clock.
        conservation: Checks that exchanges preserve the mean of all rows.
        used: Contains "weights" once the strategy has used W, "edges" once it has sent along the graph in its own way,
            and "attack" once messages to a server could be forged.
        called: Contains "by", "by_each", "gather" and "aggregate" after a call of that operation, and "all-reduce"
            after `average` or `merge`.
        last_all_reduce: The participants, weights and algorithm of this round's latest `average` or `merge`.
        buffer_bytes: The size of the averaged buffers, until a message of this round has taken their time.
        products: This round's calls of `by`, if the buffers follow them. Otherwise None.
        server_buffers: Moves the buffers of the model with the messages of a server. Its class is in the nodes.
        buffers_lag: Whether idle clients still lack the server's buffers, until :meth:`catch_up`.
        server_collective: The all-reduce that is charged instead of the messages to a server and back.
        arrivals, pair_events: The events of an asynchronous server, and of asynchronous gossip.
        model_bytes: The size of a row of parameters, which is the default size of their messages.
        uniform: The random numbers of the nodes, for the order of events.
    """

    world: World
    network: Network
    links: Links | None = None
    seed: int = 0
    compress: Callable[[torch.Tensor], Compressed] | None = None
    traffic: Traffic = field(default_factory=Traffic)
    round: int = 0
    exchanges: int = 0
    averaged: bool = False
    byzantine: Byzantine | None = None
    defers: bool = False
    idle_rows_lag: bool = field(default=False, kw_only=True)
    allows_lag: bool = field(default=False, kw_only=True)
    from_differences: bool = field(default=False, kw_only=True)
    clock: Clock | None = field(init=False)
    conservation: Conservation = field(init=False, repr=False)
    used: set[str] = field(default_factory=set, init=False)
    called: set[str] = field(default_factory=set, init=False)
    last_all_reduce: tuple[Mask, Weights | None, Collective | None] | None = field(default=None, init=False, repr=False)
    buffer_bytes: int = field(default=0, init=False)
    products: Products | None = field(default=None, init=False, repr=False)
    server_buffers: Any = field(default=None, init=False, repr=False)
    buffers_lag: bool = field(default=False, init=False, repr=False)
    server_collective: Collective | None = field(default=None, init=False)
    arrivals: Arrivals = field(init=False, repr=False)
    pair_events: PairEvents = field(init=False, repr=False)
    model_bytes: int = field(default=0, init=False)
    uniform: Uniform = field(init=False, repr=False)
    _rounds: dict[int, RoundState] = field(default_factory=dict, repr=False)  # by position in the period

    # Updates that can wait for `catch_up`; see `Mix.defer` and `Mix.serve_participants_only`.
    _deferred: Callable[[], None] | None = field(default=None, init=False, repr=False)
    _served: tuple[torch.Tensor, ...] = field(default=(), init=False, repr=False)  # the rows, and the server's vectors
    _server_rank: int | None = field(default=None, init=False, repr=False)  # None: all ranks have the server's state
    _working: Mask | None = field(default=None, init=False, repr=False)  # the nodes between from_server and to_server
    _has_idle_nodes: bool = field(default=False, init=False, repr=False)  # in the latest from_server
    _held: tuple[torch.Tensor, ...] = field(default=(), init=False, repr=False)  # the rows, and the model of idle ones
    _serving: tuple[torch.Tensor, ...] = field(default=(), init=False, repr=False)  # the arguments of `serve_model`
    _serving_round: int = field(default=-1, init=False, repr=False)

    # Within `Mix.together`: the bytes and departure times of the exchanges that the clock has yet to charge.
    _uncharged: list[tuple[int, Seconds | None]] | None = field(default=None, init=False, repr=False)

    _cached: tuple[int, RoundState] | None = field(default=None, repr=False)  # the last round that was looked up

    def __post_init__(self) -> None:
        self.clock = None
        if self.links is not None:
            self.clock = self.links.clock(self.network.nodes, self.seed)
        self.conservation = Conservation(self.world)
        self.arrivals = Arrivals(self.nodes, self.clock)
        self.pair_events = PairEvents(self.nodes, self.seed, self.clock)
        self.uniform = partial(draw_uniform, self.seed, self.nodes, None)

    @property
    def nodes(self) -> int:
        """The total number of nodes, N."""
        return self.world.nodes

    @property
    def compresses(self) -> bool:
        """Whether the network compresses messages. A single node sends no messages."""
        return self.compress is not None and self.world.nodes > 1

    @property
    def matrix(self) -> Matrix:
        """W of this round (N, N), after message loss."""
        self.used.add("weights")
        return self.get_round_state().delivery.W

    @property
    def present(self) -> Mask:
        """Boolean mask (N,) of the nodes that are online in this round."""
        online = self.get_round_state().present
        if online is None:
            return np.ones(self.world.nodes, dtype=bool)
        return online

    @property
    def complete(self) -> bool:
        """Whether all nodes are online in this round."""
        online = self.get_round_state().present
        return online is None or bool(online.all())

    def get_round_state(self) -> RoundState:
        """The state of the current round. It is cached, because every exchange needs it."""
        if self._cached is not None and (self._is_static or self._cached[0] == self.round):
            return self._cached[1]
        state = self._look_up_round()
        self._cached = (self.round, state)
        return state

    @cached_property
    def _is_static(self) -> bool:
        """Whether all rounds have the same W."""
        return self.network.period == 1 and not self._loses_messages

    @property
    def _loses_messages(self) -> bool:
        """Whether drops or absent nodes change W from round to round."""
        return self.links is not None and self.links.loses

    def _look_up_round(self) -> RoundState:
        """The state of the current round, which a periodic network prepares only in its first period."""
        period = self.network.period
        if period is None or self._loses_messages:
            # Rounds do not repeat, so only the current round is cached.
            position = self.round
            if position not in self._rounds:
                self._rounds.clear()
        else:
            position = self.round % period
        if position not in self._rounds:
            self._rounds[position] = self._prepare_round()
        return self._rounds[position]

    def _prepare_round(self) -> RoundState:
        """Samples the message drops of the current round, and plans the product with the W that remains."""
        W = self.network.matrix(self.round)
        if self.links is not None and self.links.loses:
            delivery = self.links.deliver(W, self.round, self.seed)
            present = self.links.present(self.round, self.world.nodes, self.seed)
            return RoundState(W, delivery, present, self._build_plan(delivery.W))

        # A schedule returns the same matrix throughout a phase, so the last plan still holds.
        if self._cached is not None:
            _, previous = self._cached
            if previous.delivery.W is W:
                return previous
        return RoundState(W, Delivery(W, messages(W)), None, self._build_plan(W))

    def _build_plan(self, W: Matrix) -> MixingPlan:
        """This process's part of W X. All of W decides on the form of the sums, so all processes choose the same."""
        return build_mixing_plan(W, self.world, from_differences=self.from_differences and _has_unit_row_sums(W))

    def deliver(self, edges: Edges | None) -> tuple[Edges, Edges]:
        """The edges on which a message is sent in this round, and the edges on which it arrives.

        Args:
            edges: The edges that the strategy wants to use. None: the edges of the graph.
        """
        state = self.get_round_state()
        if edges is None:
            self.used.add("edges")
            if state.edges is None:
                state.edges = self._apply_links(Edges.of_graph(state.graph))
            return state.edges
        if not edges.look_up(state.graph).all():  # the strategy has chosen a peer that is not a neighbor
            self.averaged = True
        return self._apply_links(edges)

    def _apply_links(self, edges: Edges) -> tuple[Edges, Edges]:
        """The edges on which a message is sent, and the edges on which it arrives."""
        state = self.get_round_state()
        # Nothing is sent to or from an absent node. A dropped message has been sent, and counts as traffic.
        sent = edges
        if state.present is not None:
            sent = edges.select(state.present[edges.receivers] & state.present[edges.senders])
        if self.links is None or not self.links.drops:
            return sent, sent
        arrives = self.links.draw_delivered(state.graph, sent.receivers, sent.senders, self.round, self.seed)
        return sent, sent.select(arrives)

    def describe_neighborhoods(self, W: Matrix, masks: torch.Tensor | None = None) -> Neighborhoods:
        """The neighborhoods of the next exchange, with the attack and its random numbers."""
        attack_draws = partial(draws, self.seed, f"attack {self.exchanges}")
        return Neighborhoods(W, self.world.hosted, self.byzantine, attack_draws, masks)

    def _record_exchange(self, nbytes: int, departures: Seconds | None = None) -> None:
        """Records an exchange along W_t.

        Args:
            nbytes: Size of each message.
            departures: Simulated time at which each node sent its messages. Default: now.
        """
        state = self.get_round_state()
        self.used.add("weights")
        self.exchanges += 1
        self.traffic.count(state.delivery.messages, nbytes)
        nbytes += self._take_buffer_bytes()
        if self._uncharged is not None:
            self._uncharged.append((nbytes, departures))
        elif self.clock is not None:
            self.clock.exchange_with_drops(state.delivery.W, state.sent, nbytes, departures)

    def record_messages(self, sent: Edges, arrived: Edges, nbytes: int | Ids) -> None:
        """Records an exchange along any edges.

        Args:
            nbytes: Size of each message, or of the messages of each node (N,).
        """
        self.exchanges += 1
        if isinstance(nbytes, np.ndarray):
            self.traffic.messages += len(sent.senders)
            nbytes = nbytes[sent.senders]
            self.traffic.bytes_sent += int(nbytes.sum())
        else:
            self.traffic.count(len(sent.senders), nbytes)
        if self.clock is not None:
            pairs = sent.senders * self.nodes + sent.receivers
            arrives = np.isin(pairs, arrived.senders * self.nodes + arrived.receivers)
            self.clock.deliver_with_drops(sent.senders, sent.receivers, nbytes + self._take_buffer_bytes(), arrives)

    def charge_all_reduce(
        self, mask: Mask, nbytes: int, collective: Collective | None, departures: Seconds | None = None
    ) -> None:
        """Records an all-reduce of `nbytes` per node among the nodes in a mask (N,)."""
        self.traffic.count(rows_sent(collective, int(mask.sum())), nbytes)
        if self.clock is not None:
            self.clock.meet(mask, nbytes + self._take_buffer_bytes(), collective, departures)

    def _record_uploads(self, clients: Mask, nbytes: int) -> None:
        """Records a message from each of the clients (N,) to a server."""
        if self.arrivals.is_active:  # their arrivals have counted a message each, and its time
            further_messages, further_bytes = self.arrivals.upload(clients, nbytes)
            self.traffic.messages += further_messages
            self.traffic.bytes_sent += further_bytes
            return
        self.arrivals.working &= ~clients
        self.traffic.count(int(clients.sum()), nbytes)
        if self.clock is not None:
            self.clock.to_server(clients, nbytes + self.buffer_bytes)

    def _record_downloads(self, clients: Mask, nbytes: int) -> None:
        """Records a message from a server to each of the clients (N,)."""
        self.traffic.count(int(np.count_nonzero(clients)), nbytes)
        if self.arrivals.is_active:
            if self.arrivals.has_other_upload(clients):
                self.used.add(OTHER_UPLOAD)
            self.arrivals.send(clients, nbytes)
            return
        self.arrivals.working |= clients
        if self.clock is not None:
            self.clock.from_server(clients, nbytes + self._take_buffer_bytes())

    def _take_buffer_bytes(self) -> int:
        """The bytes that buffers add to the time of a message. Only the first message of a round carries them."""
        nbytes = self.buffer_bytes
        self.buffer_bytes = 0
        return nbytes

    @contextmanager
    def without_clock(self) -> Iterator[None]:
        """A context whose messages count as traffic, but take no simulated time."""
        clock = self.clock
        self.clock = None
        try:
            yield
        finally:
            self.clock = clock

    def catch_up(self) -> None:
        """Updates the rows of idle nodes and the server's state on all processes. Collective.

        Call it before reading them outside the strategy's round.
        """
        update = self._deferred
        self._deferred = None
        if update is not None:
            update()
        if self.buffers_lag:
            self.buffers_lag = False
            self.server_buffers.update(np.ones(self.world.nodes, bool) if self._working is None else ~self._working)

    @property
    def _can_defer(self) -> bool:
        """Whether updates may wait for :meth:`catch_up`, which only saves traffic on a real network."""
        # Absent nodes keep their rows, so the rows must never be out of date.
        return self.defers and self.world.transport.uses_network and not self._loses_messages

    def state_dict(self) -> dict[str, Any]:
        """The state between two rounds. The graph and the message drops follow from the round number."""
        return {
            "round": self.round,
            "exchanges": self.exchanges,
            "averaged": self.averaged,
            "messages": self.traffic.messages,
            "bytes_sent": self.traffic.bytes_sent,
            "clock": None if self.clock is None else self.clock.state_dict(),
            "arrivals": self.arrivals.state_dict() if self.arrivals.is_active or self.arrivals.working.any() else None,
            "pair_events": self.pair_events.state_dict() if self.pair_events.time else None,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        self.round = state["round"]
        self.exchanges = state["exchanges"]
        self.averaged = state["averaged"]
        self.traffic = Traffic(state["messages"], state["bytes_sent"])
        if self.clock is not None:
            self.clock.load_state_dict(state["clock"])
        if state.get("arrivals") is not None:
            self.arrivals.load_state_dict(state["arrivals"])
        if state.get("pair_events") is not None:
            self.pair_events.load_state_dict(state["pair_events"])


def _has_unit_row_sums(W: Matrix) -> bool:
    """Whether each row sums to one, apart from the empty rows of nodes that do not take part."""
    row_sums = W @ np.ones(W.shape[1])
    has_entries = np.diff(W.indptr) > 0
    return bool((np.abs(row_sums[has_entries] - 1) <= ROW_SUM_TOLERANCE).all())
