"""EXTRA: the first exact method with a constant step size, one exchange and one gradient per round.

    X_1     = W X_0 - eta G_0
    X_{k+2} = (I + W) X_{k+1} - (I + W)/2 X_k - eta (G_{k+1} - G_k)

Exact under heterogeneity for optimizers that are linear in the gradient; optimizers that normalize the direction stay
biased. For symmetric W.

Source: Shi, Ling, Wu and Yin, "EXTRA: An Exact First-Order Algorithm for Decentralized Consensus Optimization", SIAM J.
Optim. 2015, equations (2.13) with W~ = (I + W)/2.

Notes:
    In terms of the half step psi = X - eta G, which any optimizer can make:

        X_{k+1} = psi_k + (W X_k - psi_{k-1}) + (X_{k-1} - W X_{k-1})/2

    One node: both brackets are zero, and this is the plain optimizer.
"""

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.strategy import Claims


def _characteristic(w: float, a: float) -> tuple[float, ...]:
    return 1, -(1 + w - a), (1 + w) / 2 - a


class EXTRA:
    """`X = psi + (W X - psi_old) + (X_old - W X_old)/2`."""

    claims = Claims(
        exact=True,
        exact_lmo=False,
        needs=frozenset({"connected", "doubly_stochastic", "symmetric"}),
        characteristic=_characteristic,
        closure=True,
        keeps_feasible=False,
        exact_prox=False,
    )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        nodes.rows("psi")[:] = nodes.X

    def round(self, nodes: Nodes, mix: Mix) -> None:
        psi, half_disagreement = nodes.rows("psi"), nodes.rows("half_disagreement")
        X = nodes.X.clone()
        WX = mix(X)
        nodes.descend()
        moved = WX - psi  # then in place: each temporary is as large as all rows
        psi[:] = nodes.X
        nodes.X += moved
        nodes.X += half_disagreement
        half_disagreement[:] = X.sub_(WX).div_(2)
