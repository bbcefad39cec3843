"""Exact diffusion: D-SGD with a correction that removes its bias, at one exchange per round.

    psi_k   = X_k - eta G(X_k)
    phi_k   = psi_k + X_k - psi_{k-1}                psi_{-1} = X_0
    X_{k+1} = (I + W)/2 phi_k

Exact under heterogeneity for optimizers that are linear in the gradient. The correction is applied to the half step
psi, so it works with any optimizer, but optimizers that normalize the direction stay biased. For every symmetric W,
since (I + W)/2 is positive semidefinite (:class:`D2` uses W itself). One node: phi = psi, and this is the plain
optimizer.

Source: Yuan, Ying, Zhao and Sayed, "Exact Diffusion for Distributed Optimization and Learning", IEEE TSP 2019.

Notes:
    The correction C = X_k - psi_{k-1} has rows of its own, with C = 0 at first:

        phi = psi + C;   D = phi - W phi;   X <- phi - D/2;   C <- C - D/2

    The method is exact only while C sums to zero over the nodes. As a difference of two iterates, C would collect their
    rounding errors. D is `mix.disagreement(phi)`, which adds none once the nodes agree.
"""

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.strategy import Claims

CORRECTION = "exact_correction"
"""The name of the rows C in exact diffusion, D2 and EXTRA."""


def init_correction(nodes: Nodes, *, has_own_round: bool) -> None:
    """Sets C to zero. A subclass with its own `round` may follow the paper's form, so it also gets psi_{-1}."""
    nodes.rows(CORRECTION).zero_()
    if has_own_round:
        nodes.rows("psi")[:] = nodes.X


def diffuse(nodes: Nodes, mix: Mix, share: float) -> None:
    """One round with the weights I - share (I - W)."""
    X, C = nodes.X, nodes.rows(CORRECTION)
    nodes.descend()
    X += C
    move = mix.disagreement(X).mul_(share)
    X -= move
    C -= move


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
        init_correction(nodes, has_own_round=type(self).round is not ExactDiffusion.round)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        diffuse(nodes, mix, share=0.5)
