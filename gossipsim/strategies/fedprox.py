"""FedProx: :class:`FedAvg` with a proximal term, which keeps the local steps close to the server's model x.

    x_i <- x_i - eta (g_i(x_i) + mu (x_i - x))      local_steps times, from x_i = x

The optimizer gets the gradient of f_i(x_i) + mu/2 ||x_i - x||^2. Recorded losses do not include that term. It is zero
in the first local step, so with one step per round, or with mu = 0, this is FedAvg. The term reduces the drift of the
clients, but does not remove the bias under heterogeneous data. All clients take the same number of steps or epochs;
the paper also lets slow clients stop early. One node: an inexact proximal point method.

Source: Li, Sahu, Zaheer, Sanjabi, Talwalkar and Smith, "Federated Optimization in Heterogeneous Networks", MLSys 2020,
algorithm 2.
"""

from dataclasses import replace
from typing import Literal

from gossipsim.mixing.robust import Statistic
from gossipsim.network import Collective
from gossipsim.nodes import Clients, Nodes
from gossipsim.spec.ranges import Fraction, NonNegative, NonNegativeInt, PositiveInt
from gossipsim.spec.signature import checked
from gossipsim.strategies.fedavg import ClientWeights, FedAvg
from gossipsim.strategies.local_steps import Steps


@checked
class FedProx(FedAvg):
    """`FedAvg` with `apply(G(X) + mu (X - x))` as its local step.

    Args:
        local_steps: Optimizer steps between two exchanges with the server, or a rule such as `GrowingSteps`.
        participation: Fraction of the nodes that take part in a round.
        client_weights: "equal" takes the plain mean of the nodes, "samples" weights each node by its number of samples.
        mu: Weight of the proximal term. The paper tunes it over 0.001, 0.01, 0.1 and 1.
        error_feedback: With `network.compression`, each node adds what compression has left out to its next message.
        rule: How the server combines the messages: "mean", or a robust statistic of `RobustGossip`.
        tolerated: Assumed number of Byzantine nodes per round, for "trimmed_mean", "krum" and `nnm`.
        nnm: Whether nearest-neighbor mixing precedes the rule.
        local_epochs: Passes of each node over its own shard per round, instead of `local_steps`. A step of the run is
            then a whole round.
        reset_optimizer: Start every round with the state of a new optimizer. By default each node keeps its momentum.
        collective: The all-reduce that replaces the server in traffic and simulated time, as in `AllReduce`. torchrun
            has the cost of "direct".
    """

    def __init__(
        self,
        local_steps: Steps = 1,
        participation: Fraction = 1.0,
        client_weights: ClientWeights = "equal",
        *,
        mu: NonNegative = 0.01,
        error_feedback: bool = False,
        rule: Statistic | Literal["mean"] = "mean",
        tolerated: NonNegativeInt = 1,
        nnm: bool = False,
        local_epochs: PositiveInt | None = None,
        reset_optimizer: bool = False,
        collective: Collective | None = None,
    ) -> None:
        super().__init__(
            local_steps,
            participation,
            client_weights,
            error_feedback=error_feedback,
            rule=rule,
            tolerated=tolerated,
            nnm=nnm,
            local_epochs=local_epochs,
            reset_optimizer=reset_optimizer,
            collective=collective,
        )
        self.mu = mu
        if self.has_proximal_term:  # a closure would give the gradient without it
            self.claims = replace(self.claims, characteristic=None, closure=False)

    @property
    def has_proximal_term(self) -> bool:
        """Whether any step differs from that of FedAvg."""
        return self.mu > 0 and (self.local_steps != 1 or self.local_epochs is not None)

    def _take_local_step(self, nodes: Nodes, clients: Clients) -> None:
        if not self.has_proximal_term:
            nodes.descend()
            return
        G = clients.grad()
        rows = nodes.X.index_select(0, clients.index)
        clients.apply(rows.sub_(nodes.server("x")).mul_(self.mu).add_(G))
