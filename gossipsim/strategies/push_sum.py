"""Stochastic gradient push (SGP): D-SGD on directed graphs. Nodes only need to know their out-degree.

    Z = X / w                                  gradients are computed at Z, the rows of the nodes
    X <- P (X - eta G(Z)),   w <- P w          w_0 = 1

P is column-stochastic (:class:`gossipsim.network.Push`): it preserves the sum of the rows, but they do not reach
consensus. The weights w deviate by the same factors, so the ratios Z = X / w do reach consensus, on the mean. Biased
under heterogeneous data, as D-SGD is. With a doubly stochastic P, w stays 1 and this is adapt-then-combine. One node:
the plain optimizer.

Source: Kempe, Dobra and Gehrke, FOCS 2003; Nedic and Olshevsky, "Stochastic Gradient-Push for Strongly Convex Functions
on Time-Varying Directed Graphs", IEEE TAC 2016; Assran et al., ICML 2019 (SGP).
"""

import torch

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.strategy import Claims
from gossipsim.world.columns import get_sum_dtype, split_columns

NEEDS = frozenset({"connected", "column_stochastic"})


def init_push_sum(nodes: Nodes) -> None:
    """Sets w to 1. It has at least 32 bits, because its rounding error would rescale the model in every round."""
    nodes.rows("w", width=1, dtype=get_sum_dtype(nodes.X.dtype))[:] = 1


def push_sum_step(nodes: Nodes, mix: Mix, before: torch.Tensor) -> None:
    """Computes the next Z from `before` (n, d) and the half step in the rows. Updates w."""
    X, w = nodes.X, nodes.rows("w", width=1)
    for columns in split_columns(X):
        X[:, columns] += (w - 1) * before[:, columns]  # X - eta G with X = w Z, in this order exact for w = 1
    mix.together(X, w, out=(X, w), compress=(True, False))
    X /= w


def _characteristic(w: float, a: float) -> tuple[float, ...]:
    return 1, -w * (1 - a)


class PushSum:
    """`apply(G(Z)); X = P X; w = P w; Z = X / w`."""

    claims = Claims(
        exact=False,
        exact_lmo=False,
        needs=NEEDS,
        numbers=1,
        characteristic=_characteristic,
        closure=True,
        keeps_feasible=False,
    )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        init_push_sum(nodes)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        before = nodes.X.clone()
        nodes.descend()
        push_sum_step(nodes, mix, before)
