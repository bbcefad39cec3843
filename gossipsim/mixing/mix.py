"""`mix(X)`: the exchange with neighbors on the graph of the current round, its traffic, and averages over all nodes."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any

import numpy as np
import scipy.sparse as sp
import torch
from numpy.typing import NDArray

from gossipsim.mixing.kernel import combine_rows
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

Weights = NDArray[np.float64]
"""A weight for each of all N nodes, (N,)."""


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


@dataclass(frozen=True)
class Compressed:
    """Compressed messages.

    Attributes:
        rows: Decompressed rows (n, d), as the receivers see them.
        nbytes: Size of one compressed message.
    """

    rows: torch.Tensor
    nbytes: int


def row_bytes(X: torch.Tensor) -> int:
    """The size of one row of X (n, d) in bytes."""
    return X.shape[-1] * X.element_size()


def average_masked(world: World, X: torch.Tensor, mask: Mask | None) -> torch.Tensor:
    """The mean (d,) of the rows of the nodes in a mask (N,), or of all nodes; zero without any. Collective."""
    if mask is None or mask.all():
        return world.mean(X)
    return world.sum(torch.where(world.hosting(mask), X, torch.zeros_like(X))) / max(int(mask.sum()), 1)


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
    """

    plan: MixingPlan
    rows: torch.Tensor
    arriving: IncomingRows | None
    onto: torch.Tensor | None
    count: Callable[[], None]
    watch: Callable[[torch.Tensor], None] | None = None
    by_node: NodewiseCombiner | None = None

    def finish(self, out: torch.Tensor | None = None) -> torch.Tensor:
        """Waits for all messages, and returns the mixed rows (n, d), written to `out` if given. `out` may be X."""
        self.count()
        mixed = torch.empty_like(self.rows) if out is None or not self._can_write_to(out) else out
        if not self.plan.identity:
            (self.by_node or combine_rows)(self.plan, self.rows, self.arriving, mixed)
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

    def __call__(self, X: torch.Tensor | Compressed, out: torch.Tensor | None = None) -> torch.Tensor:
        """W_t X for the hosted rows: (n, d) -> (n, d), written to `out` if given. `out` may be X.

        If the network compresses messages with Q, the result is X + (W_t - I) Q(X). A node's own row is then not
        compressed, and the mean is still preserved.
        """
        return self.begin(X).finish(out)

    def begin(self, X: torch.Tensor | Compressed) -> Exchange:
        """Starts an exchange: `mix(X)` is `mix.begin(X).finish()`. X (n, d) must not change in between.

        Computation in between overlaps with communication, also in simulated time if the clock supports it.
        """
        state, departures = self._get_round_state(), None if self.clock is None else self.clock.departures()
        watched = self.byzantine is None and self.conservation.is_due(self.round, state.delivery.W)
        if isinstance(X, Compressed):
            count = partial(self._record_exchange, X.nbytes, departures)
            return self._send(state.delivery.W, state.plan, X.rows, count, watched=X.rows if watched else None)
        if self.compress is not None and self.world.nodes > 1:
            Q = self.compress(X)
            if state.differences is None:
                D = as_matrix(state.delivery.W - sp.eye_array(self.world.nodes))
                state.differences = D, build_mixing_plan(D, self.world)
            return self._send(
                *state.differences,
                Q.rows,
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
        return self._send(M, build_mixing_plan(M, self.world), X, count).finish()

    def average(
        self, G: torch.Tensor, weights: Weights | None = None, collective: Collective | None = None
    ) -> torch.Tensor:
        """The mean of the rows of all online nodes, for every hosted node: (n, d) -> (n, d).

        Args:
            weights: See :meth:`to_server`.
            collective: The all-reduce algorithm, for traffic and time. Default: every node sends its row to all others.
        """
        return self._all_reduce(G, self.present, weights, collective).expand_as(G)

    def merge(self, X: torch.Tensor, collective: Collective) -> torch.Tensor:
        """The mean (d,) of all nodes, online or not, with the traffic and time of an all-reduce."""
        return self._all_reduce(X, np.ones(self.world.nodes, dtype=bool), None, collective)

    def _all_reduce(
        self, X: torch.Tensor, mask: Mask, weights: Weights | None, collective: Collective | None
    ) -> torch.Tensor:
        self.traffic.count(rows_sent(collective, int(mask.sum())), row_bytes(X))
        if self.clock is not None:
            self.clock.meet(mask, row_bytes(X), collective)
        return self.mean(X, mask, weights)

    def from_server(self, x: torch.Tensor, taking_part: Mask) -> torch.Tensor:
        """Sends `x` (d,) from a server to the nodes in the mask `taking_part` (N,)."""
        self.traffic.count(int((taking_part & self.present).sum()), row_bytes(x))
        if self.clock is not None:
            self.clock.from_server(taking_part & self.present, row_bytes(x))
        return x

    def to_server(self, X: torch.Tensor, taking_part: Mask, weights: Weights | None = None) -> torch.Tensor:
        """Sends rows to a server, and returns their mean: (n, d) -> (d,); zero without any rows.

        Args:
            taking_part: Mask (N,) of the nodes that send their rows.
            weights: Positive weight of each node in the mean, (N,). Default: equal weights.
        """
        taking_part = taking_part & self.present
        self.traffic.count(int(taking_part.sum()), row_bytes(X))
        if self.clock is not None:
            self.clock.to_server(taking_part, row_bytes(X))
        return self.mean(X, taking_part, weights)

    def through_server(self, X: torch.Tensor, taking_part: Mask) -> torch.Tensor:
        """:meth:`to_server` and back to the same nodes: (n, d) -> the mean (d,)."""
        return self.begin_through_server(X, taking_part)()

    def begin_through_server(
        self, X: torch.Tensor | Compressed, taking_part: Mask, weights: Weights | None = None
    ) -> Callable[[], torch.Tensor]:
        """Starts :meth:`through_server`. The returned function waits for the mean.

        Computation in between overlaps with both messages, also in simulated time if the clock supports it.
        """
        rows, nbytes = (X.rows, X.nbytes) if isinstance(X, Compressed) else (X, row_bytes(X))
        departures, taking_part = None if self.clock is None else self.clock.departures(), taking_part & self.present
        mean = self.mean(rows, taking_part, weights)

        def finish() -> torch.Tensor:
            self.traffic.count(2 * int(taking_part.sum()), nbytes)
            if self.clock is not None:
                self.clock.through_server(taking_part, nbytes, departures)
            return mean

        return finish

    def mean(self, X: torch.Tensor, of: Mask, weights: Weights | None = None) -> torch.Tensor:
        """The mean (d,) of the rows of the nodes in a mask (N,). Counts neither traffic nor time."""
        self.averaged = True
        if weights is not None and len(np.unique(weights[of])) > 1:
            shares = torch.from_numpy(np.where(of, weights, 0) / weights[of].sum()).to(X)
            hosted = self.world.hosted
            weighted = X * shares[hosted.start : hosted.stop, None]
            return self.world.sum(torch.where(self.world.hosting(of), weighted, torch.zeros_like(X)))
        return average_masked(self.world, X, of)

    def _send(
        self,
        W: Matrix,
        plan: MixingPlan,
        X: torch.Tensor,
        count: Callable[[], None],
        onto: torch.Tensor | None = None,
        watched: torch.Tensor | None = None,
        rule: Rule | None = None,
    ) -> Exchange:
        watch = None if watched is None else self.conservation.watch(watched, X)
        X = X if X.stride(1) == 1 else X.contiguous()
        arriving = self.world.begin(X, plan.sends, plan.receives) if plan.sends or plan.receives else None
        by_node = None
        if rule is not None or self.byzantine is not None:
            random = partial(draws, self.seed, f"attack {self.exchanges}")
            by_node = NodewiseCombiner(W, self.world.hosted, self.byzantine, rule, random)
        return Exchange(plan, X, arriving, onto, count, watch, by_node)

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
        if self._cached is None or self._cached[0] != self.round:
            self._cached = (self.round, self._look_up_round())
        return self._cached[1]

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


# A check in every simulation: if the columns of W sum to one, an exchange preserves the mean of all rows.
#
# The check sums r^T x_i over the nodes before and after an exchange, for a fixed vector r of random signs, which
# detects errors as well as checking all columns. If the sums differ by more than rounding, messages were corrupted or
# rows were changed during the exchange, and plausible results would be wrong.
#
# A sum of k terms has a rounding error of about sqrt(k) times the precision and the size of the terms. Nodes with equal
# neighbors, as in a complete graph, make equal errors, so the errors of all nodes are added.

CHECK_EVERY = 50
"""Rounds between checks, each of which reads the rows a few times."""

MAX_ERROR_MULTIPLE = 32
"""Allowed multiple of the expected rounding error. The largest observed was 4.5, for 1,000 equal nodes."""

_CHUNK_ELEMENTS = {"cpu": 1 << 16, "cuda": 1 << 24}
"""Numbers that are converted to double precision at a time."""


class MeanMoved(RuntimeError):
    """An exchange has not preserved the mean of all rows."""


class Conservation:
    """Samples one exchange every `CHECK_EVERY` rounds; the next :meth:`check` reports violations."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._round = -1
        self._matrix: Matrix | None = None
        self._weights: torch.Tensor | None = None
        self._sample: torch.Tensor | None = None

    def is_due(self, round_: int, W: Matrix) -> bool:
        """Whether to sample the next exchange: the first of its round, with a W whose columns sum to one."""
        if round_ % CHECK_EVERY or round_ == self._round or self._world.nodes == 1:
            return False
        self._round = round_
        if W is not self._matrix:
            self._matrix, self._weights = W, self._compute_error_weights(W)
        return self._weights is not None

    def _compute_error_weights(self, W: Matrix) -> torch.Tensor | None:
        """The weight of each hosted row's rounding error, (n,); None if W does not preserve the mean."""
        if np.abs(np.asarray(W.sum(axis=0)) - 1.0).max() > 1e-9:
            return None
        terms = np.sqrt(np.diff(W.indptr))
        weights = (abs(W).T @ terms)[self._world.hosted.start : self._world.hosted.stop]
        return torch.from_numpy(weights).to(self._world.device, non_blocking=True)

    def watch(self, X: torch.Tensor, sent: torch.Tensor) -> Callable[[torch.Tensor], None]:
        """Samples the hosted rows X (n, d) before an exchange. Call the returned function with the mixed rows.

        Args:
            sent: The rows that are sent, which differ from X if they are compressed.
        """
        assert self._weights is not None, "the exchange is not due"
        before, rounding = _project_on_signs(X), torch.finfo(X.dtype).eps
        added = [X] if sent is X else [X, sent]
        sizes = sum(torch.linalg.vector_norm(rows, dim=1).double() for rows in added) * self._weights

        def compare(mixed: torch.Tensor) -> None:
            self._sample = torch.stack([_project_on_signs(mixed) - before, sizes * rounding], dim=1)

        return compare

    def check(self) -> None:
        """Checks the last sampled exchange. Collective.

        Raises:
            MeanMoved: The mean was not preserved.
        """
        if self._sample is None:
            return
        table, self._sample = self._world.all_gather(self._sample.cpu(), self._world.nodes), None
        moved, expected = table.sum(0).tolist()
        if math.isfinite(moved) and abs(moved) > MAX_ERROR_MULTIPLE * expected:
            raise MeanMoved(
                f"round {self._round}: gossip did not preserve the mean (error {abs(moved) / expected:.2g} times "
                "rounding error); messages were corrupted, or the strategy changed X during the exchange"
            )


def _project_on_signs(X: torch.Tensor) -> torch.Tensor:
    """r^T x_i for the rows of X (n, d): (n,) float64."""
    projections = torch.zeros(len(X), dtype=torch.float64, device=X.device)
    signs, chunk_size = _draw_signs(X.shape[1]).to(X.device, non_blocking=True), _CHUNK_ELEMENTS[X.device.type]
    for columns, r in zip(torch.split(X, chunk_size, dim=1), torch.split(signs, chunk_size), strict=True):
        height = max(1, chunk_size // max(len(r), 1))
        for block, sums in zip(torch.split(columns, height), torch.split(projections, height), strict=True):
            sums.add_(block.double() @ r.double())
    return projections


@lru_cache(maxsize=4)
def _draw_signs(d: int) -> torch.Tensor:
    stream = torch.Generator().manual_seed(0)
    return torch.randint(0, 2, (d,), generator=stream, dtype=torch.int8).mul_(2).sub_(1)
