"""The nodes that a process hosts: their parameters as rows of a matrix, and the verbs `grad` and `apply`.

An engine of :mod:`gossipsim.engines` computes for them.
"""

from gossipsim.engines.layout import list_trainable_parameters as trainable
from gossipsim.engines.node import MakeOptimizer, Node, NodeConfig, RowOptimizer, needs_closure
from gossipsim.nodes.clients import Clients
from gossipsim.nodes.nodes import Nodes

__all__ = [
    "Clients",
    "MakeOptimizer",
    "Node",
    "NodeConfig",
    "Nodes",
    "Recipe",
    "RowOptimizer",
    "needs_closure",
    "trainable",
]

Recipe = NodeConfig
