"""One exchange, then a local step at the mixed point: combine-then-adapt (CTA).

    Z = W X
    X <- Z - eta G(Z)

The same iteration as adapt-then-combine, half a round later: X_ATC = W X_CTA. Fixed point and stability limit follow
from it. One node: the plain optimizer.

Source: Chen and Sayed, "Diffusion Adaptation Strategies for Distributed Optimization", IEEE TSP 2012.
"""

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.strategy import Claims


def _characteristic(w: float, a: float) -> tuple[float, ...]:
    return 1, -w * (1 - a)


class GossipThenLocal:
    """`X = W X; apply(G(X))`."""

    claims = Claims(
        exact=False,
        exact_lmo=False,
        characteristic=_characteristic,
        closure=True,
        keeps_feasible=True,
    )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        pass

    def round(self, nodes: Nodes, mix: Mix) -> None:
        mix.update(nodes.X)
        nodes.descend()
