"""The nodes that a process hosts: their parameters as rows of a matrix, and the verbs `grad` and `apply`.

An engine of :mod:`gossipsim.engines` computes for them.

What a strategy calls
    nodes             the operations
    clients           local steps with only the rows of the chosen nodes
    objective         losses, Hessians and further gradients
    oracles           the feasible set and the regularizer
    optimizer_rows    the state of the optimizers as rows
    received          what the clients of an asynchronous server have received
    wrappers          built-in strategies within a user's wrapper

Bookkeeping
    hosted            the models, their optimizers and the engine
    stepping          the step and the cost of each operation, and the nodes that take part
    step_clock        what counts as a step
    sample            the batch and the draws that all oracles of a step see
    work_meter        work in simulated time
    kept              the state of the algorithm
    buffers           the buffers that training changes
    server_buffers    the buffers of a server's model
    resumable         the nodes in a checkpoint
    rows_mark         writes to the rows
    step_copies       copies for a debugger

Other kinds of nodes
    personal          without their personal parameters
    rehearsal_nodes   without models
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
