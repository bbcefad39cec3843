"""The interface of decentralized algorithms: claims as data, and a round written with `grad`, `apply` and `mix`.

A strategy needs no base class, only `init`, `round` and, optionally, `claims`.
:mod:`gossipsim.trainers.algorithm.rounds` calls them. The strategy computes through :class:`~gossipsim.nodes.Nodes` and
communicates through :class:`~gossipsim.mixing.Mix`, so it does not depend on the number of processes.

Only the claims of methods with an outer step, such as DiLoCo, need :class:`Outer` and :class:`Fragments`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Literal, Protocol

import torch
from torch import Size, Tensor

from gossipsim.compression import Compressor
from gossipsim.mixing import Mix
from gossipsim.network import Collective, Network
from gossipsim.network.clock import rows_sent
from gossipsim.nodes import MakeOptimizer, Nodes
from gossipsim.strategies.local_steps import Steps
from gossipsim.utils.spelling import spell_value

if TYPE_CHECKING:
    from gossipsim.optim.constraints import ConstraintSet

SingleNodeUpdate = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]
Characteristic = Callable[[float, float], Sequence[float]]


class Strategy(Protocol):
    """A decentralized algorithm.

    Keep state between rounds in `nodes.rows(name)` and `nodes.server(name)`. Checkpoints also store attributes that are
    numbers or tensors. Any other state needs `state_dict()` and `load_state_dict(state)`, or the run cannot be resumed.

    Take several local steps per round with `nodes.repeat` or `nodes.limit_steps`, so that the run ends with an
    exchange. Declare their number, or a rule, as `local_steps`, or define a method `rounds_within(steps, seed)`. Runs
    that end before their first exchange then get a warning.

    A class with `plain_steps = True` gets the default optimizer without its momentum.
    """

    claims: Claims

    def init(self, nodes: Nodes, mix: Mix) -> None:
        """Initializes the state, in `nodes.rows(name)` with one row per node like X."""

    def round(self, nodes: Nodes, mix: Mix) -> None:
        """One round: local steps and one exchange."""


@dataclass(frozen=True)
class Claims:
    """The properties and requirements of a strategy. Runs are checked against them, and tests measure them.

    They are optional. Set them as the attribute `claims` of a strategy; most need only `exact`, `needs` and `sends`.
    The defaults describe plain gossip: in each round, every node sends one row to each of its neighbors.

    Attributes:
        exact: Whether the strategy reaches the optimum of the mean objective under heterogeneous data, with a constant
            step size and an optimizer that is linear in the gradient (SGD). None: unknown.
        exact_lmo: Like `exact`, for optimizers that normalize the direction (Frank-Wolfe, Muon, Scion).
        needs: Required properties of the graph and of W: "connected", "doubly_stochastic", "row_stochastic",
            "column_stochastic", "symmetric", "static" (the graph does not change), "tree", "reliable" (no dropped
            messages or absent nodes). A run without them is rejected.
        lambda_min: Lower bound on the smallest eigenvalue of W. Below it small steps diverge; the run gets a warning.
        sends: Rows that a node sends to each out-neighbor per round, after the first rounds.
        numbers: Number of extra scalars sent with these rows.
        compressor: Compressor that the strategy itself applies to its messages. None: uncompressed.
        by_samples: Whether nodes are weighted by their number of samples. `exact` refers to the mean over the nodes, so
            it is None if the method is exact for the mean over all samples.
        incompressible: Whether messages cannot be compressed, so `network.compression` is rejected. Implied if
            the strategy has a compressor, or if `over` is not the graph and `compresses_uplink` is false.
        full_participation: Whether all nodes take every step. Mixing the states of their optimizers requires that.
        over: "graph"; "complete" for methods that ignore the topology and reach all nodes; "server" for methods in
            which nodes exchange rows with a server; "none" if nodes never communicate.
        collective: All-reduce algorithm. If `over` is "complete", None sends every row to all other nodes. If it is
            "server", an all-reduce among the online nodes replaces the server's messages in traffic and time.
        messages: Number of messages per exchange, (nodes, directed edges) -> number. None: follows from `over`. On a
            time-varying graph, it receives the mean number of edges per round.
        random_traffic: Whether the number or the size of the messages varies; `messages` is then their expected number.
        single_node_update: The direction passed to the optimizer when N = 1: (state, gradient) -> (direction, new
            state), with a state that starts at zero. None: the gradient, as in plain training.
        outer: The outer optimizer when N = 1, applied after every `outer.every` steps. None: there is none.
        characteristic: The characteristic polynomial, as (lambda, a) -> coefficients, highest power first. Its roots
            multiply the error once per round, in the eigenspace of W's eigenvalue lambda. It assumes SGD, a symmetric W
            and equal curvature h, with a = eta h. :func:`~gossipsim.strategies.convergence_rate` and
            :func:`~gossipsim.strategies.stability_limit` use it. None: unknown.
        closure: Whether the optimizer gets the plain gradient at the node's own row, so it may evaluate the same batch
            again (line search, LBFGS).
        citation: Source of the method, as free text. `gossipsim cite` reads citations/sources.json instead.
        fragments: Fragments of the model that are sent in turn. None: every exchange sends all parameters.
        sarah: Steps between two gradients on whole shards; 1 if that depends on the data. In between, differences of
            batch gradients are added up. None: every gradient is a batch gradient.
        compresses_uplink: Whether the strategy applies `network.compression` to its messages to a server, or to its
            all-reduce.
        keeps_feasible: Whether every node stays in the feasible set, if W is nonnegative and messages are exact. None:
            unknown.
        exact_prox: Whether the strategy reaches the optimum with a projection or a proximal operator. None: unknown.
        oracle: "lmo" or "prox" if the strategy calls this operation instead of `apply`, "gradient" if it updates the
            rows with neither. It then takes at most the learning rate from the optimizer.
        sends_atoms: Whether its messages to a server are results of `lmo`, in the shortest format of their sets.
        count_sends: A function network -> `sends`, if the number of rows depends on the network.
        single_node_start: Replaces `single_node_update` in the first step. None: that step is like the others.
        attackable_uplink: Whether Byzantine nodes can forge their messages to its server.
        tolerates_delays: Whether the strategy converges if nodes do not wait for their messages, as with `max_age` of
            `Decentralized`. It may then only mix `nodes.X` and `nodes.rows(name)`, and must write the result back.
        server_model: Name of the `nodes.server` vector that holds the model to evaluate and store. None: the mean of
            the nodes is used.
        counts_updates: Whether a step of the run is a round that ends with an update of the server, as with
            `nodes.as_one_step`. `epochs` is then rejected.
    """

    # Callers may pass claims by position, so add new fields at the end.
    exact: bool | None = None
    exact_lmo: bool | None = None
    needs: frozenset[str] = frozenset({"connected", "doubly_stochastic"})
    lambda_min: float | None = None
    sends: int = 1
    numbers: int = 0
    compressor: Compressor | None = None
    by_samples: bool = False
    incompressible: bool = False
    full_participation: bool = True
    over: str = "graph"
    collective: Collective | None = None
    messages: Callable[[int, float], float] | None = None
    random_traffic: bool = False
    single_node_update: SingleNodeUpdate | None = None
    outer: Outer | OuterOfTorch | None = None
    characteristic: Characteristic | None = None
    closure: bool = False
    citation: str = ""
    fragments: Fragments | None = None
    sarah: int | None = None
    compresses_uplink: bool = False
    keeps_feasible: bool | None = None
    exact_prox: bool | None = None
    oracle: Literal["lmo", "prox", "gradient"] | None = None
    sends_atoms: bool = False
    count_sends: Callable[[Network], int] | None = None
    single_node_start: SingleNodeUpdate | None = None
    attackable_uplink: bool = False
    tolerates_delays: bool = False
    server_model: str | None = None
    counts_updates: bool = False

    def count_message_bytes(
        self, shapes: Sequence[Size], itemsize: int, compressor: Compressor | None
    ) -> tuple[int, int]:
        """The sizes in bytes of a node's message and of a server's reply, for parameters of these shapes.

        Args:
            compressor: The network's compressor. The strategy's own compressor takes precedence.
        """
        numbers = sum(shape.numel() for shape in shapes)
        dense_bytes = numbers * itemsize
        row_bytes = dense_bytes
        compressor = self.compressor or compressor
        if compressor is not None:
            row_bytes = compressor.nbytes(numbers, itemsize, shapes)

        # If only the uplink is compressed, the server's reply is dense.
        answer_bytes = row_bytes
        has_server = "server" in (self.over, self.collective)
        if has_server and (self.compresses_uplink or self.sends_atoms):
            answer_bytes = dense_bytes

        extra_bytes = self.numbers * itemsize
        return self.sends * row_bytes + extra_bytes, self.sends * answer_bytes + extra_bytes

    def for_run(self, network: Network, sets: Sequence[ConstraintSet | None]) -> Claims:
        """The claims with the traffic that follows from a run's network, and from the sets of its parameters."""
        sends = self.sends if self.count_sends is None else self.count_sends(network)
        if not self.sends_atoms:
            return replace(self, sends=sends)
        from gossipsim.strategies.atoms import AtomCompressor  # imports all optimizers and feasible sets

        return replace(self, sends=sends, compressor=AtomCompressor(sets))

    def with_collective(self, collective: Collective | None) -> Claims:
        """The claims of a method whose server is replaced by this all-reduce. Raises ValueError if it cannot be."""
        if collective is None:
            return self
        if self.over != "server":
            raise ValueError('collective needs over="server"; a graph has no mean of all nodes')
        if self.compressor is not None:
            raise ValueError(
                f"collective must be {spell_value(None)} with a compressor, since compressed messages cannot be added"
            )
        return replace(self, collective=collective)

    @property
    def server_collective(self) -> Collective | None:
        """The all-reduce that replaces the method's server, if there is one."""
        return self.collective if self.over == "server" else None

    def with_compression(self) -> Claims:
        """Returns the claims for compressed messages. Only a server can sum such messages."""
        if self.compresses_uplink and (self.collective != "server" or self.server_collective is not None):
            return replace(self, collective=None)
        return self

    def messages_per_exchange(self, nodes: int, edges: float) -> float:
        """Number of messages per exchange on a graph with `edges` directed edges."""
        if self.server_collective is not None:  # all nodes need the mean, even those that have not taken part
            return rows_sent(self.collective, nodes)
        if self.messages is not None:
            return self.messages(nodes, edges)
        if self.over == "graph":
            return edges
        if self.over == "none":
            return 0
        if self.over == "server":
            return rows_sent("server", nodes)
        return rows_sent(self.collective, nodes)

    def parts(self, shapes: Sequence[Size]) -> list[Sequence[Size]]:
        """The parameter shapes in the message of each round. The rounds cycle through this list."""
        if self.fragments is None:
            return [shapes]
        return [shapes[fragment.start : fragment.stop] for fragment in self.fragments.of(shapes)]


