"""DiLoCo: many local steps per round, whose average update is the gradient of an outer optimizer.

    x_i <- x, then local_steps of the node's own optimizer, whose state persists
    D   <- x - 1/N sum_i x_i                               the outer gradient
    m   <- outer_momentum m + D
    x   <- x - outer_lr (D + outer_momentum m)             Nesterov; without it x - outer_lr m

The server keeps x and m, and exchanges one row up and one row down with each node per round. (In the paper every node
keeps a copy of them, at the same traffic.) With outer_lr = 1 and no outer momentum this is :class:`FedAvg`, whose fixed
point it always has. The mean is over the online nodes, and may weight them by their samples as in FedAvg. With
`network.compression` each node sends Q(x_i - x), and the server answers uncompressed.

With `over="graph"` there is no server. Each node keeps its own x_i and m_i, and averages with its neighbors:

    D_i <- x_i - (W Y)_i,    Y = the rows after the local steps

Each edge carries one row per round. On the complete graph both forms agree. On others the nodes do not reach consensus,
as in D-SGD, even with one local step. Without Nesterov and with random pairs
(:class:`gossipsim.network.RandomMatching`) this is NoLoCo, whose outer step also moves each node towards the mean of
its pair.

`outer_optimizer` replaces momentum SGD by any other optimizer of torch with gradient D. The server, or each node, keeps
its state. With Muon as the optimizer of the nodes, DiLoCo is MuLoCo. With Adam outside and SGD inside it is FedAdam
(Reddi et al., "Adaptive Federated Optimization", ICLR 2021), with the bias correction of torch's Adam. Buffers are
averaged as in FedAvg.

SlowMo and BMUF are `DiLoCo(outer_lr=1, nesterov=False)` at a constant learning rate.

One node: the plain optimizer with the outer step after every `local_steps`-th of its own, a Lookahead with momentum.

Source: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", arXiv 2311.08105,
algorithm 1, where local_steps = 500, AdamW inside, outer_lr = 0.7 and outer_momentum = 0.9. Therien et al., "MuLoCo:
Muon is a practical inner optimizer for DiLoCo", arXiv 2505.23725. Kolehmainen et al.,
"NoLoCo: No-all-reduce Low Communication Training Method for Large Models", arXiv 2506.10911, with the outer step of
their code, github.com/gensyn-ai/noloco.

Notes:
    For equal curvature h and s = 1 - (1 - eta h)^local_steps, it is stable iff

        outer_lr s < 2 (1 + outer_momentum)/(1 + 2 outer_momentum)      with Nesterov
        outer_lr s < 2 (1 + outer_momentum)                             without

    On a graph, s is 1 - w (1 - eta h)^local_steps for each eigenvalue w of W.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Literal

from gossipsim.mixing import Mix
from gossipsim.network import Collective
from gossipsim.nodes import Nodes
from gossipsim.spec.ranges import Fraction, Momentum, Positive, PositiveInt, Probability
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.strategies.fedavg import (
    ClientWeights,
    count_clients,
    get_client_weights,
    init_server,
    sample_clients,
    train_clients,
)
from gossipsim.strategies.local_steps import Steps, choose_local_steps, steps_of, train_locally
from gossipsim.strategies.outer import LR, MOMENTUM, NESTEROV, OptimizerLike, build_outer_optimizer
from gossipsim.strategies.strategy import Claims

Over = Literal["server", "graph"]


def check_over(over: Over, client_weights: ClientWeights) -> None:
    """Raises ValueError for nodes weighted by samples over a graph."""
    if over == "graph" and client_weights != "equal":
        raise ValueError('client_weights must be "equal" over a graph, whose W defines the weights of the neighbors')


def _count_messages(nodes: int, edges: float, participation: float) -> float:
    return 2 * count_clients(nodes, participation)


def _characteristic_at_server(
    w: float, a: float, polynomial: Callable[[float, float], Sequence[float]]
) -> Sequence[float]:
    return polynomial(a, 1.0)


def _characteristic_on_graph(
    w: float, a: float, polynomial: Callable[[float, float], Sequence[float]]
) -> Sequence[float]:
    return polynomial(a, w)


@keeps_arguments
@checked
class DiLoCo:
    """`x` to all, `apply(G(X))` `local_steps` times, then a step of the outer optimizer with `x - mean(X)`.

    Args:
        local_steps: Optimizer steps between two exchanges with the server, or a rule such as `GrowingSteps`.
        outer_lr: Learning rate of the outer optimizer. 1 without momentum takes the mean of the nodes.
        outer_momentum: Momentum of the outer optimizer.
        nesterov: Use Nesterov momentum in the outer optimizer, as torch.optim.SGD does.
        client_weights: "equal" takes the plain mean of the nodes, "samples" weights each node by its number of samples.
        over: "server" averages all nodes, "graph" averages with the neighbors.
        outer_optimizer: Replaces SGD with the three parameters above. Any optimizer that needs no closure: a class, a
            partial, a function of the parameters or of the model, a name, or
            ``{"class": "torch.optim.AdamW", "params": {"lr": 0.001}}``.
        error_feedback: With `network.compression` and a server, each node adds what compression has left out to its
            next message.
        participation: With a server, the fraction of the nodes that take part in a round, as in `FedAvg`.
        local_epochs: Passes of each node over its own shard per round, instead of `local_steps`. A step of the run is
            then a whole round.
        reset_optimizer: Start every round with the state of a new optimizer. By default each node keeps its momentum.
        collective: The all-reduce that replaces the server in traffic and simulated time, as in `AllReduce`. torchrun
            has the cost of "direct".
        error_decay: With `error_feedback`, the factor beta of a node's error e, as in MuLoCo. A node with the update D
            sends Q(c) for c = beta e + D, and keeps e = c - Q(c).
    """

    def __init__(
        self,
        local_steps: Steps = 50,
        outer_lr: Positive = LR,
        outer_momentum: Momentum = MOMENTUM,
        *,
        nesterov: bool = NESTEROV,
        client_weights: ClientWeights = "equal",
        over: Over = "server",
        outer_optimizer: OptimizerLike | None = None,
        error_feedback: bool = False,
        participation: Fraction = 1.0,
        local_epochs: PositiveInt | None = None,
        reset_optimizer: bool = False,
        collective: Collective | None = None,
        error_decay: Probability = 1.0,
    ) -> None:
        check_over(over, client_weights)
        if error_feedback and over == "graph":
            raise ValueError('error_feedback needs over="server"; over a graph, CHOCO has error feedback')
        if error_decay != 1 and not error_feedback:
            raise ValueError("error_decay needs error_feedback=True")
        if participation < 1 and over == "graph":
            raise ValueError('participation needs over="server"; over a graph, see RandomParticipation')
        self.error_feedback = error_feedback
        self.error_decay = error_decay
        self.local_epochs = local_epochs
        self.reset_optimizer = reset_optimizer
        self.collective = collective
        self.participation = participation
        local_steps = choose_local_steps(local_steps, 50, local_epochs)
        self.local_steps, self.client_weights, self.over = local_steps, client_weights, over
        self._outer = build_outer_optimizer(local_steps, outer_lr, outer_momentum, nesterov, outer_optimizer)
        self.claims = self._build_claims(
            getattr(self._outer, "characteristic", None) if isinstance(local_steps, int) else None
        )
        if participation < 1 or local_epochs is not None:
            self.claims = replace(self.claims, exact=False, characteristic=None, full_participation=False)
        if participation < 1:
            self.claims = replace(self.claims, messages=partial(_count_messages, participation=participation))
        self.claims = self.claims.with_collective(collective)

    def _build_claims(self, polynomial: Callable[[float, float], Sequence[float]] | None) -> Claims:
        """Claims; `polynomial` is the characteristic polynomial of momentum SGD, (a, w) -> coefficients."""
        if self.over == "graph":
            return Claims(
                exact=False,
                exact_lmo=False,
                outer=self._outer,
                characteristic=None if polynomial is None else partial(_characteristic_on_graph, polynomial=polynomial),
                closure=True,
                keeps_feasible=self._outer.interpolates,
            )
        by_samples = self.client_weights == "samples"
        unknown = self.local_steps == 1 and (by_samples or polynomial is None)
        return Claims(
            exact=None if unknown else self.local_steps == 1,
            exact_lmo=False,
            needs=frozenset(),
            by_samples=by_samples,
            over="server",
            outer=self._outer,
            characteristic=None if polynomial is None else partial(_characteristic_at_server, polynomial=polynomial),
            closure=True,
            compresses_uplink=True,
            keeps_feasible=self._outer.interpolates,
        )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        self._outer.begin(nodes, server=self.over == "server")
        if self.over == "server":
            init_server(nodes)
            self._weights = get_client_weights(nodes, self.client_weights)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        if self.over == "graph":
            self._round_on_graph(nodes, mix)
            return
        x = nodes.server("x")
        participants = mix.present if self.participation == 1 else sample_clients(nodes, mix, self.participation)
        mean = train_clients(
            nodes,
            mix,
            self.local_steps,
            participants,
            self._weights,
            error_feedback=self.error_feedback,
            error_decay=self.error_decay,
            local_epochs=self.local_epochs,
            reset_optimizer=self.reset_optimizer,
        )
        if participants.any():
            self._outer.step(nodes, x, mean)
        mix.set_rows(nodes.X, x)

    def _round_on_graph(self, nodes: Nodes, mix: Mix) -> None:
        x = nodes.X.clone()
        steps = steps_of(self.local_steps, mix.round)
        train_locally(nodes, nodes.descend, steps, self.local_epochs, reset_optimizer=self.reset_optimizer)
        mix.update(nodes.X)
        self._outer.step(nodes, x, nodes.X)
        nodes.X[:] = x
