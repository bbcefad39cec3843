"""Helps a built-in strategy when a user wraps it, or wraps its nodes."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch

from gossipsim.mixing import Mix
from gossipsim.network import Mask
from gossipsim.nodes.clients import Clients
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


@contextmanager
def select_clients(nodes: Nodes, chosen: Mask) -> Iterator[Clients]:
    """`nodes.select`. If the user has wrapped `grad` or `apply`, the clients call these with the rows of all nodes."""
    if isinstance(nodes, Nodes) and vars(nodes).keys().isdisjoint(("grad", "apply")):
        with nodes.select(chosen) as clients:
            yield clients
    else:
        with nodes.only(chosen):
            yield Clients(nodes, is_direct=False)