class Outer(Protocol):
    """An optimizer that steps once per round, after the local steps.

    Attributes:
        every: Local steps per round, or a rule.
    """

    @property
    def every(self) -> Steps: ...

    def __call__(self, old: Tensor, new: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        """(parameters before the round, after its steps, state that is zero at first) -> (parameters, new state)."""


class OuterOfTorch(Protocol):
    """A torch optimizer for the outer step: `make` builds it for a model, and old - new is its gradient."""

    @property
    def every(self) -> Steps: ...

    @property
    def make(self) -> MakeOptimizer: ...


@dataclass(frozen=True)
class Fragments:
    """The fragments of a model, which are sent in turn: round r sends fragment r mod their number.

    Attributes:
        count: Maximum number of fragments. Parameters are not split.
        delay: Local steps between sending a fragment and using the result.
        alpha: Weight of the node's own parameters in the result.
    """

    count: int
    delay: int
    alpha: float

    def of(self, shapes: Sequence[torch.Size]) -> list[range]:
        """The parameters of each fragment, as ranges of consecutive indices with about equal numbers of entries.

        >>> Fragments(3, 0, 0.0).of([torch.Size([n]) for n in (50, 5, 40, 5, 20)])
        [range(0, 1), range(1, 3), range(3, 5)]
        """
        sizes = [shape.numel() for shape in shapes]
        # Cut the row into `count` equal pieces. A parameter belongs to the piece that holds its middle.
        middles = [sum(sizes[:index]) + size / 2 for index, size in enumerate(sizes)]
        pieces = [int(self.count * middle / sum(sizes)) for middle in middles]
        starts = [pieces.index(piece) for piece in sorted(set(pieces))]  # a piece without a middle has no fragment
        return [range(start, stop) for start, stop in pairwise([*starts, len(sizes)])]

    def delay_within(self, steps: int) -> int:
        """The delay in a round of `steps` steps, of which at least one comes before sending."""
        return min(self.delay, steps - 1)

    def blend(self, own: torch.Tensor, outer: torch.Tensor) -> torch.Tensor:
        """alpha own + (1 - alpha) outer; exactly `outer` for alpha = 0."""
        return outer + self.alpha * (own - outer)


def claims_of(strategy: Any) -> Claims:
    """The claims of a strategy. A custom strategy may declare them as a dict, or omit them.

    Raises:
        ValueError: for an unknown claim.
    """
    claims = getattr(strategy, "claims", None)
    if isinstance(claims, Claims):
        return claims
    if claims is None:
        return Claims()
    if not isinstance(claims, Mapping):
        raise ValueError(f"claims of {type(strategy).__name__} must be a Claims or a dict, not {claims!r}")

    fields = dict(claims)
    unknown = sorted(fields.keys() - Claims.__dataclass_fields__.keys())
    if unknown:
        raise ValueError(
            f"claims of {type(strategy).__name__}: unknown {', '.join(unknown)}; "
            f"known are {', '.join(Claims.__dataclass_fields__)}"
        )
    if "needs" in fields:
        needs = fields["needs"]
        if isinstance(needs, str):  # one requirement, not a set of letters
            needs = [needs]
        fields["needs"] = frozenset(needs or [])
    return Claims(**fields)
