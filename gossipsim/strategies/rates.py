"""Division by learning rates, which a schedule can take to zero."""

import math

import torch

from gossipsim.nodes import Nodes


def read_rates(nodes: Nodes) -> torch.Tensor:
    """The learning rates, which may be zero. A user's wrapper of the nodes needs `allow_zero` only if they are."""
    try:
        return nodes.learning_rates()
    except ValueError:
        return nodes.learning_rates(allow_zero=True)


def divide_by_rates(moves: torch.Tensor, rates: torch.Tensor) -> torch.Tensor:
    """Turns moves of the parameters (n, d) into directions for the optimizer. Overwrites both arguments.

    At a rate of zero, no direction gives the move, and the result is zero.
    """
    return moves.div_(torch.threshold_(rates, 0, math.inf))
