"""Simulated time: when each node finishes, by discrete-event rules; identical on every rank.

    a batch         t_i <- t_i + c_i                        c_i: computing time of node i
    gossip          t_i <- max(t_i, max_j (t_j + m_ji))     over the neighbors j that send to i
    all-reduce      t_i <- max_jk (t_j + m_jk)              over all pairs of participants
    from a server   t_i <- max(t_i, s) + m_si               s: time of the server
    to a server     s <- max_j (t_j + m_js)                 over the participants

A node waits for its neighbors only: after k exchanges a straggler has delayed the nodes within k hops. Nobody waits
for the arrival of a dropped message, but the nodes at both its ends wait until their own messages have left. The clock
of an absent node is never behind those of all nodes online. Asynchronous algorithms ask for the next node to finish
instead, and no node waits. See :mod:`~gossipsim.network.arrivals` for a server, and
:mod:`~gossipsim.network.pair_events` for gossip.

**Messages.** m_ij is the travel time of a message of b bytes, one of k_i that node i sends at once in equal shares:

    l_ij + max(b / r_ij, k_i b / u_i)       l_ij, r_ij: latency and bandwidth of the edge; u_i: uplink of node i
    max_k (s_k + (n - k) b / d_j)           when node j, with downlink d_j, has received all n messages that begin to
                                            arrive at s_0 <= s_1 <= ...

A server is one more node, whose link is shared by all nodes that reach it. Messages of different exchanges do not slow
each other down, bandwidth that one message leaves unused is not redistributed, and the network between the nodes has
unlimited capacity. If the clock overlaps communication with computation, t_j is the time at which a message was sent.

**All-reduce.** `collective` is the algorithm that averages over all N nodes. For equal nodes with full-duplex links of
bandwidth r, latency l and rows of b bytes:

    None      N (N - 1) rows    l + (N - 1) b/r               each node sends its row to all others
    direct    2 (N - 1)         2 (l + (N - 1) b/(N r))       node k sums piece k of all rows, and sends it to all
    ring      2 (N - 1)         2 (N - 1) (l + b/(N r))       N pieces of each row go round the ring twice
    tree      2 (N - 1)         2 ceil(log2 N) (l + b/r)      sums go up a binomial tree, their total comes down
    server    2 N               2 l + N b/r                   a server sums the pieces as they arrive

All wait for the slowest node, and a ring is as fast as its narrowest link. Source for the ring: the derivation of
2 (N - 1)/N in the documentation of NVIDIA's nccl-tests, doc/PERFORMANCE.md.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Literal, Protocol

import numpy as np
from numpy.typing import NDArray

from gossipsim.network.spectrum import Matrix
from gossipsim.utils.streams import draws

Seconds = NDArray[np.float64]
Ids = NDArray[np.int64]
Mask = NDArray[np.bool_]
Times = tuple[Seconds | float, Seconds | float, Seconds | float]
"""Latency, time to leave the sender, and time to enter the receiver: one number per message, or 0.0 for all."""

Collective = Literal["ring", "tree", "server", "direct"]


class NodeModel(Protocol):
    """Duration of one batch through the model."""

    def of_nodes(self, steps: Ids, rng: np.random.Generator) -> Seconds:
        """Seconds (N,) of a batch in the next step of each node, which has taken `steps` (N,) so far."""


class EdgeModel(Protocol):
    """Latency (seconds) or bandwidth (bytes per second) of messages."""

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        """One value per message of exchange number `exchange`. The link to a server has the node at both ends."""


class Clock:
    """The simulated time of every node.

    Args:
        nodes: Number of nodes N.
        seed: Seed of the random models.
        compute: Duration of one batch. None: no time.
        latency: Latency of a message. None: no delay.
        bandwidth: Bandwidth of an edge, in bytes per second. None: unlimited.
        uplink: Bandwidth that a node's outgoing messages share. None: unlimited.
        downlink: Bandwidth that a node's incoming messages share. None: unlimited.
        server: Bandwidth of a server's link in each direction. None: that of the node with the widest link.
        overlaps: Whether messages travel while nodes compute.

    Attributes:
        seconds: Time of each node, (N,).
        server: Time of the server.
    """

    def __init__(
        self,
        nodes: int,
        seed: int,
        compute: NodeModel | None = None,
        latency: EdgeModel | None = None,
        bandwidth: EdgeModel | None = None,
        uplink: EdgeModel | None = None,
        downlink: EdgeModel | None = None,
        server: float | None = None,
        *,
        overlaps: bool = False,
    ) -> None:
        self.seconds: Seconds = np.zeros(nodes)
        self.server, self.overlaps = 0.0, overlaps
        self._seed, self._compute = seed, compute
        self.transfers = Transfers(nodes, seed, latency, bandwidth, uplink, downlink, server)
        self._steps = np.zeros(nodes, dtype=np.int64)
        self._unpaid = np.zeros(nodes)  # batches of the first pass of each node's current step
        self._draws = 0
        self._finish: Seconds | None = None
        self._links_busy: Seconds = np.zeros(nodes)  # end of the last swap on each link
        self._batch_balance = Balance(nodes)
        self._step_balance = Balance(nodes)
        self._is_metering = False  # whether the nodes are charging their work, and not the strategy

    def state_dict(self) -> dict[str, Any]:
        """The state for :meth:`load_state_dict`."""
        return {
            "seconds": self.seconds,
            "server": self.server,
            "steps": self._steps,
            "unpaid": self._unpaid,
            "draws": self._draws,
            "exchanges": self.transfers.exchanges,
            "finish": self._finish,
            "links_busy": self._links_busy,
            "batch_balance": self._batch_balance.values,
            "step_balance": self._step_balance.values,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        self.seconds, self.server, self._steps = state["seconds"], state["server"], state["steps"]
        self._draws, self.transfers.exchanges, self._finish = state["draws"], state["exchanges"], state["finish"]
        self._links_busy = state.get("links_busy", self._links_busy)
        self._unpaid = state.get("unpaid", self._unpaid)
        self._batch_balance.values = state.get("batch_balance", self._batch_balance.values)
        self._step_balance.values = state.get("step_balance", self._step_balance.values)

    @property
    def now(self) -> float:
        """The latest time of any node or the server, in seconds."""
        return max(float(self.seconds.max()), self.server)

    @property
    def computes(self) -> bool:
        """Whether local steps take time."""
        return self._compute is not None

    def pass_by(self, away: Mask) -> None:
        """Advances the clocks of absent nodes (N,), after a round, to the earliest time of a node online."""
        if not away.all():
            self.seconds[away] = np.maximum(self.seconds[away], self.seconds[~away].min())

    def charge(self, batches: NDArray[np.float64], *, in_step: bool = True) -> None:
        """Adds the duration of a pass through the model, over this number of batches (N,) of each node.

        Without overlap, the first pass of a step is added by :meth:`end_step`. A message that is sent in between then
        does not gain from a gradient that is computed during its travel.

        The nodes charge their own work. If a strategy charges that of its events, before or after them, it counts once.

        Args:
            in_step: False for a pass that may not belong to any step.
        """
        if not self._is_metering:
            batches = self._batch_balance.pay(batches)
        if in_step and not self.overlaps:
            is_first = self._unpaid == 0
            self._unpaid = np.where(is_first, batches, self._unpaid)
            batches = np.where(is_first, 0.0, batches)
            if not batches.any():
                return
        self.seconds += self._draw_durations() * batches

    def end_step(self, acting: Mask) -> None:
        """Ends a local step of the acting nodes (N,)."""
        if not self.overlaps:
            self.seconds[acting] += (self._draw_durations() * self._unpaid)[acting]
            self._unpaid = np.where(acting, 0.0, self._unpaid)
        if not self._is_metering:
            acting = self._step_balance.pay(acting) > 0
        self._steps[acting] += 1

    def meter_pass(self, batches: NDArray[np.float64], *, in_step: bool, is_event: bool) -> None:
        """:meth:`charge` for a pass that the nodes have computed. An event may have been paid for."""
        if is_event or self._finish is not None:
            batches = self._batch_balance.spend(batches)
            in_step = False
            if not batches.any():
                return
        before = None if self._finish is None else self.seconds.copy()
        self._is_metering = True
        self.charge(batches, in_step=in_step)
        self._is_metering = False
        if self._finish is not None and before is not None:  # further work delays the step that has already begun
            self._finish += self.seconds - before

    def meter_step(self, acting: Mask, *, is_event: bool) -> None:
        """:meth:`end_step` for a step that the nodes have taken."""
        if is_event or self._finish is not None:
            acting = self._step_balance.spend(acting) > 0
            if not acting.any():
                return
        self._is_metering = True
        self.end_step(acting)
        self._is_metering = False

    def work(self, acting: Mask) -> None:
        """Adds the duration of a local step with one batch to the acting nodes (N,)."""
        self.charge(acting.astype(np.float64))
        self.end_step(acting)

    def departures(self) -> Seconds | None:
        """Departure times (N,) of messages sent now, for :meth:`exchange`; None without overlap."""
        return self.seconds.copy() if self.overlaps else None

    def exchange(self, W: Matrix, nbytes: int, departures: Seconds | None = None) -> None:
        """Gossip: every node waits for the messages that it receives by W.

        Args:
            W: Mixing matrix (N, N).
            nbytes: Size of a message.
            departures: Departure times (N,). None: messages leave now.
        """
        receivers, senders = list_endpoints(W)
        off_diagonal = receivers != senders
        self.deliver(senders[off_diagonal], receivers[off_diagonal], nbytes, departures)

    @property
    def _charges_drops(self) -> bool:
        """Whether dropped messages take time. A subclass that times messages itself gets those that arrive."""
        has_own_timing = type(self).exchange is not Clock.exchange or type(self).deliver is not Clock.deliver
        return self.transfers.limits_senders and not has_own_timing

    def exchange_with_drops(self, W: Matrix, sent: Matrix | None, nbytes: int, departures: Seconds | None) -> None:
        """:meth:`exchange` in which the messages of `sent` leave, but only those of W arrive. None: all arrive."""
        if sent is None or not self._charges_drops:
            self.exchange(W, nbytes, departures)
            return
        receivers, senders = list_endpoints(sent)
        off_diagonal = receivers != senders
        arrives = W[receivers, senders] != 0
        self.deliver_with_drops(
            senders[off_diagonal], receivers[off_diagonal], nbytes, arrives[off_diagonal], departures
        )

    def exchange_together(
        self, W: Matrix, messages: Sequence[tuple[int, Seconds | None]], sent: Matrix | None = None
    ) -> None:
        """:meth:`exchange` for messages that share the links, but do not wait for each other's arrival.

        Args:
            messages: The size and the departure times of each, in the order in which they leave.
            sent: See :meth:`exchange_with_drops`.
        """
        now = self.seconds.copy()
        remaining_bytes = sum(nbytes for nbytes, _ in messages)
        previous: Seconds | None = None
        for nbytes, departures in messages:
            sent_at = now if departures is None else departures
            # All later bytes queue behind a message. Those that leave at the same time also share its random latency.
            if previous is None or not np.array_equal(sent_at, previous):
                self.exchange_with_drops(W, sent, remaining_bytes, sent_at)
            previous = sent_at
            remaining_bytes -= nbytes

    def deliver(self, senders: Ids, receivers: Ids, nbytes: int | Ids, departures: Seconds | None = None) -> None:
        """Every receiver waits for its messages.

        Args:
            nbytes: Size of all messages, or of each. Those of one sender have the same size.
            departures: Departure times (N,). None: messages leave now.
        """
        sent_at = (self.seconds if departures is None else departures)[senders]
        np.maximum.at(self.seconds, receivers, self.transfers.draw_arrivals(sent_at, senders, receivers, nbytes))

    def deliver_with_drops(
        self, senders: Ids, receivers: Ids, nbytes: int | Ids, arrives: Mask, departures: Seconds | None = None
    ) -> None:
        """All messages share the links of their senders, but only those that arrive share the receivers' links."""
        if arrives.all() or not self._charges_drops:
            self.deliver(senders[arrives], receivers[arrives], _select(nbytes, arrives), departures)
            return
        sent_at = (self.seconds if departures is None else departures)[senders]
        delays, leaving, entering = self.transfers.draw_times(senders, receivers, nbytes)
        times = (_select(delays, arrives), _select(leaving, arrives), _select(entering, arrives))
        arrivals = compute_arrivals(sent_at[arrives], receivers[arrives], times, equal_sizes=np.ndim(nbytes) == 0)
        np.maximum.at(self.seconds, receivers[arrives], arrivals)

        # With fewer messages to wait for, a node could otherwise send faster than its link allows.
        waits = np.isin(senders, [senders[~arrives], receivers[~arrives]])
        np.maximum.at(self.seconds, senders[waits], (sent_at + leaving)[waits])

    def meet(
        self, taking_part: Mask, nbytes: int, collective: Collective | None = None, departures: Seconds | None = None
    ) -> None:
        """All-reduce among the participants (N,); without a collective each sends its row to all others.

        Args:
            departures: The times (N,) at which it begins. None: now.
        """
        members = np.flatnonzero(taking_part)
        begin = self.seconds if departures is None else departures
        end = time_all_reduce(collective, begin[members], members, self.transfers, nbytes)
        self.seconds[members] = np.maximum(self.seconds[members], end)

    def from_server(self, taking_part: Mask, nbytes: int) -> None:
        """The participants (N,) receive the latest result of the server."""
        members = np.flatnonzero(taking_part)
        departures, server = np.maximum(self.seconds[members], self.server), np.full_like(members, len(taking_part))
        self.seconds[members] = self.transfers.draw_arrivals(departures, server, members, nbytes)

    def to_server(self, taking_part: Mask, nbytes: int) -> None:
        """The server receives the messages of the participants (N,), who do not wait."""
        members = np.flatnonzero(taking_part)
        server = np.full_like(members, len(taking_part))
        arrivals = self.transfers.draw_arrivals(self.seconds[members], members, server, nbytes)
        self.server = float(arrivals.max(initial=self.server))

    def through_server(self, taking_part: Mask, nbytes: int, departures: Seconds | None = None) -> None:
        """The participants (N,) receive the server's answer to messages with these departure times; None: now."""
        current_times = self.seconds
        self.seconds = (current_times if departures is None else departures).copy()
        self.to_server(taking_part, nbytes)
        self.from_server(taking_part, nbytes)
        self.seconds = np.maximum(self.seconds, current_times)

    def travel(self, senders: Ids, receivers: Ids, nbytes: int) -> Seconds:
        """Travel time in seconds of messages that leave at the same time, one from each sender to its receiver."""
        return self.transfers.draw_arrivals(np.zeros(len(senders)), senders, receivers, nbytes)

    def find_next_finish(self, among: Mask) -> float:
        """The time at which the first node in `among` (N,) finishes its current step."""
        return float(self._begin_first_steps()[among].min())

    def _begin_first_steps(self) -> Seconds:
        if self._finish is None:
            self._finish = self.seconds + self._draw_durations()
        return self._finish

    def next_to_finish(self, among: Mask) -> int:
        """The node in `among` (N,) that finishes its current step first, ties by the lowest id; advances its clock.

        Steps of nodes outside `among` cannot end earlier than this one.
        """
        finish = self._begin_first_steps()
        node = int(np.argmin(np.where(among, finish, np.inf)))
        finish[~among] = np.maximum(finish[~among], finish[node])
        self.seconds[node] = max(self.seconds[node], finish[node])
        self._steps[node] += 1
        self._batch_balance.values[node] += 1
        self._step_balance.values[node] += 1
        return node

    def begin(self, node: int) -> None:
        """Starts a local step of `node` at its current time."""
        assert self._finish is not None, "next_to_finish comes first"
        self._finish[node] = self.seconds[node] + self._draw_durations()[node]

    def swap(self, node: int, other: int, nbytes: int) -> None:
        """`node`, which has finished its step, and `other` exchange rows; a node takes part in one swap at a time.

        If the clock overlaps, `other` is busy only while its link is in use, not until its message has arrived.
        """
        pair = np.array([node, other])
        busy = self._links_busy if self.overlaps else self.seconds
        start = max(self.seconds[node], busy[pair].max())
        delays, leaving, entering = self.transfers.draw_times(pair, pair[::-1], nbytes)
        transfer_times = np.maximum(leaving, entering)
        end = start + np.max(delays + transfer_times)
        busy[pair] = start + np.max(transfer_times) if self.overlaps else end
        self.seconds[node] = end

    def draw_work(self, members: Ids, batches: NDArray[np.float64]) -> Seconds:
        """The seconds that these nodes (k,) will need for their next batches (k,), one per step. No time passes."""
        seconds = np.zeros(len(members))
        for step in range(math.ceil(batches.max())):
            seconds += self._draw_durations(step)[members] * np.clip(batches - step, 0, 1)
        return seconds

    def arrive(self, node: int, time: float, batches: float) -> None:
        """The result of `node`, from this number of batches, reaches the server at a time."""
        self.server = time
        self.seconds[node] = time
        self._steps[node] += math.ceil(batches)

    def _draw_durations(self, steps_ahead: int = 0) -> Seconds:
        rng = draws(self._seed, "compute", self._draws)
        self._draws += 1
        if self._compute is None:
            return np.zeros(len(self.seconds))
        durations = self._compute.of_nodes(self._steps + steps_ahead, rng)
        return check_model_values("compute", durations, len(self.seconds), durations >= 0)


