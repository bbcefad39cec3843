"""Exact diffusion: D-SGD with a correction that removes its bias, at one exchange per round.

    psi_k   = X_k - eta G(X_k)
    phi_k   = psi_k + X_k - psi_{k-1}                psi_{-1} = X_0
    X_{k+1} = (I + W)/2 phi_k

Exact under heterogeneity for optimizers that are linear in the gradient. The correction is applied to the half step
psi, so it works with any optimizer, but optimizers that normalize the direction stay biased. For every symmetric W,
since (I + W)/2 is positive semidefinite (:class:`D2` uses W itself). One node: phi = psi, and this is the plain
optimizer.

Source: Yuan, Ying, Zhao and Sayed, "Exact Diffusion for Distributed Optimization and Learning", IEEE TSP 2019.
"""

import torch

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.strategy import Claims


def take_corrected_half_step(nodes: Nodes) -> torch.Tensor:
    """Returns phi (n, d). Stores psi in `nodes.X`, and for the next round."""
    before, psi = nodes.X.clone(), nodes.rows("psi")
    nodes.descend()
    phi = nodes.X + (before - psi)  # in this order exactly psi for one node
    psi[:] = nodes.X
    return phi


def _characteristic(w: float, a: float) -> tuple[float, ...]:
    return 1, -(1 + w) / 2 * (2 - a), (1 + w) / 2 * (1 - a)


class ExactDiffusion:
    """`phi = psi + X - psi_old; X = (phi + W phi)/2`."""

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
        phi = take_corrected_half_step(nodes)
        nodes.X[:] = (phi + mix(phi)) / 2
