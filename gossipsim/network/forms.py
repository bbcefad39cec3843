"""Topologies from an adjacency matrix, a mixing matrix, or a list of graphs, and the size of a fixed graph."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import networkx as nx
import numpy as np

from gossipsim.network.generators import build_topology
from gossipsim.network.matrix_labels import MatrixLabels
from gossipsim.network.network import check_growth
from gossipsim.network.spectrum import as_matrix
from gossipsim.network.topologies import Graph
from gossipsim.spec.build import Spec

_INTEGER_LABELS = "integer_labels"


def adjacency(matrix: Any) -> Graph:
    """The graph of an adjacency matrix. It is directed unless the matrix is symmetric.

    Args:
        matrix: (n, n), dense or sparse. As in networkx, entry [u, v] is the `weight` of the edge on which u sends to v.
            The labels of a data frame name the nodes. Integers do so only if the clients have them as names.

    Raises:
        ValueError: If it is not a square matrix of finite, non-negative numbers.

    >>> list(adjacency([[0, 1], [0, 0]]).edges)
    [(0, 1)]
    """
    labels = _list_labels(matrix)
    if labels:
        matrix = matrix[labels]
    try:
        A = as_matrix(matrix, "an adjacency matrix")
    except ValueError as error:
        raise ValueError(f"{error}; for a list of edges, write networkx.from_edgelist(edges)") from error
    if (A.data < 0).any():
        raise ValueError("an adjacency matrix has no negative entries; for the edges alone, write matrix != 0")
    empty: Graph = nx.DiGraph() if (A - A.T).nnz else nx.Graph()
    graph: Graph = nx.from_scipy_sparse_array(A, create_using=empty)
    nx.set_node_attributes(graph, dict(enumerate(labels)), "label")
    if integer_labels := MatrixLabels.of(matrix).integer_names:
        graph.graph[_INTEGER_LABELS] = integer_labels
    return graph


def _list_labels(matrix: Any) -> list[str]:
    """The names of the rows of a data frame, if its columns have the same names in any order."""
    if not hasattr(matrix, "columns") or not hasattr(matrix, "index"):
        return []
    labels = list(matrix.index)
    are_names = matrix.index.is_unique and all(isinstance(label, str) for label in labels)
    return labels if are_names and set(labels) == set(matrix.columns) else []


def get_integer_labels(topology: Any) -> list[str]:
    """The integer labels of an adjacency table. They name its nodes only if they are the names of the clients."""
    return list(topology.graph.get(_INTEGER_LABELS, ())) if isinstance(topology, nx.Graph) else []


class Periodic:
    """Graphs that take turns: round t has ``graphs[t % len(graphs)]``.

    Args:
        graphs: Graphs of networkx with the same nodes.

    Raises:
        ValueError: If there is none, or one of them is not a static graph.
    """

    wraps_topologies = True

    def __init__(self, graphs: Sequence[Any]) -> None:
        if not graphs or not all(isinstance(graph, nx.Graph) for graph in graphs):
            raise ValueError("expected a list of one or more static graphs; for phases, use gossipsim.network.Schedule")
        self.graphs: list[Graph] = list(graphs)
        self.period = len(graphs)

    def graph(self, round: int) -> Graph:  # noqa: A002  the protocol's name
        """The graph of a round."""
        return self.graphs[round % self.period]


def find_needed_graph(mixing: Any) -> Graph | None:
    """The graph of a mixing matrix; None if the default ring has all its edges."""
    W = MatrixLabels.of(mixing).align_columns(as_matrix(mixing))
    receivers, senders = W.nonzero()
    if np.isin(abs(receivers - senders), (0, 1, W.shape[0] - 1)).all():
        return None
    return adjacency(W.T.astype(bool))


def count_fixed_nodes(spec: Spec, max_nodes: int) -> int | None:
    """The size of the graph of a function that does not take the number of nodes; None unless it is a static graph."""
    check_growth(spec["class"], spec["params"], max_nodes)
    topology, _ = build_topology(spec, max_nodes, seed=0)
    return len(topology) if isinstance(topology, nx.Graph) else None
