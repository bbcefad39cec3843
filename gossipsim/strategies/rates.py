"""Division by learning rates, which a schedule can take to zero."""

import math

import torch


def divide_by_rates(moves: torch.Tensor, rates: torch.Tensor) -> torch.Tensor:
    """Turns moves of the parameters (n, d) into directions for the optimizer. Overwrites both arguments.

    At a rate of zero, no direction gives the move, and the result is zero.
    """
    return moves.div_(torch.threshold_(rates, 0, math.inf))
