"""D2: exact diffusion with W instead of (I + W)/2. It mixes faster, but needs lambda_min(W) > -1/3.

    X_{k+1} = W (2 X_k - X_{k-1} - eta (G_k - G_{k-1})),      X_1 = W (X_0 - eta G_0)

which is X_{k+1} = W phi_k with the corrected half step phi of :mod:`gossipsim.strategies.exact_diffusion`. Exact under
heterogeneity for optimizers that are linear in the gradient. Stable iff lambda_min(W) > -1/(3 - 2 eta h) (equal
curvature h, symmetric W). Small steps are therefore unstable on a hypercube with Metropolis-Hastings weights, whose
lambda_min is below -1/3. With lazy weights (I + W)/2 this is exact diffusion. One node: the plain optimizer.

Source: Tang, Lian, Yan, Zhang and Liu, "D2: Decentralized Training over Decentralized Data", ICML 2018.

Notes:
    As in exact diffusion, the correction C = X_k - psi_{k-1} has rows of its own, and D is `mix.disagreement(phi)`:

        phi = psi + C;   D = phi - W phi;   X <- phi - D;   C <- C - D
"""

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.exact_diffusion import diffuse, init_correction
from gossipsim.strategies.strategy import Claims


def _characteristic(w: float, a: float) -> tuple[float, ...]:
    return 1, -w * (2 - a), w * (1 - a)


class D2:
    """`phi = psi + X - psi_old; X = W phi`."""

    claims = Claims(
        exact=True,
        exact_lmo=False,
        needs=frozenset({"connected", "doubly_stochastic", "symmetric"}),
        lambda_min=-1 / 3,
        characteristic=_characteristic,
        closure=True,
        keeps_feasible=False,
        exact_prox=False,
    )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        init_correction(nodes, has_own_round=type(self).round is not D2.round)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        diffuse(nodes, mix, share=1.0)
