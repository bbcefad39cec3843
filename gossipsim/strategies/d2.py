"""D2: exact diffusion with W instead of (I + W)/2. It mixes faster, but needs lambda_min(W) > -1/3.

    X_{k+1} = W (2 X_k - X_{k-1} - eta (G_k - G_{k-1})),      X_1 = W (X_0 - eta G_0)

which is X_{k+1} = W phi_k with the corrected half step phi of :mod:`gossipsim.strategies.exact_diffusion`. Exact under
heterogeneity for optimizers that are linear in the gradient. Stable iff lambda_min(W) > -1/(3 - 2 eta h) (equal
curvature h, symmetric W). Small steps are therefore unstable on a hypercube with Metropolis-Hastings weights, whose
lambda_min is below -1/3. With lazy weights (I + W)/2 this is exact diffusion. One node: the plain optimizer.

Source: Tang, Lian, Yan, Zhang and Liu, "D2: Decentralized Training over Decentralized Data", ICML 2018.
"""

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.exact_diffusion import take_corrected_half_step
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
        nodes.rows("psi")[:] = nodes.X

    def round(self, nodes: Nodes, mix: Mix) -> None:
        mix(take_corrected_half_step(nodes), out=nodes.X)
