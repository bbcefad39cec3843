"""SCAFFOLD: federated averaging with control variates that correct the drift of the local steps.

    y_i <- x;  y_i <- y_i - eta (g_i(y_i) - c_i + c)           local_steps times, for i in S
    D_i  = mean over these steps of g_i(y_i) - c_i + c          = (x - y_i) / (local_steps eta) for SGD
    c_i <- c_i - c + D_i                                        option II: the mean gradient on the way
    x   <- x - server_lr (x - mean_S y_i)
    c   <- (1 - |S|/N) c + |S|/N mean_S D_i                     so that c stays the mean of all N c_i

c_i and c start at zero. For SGD without momentum and weight decay, this D_i is that of the paper. For other optimizers,
which get the corrected direction, it is still a mean of gradients. Exact under heterogeneity, even with partial
participation and for optimizers that normalize the direction, since it tends to the mean gradient. With local_steps =
1, all nodes and server_lr = 1, the mean takes the steps of :class:`AllReduce`.
Each node of S receives x and c and sends y_i and D_i per round.

With `client_weights="samples"` all means are weighted by the n_i samples, and |S|/N is the fraction of the samples in
S. The method is then exact for the mean over all samples.

With `network.compression` a node sends Q(y_i - x) and Q(D_i - c), and adds the latter to c_i, so c stays their mean.
That corrects its own errors if Q is a contraction. `error_feedback` applies to the first message.

S, the nodes outside it and buffers are as in :class:`FedAvg`. One node: c_i = c, and this is the plain optimizer
(followed by an outer step if server_lr is not 1).

Source: Karimireddy, Kale, Mohri, Reddi, Stich and Suresh, "SCAFFOLD: Stochastic Controlled Averaging for Federated
Learning", ICML 2020, algorithm 1.
"""

from collections.abc import Sequence
from functools import partial

import torch

from gossipsim.mixing import Mix
from gossipsim.network import Collective
from gossipsim.nodes import Clients, Nodes
from gossipsim.nodes.server_buffers import average_buffers, send_buffers
from gossipsim.nodes.wrappers import select_clients
from gossipsim.spec.ranges import Fraction, Positive, PositiveInt
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.strategies.fedavg import ClientWeights, count_clients, get_client_weights, init_server, sample_clients
from gossipsim.strategies.local_steps import Steps, choose_local_steps, steps_of, train_locally
from gossipsim.strategies.outer import OuterSGD
from gossipsim.strategies.strategy import Claims
from gossipsim.strategies.uplink import compress_uplink


def take_corrected_steps(
    nodes: Nodes,
    steps: int,
    correction: torch.Tensor,
    epochs: int | None = None,
    *,
    reset_optimizer: bool = False,
    clients: Clients | None = None,
) -> torch.Tensor:
    """`apply(G(X) + correction)` `steps` times, or for some epochs; returns the mean of these directions.

    The correction and the result have a row for each hosted node, or for each of the `clients`.
    """
    stepping = nodes if clients is None else clients
    rows = slice(None) if clients is None else clients.index
    total = torch.zeros_like(correction)

    def step() -> None:
        direction = stepping.grad() + correction
        stepping.apply(direction)
        total.add_(direction if epochs is None else direction * nodes.hosting(nodes.acting)[rows])

    counts = train_locally(nodes, step, steps, epochs, reset_optimizer=reset_optimizer)
    return total / (counts if isinstance(counts, int) else counts[rows].clamp(min=1))


def _count_messages(nodes: int, edges: float, participation: float) -> float:
    return 2 * count_clients(nodes, participation)


