"""Tells a built-in strategy whether a user's wrapper may write to its rows."""

from gossipsim.nodes.nodes import Nodes


def is_wrapped(strategy: object, nodes: Nodes) -> bool:
    """Whether the run has another strategy, which calls this one from its own round."""
    return nodes.step_clock.strategy_class is not type(strategy)
