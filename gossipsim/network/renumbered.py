"""A network whose nodes have other numbers, so that a node with a client's name gets that client's data."""

from __future__ import annotations

from collections.abc import Sequence

from gossipsim.network.network import Network
from gossipsim.network.spectrum import Matrix, as_matrix
from gossipsim.network.topologies import Graph


class RenumberedNetwork(Network):
    """Its node i is the node `order[i]` of another network, with the same edges and weights in every round."""

    def __init__(self, original: Network, order: Sequence[int]) -> None:
        self._original = original
        self._order = list(order)
        super().__init__(original.nodes, original.topology, original.weights, original.name, original.seed)
        self.draw = original.draw
        self.node_names = [original.node_names[old] for old in order]

    def _build_graph(self, round: int) -> Graph:  # noqa: A002
        original = self._original.graph(round)
        numbers = {old: new for new, old in enumerate(self._order)}
        graph = type(original)()
        graph.add_nodes_from(range(self.nodes))
        graph.add_edges_from((numbers[u], numbers[v]) for u, v in original.edges)
        return graph

    def _build_matrix(self, round: int) -> Matrix:  # noqa: A002
        return as_matrix(self._original.matrix(round)[self._order][:, self._order])