@keeps_arguments
@checked
class SCAFFOLD:
    """`apply(G(X) - c_i + c)` `local_steps` times, then means of the rows and of these directions.

    Args:
        local_steps: Optimizer steps between two exchanges with the server, or a rule such as `GrowingSteps`.
        server_lr: Step size of the server. 1 takes the mean of the nodes.
        participation: Fraction of the nodes that take part in a round.
        client_weights: "equal" takes plain means of the nodes, "samples" weights each node by its number of samples.
        error_feedback: With `network.compression`, each node adds what compression has left out to its next message.
        local_epochs: Passes of each node over its own shard per round, instead of `local_steps`. A step of the run is
            then a whole round.
        reset_optimizer: Start every round with the state of a new optimizer. By default each node keeps its momentum.
        collective: The all-reduce that replaces the server in traffic and simulated time, as in `AllReduce`. torchrun
            has the cost of "direct".
    """

    def __init__(
        self,
        local_steps: Steps = 10,
        server_lr: Positive = 1.0,
        participation: Fraction = 1.0,
        client_weights: ClientWeights = "equal",
        *,
        error_feedback: bool = False,
        local_epochs: PositiveInt | None = None,
        reset_optimizer: bool = False,
        collective: Collective | None = None,
    ) -> None:
        self.error_feedback = error_feedback
        self.local_epochs = local_epochs
        self.reset_optimizer = reset_optimizer
        self.collective = collective
        local_steps = choose_local_steps(local_steps, 10, local_epochs)
        self.local_steps, self.participation, self.client_weights = local_steps, participation, client_weights
        by_samples = client_weights == "samples"
        all_take_every_step = participation == 1 and local_epochs is None
        known = all_take_every_step and isinstance(local_steps, int)
        self._outer = OuterSGD(local_steps, server_lr)

        def characteristic(w: float, a: float) -> Sequence[float]:
            return self._outer.characteristic(a)

        self.claims = Claims(
            exact=None if by_samples else True,
            exact_lmo=None if by_samples else True,
            needs=frozenset(),
            by_samples=by_samples,
            sends=2,
            over="server",
            messages=partial(_count_messages, participation=participation),
            outer=self._outer,
            full_participation=all_take_every_step,
            characteristic=characteristic if known else None,
            compresses_uplink=True,
            keeps_feasible=self._outer.interpolates,
        ).with_collective(collective)

    def init(self, nodes: Nodes, mix: Mix) -> None:
        init_server(nodes)
        if self.participation < 1:
            mix.serve_participants_only(nodes.X, nodes.server("x"), nodes.server("c"))
        self._weights = get_client_weights(nodes, self.client_weights)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        x, c, c_i = nodes.server("x"), nodes.server("c"), nodes.rows("c_i")
        participants = sample_clients(nodes, mix, self.participation)
        x[:], c[:] = mix.from_server(torch.cat([x, c]), participants, extra_bytes=nodes.buffer_bytes).chunk(2)
        mix.set_rows(nodes.X, x)
        with select_clients(nodes, participants) as clients:
            send_buffers(nodes)
            k = clients.index
            steps = steps_of(self.local_steps, mix.round)
            D = take_corrected_steps(
                nodes, steps, c - c_i[k], self.local_epochs, reset_optimizer=self.reset_optimizer, clients=clients
            )
        average_buffers(nodes, mix, participants, self._weights)
        upload = partial(mix.to_server, taking_part=participants, weights=self._weights, extra_bytes=nodes.buffer_bytes)
        if mix.compresses:
            updates = compress_uplink(nodes, mix, nodes.X - x, participants, error_feedback=self.error_feedback)
            differences = torch.zeros_like(c_i).index_copy_(0, k, D - c)
            changes = compress_uplink(nodes, mix, differences, participants, error_feedback=False)
            c_i[k] += changes.rows[k]
            means = torch.cat([x, c]) + upload(updates.join(changes))
        else:
            c_i[k] = (c_i[k] - c) + D
            means = upload(torch.cat([nodes.X[k], D], dim=1))
        mean, mean_D = means.chunk(2)
        if participants.any():
            share = float(
                participants.mean()
                if self._weights is None
                else self._weights[participants].sum() / self._weights.sum()
            )
            c[:] = (1 - share) * c + share * mean_D  # in this order exactly c_i for one node
            self._outer.update(x, mean, torch.zeros_like(x))
        mix.set_rows(nodes.X, x)
