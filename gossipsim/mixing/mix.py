"""`mix(X)`: the exchange with neighbors on the graph of the current round, its traffic, and averages over all nodes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import numpy as np
import scipy.sparse as sp
import torch

from gossipsim.mixing.averaging import Answer, Average, Combine, Weights
from gossipsim.mixing.conservation import CHECK_EVERY, Conservation
from gossipsim.mixing.kernel import combine_rows, exchange_in_parts
from gossipsim.mixing.messages import Compressed, DecodedRows, row_bytes
from gossipsim.mixing.neighborhoods import NodewiseCombiner, Rule
from gossipsim.mixing.plan import MixingPlan, build_mixing_plan
from gossipsim.network import (
    Byzantine,
    Clock,
    Collective,
    Delivery,
    Links,
    Mask,
    Matrix,
    Network,
    as_matrix,
    messages,
    rows_sent,
)
from gossipsim.network.clock import Seconds
from gossipsim.utils.streams import draws
from gossipsim.world import IncomingRows, World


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


@dataclass(slots=True)
class Exchange:
    """An exchange in progress; see :meth:`Mix.begin`.

    Attributes:
        rows: The rows to mix, (n, d).
        arriving: Rows from other processes; None if none are needed.
        onto: Rows (n, d) to which the sums are added, or None.
        count: Records traffic and time.
        watch: Receives the mixed rows, to check that the mean is preserved; or None.
        by_node: Replaces the weighted sums under an attack or with a robust rule; or None.
        unsent_in: The world in which :meth:`finish` still has to send the rows; or None.
    """

    plan: MixingPlan
    rows: torch.Tensor
    arriving: IncomingRows | None
    onto: torch.Tensor | None
    count: Callable[[], None]
    watch: Callable[[torch.Tensor], None] | None = None
    by_node: NodewiseCombiner | None = None
    unsent_in: World | None = None

    def finish(self, out: torch.Tensor | None = None) -> torch.Tensor:
        """Waits for all messages, and returns the mixed rows (n, d), written to `out` if given. `out` may be X."""
        self.count()
        mixed = torch.empty_like(self.rows) if out is None or not self._can_write_to(out) else out
        if self.unsent_in is not None:
            exchange_in_parts(self.unsent_in, self.plan, self.rows, mixed)
        elif self.plan.receives and self.arriving is None:
            raise RuntimeError("this exchange has already finished")
        elif not self.plan.identity:
            (self.by_node or combine_rows)(self.plan, self.rows, self.arriving, mixed)
            self.arriving = None  # frees the received rows before the optimizer needs memory
        elif mixed is not self.rows:
            mixed.copy_(self.rows)
        if self.onto is not None:
            mixed = torch.add(self.onto, mixed, out=mixed)
        if self.watch is not None:
            self.watch(mixed)
        return mixed if out is None or out is mixed else out.copy_(mixed)

    def _can_write_to(self, out: torch.Tensor) -> bool:
        """Whether the kernel can write directly to `out`."""
        compatible = out.shape == self.rows.shape and out.dtype == self.rows.dtype and out.device == self.rows.device
        return compatible and out.stride(1) == 1 and self.onto is None


@dataclass
class _RoundState:
    """W of one round after message loss, and the plans of this process for it."""

    delivery: Delivery
    present: Mask | None
    plan: MixingPlan
    differences: tuple[Matrix, MixingPlan] | None = None


@dataclass
class Mix:
    """`mix(X)`: averages each row with those of its neighbors, on the graph of the current round.

    Args:
        links: Model of drops and delays. None: reliable links, no simulated time.
        seed: Random seed of the links.
        compress: Compresses the rows of every exchange, (n, d) -> :class:`Compressed`. None: no compression.
        byzantine: Nodes that forge their messages over the graph. None: all are honest.
        defers: Whether rows that no node needs yet may stay out of date until :meth:`catch_up`.

    Attributes:
        traffic: Messages and bytes sent so far.
        round: Number of the round, t of W_t. The trainer increments it.
        exchanges: Number of exchanges so far.
        averaged: Whether all nodes have been averaged at least once.
        clock: Simulated time of every node, if the links have a clock.
        conservation: Checks that exchanges preserve the mean of all rows.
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
    clock: Clock | None = field(init=False)
    conservation: Conservation = field(init=False, repr=False)
    _rounds: dict[int, _RoundState] = field(default_factory=dict, repr=False)
    _deferred: Callable[[], None] | None = field(default=None, init=False, repr=False)
    _update_from_server: Callable[[], None] | None = field(default=None, init=False, repr=False)
    _server_rank: int | None = field(default=None, init=False, repr=False)  # None: all ranks have the server's state
    _working: Mask | None = field(default=None, init=False, repr=False)  # the nodes between from_server and to_server
    _cached: tuple[int, _RoundState] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        self.clock = None if self.links is None else self.links.clock(self.network.nodes, self.seed)
        self.conservation = Conservation(self.world)

    def state_dict(self) -> dict[str, Any]:
        """The state between two rounds."""
        return {
            "round": self.round,
            "exchanges": self.exchanges,
            "averaged": self.averaged,
            "messages": self.traffic.messages,
            "bytes_sent": self.traffic.bytes_sent,
            "clock": None if self.clock is None else self.clock.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        self.round, self.exchanges, self.averaged = state["round"], state["exchanges"], state["averaged"]
        self.traffic = Traffic(state["messages"], state["bytes_sent"])
        if self.clock is not None:
            self.clock.load_state_dict(state["clock"])

    @property
    def matrix(self) -> Matrix:
        """W of this round (N, N), after message loss."""
        return self._get_round_state().delivery.W

    @property
    def present(self) -> Mask:
        """Boolean mask (N,) of the nodes that are online in this round."""
        online = self._get_round_state().present
        return np.ones(self.world.nodes, dtype=bool) if online is None else online

    @property
    def complete(self) -> bool:
        """Whether all nodes are online in this round."""
        online = self._get_round_state().present
        return online is None or bool(online.all())

    def catch_up(self) -> None:
        """Brings the rows of idle nodes, and a server's state, to all processes. Call it before you read them outside
        of a round's own code. Collective."""
        update, self._deferred = self._deferred, None
        if update is not None:
            update()

    def defer(self, update: Callable[[], None]) -> None:
        """Runs a collective update that only observers need: now, or at :meth:`catch_up` unless another replaces it."""
        self._deferred = update
        if not self._can_defer:
            self.catch_up()

    @property
    def _can_defer(self) -> bool:
        """Absent nodes keep their rows, so those must never be out of date."""
        return self.defers and self.world.transport.uses_network and not (self.links is not None and self.links.loses)

    @property
    def compresses(self) -> bool:
        """Whether the network compresses messages. A single node has none to compress."""
        return self.compress is not None and self.world.nodes > 1

    def __call__(self, X: torch.Tensor | Compressed, out: torch.Tensor | None = None) -> torch.Tensor:
        """W_t X for the hosted rows: (n, d) -> (n, d), written to `out` if given. `out` may be X.

        If the network compresses messages with Q, the result is X + (W_t - I) Q(X). A node's own row is then not
        compressed, and the mean is still preserved.
        """
        state = self._get_round_state()
        if not (isinstance(X, torch.Tensor) and self._is_plain_sum(state, X, out)):
            return self._begin(X, overlaps=False).finish(out)
        self.exchanges += 1
        self.traffic.count(state.delivery.messages, row_bytes(X))
        mixed = torch.empty_like(X) if out is None else out
        combine_rows(state.plan, X, None, mixed)
        return mixed

    def _is_plain_sum(self, state: _RoundState, X: torch.Tensor, out: torch.Tensor | None) -> bool:
        """Whether an exchange is only the kernel's sums: within this process, with nothing to simulate or to check.

        Small models would otherwise spend more time on an :class:`Exchange` than on their gradients.
        """
        plan = state.plan
        if plan.sends or plan.receives or plan.identity or self.round % CHECK_EVERY == 0:
            return False
        is_simulated = self.clock is not None or self.compress is not None or self.byzantine is not None
        return not is_simulated and (out is None or out is X) and X.stride(1) == 1

    def begin(self, X: torch.Tensor | Compressed) -> Exchange:
        """Starts an exchange: `mix(X)` is `mix.begin(X).finish()`. X (n, d) must not change in between.

        Computation in between overlaps with communication, also in simulated time if the clock supports it.
        """
        return self._begin(X, overlaps=True)

    def _begin(self, X: torch.Tensor | Compressed, *, overlaps: bool) -> Exchange:
        state, departures = self._get_round_state(), None if self.clock is None else self.clock.departures()
        watched = self.byzantine is None and self.conservation.is_due(self.round, state.delivery.W)
        if isinstance(X, Compressed):
            count = partial(self._record_exchange, X.nbytes, departures)
            return self._send(state.delivery.W, state.plan, X, count, watched=X.rows if watched else None)
        if self.compress is not None and self.compresses:
            Q = self.compress(X)
            if state.differences is None:
                D = as_matrix(state.delivery.W - sp.eye_array(self.world.nodes))
                state.differences = D, build_mixing_plan(D, self.world)
            return self._send(
                *state.differences,
                Q,
                partial(self._record_exchange, Q.nbytes, departures),
                X,
                X if watched else None,
            )
        return self._send(
            state.delivery.W,
            state.plan,
            X,
            partial(self._record_exchange, row_bytes(X), departures),
            watched=X if watched else None,
            overlaps=overlaps,
        )

    def update(self, X: torch.Tensor) -> None:
        """X <- W_t X in place: like `X[:] = mix(X)`, but with fewer copies."""
        if self.world.nodes == 1 and self._get_round_state().plan.identity:
            self._record_exchange(row_bytes(X))
        else:
            self(X, out=X)

    def aggregate(self, X: torch.Tensor, rule: Rule, out: torch.Tensor | None = None) -> torch.Tensor:
        """Like `mix(X)`, but each node with neighbors applies `rule` to its :class:`gossipsim.network.Neighborhood`.

        Messages are not compressed.
        """
        state = self._get_round_state()
        return self._send(
            state.delivery.W, state.plan, X, partial(self._record_exchange, row_bytes(X)), rule=rule
        ).finish(out)

    def by(self, M: Matrix, X: torch.Tensor, *, messages: int | None = None) -> torch.Tensor:
        """M X for the hosted rows: (n, d) -> (n, d), for algorithms that choose their own weights.

        Args:
            M: Weights (N, N), identical on every process. The network allows the entries of :attr:`matrix`.
            messages: Number of rows to count as sent; the caller then advances the clock. 0 if they are part of an
                exchange that has been counted. Default: one row to every neighbor, in traffic and time, as in `mix(X)`.
        """

        def count() -> None:
            if messages is None:
                self._record_exchange(row_bytes(X))
            elif messages > 0:
                self.exchanges += 1
                self.traffic.count(messages, row_bytes(X))

        M = as_matrix(M)
        return self._send(M, build_mixing_plan(M, self.world), X, count, overlaps=False).finish()

    def average(
        self, G: torch.Tensor | Compressed, weights: Weights | None = None, collective: Collective | None = None
    ) -> torch.Tensor:
        """The mean of the rows of all online nodes, for every hosted node: (n, d) -> (n, d).

        Args:
            weights: See :meth:`to_server`.
            collective: The all-reduce algorithm, for traffic and time. Default: every node sends its row to all others.
                Compressed rows cannot be added on their way, so "ring" and "tree" then mean the default.
        """
        if isinstance(G, Compressed) and collective == "server":
            mean = self.from_server(self.to_server(G, self.present, weights), self.present)
        else:
            mean = self._all_reduce(G, self.present, weights, None if isinstance(G, Compressed) else collective)
        return mean.expand(len(self.world.hosted), -1)

    def merge(self, X: torch.Tensor, collective: Collective) -> torch.Tensor:
        """The mean (d,) of all nodes, online or not, with the traffic and time of an all-reduce."""
        return self._all_reduce(X, np.ones(self.world.nodes, dtype=bool), None, collective)

    def _all_reduce(
        self, X: torch.Tensor | Compressed, mask: Mask, weights: Weights | None, collective: Collective | None
    ) -> torch.Tensor:
        self.traffic.count(rows_sent(collective, int(mask.sum())), _count_bytes(X))
        if self.clock is not None:
            self.clock.meet(mask, _count_bytes(X), collective)
        return self._prepare_average(X, mask, weights).among_all(self.world.collectives)

    def from_server(self, x: torch.Tensor, taking_part: Mask) -> torch.Tensor:
        """Sends `x` (d,) from a server to the nodes in the mask `taking_part` (N,), and returns it."""
        self._working = taking_part = taking_part & self.present
        self.traffic.count(int(taking_part.sum()), row_bytes(x))
        if self.clock is not None:
            self.clock.from_server(taking_part, row_bytes(x))
        if self._server_rank is not None:
            receivers = np.flatnonzero(self.world.count_by_rank(taking_part)).tolist()
            self.world.collectives.send_to(x, self._server_rank, receivers)
        return x

    def to_server(
        self,
        X: torch.Tensor | Compressed,
        taking_part: Mask,
        weights: Weights | None = None,
        combine: Combine | None = None,
    ) -> torch.Tensor:
        """Sends rows to a server, and returns their mean: (n, d) -> (d,); zero without any rows.

        Args:
            taking_part: Mask (N,) of the nodes that send their rows.
            weights: Positive weight of each node in the mean, (N,). Default: equal weights.
            combine: Replaces the mean, under an attack or with a robust rule.
        """
        taking_part, self._working = taking_part & self.present, None
        self.traffic.count(int(taking_part.sum()), _count_bytes(X))
        if self.clock is not None:
            self.clock.to_server(taking_part, _count_bytes(X))
        self.averaged, average = True, Average(self.world, X, taking_part, weights, combine)
        if self._update_from_server is None or not self._can_defer:
            return average.through_server(self.world.collectives)
        self._server_rank, self._deferred = average.server, self._update_from_server
        return average.at_server(self.world.collectives)

    def serve_participants_only(self, X: torch.Tensor, x: torch.Tensor, *state: torch.Tensor) -> None:
        """Allows a server's state to reach only the processes that need it, until :meth:`catch_up`.

        The mean of :meth:`to_server` is then valid on one process, and :meth:`from_server` really sends. The strategy
        must pass all of the server's state through it in every round.

        Args:
            X: The hosted rows, which hold `x` unless their nodes are working.
            x: The server's model (d,).
            state: Its further vectors.
        """

        def update() -> None:
            assert self._server_rank is not None
            for vector in (x, *state):
                self.world.collectives.broadcast(vector, self._server_rank)
            X[:] = x if self._working is None else torch.where(self.world.hosting(self._working), X, x)
            self._server_rank = None

        self._update_from_server = update

    def through_server(self, X: torch.Tensor, taking_part: Mask) -> torch.Tensor:
        """:meth:`to_server` and back to the same nodes: (n, d) -> the mean (d,)."""
        return self.begin_through_server(X, taking_part)()

    def begin_through_server(
        self,
        X: torch.Tensor | Compressed,
        taking_part: Mask,
        weights: Weights | None = None,
        answer: Answer | None = None,
    ) -> Callable[[], torch.Tensor]:
        """Starts :meth:`through_server`. The returned function waits for the mean.

        Computation in between overlaps with both messages, also in simulated time if the clock supports it.

        Args:
            answer: Compresses the mean for its way back, which counts as many bytes as the way there.
        """
        departures, taking_part = None if self.clock is None else self.clock.departures(), taking_part & self.present
        average = self._prepare_average(X.clone(), taking_part, weights)
        wait = self.world.begin_collective(
            average.among_all if answer is None else partial(average.through_server, answer=answer)
        )

        def finish() -> torch.Tensor:
            self.traffic.count(2 * int(taking_part.sum()), _count_bytes(X))
            if self.clock is not None:
                self.clock.through_server(taking_part, _count_bytes(X), departures)
            return wait()

        return finish

    def mean(self, X: torch.Tensor, of: Mask, weights: Weights | None = None) -> torch.Tensor:
        """The mean (d,) of the rows of the nodes in a mask (N,). Counts neither traffic nor time."""
        return self._prepare_average(X, of, weights).among_all(self.world.collectives)

    def _prepare_average(self, X: torch.Tensor | Compressed, mask: Mask, weights: Weights | None) -> Average:
        self.averaged = True
        return Average(self.world, X, mask, weights)

    def _send(
        self,
        W: Matrix,
        plan: MixingPlan,
        message: torch.Tensor | Compressed,
        count: Callable[[], None],
        onto: torch.Tensor | None = None,
        watched: torch.Tensor | None = None,
        rule: Rule | None = None,
        *,
        overlaps: bool = True,
    ) -> Exchange:
        """Starts an exchange. If nothing overlaps with it, plain rows cross a network in parts, at its end."""
        X, payloads = (message.rows, message.payloads) if isinstance(message, Compressed) else (message, None)
        watch = None if watched is None else self.conservation.watch(watched, X)
        X = X if X.stride(1) == 1 else X.contiguous()
        by_node = None
        if rule is not None or self.byzantine is not None:
            random = partial(draws, self.seed, f"attack {self.exchanges}")
            by_node = NodewiseCombiner(W, self.world.hosted, self.byzantine, rule, random)
        exchange = Exchange(plan, X, None, onto, count, watch, by_node)
        if payloads is not None:
            arriving = self.world.begin(payloads.data, plan.sends, plan.receives)
            exchange.arriving = DecodedRows(arriving, payloads.decode, X)
        elif plan.sends or plan.receives:
            if overlaps or by_node is not None or not self.world.transport.uses_network:
                exchange.arriving = self.world.begin(X, plan.sends, plan.receives)
            else:
                exchange.unsent_in = self.world
        return exchange

    def _record_exchange(self, nbytes: int, departures: Seconds | None = None) -> None:
        """Records an exchange along W_t.

        Args:
            nbytes: Size of each message.
            departures: Simulated time at which each node sent its messages. Default: now.
        """
        delivery = self._get_round_state().delivery
        self.exchanges += 1
        self.traffic.count(delivery.messages, nbytes)
        if self.clock is not None:
            self.clock.exchange(delivery.W, nbytes, departures)

    def _get_round_state(self) -> _RoundState:
        """Cached state of the current round."""
        if self._cached is None or not (self._is_static or self._cached[0] == self.round):
            self._cached = (self.round, self._look_up_round())
        return self._cached[1]

    @cached_property
    def _is_static(self) -> bool:
        """Whether all rounds have the same W."""
        return self.network.period == 1 and not (self.links is not None and self.links.loses)

    def _look_up_round(self) -> _RoundState:
        period = None if self.links is not None and self.links.loses else self.network.period
        key = self.round if period is None else self.round % period
        if key not in self._rounds:
            if period is None:
                self._rounds.clear()
            self._rounds[key] = self._prepare_round()
        return self._rounds[key]

    def _prepare_round(self) -> _RoundState:
        W, present = self.network.matrix(self.round), None
        reliable = self.links is None or not self.links.loses
        if reliable and self._cached is not None and self._cached[1].delivery.W is W:  # within a phase of a schedule
            return self._cached[1]
        delivery = Delivery(W, messages(W))
        if self.links is not None and self.links.loses:
            delivery = self.links.deliver(W, self.round, self.seed)
            present = self.links.present(self.round, self.world.nodes, self.seed)
        return _RoundState(delivery, present, build_mixing_plan(delivery.W, self.world))


def _count_bytes(X: torch.Tensor | Compressed) -> int:
    """The size of one node's message."""
    return X.nbytes if isinstance(X, Compressed) else row_bytes(X)