class Balance:
    """The work that a strategy has charged to each node, minus the work of its events. The first of both takes time."""

    def __init__(self, nodes: int) -> None:
        self.values = np.zeros(nodes)

    def pay(self, amounts: NDArray[Any]) -> NDArray[np.float64]:
        """Adds a charge (N,) of the strategy. Returns the part that no event has been charged for."""
        remaining: NDArray[np.float64] = np.maximum(amounts + np.minimum(self.values, 0), 0)
        self.values = self.values + amounts
        return remaining

    def spend(self, amounts: NDArray[Any]) -> NDArray[np.float64]:
        """Subtracts the work (N,) of an event. Returns the part that the strategy has not charged."""
        remaining: NDArray[np.float64] = np.maximum(amounts - np.maximum(self.values, 0), 0)
        self.values = self.values - amounts
        return remaining


def _select(values: Any, messages: Mask) -> Any:
    """The values of some messages, from one value per message or one for all."""
    return values[messages] if np.ndim(values) else values


def list_endpoints(W: Matrix) -> tuple[Ids, Ids]:
    """Receiver and sender of each entry of W, in the order of `W.data`, the diagonal included."""
    return np.repeat(np.arange(W.shape[0]), np.diff(W.indptr)), W.indices.astype(np.int64)


class Transfers:
    """Travel times on the links of N nodes and a server with the id N. Same arguments as :class:`Clock`.

    Attributes:
        exchanges: Number of exchanges so far.
    """

    def __init__(
        self,
        nodes: int,
        seed: int,
        latency: EdgeModel | None = None,
        bandwidth: EdgeModel | None = None,
        uplink: EdgeModel | None = None,
        downlink: EdgeModel | None = None,
        server: float | None = None,
    ) -> None:
        self.server, self.exchanges = nodes, 0
        self._seed, self._latency, self._bandwidth = seed, latency, bandwidth
        self._uplink, self._downlink, self._server_width = uplink, downlink, server

    @property
    def limits_senders(self) -> bool:
        """Whether a message takes time to leave a node."""
        return self._bandwidth is not None or self._uplink is not None

    @property
    def limits_bandwidth(self) -> bool:
        """Whether the time of a message depends on its size."""
        return self.limits_senders or self._downlink is not None or self._server_width is not None

    def draw_server_time(self, nbytes: int) -> float:
        """The seconds for which these outgoing bytes occupy the link of the server."""
        if self._uplink is None and self._server_width is None:
            return 0.0
        rng = draws(self._seed, "server link", self.exchanges)
        return float(nbytes / self._draw_bandwidths("uplink", self._uplink, self.exchanges, rng)[-1])

    def draw_times(self, senders: Ids, receivers: Ids, nbytes: float | Ids) -> Times:
        """Times of messages that are sent at once, each as if it were the only one that its receiver gets.

        The server is the sender or the receiver of all of them, or of none.
        """
        rng, exchange = draws(self._seed, "travel", self.exchanges), self.exchanges
        self.exchanges += 1
        count = len(senders)
        delays: Seconds | float = 0.0
        leaving: Seconds | float = 0.0
        entering: Seconds | float = 0.0
        if self._latency is not None:
            delays = self._latency.of_edges(*self._find_ends(self._latency, senders, receivers), exchange, rng)
            check_model_values("latency", delays, count, delays >= 0)
        if self._bandwidth is not None:
            widths = self._bandwidth.of_edges(*self._find_ends(self._bandwidth, senders, receivers), exchange, rng)
            leaving = nbytes / check_model_values("bandwidth", widths, count, widths > 0)
        if self._uplink is not None or self._server_width is not None:
            widths = self._draw_bandwidths("uplink", self._uplink, exchange, rng)
            leaving = np.maximum(leaving, np.bincount(senders)[senders] * nbytes / widths[senders])
        if self._downlink is not None or self._server_width is not None:
            entering = nbytes / self._draw_bandwidths("downlink", self._downlink, exchange, rng)[receivers]
        return delays, leaving, entering

    def draw_arrivals(self, departures: Seconds, senders: Ids, receivers: Ids, nbytes: float | Ids) -> Seconds:
        """Arrival time of each message, see :func:`compute_arrivals`."""
        times = self.draw_times(senders, receivers, nbytes)
        return compute_arrivals(departures, receivers, times, equal_sizes=np.ndim(nbytes) == 0)

    def _find_ends(self, model: EdgeModel, senders: Ids, receivers: Ids) -> tuple[Ids, Ids]:
        """The ends of messages for a model. Unless it knows the server, a link to that has the node at both ends."""
        if getattr(model, "has_server", False) or self.server not in (*senders[:1], *receivers[:1]):
            return senders, receivers
        nodes = receivers if senders[0] == self.server else senders
        return nodes, nodes

    def _draw_bandwidths(self, name: str, model: EdgeModel | None, exchange: int, rng: np.random.Generator) -> Seconds:
        """Bandwidths (N + 1,), the server's last."""
        nodes = np.arange(self.server)
        widths = np.full(self.server, np.inf) if model is None else model.of_edges(nodes, nodes, exchange, rng)
        check_model_values(name, widths, self.server, widths > 0)
        return np.append(widths, widths.max() if self._server_width is None else self._server_width)


