"""The nodes that a process hosts: their parameters as rows of a matrix, and the verbs `grad` and `apply`.

An engine of :mod:`gossipsim.engines` computes for them.
"""

from gossipsim.engines.layout import RowLayout, trainable
from gossipsim.engines.node import MakeOptimizer, Node, NodeConfig, RowOptimizer, needs_closure
from gossipsim.nodes.nodes import Nodes, OutOfSteps
from gossipsim.utils.aliases import forward_names

__all__ = [
    "MakeOptimizer",
    "Node",
    "NodeConfig",
    "Nodes",
    "OutOfSteps",
    "RowLayout",
    "RowOptimizer",
    "needs_closure",
    "trainable",
]

forward_names(__name__)
