"""Federated averaging: a server sends its model to some nodes, which take local steps, and averages their models.

    x_i <- x                     for i in S, round(participation N) nodes drawn without replacement, at least one
    x_i <- x_i - eta g_i(x_i)    local_steps times
    x   <- 1/|S| sum_{i in S} x_i                  or, by samples, sum_{i in S} n_i x_i / sum_{i in S} n_i

Nodes outside S count as holding the server's model, but receive it only when they take part. Each node of S receives
one row and sends one row per round. Nodes outside S skip the local steps and draw no batch, but the steps of a run are
counted for all N nodes. S is drawn from the nodes that are online. The first x is the mean of the initial models.
Buffers that training changes, such as the statistics of BatchNorm, travel with the model and are averaged over S.

With `network.compression` each node sends Q(x_i - x), as in FedPAQ, and the server answers uncompressed.

Byzantine nodes forge their model x_i or their update x_i - x, as `byzantine.on` says. With `rule` or `nnm`, the server
takes a robust statistic of the messages instead of their mean, as a node of :class:`RobustGossip` does.

With everyone, :class:`LocalThenGossip` on the complete graph: biased under heterogeneous data unless local_steps = 1.
With partial participation x keeps moving, since the mean depends on S. One node: the plain optimizer.

Source: McMahan, Moore, Ramage, Hampson and Aguera y Arcas, "Communication-Efficient Learning of Deep Networks from
Decentralized Data", AISTATS 2017, algorithm 1.

Notes:
    The paper weights clients by their n_i samples, so x approaches the optimum over all samples. By default all nodes
    have equal weight, as in the reported objective f, the mean over the nodes.

    Most papers run local epochs with a new optimizer in every round. That is `FedAvg(local_epochs=E,
    reset_optimizer=True, client_weights="samples")`. By default all nodes take the same number of steps, and keep the
    state of their optimizers.
"""

from collections.abc import Callable
from functools import partial
from typing import Literal

import numpy as np
import torch

from gossipsim.mixing import Mix, Weights
from gossipsim.mixing.robust import RobustRule, Statistic, Tolerance
from gossipsim.network import Collective, Mask
from gossipsim.nodes import Clients, Nodes
from gossipsim.nodes.server_buffers import average_buffers, init_buffers, send_buffers
from gossipsim.nodes.wrappers import select_clients
from gossipsim.spec.ranges import Fraction, NonNegativeInt, PositiveInt
from gossipsim.spec.signature import checked
from gossipsim.strategies.local_steps import Steps, choose_local_steps, steps_of, train_locally
from gossipsim.strategies.strategy import Claims
from gossipsim.strategies.uplink import compress_uplink
from gossipsim.utils.spelling import spell_value

ClientWeights = Literal["equal", "samples"]


def get_client_weights(nodes: Nodes, client_weights: ClientWeights) -> Weights | None:
    """Weights of the nodes (N,); None: equal."""
    return nodes.samples() if client_weights == "samples" else None


def count_clients(nodes: int, participation: float) -> int:
    """Number of nodes that take part in a round."""
    return min(nodes, max(1, round(participation * nodes)))


def sample_clients(nodes: Nodes, mix: Mix, participation: float) -> Mask:
    """Boolean mask (N,) of the nodes that take part in this round: those with the smallest random numbers."""
    present = mix.present
    order = np.argsort(np.where(present, nodes.uniform("participation", mix.round), np.inf))
    participants = np.zeros_like(present)
    participants[order[: count_clients(int(present.sum()), participation)]] = True
    return participants


def init_server(nodes: Nodes) -> None:
    """Sets the first model of the server to the mean of the nodes."""
    nodes.server("x")[:] = nodes.mean(nodes.X)
    init_buffers(nodes)


def train_clients(
    nodes: Nodes,
    mix: Mix,
    local_steps: Steps,
    participants: Mask,
    weights: Weights | None = None,
    *,
    error_feedback: bool = False,
    error_decay: float = 1.0,
    rule: RobustRule | None = None,
    local_epochs: int | None = None,
    reset_optimizer: bool = False,
    step: Callable[[Clients], None] | None = None,
) -> torch.Tensor:
    """Local steps of the chosen nodes from the server's model; returns the mean (d,) of their models, or the rule's.

    The server takes the mean of their buffers. `step` replaces `nodes.descend`.
    """
    extra_bytes = nodes.buffer_bytes
    x = mix.from_server(nodes.server("x"), participants, extra_bytes=extra_bytes)
    mix.set_rows(nodes.X, x)
    with select_clients(nodes, participants) as clients:
        send_buffers(nodes)
        steps = steps_of(local_steps, mix.round)
        take_step = nodes.descend if step is None else partial(step, clients)
        train_locally(nodes, take_step, steps, local_epochs, reset_optimizer=reset_optimizer)
    average_buffers(nodes, mix, participants, weights)
    combine = mix.combine_at_server(torch.zeros_like(x) if mix.compresses else x, rule, model=x)
    if not mix.compresses:
        return mix.to_server(nodes.X, participants, weights, combine, extra_bytes=extra_bytes)
    updates = compress_uplink(
        nodes, mix, nodes.X - x, participants, error_feedback=error_feedback, error_decay=error_decay
    )
    return x + mix.to_server(updates, participants, weights, combine, extra_bytes=extra_bytes)


