"""EXTRA: the first exact method with a constant step size, one exchange and one gradient per round.

    X_1     = W X_0 - eta G_0
    X_{k+2} = (I + W) X_{k+1} - (I + W)/2 X_k - eta (G_{k+1} - G_k)

Exact under heterogeneity for optimizers that are linear in the gradient; optimizers that normalize the direction stay
biased. For symmetric W.

Source: Shi, Ling, Wu and Yin, "EXTRA: An Exact First-Order Algorithm for Decentralized Consensus Optimization", SIAM J.
Optim. 2015, equations (2.13) with W~ = (I + W)/2.

Notes:
    It is computed in the summed form, from the half step psi = X - eta G, which any optimizer can make. C = 0 at first:

        D = X - W X;   X <- psi - D + C;   C <- C - D/2

    The difference of two such steps is the paper's recursion. D is `mix.disagreement(X)`, so C collects no rounding
    errors once the nodes agree. One node: D and C are zero, and this is the plain optimizer.
"""

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.exact_diffusion import CORRECTION, init_correction
from gossipsim.strategies.strategy import Claims


def _characteristic(w: float, a: float) -> tuple[float, ...]:
    return 1, -(1 + w - a), (1 + w) / 2 - a


class EXTRA:
    """`D = X - W X; X = psi - D + C; C -= D/2`."""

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
        init_correction(nodes, has_own_round=type(self).round is not EXTRA.round)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        X, C = nodes.X, nodes.rows(CORRECTION)
        D = mix.disagreement(X)
        nodes.descend()
        X += C - D
        C -= D.div_(2)