def compute_arrivals(departures: Seconds, receivers: Ids, times: Times, *, equal_sizes: bool = True) -> Seconds:
    """Arrival time of each message. The latest time of a receiver is exact: it then has all of its messages."""
    delays, leaving, entering = times
    arrivals: Seconds = departures + (delays + leaving)
    if isinstance(entering, float):
        return arrivals
    begins = departures + delays
    if equal_sizes:  # a product has no rounding errors of partial sums
        return np.maximum(arrivals, begins + _sum_later_messages(begins, receivers, np.ones(len(begins))) * entering)
    return np.maximum(arrivals, begins + _sum_later_messages(begins, receivers, entering))


def _sum_later_messages(begins: Seconds, receivers: Ids, values: Seconds) -> Seconds:
    """For each message, the sum of the values of those to the same receiver that begin no earlier, itself included.

    >>> _sum_later_messages(np.array([3.0, 1.0, 2.0, 5.0]), np.array([0, 0, 1, 0]), np.ones(4)).tolist()
    [2.0, 3.0, 1.0, 1.0]
    """
    order = np.lexsort((begins, receivers))
    totals = np.append(0.0, np.cumsum(values[order]))
    sums = np.empty(len(order))
    sums[order] = totals[np.cumsum(np.bincount(receivers))[receivers[order]]] - totals[:-1]
    return sums


