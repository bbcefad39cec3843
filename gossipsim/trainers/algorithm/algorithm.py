""":class:`Algorithm`: a strategy with the network that it communicates over, and the costs of its messages."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

from gossipsim.compression import Compressor
from gossipsim.mixing import Mix
from gossipsim.network import Byzantine, Collective, LabelFlip, Links, Network
from gossipsim.network.clock import rows_sent
from gossipsim.network.schedule import ScheduledNetwork
from gossipsim.nodes import Nodes
from gossipsim.nodes.personal import Personal
from gossipsim.spec.build import Spec
from gossipsim.spec.config.models import DEFAULT_TOPOLOGY, DEFAULT_WEIGHTS
from gossipsim.spec.formulas import has_formulas
from gossipsim.strategies import (
    SCAFFOLD,
    AllReduce,
    Claims,
    DiLoCo,
    FedAvg,
    FedBuff,
    Scaffnew,
    Strategy,
    StreamingDiLoCo,
)
from gossipsim.strategies.round_lengths import rounds_of_run
from gossipsim.trainers.algorithm.buffer_averaging import BY_DEFAULT, averages_by_own_matrices, runs_push_sum
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts
from gossipsim.trainers.algorithm.rounds import RoundRunner, connect

MAX_DRAWN_EDGES = 5000
"""Graphs with more edges than this are not stored in a run's summary."""

_SEND_BUFFERS = (FedAvg, FedBuff, SCAFFOLD, DiLoCo, StreamingDiLoCo, Scaffnew)


