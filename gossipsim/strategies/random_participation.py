"""D-SGD in which each node takes part in a round with some probability, independently of the others.

    S       each node with probability q; at least one node
    x_i <- x_i - eta g_i(x_i)                       for i in S
    X   <- W_S X                                    w_ij for i, j in S; w_ii is adjusted so that rows sum to 1

If W is symmetric and doubly stochastic, so is W_S, and every exchange preserves the mean of the nodes. Nodes outside S
skip the local steps and draw no batch, but the steps of a run are counted for all nodes. An edge is used if both ends
are in S, on average a fraction q^2 of them. Biased under heterogeneous data, as D-SGD is, and X keeps moving towards
the optimum of the nodes in S. q = 1 is :class:`LocalThenGossip`. One node: always in S, the plain optimizer.

Source: Zhao and Sayed, "Asynchronous Adaptation and Learning over Networks", IEEE TSP 2015 (agents that turn on and off
at random); Rizk, Yuan and Sayed, "Asynchronous Diffusion Learning with Agent Subsampling and Local Updates", ICASSP
2024.
"""

from functools import partial

from gossipsim.mixing import Mix
from gossipsim.mixing.messages import row_bytes
from gossipsim.network import Mask, among, messages
from gossipsim.nodes import Nodes
from gossipsim.spec.ranges import Fraction
from gossipsim.spec.signature import checked
from gossipsim.strategies.strategy import Claims


def _count_messages(nodes: int, edges: float, probability: float) -> float:
    return probability**2 * edges


def _characteristic(w: float, a: float) -> tuple[float, ...]:
    return 1, -w * (1 - a)


@checked
class RandomParticipation:
    """`apply(G(X))`, then `X = W_S X`, both only for the participating nodes S.

    Args:
        probability: Probability q that a node takes part in a round.
    """

    def __init__(self, probability: Fraction = 0.5) -> None:
        self.probability = probability
        self.claims = Claims(
            exact=False,
            exact_lmo=False,
            needs=frozenset({"connected", "doubly_stochastic", "symmetric"}),
            messages=partial(_count_messages, probability=probability),
            random_traffic=probability < 1,
            incompressible=True,
            full_participation=probability == 1,
            characteristic=_characteristic if probability == 1 else None,
            closure=True,
            keeps_feasible=True,
        )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        pass

    def round(self, nodes: Nodes, mix: Mix) -> None:
        awake = self._draw_awake_nodes(nodes, mix)
        with nodes.only(awake):
            nodes.descend()
        W = among(mix.matrix, awake)
        sent = among(mix.network.matrix(mix.round), awake)
        nodes.X[:] = mix.by(W, nodes.X, messages=messages(sent))
        if mix.clock is not None:
            mix.clock.exchange_with_drops(W, sent, row_bytes(nodes.X) + mix.buffer_bytes, None)

    def _draw_awake_nodes(self, nodes: Nodes, mix: Mix) -> Mask:
        """Boolean mask (N,) of the online nodes that take part."""
        numbers, present = nodes.uniform("participation", mix.round), mix.present
        at_least = max(self.probability, float(numbers[present].min(initial=1.0)))
        awake: Mask = present & (numbers <= at_least)
        return awake