def check_model_values(name: str, values: Seconds, count: int, valid: Mask) -> Seconds:
    """The values of a model, one for each of `count` nodes or messages.

    Raises:
        ValueError: If the shape is wrong or a value is not `valid`.
    """
    if values.shape != (count,):
        raise ValueError(f"{name}: the model returned values of shape {values.shape}, expected ({count},)")
    if not valid.all():
        bound = ">= 0" if name in ("latency", "compute") else "above 0"
        raise ValueError(f"{name}: the model returned {values[~valid][0]}, expected numbers {bound}")
    return values


def rows_sent(collective: Collective | None, nodes: int) -> int:
    """Total number of rows that all nodes, and the server if there is one, send for one average."""
    if collective is None:
        return nodes * (nodes - 1)
    return 2 * nodes if collective == "server" else 2 * max(nodes - 1, 0)


def time_all_reduce(
    collective: Collective | None, begin: Seconds, members: Ids, transfers: Transfers, nbytes: int
) -> Seconds | float:
    """Time at which the members (k,), which begin at times (k,), have the average of their rows of `nbytes`."""
    if collective is None:
        return _time_all_to_all(begin, members, transfers, nbytes)
    if collective == "server":
        return _time_server(begin, members, transfers, nbytes)
    if len(members) < 2:
        return begin
    if collective == "direct":
        return _time_direct(begin, members, transfers, nbytes)
    return (_time_ring if collective == "ring" else _time_tree)(begin, members, transfers, nbytes)