def _count_messages(nodes: int, edges: float, participation: float) -> float:
    return 2 * count_clients(nodes, participation)


def _characteristic(w: float, a: float, local_steps: int) -> tuple[float, ...]:
    return 1, -((1 - a) ** local_steps)


@checked
class FedAvg:
    """`x` to some nodes, `apply(G(X))` `local_steps` times there, `x` = their mean.

    Args:
        local_steps: Optimizer steps between two exchanges with the server, or a rule such as `GrowingSteps`.
        participation: Fraction of the nodes that take part in a round.
        client_weights: "equal" takes the plain mean of the nodes, "samples" weights each node by its number of samples.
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
        error_feedback: bool = False,
        rule: Statistic | Literal["mean"] = "mean",
        tolerated: NonNegativeInt = 1,
        nnm: bool = False,
        local_epochs: PositiveInt | None = None,
        reset_optimizer: bool = False,
        collective: Collective | None = None,
    ) -> None:
        self.error_feedback = error_feedback
        self.local_epochs = local_epochs
        self.reset_optimizer = reset_optimizer
        self.collective = collective
        local_steps = choose_local_steps(local_steps, 1, local_epochs)
        self.rule, self.tolerated, self.nnm = rule, tolerated, nnm
        is_robust = rule != "mean" or nnm
        if is_robust and client_weights != "equal":
            raise ValueError(f'client_weights must be "equal" with a robust rule or nnm, got "{client_weights}"')
        if is_robust and collective is not None:
            raise ValueError(
                f"collective must be {spell_value(None)} with a robust rule or nnm, which need all rows at a server"
            )
        if not is_robust and tolerated != 1:
            raise ValueError('tolerated has no effect with the rule "mean"; choose a robust rule, or set nnm')
        self.local_steps, self.participation, self.client_weights = local_steps, participation, client_weights
        all_take_every_step = participation == 1 and local_epochs is None
        exact = local_steps == 1 and all_take_every_step and not is_robust
        by_samples = client_weights == "samples"
        self.claims = Claims(
            exact=None if exact and by_samples else exact,
            exact_lmo=False,
            needs=frozenset(),
            by_samples=by_samples,
            over="server",
            messages=partial(_count_messages, participation=participation),
            characteristic=partial(_characteristic, local_steps=local_steps)
            if all_take_every_step and isinstance(local_steps, int) and not is_robust
            else None,
            full_participation=all_take_every_step,
            closure=True,
            compresses_uplink=True,
            keeps_feasible=not is_robust,
            attackable_uplink=type(self).round is FedAvg.round,  # another round may bypass the attack
        ).with_collective(collective)

    @property
    def attack_tolerance(self) -> Tolerance | None:
        """The attackers that the server withstands; None for the plain mean."""
        return None if (rule := self._make_rule()) is None else rule.tolerance

    def _make_rule(self) -> RobustRule | None:
        return RobustRule(self.rule, self.tolerated, self.nnm) if self.rule != "mean" or self.nnm else None

    def init(self, nodes: Nodes, mix: Mix) -> None:
        init_server(nodes)
        if self.participation < 1:
            mix.serve_participants_only(nodes.X, nodes.server("x"))
        self._weights = get_client_weights(nodes, self.client_weights)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        x, participants = nodes.server("x"), sample_clients(nodes, mix, self.participation)
        mean = train_clients(
            nodes,
            mix,
            self.local_steps,
            participants,
            self._weights,
            error_feedback=self.error_feedback,
            rule=self._make_rule(),
            local_epochs=self.local_epochs,
            reset_optimizer=self.reset_optimizer,
            step=partial(self._take_local_step, nodes),
        )
        if participants.any():
            x[:] = mean
        mix.set_rows(nodes.X, x)

    def _take_local_step(self, nodes: Nodes, clients: Clients) -> None:
        nodes.descend()
