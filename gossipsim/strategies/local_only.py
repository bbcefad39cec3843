"""The baseline without communication: every node trains alone on its own data. Ignores topology and weights.

    X <- X - eta G(X)

Node i approaches a minimizer of f_i, not of the mean objective. No node has the averaged model, so tables show the
nodes' own models. A round is one step, and sends nothing. With `merge`, the run ends with one-shot averaging. One node:
the plain optimizer.
"""

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.strategy import Claims


def _characteristic(w: float, a: float) -> tuple[float, ...]:
    return 1, -(1 - a)


class LocalOnly:
    """`apply(G(X))`, without any exchange."""

    claims = Claims(
        exact=False,
        needs=frozenset(),
        sends=0,
        over="none",
        characteristic=_characteristic,
        closure=True,
        keeps_feasible=True,
    )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        pass

    def round(self, nodes: Nodes, mix: Mix) -> None:
        nodes.descend()
