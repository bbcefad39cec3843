"""Push-DIGing: gradient tracking on directed graphs, without the bias of push-sum.

    Y <- P Y - G_old + G                       the first Y is G; the sum of Y is the sum of G
    X <- P (X - eta Y),   w <- P w,   Z = X / w

with column-stochastic P, gradients at Z, w_0 = 1. With a doubly stochastic P it is the variant "semi" of gradient
tracking. One node: the plain optimizer.

Source: Nedic, Olshevsky and Shi, "Achieving Geometric Convergence for Distributed Optimization over Time-Varying
Graphs", SIAM J. Optim. 2017, algorithm 2.
"""

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.push_sum import NEEDS, init_push_sum, push_sum_step
from gossipsim.strategies.strategy import Claims


def _characteristic(w: float, a: float) -> tuple[float, ...]:
    return 1, -w * (2 - a), w * (w - a)


class PushDIGing:
    """`Y = P Y - G_old + G; apply(Y); X = P X; w = P w; Z = X / w`."""

    claims = Claims(
        exact=True,
        exact_lmo=None,
        needs=NEEDS,
        sends=2,
        numbers=1,
        characteristic=_characteristic,
        keeps_feasible=False,
    )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        init_push_sum(nodes)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        Y, G_old, before = nodes.rows("Y"), nodes.rows("G_old"), nodes.X.clone()
        G = nodes.grad()
        Y[:] = G if mix.round == 0 else mix(Y) - G_old + G
        G_old[:] = G
        nodes.apply(Y)
        push_sum_step(nodes, mix, before)
