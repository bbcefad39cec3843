"""Runs any strategy on the shared parameters only; see :mod:`gossipsim.nodes.personal`."""

from __future__ import annotations

from gossipsim.mixing import Mix
from gossipsim.mixing.messages import Compression, row_bytes
from gossipsim.nodes import Nodes
from gossipsim.nodes.personal import Personal, SharedNodes
from gossipsim.nodes.server_buffers import ServerBuffers
from gossipsim.strategies.strategy import Strategy, claims_of


class Personalized:
    """The rounds of a strategy that does not see the personal parameters and buffers.

    Attributes:
        strategy: The strategy, which keeps its own state.
    """

    def __init__(self, strategy: Strategy, personal: Personal) -> None:
        self.strategy = strategy
        self.claims = claims_of(strategy)
        self._personal = personal
        self._shared: SharedNodes | None = None  # None if only buffers are personal
        self._first_step: int | None = None

    def init(self, nodes: Nodes, mix: Mix) -> None:
        if self._personal.buffers:
            nodes.shared_buffers = [name for name in nodes.shared_buffers if name not in self._personal.buffers]
        if not self._personal.parameters:
            self.strategy.init(nodes, mix)
            return
        self._shared = SharedNodes(nodes, self._personal)
        mix.server_buffers = ServerBuffers(self._shared)
        mix.model_bytes = row_bytes(self._shared.X)
        mix.defers = False  # a deferred update would not reach the models
        if isinstance(mix.compress, Compression):
            mix.compress = self._shared.make_compression(mix.compress.compressor)
        self.strategy.init(self._shared, mix)
        self._shared.write_rows()

    def round(self, nodes: Nodes, mix: Mix) -> None:
        """Raises ValueError if the strategy takes its steps without the optimizer."""
        if self._shared is None:
            self.strategy.round(nodes, mix)
            return
        if self._first_step is None:
            self._first_step = nodes.step
        if nodes.step > self._first_step and not nodes.has_applied:
            raise ValueError(
                f"personal: {type(self.strategy).__name__} takes steps without nodes.apply, so nothing trains the "
                "personal parameters; remove personal, or step with nodes.apply(G)"
            )
        self._shared.read_rows()
        self.strategy.round(self._shared, mix)
        mix.end_round()
        self._shared.write_rows()
