"""Byzantine nodes: they train like the others, but forge every row that they send to an honest node.

An attack is a callable from the :class:`Neighborhood` of an honest receiver to the forged rows. Attackers collude, see
the rows of the receiver's honest neighbors, and can send each receiver something else.

Source: He, Karimireddy and Jaggi, "Byzantine-Robust Decentralized Learning via ClippedGossip", arXiv 2202.01545, with
the attacks as defined in github.com/epfml/byzantine-robust-decentralized-optimizer.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from statistics import NormalDist
from typing import TYPE_CHECKING

import numpy as np

from gossipsim.network.clock import Mask
from gossipsim.spec import checked
from gossipsim.spec.ranges import Positive

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class Neighborhood:
    """The m rows that one node combines in an exchange, including its own, in ascending node ID.

    Attributes:
        node: ID of the receiver.
        own: Its row (d,).
        rows: The rows (m, d).
        weights: Their entries of W, (m, 1).
        byzantine: Mask (m,) of the rows of Byzantine nodes. For attacks only.
        random: Creates the random generator of this receiver and exchange.
    """

    node: int
    own: Tensor
    rows: Tensor
    weights: Tensor
    byzantine: Tensor
    random: Callable[[], np.random.Generator]


Attack = Callable[[Neighborhood], "Tensor"]
"""Returns one forged row (d,) for all Byzantine neighbors, or one for each of them. Has no state."""


@dataclass(frozen=True)
class Byzantine:
    """The mask (N,) of the honest nodes, and the attack of the others."""

    honest: Mask
    attack: Attack


@checked
class SignFlip:
    """The attack "sign_flip": sends -scale x instead of x.

    Args:
        scale: Factor of the flipped row.
    """

    def __init__(self, scale: Positive = 1.0) -> None:
        self.scale = scale

    def __call__(self, seen: Neighborhood) -> Tensor:
        return -self.scale * seen.rows[seen.byzantine]


@checked
class Noise:
    """The attack "noise": adds independent Gaussian noise to every entry.

    Args:
        std: Standard deviation of the noise.
    """

    def __init__(self, std: Positive = 1.0) -> None:
        self.std = std

    def __call__(self, seen: Neighborhood) -> Tensor:
        rows = seen.rows[seen.byzantine]
        return rows + rows.new_tensor(seen.random().normal(0, self.std, rows.shape))


class ALittleIsEnough:
    """The attack "alie": sends mean - z std of the receiver's honest rows, which is hard to detect.

    Args:
        z: Number of standard deviations. Default, for f forged rows among m: the normal quantile of (m - f - s) /
            (m - f) with s = floor(m/2 + 1) - f. That is 0 in small neighborhoods, such as those of a ring.

    Source: Baruch, Baruch and Goldberg, "A Little Is Enough: Circumventing Defenses For Distributed Learning", 2019.
    """

    def __init__(self, z: float | None = None) -> None:
        self.z = z

    def __call__(self, seen: Neighborhood) -> Tensor:
        honest = seen.rows[~seen.byzantine]
        if len(honest) < 2:
            return seen.own
        supporters = max(1, len(seen.rows) // 2 + 1 - int(seen.byzantine.sum()))
        z = NormalDist().inv_cdf(1 - supporters / len(honest)) if self.z is None else self.z
        return honest.mean(0) - z * honest.std(0)


@checked
class Dissensus:
    """The attack "dissensus": cancels the pull of the receiver's honest neighbors.

    Node i gets x_i - strength sum_honest w_ij (x_j - x_i) / sum_Byzantine w_ij.

    Args:
        strength: With 1, gossip leaves the receiver unchanged. Larger values push it away from its honest neighbors.
    """

    def __init__(self, strength: Positive = 1.0) -> None:
        self.strength = strength

    def __call__(self, seen: Neighborhood) -> Tensor:
        pull = (seen.weights * (seen.rows - seen.own))[~seen.byzantine].sum(0)
        return seen.own - self.strength * pull / seen.weights[seen.byzantine].sum()