def _list_pairs(count: int) -> tuple[Ids, Ids]:
    """Sender and receiver of a message from each of `count` nodes to each other one."""
    receivers, senders = np.nonzero(~np.eye(count, dtype=bool))
    return senders, receivers


def _time_all_to_all(begin: Seconds, members: Ids, transfers: Transfers, nbytes: int) -> float:
    senders, receivers = _list_pairs(len(members))
    arrivals = transfers.draw_arrivals(begin[senders], members[senders], members[receivers], nbytes)
    return float(max(begin.max(initial=0.0), arrivals.max(initial=0.0)))


def _time_direct(begin: Seconds, members: Ids, transfers: Transfers, nbytes: int) -> Seconds:
    """Each member sends its sum as soon as it has all pieces. On every link, pieces go before sums."""
    senders, receivers = _list_pairs(len(members))
    pieces = transfers.draw_times(members[senders], members[receivers], nbytes / len(members))
    sums = transfers.draw_times(members[senders], members[receivers], nbytes / len(members))

    pieces_sent = begin[senders]
    finish_times = begin.copy()
    np.maximum.at(finish_times, receivers, compute_arrivals(pieces_sent, receivers, pieces))
    sums_sent = np.maximum(finish_times[senders], pieces_sent + pieces[1])

    # Early sums can reach a downlink that is still busy with pieces, so both form one queue.
    delays, leaving, entering = (
        np.append(np.broadcast_to(first, len(senders)), np.broadcast_to(second, len(senders)))
        for first, second in zip(pieces, sums, strict=True)
    )
    departures = np.append(pieces_sent, sums_sent)
    receivers = np.tile(receivers, 2)
    arrivals = compute_arrivals(departures, receivers, (delays, leaving, entering), equal_sizes=False)
    np.maximum.at(finish_times, receivers, arrivals)
    return finish_times


