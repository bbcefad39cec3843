"""`mix(X)`: the exchange with neighbors on the graph of the current round, its traffic, and averages over all nodes.

A strategy communicates only through these operations. Each of them does two independent things:

- It computes its result. :mod:`~gossipsim.mixing.plan` lists the rows that must move between processes,
  :class:`~gossipsim.world.World` moves them, and :mod:`~gossipsim.mixing.kernel` adds them up.
- It counts the messages and the time of the simulated network. These are the same for any number of processes, even
  if no byte has moved.

The operations come in this order:

    gossip                `mix(X)`, begin, together        weighted sums over the graph of the round
    the strategy's own    gather, aggregate, by, by_each   messages that the strategy combines in its own way
    means                 average, merge, mean             over all nodes, whatever the graph
    a server              to_server, from_server, ...      not a node; normally every process keeps a copy of its state
    asynchronous methods  next_arrival, next_pair, swap    the order of events is simulated, and equal on all processes

Over a real network, keeping all processes up to date costs traffic that the algorithm does not have.
`serve_participants_only` postpones that update until a record needs it. `set_rows` does the same for the rows of idle
clients, on any transport.

The graph of the round and the traffic counters are in the base class, in :mod:`gossipsim.mixing.state`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np
import scipy.sparse as sp
import torch
from numpy.typing import ArrayLike

from gossipsim.mixing.averaging import Answer, Average, Combine, Weights
from gossipsim.mixing.conservation import CHECK_EVERY
from gossipsim.mixing.edges import Edges, share_choices
from gossipsim.mixing.exchange import Exchange
from gossipsim.mixing.inbox import Inbox, Route
from gossipsim.mixing.kernel import combine_rows
from gossipsim.mixing.messages import Compressed, Compression, receive_rows, row_bytes
from gossipsim.mixing.neighborhoods import Rule, ServerCombiner
from gossipsim.mixing.plan import MixingPlan, build_mixing_plan
from gossipsim.mixing.sparse_messages import Message, Sparse
from gossipsim.mixing.state import MixState, RoundState
from gossipsim.network import Collective, Mask, Matrix
from gossipsim.network.clock import Seconds
from gossipsim.network.pair_events import PairEvent
from gossipsim.network.spectrum import as_matrix
from gossipsim.utils.streams import draws
from gossipsim.world import World
from gossipsim.world.columns import is_long
from gossipsim.world.world import IncomingRows

MAX_TOGETHER = 8
"""Maximum concurrent exchanges. Each has two parts in flight, and shared memory holds 24 messages per peer."""


class Mix(MixState):
    """The communication operations of a strategy. Every process must make the same calls, in the same order.

    The object is callable: `mix(X)` is one exchange with the neighbors; see :meth:`__call__`.

    Attributes:
        nodes: The total number of nodes, N.
        round: The number t of the current round, from 0.
        seed: The seed of the run.
        matrix: W_t as a sparse matrix (N, N), after message loss.
        present: Boolean mask (N,) of the nodes that are online in this round.
        network: The graphs of all rounds, with `matrix(t)`, `period` and `topology`.
        compress: `network.compression` as a function from rows (n, width) to `Compressed`, which has the decoded
            `rows` and the `nbytes` of one message. Exchanges send a `Compressed` as it is. None without a compressor.
        compresses: Whether messages are compressed. A single node sends no messages.
        clock: The simulated time of all nodes, a `gossipsim.network.Clock`. None unless `network.links` has durations.
        working: Boolean mask (N,) of the clients that have been sent a model, and whose result has not arrived.
        event_time: The time of the latest `next_arrival` or `next_pair`, in simulated seconds. Without simulated time,
            its unit is the mean time of a trip or a gradient.
        buffer_bytes: The bytes that averaged buffers add to the round's first message. Exchanges charge them to the
            clock, so only a strategy that advances the clock itself needs them.
    """

    def __call__(
        self,
        X: torch.Tensor | Compressed,
        out: torch.Tensor | None = None,
        *,
        mask: torch.Tensor | None = None,
        compress: bool = True,
    ) -> torch.Tensor:
        """W_t X for the hosted rows: (n, width) -> (n, width), for any width.

        If the network compresses messages with Q, the result is X + (W_t - I) Q(X). A node's own row is then not
        compressed, and the mean is still preserved.

        Args:
            out: Rows to write the result to. They may be X.
            mask: Boolean (n, width). The result is the same as for `X * mask`, but only the entries in the mask are
                sent, with their positions: 4 bytes each, or one bit per entry of the row if that is less.
            compress: Whether `network.compression` applies. Pass False for weights and counts.
        """
        state = self.get_round_state()
        if mask is not None:
            message = self._apply_mask(X, mask, compress)
            return self._mix_sparse(message).finish(out)

        if isinstance(X, torch.Tensor) and self._is_plain_sum(state, X, out):
            self.used.add("weights")
            self.exchanges += 1
            self.traffic.count(state.delivery.messages, row_bytes(X))
            mixed = torch.empty_like(X) if out is None else out
            combine_rows(state.plan, X, None, mixed)
            return mixed

        return self._begin(X, overlaps=False, compress=compress).finish(out)

    def _is_plain_sum(self, state: RoundState, X: torch.Tensor, out: torch.Tensor | None) -> bool:
        """Whether an exchange reduces to a weighted sum within this process, with nothing to simulate or check.

        Small models would otherwise spend more time on an :class:`Exchange` than on their gradients.
        """
        plan = state.plan
        if plan.sends or plan.receives or plan.identity:
            return False
        if self.round % CHECK_EVERY == 0:  # this round checks that the mean is preserved
            return False
        if self.clock is not None or self.compress is not None or self.byzantine is not None:
            return False
        # The kernel needs contiguous rows. Any other `out` needs the checks of an Exchange.
        return (out is None or out is X) and X.stride(1) == 1

    def update(self, X: torch.Tensor) -> None:
        """X <- W_t X in place: like `X[:] = mix(X)`, but with fewer copies."""
        if self.world.nodes == 1 and self.get_round_state().plan.identity:
            self._record_exchange(row_bytes(X))  # ordinary training: the row stays as it is
        else:
            self(X, out=X)

    def disagreement(self, X: torch.Tensor | Compressed) -> torch.Tensor:
        """Row i is the sum over j of W_t[i, j] (x_i - x_j): (n, width) -> (n, width), for any width.

        Mathematically, this is `X - mix(X)`, and it has the same messages, bytes and simulated time. But it is exactly
        zero where neighbors agree, so a strategy can sum it over many rounds without accumulating rounding errors.

        With compression, these are the differences of the decoded messages. Under attack, or if a row of W_t does not
        sum to one, the result is computed as `X - mix(X)`.
        """
        state = self.get_round_state()
        if self.byzantine is not None or not state.disagreement.is_row_stochastic:
            mixed = self(X)
            return torch.sub(_get_rows(X), mixed, out=mixed)

        if isinstance(X, torch.Tensor) and self._is_plain_sum(state, X, None):
            self._record_exchange(row_bytes(X))
            differences = torch.empty_like(X)
            state.disagreement.combine_rows(state.plan, X, None, differences)
            return differences

        message = X
        if isinstance(X, torch.Tensor) and self.compress is not None and self.compresses:
            message = self.compress(X)
        W = state.delivery.W
        count = partial(self._record_exchange, _count_bytes(message), self._read_departures())
        exchange = self._send(W, state.disagreement.plan, message, count, overlaps=False)
        exchange.kernel = state.disagreement.combine_rows
        if self.conservation.is_due(self.round, W):
            exchange.watch = self.conservation.watch_disagreement(exchange.rows)
        return exchange.finish()

    def begin(self, X: torch.Tensor | Compressed) -> Exchange:
        """Starts an exchange: `mix(X)` is `mix.begin(X).finish()`. X (n, d) must not change in between.

        Computation in between overlaps with communication, also in simulated time if the clock supports it.
        """
        return self._begin(X, overlaps=True)

    def together(
        self,
        *messages: torch.Tensor | Compressed | Exchange,
        out: Sequence[torch.Tensor | None] | None = None,
        compress: Sequence[bool] | None = None,
    ) -> list[torch.Tensor]:
        """`[mix(X) for X in messages]` with the latency of a single exchange, on real links and in simulated time.

        Args:
            messages: Rows (n, width) of any widths and types. The leading messages may be results of :meth:`begin`.
            out: For each message, None or the rows to write its result to. They must not be another message.
            compress: For each message, whether `network.compression` applies. Default: True for all.
        """
        out = [None] * len(messages) if out is None else out
        compress = [True] * len(messages) if compress is None else compress
        if not len(messages) == len(out) == len(compress):
            raise ValueError(f"mix.together: `out` and `compress` need {len(messages)} entries, one per message")

        def begin(k: int) -> Exchange:
            X = messages[k]
            return X if isinstance(X, Exchange) else self._begin(X, overlaps=False, compress=compress[k])

        def mix_alone(k: int) -> torch.Tensor:
            X = messages[k]
            return X.finish(out[k]) if isinstance(X, Exchange) else self(X, out[k], compress=compress[k])

        self._uncharged = []
        try:
            if self._waits_for_network():
                results = list(_run_together(self.world, begin, out))
            else:  # this needs less memory, and can take the shortcut of plain sums
                results = [mix_alone(k) for k in range(len(messages))]
            if self.clock is not None:
                self.clock.exchange_together(self.matrix, self._uncharged, self.get_round_state().sent)
        finally:
            self._uncharged = None
        return results

    def _waits_for_network(self) -> bool:
        """Whether sequential exchanges would each pay the latency of a real network."""
        return self.world.transport.uses_network

    def _begin(self, X: torch.Tensor | Compressed, *, overlaps: bool, compress: bool = True) -> Exchange:
        """Decides what to send and which matrix to apply, and starts the exchange."""
        state = self.get_round_state()
        W = state.delivery.W
        departures = self._read_departures()

        # Periodically check that the exchange preserves the mean. Forged messages would not preserve it.
        watched = None
        if self.byzantine is None and self.conservation.is_due(self.round, W):
            watched = _get_rows(X)

        # The strategy has compressed its message Q itself, and gets W Q.
        if isinstance(X, Compressed):
            count = partial(self._record_exchange, X.nbytes, departures)
            return self._send(W, state.plan, X, count, watched=watched)

        # The network compresses. W Q(X) would lose what Q drops; X + (W - I) Q(X) preserves the mean of X.
        if self.compress is not None and self.compresses:
            Q = self.compress(X) if compress else Compressed(X, row_bytes(X))
            differences, plan = self._get_differences(state)
            count = partial(self._record_exchange, Q.nbytes, departures)
            return self._send(differences, plan, Q, count, onto=X, watched=watched)

        count = partial(self._record_exchange, row_bytes(X), departures)
        return self._send(W, state.plan, X, count, watched=watched, overlaps=overlaps)

    def _read_departures(self) -> Seconds | None:
        """The simulated times (N,) at which messages leave now; None unless they overlap with computation."""
        if self.clock is None:
            return None
        return self.clock.departures()

    def _get_differences(self, state: RoundState) -> tuple[Matrix, MixingPlan]:
        """W_t - I, and its plan."""
        if state.differences is None:
            differences = as_matrix(state.delivery.W - sp.eye_array(self.world.nodes))
            state.differences = (differences, build_mixing_plan(differences, self.world))
        return state.differences

    def _send(
        self,
        W: Matrix,
        plan: MixingPlan,
        message: torch.Tensor | Compressed,
        count: Callable[[], None],
        *,
        onto: torch.Tensor | None = None,
        watched: torch.Tensor | None = None,
        rule: Rule | None = None,
        overlaps: bool = True,
    ) -> Exchange:
        """Starts an exchange that applies W to a message.

        Args:
            count: Records traffic and time when the exchange finishes.
            onto: Rows to which the result is added.
            watched: Rows whose mean the result must have.
            rule: Replaces the weighted sum; see :meth:`aggregate`.
            overlaps: Whether the caller may compute before it finishes the exchange.
        """
        X = _get_rows(message)
        watch = None
        if watched is not None:
            watch = self.conservation.watch(watched, X)
        if X.stride(1) != 1:
            X = X.contiguous()

        # The kernel only adds. A robust rule or an attack needs each node's neighborhood as a whole.
        by_node = None
        if rule is not None or self.byzantine is not None:
            by_node = partial(self.describe_neighborhoods(W).combine, rule)

        exchange = Exchange(plan, X, None, onto, count, watch, by_node)
        if isinstance(message, Compressed) and message.payloads is not None:
            exchange.arriving = receive_rows(self.world, plan, message)  # receivers decode the payloads
        elif plan.sends or plan.receives:
            if overlaps or by_node is not None or not (self.world.transport.uses_network or is_long(X)):
                exchange.arriving = receive_rows(self.world, plan, X)
            else:
                # Each row in transit would take the memory of a model. With nothing to overlap, `finish` sends and
                # adds the rows part by part.
                exchange.unsent_in = self.world
        return exchange

    def _apply_mask(self, X: torch.Tensor | Compressed, mask: torch.Tensor, compress: bool) -> Sparse:
        """The message with the entries of X in the mask, which the network may also compress."""
        if isinstance(X, Compressed):
            raise ValueError("a message is either compressed by the strategy or has a mask, but not both")
        compression = None
        if compress and self.compresses and isinstance(self.compress, Compression):
            compression = self.compress
        return Sparse(self.world, X, mask, compression)

    def _mix_sparse(self, message: Sparse) -> Exchange:
        """Like :meth:`_begin` for a message with a mask. Its rows have arrived when this returns."""
        state = self.get_round_state()
        if message.is_compressed:
            W, plan = self._get_differences(state)
            onto = message.masked
        else:
            W = state.delivery.W
            plan = state.plan
            onto = None
        received_rows, received_masks = message.exchange(plan)
        self.used.add("weights")

        # Each node's message has a size of its own, so traffic is counted edge by edge.
        sent, arrived = self.deliver(None)
        count = partial(self.record_messages, sent, arrived, message.nbytes)
        exchange = Exchange(plan, message.rows, IncomingRows.there(received_rows), onto, count)
        if self.byzantine is not None:
            neighborhoods = self.describe_neighborhoods(W, torch.cat([message.mask, received_masks]))
            exchange.by_node = partial(neighborhoods.combine, None)
        return exchange

    def gather(
        self,
        X: torch.Tensor | Compressed,
        peers: torch.Tensor | None = None,
        *,
        to: torch.Tensor | None = None,
        mask: torch.Tensor | None = None,
        compress: bool = True,
    ) -> Inbox:
        """Sends each node's row of X (n, width), and returns the rows that each hosted node has received.

        By default a node receives from its neighbors, in ascending ID. Traffic, simulated time, lost messages, attacks
        and compression apply as they do to `mix(X)`. A request to a peer counts as a header: it has no bytes and takes
        no time.

        Args:
            peers: IDs (n, k) of the nodes that each hosted node asks, neighbors or not; -1 for none. The inbox has
                their rows in this order.
            to: IDs (n, k) of the nodes that each hosted node sends to, instead. The inbox is in ascending ID.
            mask: See `mix(X)`. The inbox has zeros outside each sender's mask.
            compress: Whether `network.compression` applies.

        Raises:
            ValueError: X is not a matrix with a row per hosted node, or the peers are not a table of IDs.
        """
        self.called.add("gather")
        own = _get_rows(X)
        if own.ndim != 2 or len(own) != len(self.world.hosted):
            expected = f"({len(self.world.hosted)}, width), a row per hosted node"
            raise ValueError(f"mix.gather: expected {expected}, got {tuple(own.shape)}")
        if peers is not None and to is not None:
            raise ValueError("mix.gather: give `peers` or `to`, not both")

        # Every process counts all traffic, and the host of a peer must send its row. So all ranks need every node's
        # choice of peers.
        edges = None  # None stands for the edges of the graph
        if peers is not None:
            edges = Edges.of_choices(share_choices(self.world, "peers", peers))
        elif to is not None:
            edges = Edges.of_choices(share_choices(self.world, "to", to)).reverse()

        message: Message = X
        if mask is not None:
            message = self._apply_mask(X, mask, compress)
            own = message.masked
        elif compress and self.compress is not None and self.compresses and not isinstance(X, Compressed):
            message = self.compress(own)
        return Route(self, edges).gather(message, own[:, None])

    def aggregate(self, X: torch.Tensor, rule: Rule, out: torch.Tensor | None = None) -> torch.Tensor:
        """Like `mix(X)`, but each node with neighbors applies `rule` to its :class:`gossipsim.network.Neighborhood`.

        A rule gets one node's `rows` (m, width) including its own, their `weights` (m, 1) and its `own` row, and
        returns the new row. Unlike :meth:`gather`, it needs the memory of only one neighborhood. Messages are not
        compressed.
        """
        self.called.add("aggregate")
        state = self.get_round_state()
        count = partial(self._record_exchange, row_bytes(X))
        return self._send(state.delivery.W, state.plan, X, count, rule=rule).finish(out)

    def by(self, M: Matrix, X: torch.Tensor, *, messages: int | None = None) -> torch.Tensor:
        """M X for the hosted rows: (n, d) -> (n, d), for weights that all processes know.

        For weights or peers that each node chooses itself, use :meth:`gather`. Messages are not compressed.

        Args:
            M: Weights (N, N), identical on every process. The network allows the entries of :attr:`matrix`.
            messages: Number of rows to count as sent; the caller then advances the clock. 0 if they are part of an
                exchange that has been counted. Default: one row to every neighbor, in traffic and time, as in `mix(X)`.
        """
        self.called.add("by")
        if self.products is not None:
            self.products.append((M, messages))
        return self._begin_by(M, X, messages).finish()

    def by_each(self, matrices: Sequence[Matrix], rows: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
        """Yields `by(M, X)` for matrices that partition the edges. They are sent and counted as one exchange."""
        self.called.add("by_each")

        def begin(k: int) -> Exchange:
            return self._begin_by(matrices[k], rows[k], messages=0 if k else None)

        if self._waits_for_network():
            return _run_together(self.world, begin, [None] * len(rows))
        return (begin(k).finish() for k in range(len(rows)))

    def _begin_by(self, M: Matrix, X: torch.Tensor, messages: int | None) -> Exchange:
        def count() -> None:
            if messages is None:
                self._record_exchange(row_bytes(X))
            elif messages > 0:
                self.exchanges += 1
                self.traffic.count(messages, row_bytes(X))

        self.used.add("weights")  # the strategy may have derived M from `mix.network`
        M = as_matrix(M)
        plan = self._build_plan(M)
        return self._send(M, plan, X, count, overlaps=False)

    def average(
        self, G: torch.Tensor | Compressed, weights: Weights | None = None, collective: Collective | None = None
    ) -> torch.Tensor:
        """The mean of the rows of all online nodes, for every hosted node: (n, d) -> (n, d).

        Args:
            weights: See :meth:`to_server`.
            collective: The all-reduce algorithm, for traffic and time. Default: every node sends its row to all others.
                Only "server" can sum compressed rows, so with compression the other algorithms fall back to the
                default.
        """
        self.called.add("all-reduce")
        self.last_all_reduce = (self.present, weights, collective)
        if not isinstance(G, Compressed):
            mean = self._all_reduce(G, self.present, weights, collective)
        elif collective == "server":
            # Only the uplink is compressed, so the two directions are counted separately.
            mean = self.to_server(G, self.present, weights)
            mean = self.from_server(mean, self.present)
        else:
            mean = self._all_reduce(G, self.present, weights, collective=None)
        return mean.expand(len(self.world.hosted), -1)

    def merge(self, X: torch.Tensor, collective: Collective, of: Mask | None = None) -> torch.Tensor:
        """The mean (d,) of the nodes in a mask (N,), by default of all, with the traffic and time of an all-reduce."""
        if of is None:
            of = np.ones(self.world.nodes, dtype=bool)
        self.called.add("all-reduce")
        self.last_all_reduce = (of, None, collective)
        return self._all_reduce(X, of, None, collective)

    def mean(self, X: torch.Tensor, of: Mask, weights: Weights | None = None) -> torch.Tensor:
        """The mean (d,) of the rows of the nodes in a mask (N,). Counts neither traffic nor time."""
        return self._prepare_average(X, of, weights).among_all(self.world.collectives)

    def _all_reduce(
        self, X: torch.Tensor | Compressed, mask: Mask, weights: Weights | None, collective: Collective | None
    ) -> torch.Tensor:
        """The mean (d,) of the nodes in a mask (N,). `collective` changes only the simulated cost, not the result."""
        self.charge_all_reduce(mask, _count_bytes(X), collective)
        return self._prepare_average(X, mask, weights).among_all(self.world.collectives)

    def _prepare_average(self, X: torch.Tensor | Compressed, mask: Mask, weights: Weights | None) -> Average:
        self.averaged = True
        return Average(self.world, X, mask, weights)

    def to_server(
        self,
        X: torch.Tensor | Compressed,
        taking_part: Mask,
        weights: Weights | None = None,
        combine: Combine | None = None,
        *,
        buffers: bool = False,
        extra_bytes: int = 0,
    ) -> torch.Tensor:
        """Sends rows to a server, and returns their mean: (n, d) -> (d,); zero without any rows.

        Args:
            X: A row for each hosted node, or only for those that take part, as from `nodes.select`.
            taking_part: Mask (N,) of the nodes that send their rows.
            weights: Positive weight of each node in the mean, (N,). Default: equal weights.
            combine: Replaces the mean; see :meth:`combine_at_server`.
            buffers: Also send the buffers, such as the statistics of BatchNorm. All nodes then hold their mean.
            extra_bytes: See :meth:`from_server`.
        """
        taking_part = taking_part & self.present
        if buffers:
            extra_bytes += self.server_buffers.average(self, taking_part, weights)
        self.used.add("server with buffers" if extra_bytes else "server")
        self._working = None
        if self.server_collective is not None:
            self.charge_all_reduce(self.present, row_bytes(_get_rows(X)) + extra_bytes, self.server_collective)
        else:
            self._record_uploads(taking_part, _count_bytes(X) + extra_bytes)

        if isinstance(combine, ServerCombiner):
            self.used.add("attack")
        average = Average(self.world, X, taking_part, weights, combine)
        self.averaged = True
        if not self._served or not self._can_defer:
            return average.through_server(self.world.collectives)

        # After `serve_participants_only`, the mean stays on one process. The others get the server's state from
        # `from_server` if they host a participant, and from `catch_up` before a record.
        self._server_rank = average.server
        self._deferred = self._update_from_server
        return average.at_server(self.world.collectives)

    def from_server(
        self, x: torch.Tensor | Compressed, taking_part: Mask, *, buffers: bool = False, extra_bytes: int = 0
    ) -> torch.Tensor:
        """Sends `x` (d,) from a server to the nodes in the mask `taking_part` (N,), and returns what they receive.

        Args:
            x: A vector, or the result of `nodes.compress_answer`, which counts with its compressed size.
            buffers: Also send the server's buffers, such as the statistics of BatchNorm, which replace the nodes' own.
            extra_bytes: Additional bytes per message, for traffic and time.
        """
        taking_part = taking_part & self.present
        if buffers:
            extra_bytes += self.server_buffers.send(taking_part)
        self._working = taking_part
        self._has_idle_nodes = not taking_part.all()
        nbytes = _count_bytes(x) + extra_bytes
        if isinstance(x, Compressed):
            x = x.rows[0]
        if self.server_collective is None:  # after an all-reduce, every node has the server's state
            self._record_downloads(taking_part, nbytes)

        # Usually every process has the server's state, and nothing needs to move.
        if self._server_rank is not None:
            receivers = np.flatnonzero(self.world.count_by_rank(taking_part)).tolist()
            self.world.collectives.send_to(x, self._server_rank, receivers)
        return x

    def through_server(self, X: torch.Tensor, taking_part: Mask, *, extra_bytes: int = 0) -> torch.Tensor:
        """:meth:`to_server` and back to the same nodes: (n, d) -> the mean (d,).

        If X is `nodes.X` itself, buffers such as the statistics of BatchNorm are sent with it and are averaged, as in
        FedAvg. A strategy that passes `extra_bytes` handles them itself.
        """
        if not extra_bytes and self.server_buffers is not None and self.server_buffers.is_model(X):
            extra_bytes = self.server_buffers.average(self, taking_part & self.present, None)
        finish = self.begin_through_server(X, taking_part, extra_bytes=extra_bytes)
        return finish()

    def begin_through_server(
        self,
        X: torch.Tensor | Compressed,
        taking_part: Mask,
        weights: Weights | None = None,
        answer: Answer | None = None,
        *,
        extra_bytes: int = 0,
    ) -> Callable[[], torch.Tensor]:
        """Starts :meth:`through_server`. The returned function waits for the mean.

        Computation in between overlaps with both messages, also in simulated time if the clock supports it.

        Args:
            answer: Compresses the server's answer. It counts as many bytes as a node's message.
            extra_bytes: See :meth:`from_server`.
        """
        departures = self._read_departures()
        taking_part = taking_part & self.present
        # The mean may be computed later or in a thread, and the strategy keeps changing X in the meantime.
        average = self._prepare_average(X.clone(), taking_part, weights)
        if answer is None:
            wait = self.world.begin_collective(average.among_all)
        else:
            wait = self.world.begin_collective(partial(average.through_server, answer=answer))

        def finish() -> torch.Tensor:
            nbytes = _count_bytes(X) + extra_bytes
            if self.server_collective is not None:
                self.charge_all_reduce(taking_part, nbytes, self.server_collective, departures)
                return wait()
            if self.arrivals.is_active:
                self._record_uploads(taking_part, nbytes)
                self._record_downloads(taking_part, nbytes)
                return wait()
            self.traffic.count(2 * int(taking_part.sum()), nbytes)  # uplink and downlink
            if self.clock is not None:
                self.clock.through_server(taking_part, nbytes, departures)
            return wait()

        return finish

    def combine_at_server(
        self, own: torch.Tensor, rule: Rule | None = None, *, model: torch.Tensor | None = None
    ) -> Combine | None:
        """The argument `combine` of :meth:`to_server` that applies this round's attack and a robust rule.

        Args:
            own: The message (d,) that would leave the server's model unchanged.
            rule: See :meth:`aggregate`. Default: the weighted mean.
            model: The server's model (d,), for attacks on the model if the messages are updates. Default: `own`.
        """
        if self.nodes == 1 or (rule is None and self.byzantine is None):
            return None
        attack_draws = partial(draws, self.seed, "attack", self.round)
        return ServerCombiner(own, self.byzantine, rule, attack_draws, model)

    def next_arrival(self, local_steps: ArrayLike = 1, *, nbytes: int | None = None) -> Mask:
        """The mask (N,) of the client whose result reaches the server next. Advances the clock to that arrival.

        A client's trip is its download, its computation and its upload. It begins with :meth:`from_server`, which
        cancels unfinished work. If no client has a model yet, the first call sends one to all. A client that has
        arrived idles until it gets another one. Compute its steps after this call, and pass its result to
        :meth:`to_server`; neither takes further time.

        Ties go to the lower node. Without simulated time, the order is random. An absent client arrives once it is
        back.

        Args:
            local_steps: The batches that a client computes on a trip: a number, or one for each client (N,). Every
                gradient or loss counts.
            nbytes: The size of an upload. Default: one row.

        Raises:
            ValueError: No client is at work, or a trip takes no time. Later calls raise it if the work of a client
                differs from `local_steps`.
        """
        batches = np.asarray(local_steps, dtype=np.float64)
        if batches.shape not in ((), (self.nodes,)) or not ((batches > 0) & (batches < np.inf)).all():
            raise ValueError(f"mix.next_arrival: local_steps must be above 0, or ({self.nodes},) such numbers")
        if self.server_collective is not None:
            raise ValueError("mix.next_arrival needs a server, but an all-reduce replaces it; remove `collective`")
        nbytes = self._choose_bytes("next_arrival", nbytes)
        arrivals = self.arrivals
        if not arrivals.is_active:
            arrivals.activate()
            if not arrivals.working.any():
                self._record_downloads(np.ones(self.nodes, dtype=bool), self.model_bytes)
        client = np.zeros(self.nodes, dtype=bool)
        client[arrivals.take_next(self.present, batches, nbytes, self.uniform)] = True
        self.traffic.count(1, nbytes)
        return client

    @property
    def working(self) -> Mask:
        return self.arrivals.working.copy()

    def next_pair(self, *, exchange_rate: float | None = None, nbytes: int | None = None) -> PairEvent:
        """The next event of asynchronous gossip: the node whose gradient is ready, and its partner. Advances the clock.

        Compute that gradient within `nodes.only(event.finished, events=True)`, and exchange rows with :meth:`swap`.
        Neither takes further time. Without simulated computing times, the order is random.

        Args:
            exchange_rate: Makes exchanges events without a gradient, and gradients events without a partner. Each node
                starts this many exchanges per unit of :attr:`event_time`, at random times, unless it or its partner is
                still in an exchange. Default: every gradient comes with an exchange.
            nbytes: The size of each of the two messages. Default: one row.
        """
        if exchange_rate is not None and not 0 <= exchange_rate < np.inf:
            raise ValueError(f"mix.next_pair: exchange_rate must be a finite number >= 0, got {exchange_rate}")
        nbytes = self._choose_bytes("next_pair", nbytes) + self.buffer_bytes
        return self.pair_events.draw(self.round, self.matrix, self.present, self.uniform, nbytes, exchange_rate)

    def swap(self, X: torch.Tensor, event: PairEvent) -> torch.Tensor:
        """A copy of X (n, width) in which the two nodes of an event have each other's rows. Counts their messages."""
        if event.node == event.partner:
            return X.clone()
        senders = np.arange(self.nodes)
        senders[[event.node, event.partner]] = event.partner, event.node
        M = sp.csr_array((np.ones(self.nodes), senders, np.arange(self.nodes + 1)), shape=(self.nodes, self.nodes))
        return self.by(M, X, messages=2)

    @property
    def event_time(self) -> float:
        return max(self.arrivals.time, self.pair_events.time)

    def _choose_bytes(self, operation: str, nbytes: int | None) -> int:
        if nbytes is None:
            return self.model_bytes
        if not 0 <= nbytes < np.inf:
            raise ValueError(f"mix.{operation}: nbytes must be a finite number >= 0, got {nbytes}")
        return int(nbytes)

    def serve_participants_only(self, X: torch.Tensor, x: torch.Tensor, *state: torch.Tensor) -> None:
        """Saves traffic between records: the server's state is sent only to the processes that need it.

        The mean of :meth:`to_server` is then valid on one process, and :meth:`from_server` really sends. The strategy
        must pass all of the server's state through it in every round.

        Args:
            X: The hosted rows, which hold `x` unless their nodes are working.
            x: The server's model (d,).
            state: The server's other state vectors.
        """
        self._served = (X, x, *state)

    def serve_model(self, X: torch.Tensor, x: torch.Tensor, clients: Mask) -> None:
        # For `nodes.select`: the clients (N,) start from the server's model, and `end_round` gives it to all rows.
        self.idle_rows_lag = self.allows_lag
        self._serving = X, x
        self._serving_round = self.round
        self._working = clients
        self._has_idle_nodes = not clients.all()
        self.set_rows(X, x)

    def update_acting(self, acting: Mask) -> None:
        # These nodes (N,) are about to call an oracle, so none of them may lag.
        if self._deferred == self._update_from_server and (self._working is None or (acting & ~self._working).any()):
            self.catch_up()

    def end_round(self) -> None:
        if not self._serving:
            return
        if self._serving_round != self.round:
            raise ValueError(  # this round may have read or written outdated rows
                "nodes.select: once a strategy has passed a model, it must do so in every round; "
                "the mask may choose no node or all nodes"
            )
        self._working = None
        self.set_rows(*self._serving)

    @property
    def has_lagging_nodes(self) -> bool:  # idle nodes get the server's model and buffers only from `catch_up`
        return self.idle_rows_lag and self._has_idle_nodes and not (self.compresses or self._loses_messages)

    def set_rows(self, X: torch.Tensor, x: torch.Tensor) -> None:
        """Gives the hosted rows the server's model. With lagging nodes, only the working ones get it at once."""
        if self.buffers_lag and self._working is not None:
            self.server_buffers.update(self._working)
        if not self.has_lagging_nodes:
            X[:] = x
            return
        if self._working is not None:
            X[self._list_hosted(self._working)] = x
        self._held = X, x
        self._deferred = self._update_from_server

    def _update_from_server(self) -> None:
        """Sends the server's state to all processes, and its model to the idle nodes. Collective."""
        X, x, *state = self._served or self._held
        if self._server_rank is not None:
            for vector in (x, *state):
                self.world.collectives.broadcast(vector, self._server_rank)
        if self._working is None:
            X[:] = x
        else:  # within a round: the participants keep the results of their local steps
            X[self._list_hosted(~self._working)] = x
        self._server_rank = None

    @property
    def awaits_equal_rows(self) -> bool:
        """Whether :meth:`catch_up` will give the server's model to all hosted nodes."""
        return self._deferred == self._update_from_server and self._working is None

    def _list_hosted(self, chosen: Mask) -> list[int]:
        """The rows of the hosted nodes in a mask (N,)."""
        hosted = self.world.hosted
        rows: list[int] = np.flatnonzero(chosen[hosted.start : hosted.stop]).tolist()
        return rows

    def defer(self, update: Callable[[], None]) -> None:
        """Runs a collective update now, or delays it until the next record. A newer update replaces a delayed one."""
        self._deferred = update
        if not (self._can_defer or (self.idle_rows_lag and not self._loses_messages)):
            self.catch_up()


def _run_together(
    world: World, begin: Callable[[int], Exchange], outs: Sequence[torch.Tensor | None]
) -> Iterator[torch.Tensor]:
    """Yields `begin(k).finish(outs[k])` for each k, but begins the exchanges before it waits for them."""
    for first in range(0, len(outs), MAX_TOGETHER):
        batch = outs[first : first + MAX_TOGETHER]
        exchanges = []
        for k in range(first, first + len(batch)):
            exchange = begin(k)
            exchange.count()  # the draws of the next attack depend on the number of exchanges before it
            exchanges.append(exchange)
        yield from Exchange.finish_together(world, exchanges, batch)


def _get_rows(X: torch.Tensor | Compressed) -> torch.Tensor:
    """The rows of a message, as their receivers see them."""
    given: object = X
    if isinstance(given, list):  # as from `nodes.forward`
        raise TypeError("a message must be a matrix, got a list; use torch.stack(outputs).flatten(1)")
    return X.rows if isinstance(X, Compressed) else X


def _count_bytes(X: torch.Tensor | Compressed) -> int:
    """The size of one node's message."""
    return X.nbytes if isinstance(X, Compressed) else row_bytes(X)