@dataclass(frozen=True)
class Algorithm:
    """How the nodes of a run communicate.

    Attributes:
        strategy_spec, network_spec: The specs that it was built from.
        compressor: Compressor for all exchanged parameters; None: uncompressed.
        links: Model of message loss, churn and timing; None: a perfect network.
        byzantine: The Byzantine nodes and their attack; None if all nodes are honest.
        steps: Local steps of the run, if they are known.
    """

    strategy_spec: Spec
    network_spec: Spec
    strategy: Strategy
    claims: Claims
    network: Network
    compressor: Compressor | None
    links: Links | None
    byzantine: Byzantine | None
    seed: int
    steps: int | None

    @property
    def name(self) -> str:
        """The class path of the strategy."""
        path: str = self.strategy_spec["class"]
        return path

    @property
    def nodes(self) -> int:
        return self.network.nodes

    @property
    def uses_graph(self) -> bool:
        """Whether messages travel along the edges of the graph."""
        return self.nodes > 1 and self.claims.over == "graph"

    @cached_property
    def is_isolated(self) -> bool:
        """Whether there are several nodes that never communicate: by the strategy, or because W connects none."""
        if self.uses_graph:  # round 0 settles most cases, without the sample of rounds that a random graph needs
            return self.network.messages(0) == 0 and self.network.mean_messages == 0
        return self.nodes > 1 and self.claims.over == "none"

    @property
    def has_idle_clients(self) -> bool:
        """Whether a server leaves some of several nodes out of a step."""
        return self.nodes > 1 and self.claims.over == "server" and not self.claims.full_participation

    @property
    def averages_buffers(self) -> bool:
        """Whether `average_buffers` is set and applies. A server sends the buffers with its own messages."""
        has_peers = self.nodes > 1 and self.claims.over not in ("server", "none")
        return has_peers and bool(self.network_spec.get("average_buffers"))

    def find_buffer_obstacle(self, *, is_private: bool) -> str | None:
        """Why the settings rule out `average_buffers`; None if they do not."""
        if is_private:
            return "privacy adds no noise to buffers, so sending them would make epsilon invalid"
        if self.byzantine is not None:
            return "attacks and defenses do not cover buffers, so their average would trust the Byzantine nodes"
        needs = self.claims.needs
        corrects_sums = "column_stochastic" in needs and not needs & {"row_stochastic", "doubly_stochastic"}
        if corrects_sums and not runs_push_sum(self.strategy):
            return f"{type(self.strategy).__name__} has push-sum weights of its own, which buffers cannot follow"
        return None

    @property
    def flips_labels(self) -> bool:
        """Whether the attackers train on flipped labels instead of forging messages."""
        return self.byzantine is not None and isinstance(self.byzantine.attack, LabelFlip)

    @property
    def is_scheduled(self) -> bool:
        """Whether network or strategy follow a schedule, which may be undefined after the last round."""
        by_function = callable(getattr(self.strategy, "gamma", None))
        return isinstance(self.network, ScheduledNetwork) or has_formulas(self.strategy_spec) or by_function

    @cached_property
    def rounds(self) -> int | None:
        """The rounds of the run, at least 1; None if its length is unknown."""
        if self.steps is None:
            return None
        return count_rounds(self.strategy, self.steps, self.seed, self.nodes)

    def has_default(self, setting: Literal["topology", "weights"]) -> bool:
        """Whether the network has the ring, or the Metropolis-Hastings weights, that it gets without a choice."""
        default = DEFAULT_TOPOLOGY if setting == "topology" else DEFAULT_WEIGHTS
        return bool(self.network_spec[setting]["class"] == default)

    def connect(self, nodes: Nodes) -> Mix:
        """The exchange between these nodes."""
        return connect(nodes, self.network, self.links, self.compressor, self.byzantine)

    def start(self, nodes: Nodes, personal: Personal, *, mixes_state: bool, mix: Mix | None = None) -> RoundRunner:
        """Initializes the strategy on these nodes, and returns the object that runs its rounds. Collective.

        Args:
            personal, mixes_state: See :class:`RoundRunner`.
            mix: An exchange that the caller has prepared. Default: that of :meth:`connect`.
        """
        if mix is None:
            mix = self.connect(nodes)
        return RoundRunner(
            self.strategy,
            nodes,
            mix,
            personal,
            mixes_state=mixes_state,
            averages_buffers=self.averages_buffers,
            requires_buffers=self.network_spec.get("average_buffers") != BY_DEFAULT,
        )

    def find_traffic_claims(self, optimizer: OptimizerFacts) -> Claims:
        """The claims with the messages that follow from the network, the feasible sets and the compressor."""
        claims = self.claims.for_run(self.network, optimizer.oracles.sets if self.claims.sends_atoms else ())
        return claims if self.compressor is None else claims.with_compression()

    def count_message_bytes(self, optimizer: OptimizerFacts, buffer_bytes: int) -> list[tuple[int, int]]:
        """The sizes of a node's message and of a server's answer, by round; then they start over.

        Args:
            buffer_bytes: The size of the buffers, which travel with the first fragment of a server's model.
        """
        claims = self.find_traffic_claims(optimizer)
        fragments = claims.parts(optimizer.shared_shapes)
        sizes = [claims.count_message_bytes(shapes, optimizer.itemsize, self.compressor) for shapes in fragments]
        if claims.over == "server" and isinstance(self.strategy, _SEND_BUFFERS):
            sizes[0] = sizes[0][0] + buffer_bytes, sizes[0][1] + buffer_bytes
        return sizes

    @property
    def has_default_collective(self) -> bool:
        """Whether the strategy is an `AllReduce` that chooses its collective itself."""
        return isinstance(self.strategy, AllReduce) and self.strategy.collective is None

    @property
    def _buffer_collective(self) -> Collective | None:
        if self.has_default_collective and self.compressor is not None:
            return None
        return self.claims.collective

    def _count_buffer_bytes(self, optimizer: OptimizerFacts, edges: float) -> float:
        """The bytes that `average_buffers` adds to a round on a graph with this number of directed edges."""
        if not self.averages_buffers:
            return 0
        messages = edges if self.uses_graph else rows_sent(self._buffer_collective, self.nodes)
        if averages_by_own_matrices(self.strategy):
            messages = self.claims.messages_per_exchange(self.nodes, edges)
        return messages * optimizer.averaged_buffer_bytes

    def compute_costs(self, optimizer: OptimizerFacts) -> dict[str, Any]:
        """Number of parameters, bytes per message and per round, bytes of one copy of all rows, and the SLEM of W.

        If rounds differ, bytes per round and SLEM are means over all rounds; see :class:`Network`.
        """
        claims = self.find_traffic_claims(optimizer)
        sizes = self.count_message_bytes(optimizer, optimizer.shared_buffer_bytes)
        message = sum(map(sum, sizes)) / (2 * len(sizes))
        on_graph = claims.over == "graph"
        edges = self.network.mean_messages if on_graph else 0
        buffer_bytes = self._count_buffer_bytes(optimizer, edges)
        return {
            "parameters": optimizer.parameters,
            "message_bytes": round(message),
            "bytes_per_round": round(claims.messages_per_exchange(self.nodes, edges) * message + buffer_bytes),
            "row_bytes": self.nodes * optimizer.parameters * optimizer.itemsize,
            "slem": self.network.mean_slem if on_graph else None,
        }

    def describe_network(self) -> dict[str, Any]:
        """Properties of W, and the edges of the graph in the first round unless there are too many."""
        description: dict[str, Any] = {"network": self.network.certificate()}
        if self.claims.over != "graph" and not self.strategy_spec["class"].startswith("gossipsim.strategies."):
            description["over"] = self.claims.over  # readers know it only of built-in strategies
        graph = self.network.first_graph
        if graph.number_of_edges() <= MAX_DRAWN_EDGES:
            edges = [[int(u), int(v)] for u, v in graph.edges]
            description["graph"] = {"directed": graph.is_directed(), "edges": edges}
        return description


def count_rounds(strategy: Strategy, steps: int, seed: int, nodes: int) -> int:
    """The number of rounds in a run of `steps` local steps, at least 1."""
    rounds = rounds_of_run(strategy, steps, seed, nodes)
    return max(1, steps if rounds is None else rounds)
