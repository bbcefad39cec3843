"""Helps a built-in strategy when a user wraps it, or wraps its nodes."""

from contextlib import AbstractContextManager, nullcontext

import torch

from gossipsim.mixing import Mix
from gossipsim.nodes.nodes import Nodes


def is_wrapped(strategy: object, nodes: Nodes) -> bool:
    """Whether the run has another strategy, which calls this one from its own round."""
    return nodes.step_clock.strategy_class is not type(strategy)


def take_gradients(nodes: Nodes) -> torch.Tensor:
    """Gradients that may be overwritten. A user's wrapper of the nodes may return its own state, such as a tracker."""
    G = nodes.grad()
    return G if isinstance(nodes, Nodes) else G.clone()


def move_decay(nodes: Nodes, mix: Mix, G: torch.Tensor) -> AbstractContextManager[None]:
    """`nodes.move_decay`, if the nodes have it. Otherwise a run with a decay or clipping warns."""
    if not hasattr(nodes, "move_decay"):  # a user's wrapper of the nodes may forward only some operations
        if hasattr(mix, "used"):
            mix.used.add("hidden move_decay")
        return nullcontext()
    return nodes.move_decay(G)
