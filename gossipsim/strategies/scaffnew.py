"""Scaffnew (ProxSkip): local steps with a control variate h against drift, and exchanges at random times.

    X^ = X - eta (G(X) - h)                                     every step
    X  = X^ + (W X^ - X^)/2,  h <- h + p/eta (X - X^)           with probability p; otherwise X = X^

All nodes share one coin. With a server, X is the mean of X^ instead of (I + W)/2 X^. A round lasts until a coin flip
triggers an exchange, 1/p steps on average, and sends one row per edge, or one up and one down. h starts at zero and
always sums to zero. eta is each optimizer's learning rate at the exchange.

Exact under heterogeneity for optimizers that are linear in the gradient; for those that normalize the direction it is
unknown. p = 1 on a graph is :class:`ExactDiffusion`. One node: h stays 0, and this is the plain optimizer.

Source: Mishchenko, Malinovsky, Stich and Richtarik, "ProxSkip: Yes! Local Gradient Steps Provably Lead to Communication
Acceleration! Finally!", ICML 2022: Scaffnew, and its decentralized form.

Notes:
    With B = (I - W)/2, or I - J over a server, eta <= 2/(L + mu), and b the smallest eigenvalue of B above zero,

        E[ |X - X*|^2 + (eta/p)^2 |h - h*|^2_{B^+} ]   shrinks per step by   1 - min(1 - (1 - eta mu)^2, p^2 b)

    which requires 0 <= B <= I: the paper mixes with (1 - eta tau/p) I + (eta tau/p) W; eta tau/p = 1/2 is right for
    every symmetric doubly stochastic W (W itself only for lambda_min >= 0). So p can be as small as p^2 ~ eta mu/b
    without slowing convergence.

    On a graph, X - X^ is `-mix.disagreement(X^)/2`, so h collects no rounding errors once the nodes agree.
"""

from typing import Literal

from gossipsim.mixing import Mix
from gossipsim.network import Collective
from gossipsim.nodes import Nodes
from gossipsim.nodes.server_buffers import average_buffers, init_buffers
from gossipsim.spec.ranges import Fraction
from gossipsim.spec.signature import checked
from gossipsim.strategies.rates import divide_by_rates, read_rates
from gossipsim.strategies.strategy import Claims
from gossipsim.utils.streams import draws

_COINS = 1000
"""Steps whose coin flips are computed before a run. Later ones are estimated by their mean."""

Over = Literal["graph", "server"]


@checked
class Scaffnew:
    """`apply(G(X) - h)` until a coin flip triggers an exchange, then `X = (X + W X)/2`; `h += p/eta` times the change.

    Args:
        probability: Probability p of an exchange after each step.
        over: "graph" averages with the neighbors, "server" averages all nodes.
        collective: The all-reduce that replaces the server in traffic and simulated time, as in `AllReduce`. torchrun
            has the cost of "direct".
    """

    plain_steps = True  # its correction assumes that a step is lr times the gradient
    _default_lr = 0.5  # steps as long as those of the default optimizer with its momentum: 0.05 / (1 - 0.9)

    def __init__(
        self, probability: Fraction = 0.1, over: Over = "graph", *, collective: Collective | None = None
    ) -> None:
        self.probability, self.over = probability, over
        on_graph = frozenset({"connected", "doubly_stochastic", "symmetric"})
        self.collective = collective
        self.claims = Claims(
            exact=True,
            exact_lmo=None,
            needs=on_graph if over == "graph" else frozenset(),
            over=over,
            keeps_feasible=True,
        ).with_collective(collective)

    def rounds_within(self, steps: int, seed: int) -> int:
        """Number of exchanges in a run of `steps` steps."""
        looked_at = min(steps, _COINS)
        fallen = sum(self._is_exchange_step(seed, step) for step in range(1, looked_at + 1))
        return fallen + round(self.probability * (steps - looked_at))

    def _is_exchange_step(self, seed: int, step: int) -> bool:
        """Whether an exchange follows a step."""
        return bool(draws(seed, "scaffnew", step).random() < self.probability)

    def init(self, nodes: Nodes, mix: Mix) -> None:
        if self.over == "server":
            init_buffers(nodes)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        h = nodes.rows("h")
        while nodes.limit_steps(1):  # the run ends with an exchange, whatever the coin says
            nodes.apply(nodes.grad() - h)
            if self._is_exchange_step(mix.seed, nodes.step):
                break
        if self.over == "server":
            before = nodes.X.clone()
            nodes.X[:] = mix.through_server(before, mix.present, extra_bytes=nodes.buffer_bytes)
            average_buffers(nodes, mix, mix.present, None)
            change = nodes.X - before
        else:
            change = 0 - mix.disagreement(nodes.X).div_(2)  # a plain minus would give -0.0 for one node
            nodes.X += change
        h += divide_by_rates(change.mul_(self.probability), read_rates(nodes))
