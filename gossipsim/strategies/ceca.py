"""DSGD-CECA: D-SGD over exact averaging with one peer per round, for any number of nodes.

    X <- X - eta G(Z),   Y <- Y - eta G(Z)      Z is the row that the round sends
    digit 1:   send X     Y <- (m Y + (m + 1) P X) / (2m + 1)       X <- (X + P X) / 2
    digit 0:   send Y     X <- ((m + 1) X + m P Y) / (2m + 1)       Y <- (Y + P Y) / 2

P fetches the row of the peer on the graphs of :class:`gossipsim.network.CECA`, which define the digits and m. X is the
average of the last m + 1 nodes, Y the same without the node itself; after ceil(log2 n) rounds X is the
mean of all nodes, and a new period begins without Y. One row is sent per round. Biased under
heterogeneous data as D-SGD is. One node: the plain optimizer.

Source: Ding, Jin, Ying, Yuan & Yin, "DSGD-CECA: Decentralized SGD with Communication-Optimal Exact Consensus
Algorithm", ICML 2023.
"""

import numpy as np

from gossipsim import network
from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies.strategy import Claims
from gossipsim.utils.spelling import spell_entry


class CECA:
    """`Z = X or Y; move both rows by the step at Z; exchange Z with the peer`."""

    claims = Claims(
        exact=False,
        exact_lmo=False,
        needs=frozenset({"connected", "doubly_stochastic", "reliable"}),
        closure=True,
        keeps_feasible=False,
    )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        self.check_network(mix.network)

    def check_network(self, graphs: network.Network) -> None:
        """Raises ValueError for any other topology or weights than those of the method."""
        if graphs.nodes == 1:
            return
        if not isinstance(graphs.topology, network.CECA):
            raise ValueError(
                f"CECA needs its own topology, not {graphs.name}; "
                f"write {spell_entry('network.topology', 'gossipsim.network.CECA')}"
            )
        if not (np.unique(graphs.matrix(0).data) == 0.5).all():
            raise ValueError("CECA needs weights of 1/2; use gossipsim.network.MetropolisHastings")

    def round(self, nodes: Nodes, mix: Mix) -> None:
        if mix.nodes == 1:
            nodes.descend()
            mix.update(nodes.X)
            return
        topology = mix.network.topology
        m, digit = topology.heard[mix.round % topology.period], topology.digits[mix.round % topology.period]
        X, Y = nodes.X, nodes.rows("Y")
        before = X.clone()
        if digit:
            nodes.descend()
            Y += X - before
        else:
            X[:] = Y  # the optimizer steps at the nodes' own rows
            nodes.descend()
            before += X - Y
            Y[:] = X
            X[:] = before
        sent = X if digit else Y
        mixed = mix(sent)
        from_peer = 2 * mixed - sent
        if digit:
            Y[:] = (m * Y + (m + 1) * from_peer) / (2 * m + 1)
        else:
            X[:] = ((m + 1) * X + m * from_peer) / (2 * m + 1)
        sent[:] = mixed