def _time_ring(begin: Seconds, members: Ids, transfers: Transfers, nbytes: int) -> float:
    """Latencies add up along the ring, and each link carries one piece per step."""
    delays, leaving, entering = transfers.draw_times(members, np.roll(members, -1), nbytes / len(members))
    step_time = np.mean(delays) + np.max(np.maximum(leaving, entering))
    return float(begin.max() + 2 * (len(members) - 1) * step_time)


def _time_tree(begin: Seconds, members: Ids, transfers: Transfers, nbytes: int) -> Seconds:
    """Member i sends to i - 2^k, where k is the lowest set bit of i, and receives the total from there.

    Sender and receiver are busy until the message has arrived.
    """
    finish_times, indices = begin.copy(), np.arange(len(members))
    hops = [2**k for k in range((len(members) - 1).bit_length())]
    up = [(indices[hop :: 2 * hop], indices[hop :: 2 * hop] - hop) for hop in hops]
    for senders, receivers in [*up, *((parents, children) for children, parents in reversed(up))]:
        begins = np.maximum(finish_times[senders], finish_times[receivers])
        finish_times[senders] = finish_times[receivers] = transfers.draw_arrivals(
            begins, members[senders], members[receivers], nbytes
        )
    return finish_times


def _time_server(begin: Seconds, members: Ids, transfers: Transfers, nbytes: int) -> Seconds:
    """The server returns the first sums once the slowest node's first piece has arrived, the last after all pieces."""
    server = np.full_like(members, transfers.server)
    up = transfers.draw_times(members, server, nbytes)
    down = transfers.draw_times(server, members, nbytes)
    first, last = (begin + up[0]).max(initial=0.0), compute_arrivals(begin, server, up).max(initial=0.0)
    finish_times: Seconds = np.maximum(compute_arrivals(np.full(len(members), first), members, down), last + down[0])
    return finish_times
