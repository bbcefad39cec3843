"""Momentum at every node, then gossip: DmSGD, decentralized momentum SGD in its adapt-then-combine form.

    M <- beta M + G(X)
    X <- W (X - eta M)

The momentum stays local. `LocalThenGossip` with an optimizer that has momentum is the same method; here the momentum
belongs to the strategy, so any optimizer can use it. It increases the bias: the fixed point is that of D-SGD with step
size eta/(1 - beta), while :class:`DecentLaM` and :class:`QGDSGDm` keep that of eta. One node: heavy-ball momentum.

In all three, G is the gradient after `clip_grad_norm`, plus the `weight_decay` of SGD, `ProjectedSGD` and their
subclasses. Other optimizers apply their own decay after the momentum.

Source: Yu, Jin and Yang, ICML 2019; Assran et al., "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019;
the bias: Yuan et al., "DecentLaM: Decentralized Momentum SGD for Large-batch Deep Training", ICCV 2021, proposition 2.
"""

from functools import partial

import torch

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.nodes.wrappers import move_decay, take_gradients
from gossipsim.spec.ranges import Momentum
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.strategies.strategy import Claims


class HeavyBall:
    """(m, g) -> (direction, new m): m = momentum m + g is both."""

    def __init__(self, momentum: float) -> None:
        self.momentum = momentum

    def __call__(self, m: torch.Tensor, g: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        m = self.momentum * m + g
        return m, m


def _characteristic(w: float, a: float, momentum: float) -> tuple[float, ...]:
    return 1, -(w * (1 - a) + momentum), w * momentum


@keeps_arguments
@checked
class DmSGD:
    """`M = momentum M + G(X); apply(M); X = W X`.

    Args:
        momentum: Momentum beta.
    """

    plain_steps = True  # it has a momentum of its own

    def __init__(self, momentum: Momentum = 0.9) -> None:
        self._average = HeavyBall(momentum)
        self.claims = Claims(
            exact=False,
            exact_lmo=False,
            single_node_update=self._average,
            characteristic=partial(_characteristic, momentum=momentum),
            keeps_feasible=True,
        )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        pass

    def round(self, nodes: Nodes, mix: Mix) -> None:
        M = nodes.rows("M")
        G = take_gradients(nodes)
        with move_decay(nodes, mix, G):
            direction, M[:] = self._average(M, G)
            nodes.apply(direction)
        mix.update(nodes.X)
