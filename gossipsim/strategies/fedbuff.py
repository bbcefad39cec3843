"""FedBuff, an asynchronous server: it updates its model whenever a few results have arrived, and waits for no client.

The server holds x and its version v. A client takes local steps from the model that it has received, and uploads D,
that model minus its own. In the order of arrival, with the delay t = v minus the version that the client received:

    S <- S + (1 + t)^(-staleness) D                   unless t > max_delay
    x <- x - outer_lr S / buffer,  v <- v + 1         after `buffer` such results; S starts again at zero

The server then sends x to the same client, or with a smaller `concurrency` to a random idle one. The order of events is
simulated, even under torchrun: it follows the links, and is random without them.

A round ends with an update of x. `steps`, `eval_every` and schedules count these updates. A client uses the learning
rate and the momentum of the version that it has received, and keeps the state of its optimizer. Each evaluation records
`delay_mean` and `delay_max` of the results in the updates since the previous one.

`buffer=1, staleness=0` is asynchronous SGD, and an `outer_optimizer` with Nesterov momentum gives asynchronous DiLoCo.
Biased: if the clients' data differ, x leans toward the fast ones. One node: the plain optimizer, up to rounding.

Source: Nguyen, Malik, Zhan, Yousefpour, Rabbat, Malek and Huba, "Federated Learning with Buffered Asynchronous
Aggregation", AISTATS 2022, algorithms 1 and 2, with the weights of its section 5.

Notes:
    Only results that have arrived count as work, including dropped ones. In records, all clients count as holding the
    server's model. The first x is the mean of the initial models.

    With `network.compression` a client sends Q(D), and the server answers uncompressed. Buffers such as the statistics
    of BatchNorm travel with the model, and an update sets them to the mean of its results.

    An absent client delivers its result when it is back. Until then, it does not count toward `concurrency`.

    Under torchrun, every process keeps a copy of the server and receives every result, which is more than `bytes_sent`.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

from gossipsim.mixing import Compressed, Mix
from gossipsim.mixing.messages import Compression, row_bytes
from gossipsim.network import Mask
from gossipsim.nodes import Nodes
from gossipsim.nodes.received import Received
from gossipsim.spec.ranges import NonNegative, NonNegativeInt, Positive, PositiveInt
from gossipsim.spec.signature import checked
from gossipsim.strategies.outer import LR, MOMENTUM, NESTEROV, OptimizerLike, OuterOptimizer, build_outer_optimizer
from gossipsim.strategies.strategy import Claims

DEFAULT_BUFFER = 10
"""The paper's choice, which needed no tuning in its experiments."""


def _choose_buffer(buffer: int | None, nodes: int) -> int:
    return min(DEFAULT_BUFFER, nodes) if buffer is None else buffer


def _count_messages(nodes: int, edges: float, buffer: int | None) -> float:
    return 2 * _choose_buffer(buffer, nodes)


@dataclass(frozen=True)
class _PlainUpdate:
    """The server's update for a single client."""

    every: int
    lr: float

    def __call__(self, old: torch.Tensor, new: torch.Tensor, state: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return old - self.lr * (old - new), state


@checked
class FedBuff:
    """`apply(G(X))` `local_steps` times at each client that arrives; after `buffer` results, `x -=` their mean.

    Args:
        buffer: Results per update of the server. Default: 10, or the number of clients if that is smaller.
        local_steps: Optimizer steps of a client per result.
        outer_lr: Step size of the server.
        staleness: A result with the delay t has the weight (1 + t)^(-staleness). 0 gives equal weights.
        max_delay: Results with a larger delay are dropped. Default: no limit.
        concurrency: Number of clients that work at the same time. Default: all.
        outer_optimizer: Optimizer of the server instead of `outer_lr`, as in `DiLoCo`. Its gradient is the mean.
    """

    def __init__(
        self,
        buffer: PositiveInt | None = None,
        local_steps: PositiveInt = 1,
        outer_lr: Positive = 1.0,
        *,
        staleness: NonNegative = 0.5,
        max_delay: NonNegativeInt | None = None,
        concurrency: PositiveInt | None = None,
        outer_optimizer: OptimizerLike | None = None,
    ) -> None:
        if outer_optimizer is not None and outer_lr != 1:
            raise ValueError("outer_optimizer replaces outer_lr: remove it, and set the learning rate in its params")
        self.buffer = buffer
        self.local_steps = local_steps
        self.outer_lr = outer_lr
        self.staleness = staleness
        self.max_delay = max_delay
        self.concurrency = concurrency
        self.outer_optimizer = outer_optimizer
        outer = build_outer_optimizer(local_steps, LR, MOMENTUM, NESTEROV, outer_optimizer)
        self.claims = Claims(
            exact=False,
            exact_lmo=False,
            needs=frozenset(),
            over="server",
            messages=partial(_count_messages, buffer=buffer),
            random_traffic=True,
            full_participation=False,
            outer=outer if isinstance(outer, OuterOptimizer) else _PlainUpdate(local_steps, outer_lr),
            compresses_uplink=True,
            keeps_feasible=False,
            server_model="x",
            counts_updates=True,
        )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        nodes.server("x")[:] = nodes.mean(nodes.X)
        if nodes.shared_buffers:
            nodes.server("buffers", nodes.buffer_width, torch.float64)[:] = nodes.mean(nodes.read_buffers())
        outer = self.claims.outer
        self._optimizers = nodes.outer_optimizers(outer.make, server=True) if isinstance(outer, OuterOptimizer) else ()
        self._versions = np.full(mix.nodes, -1)  # of the model that each client has received
        self._sends = 0

    def state_dict(self) -> dict[str, Any]:
        """The state between two rounds, apart from `nodes.rows` and `nodes.server`."""
        return {"versions": self._versions.tolist(), "sends": self._sends}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        self._versions = np.array(state["versions"])
        self._sends = state["sends"]

    def round(self, nodes: Nodes, mix: Mix) -> None:
        received = Received(nodes)
        version = nodes.step
        buffer = _choose_buffer(self.buffer, mix.nodes)
        upload_bytes = mix.compress(nodes.X[:0]).nbytes if mix.compress and mix.compresses else row_bytes(nodes.X)
        total = torch.zeros_like(nodes.server("x"))
        total_buffers = total.new_zeros(nodes.buffer_width, dtype=torch.float64)
        results = 0

        with nodes.as_one_step():
            received.keep_rates(self._versions == version)  # schedules have stepped since this version was sent
            while results < buffer:
                self._send_model(nodes, mix, received, version)
                client = mix.next_arrival(self.local_steps, nbytes=upload_bytes + nodes.buffer_bytes)
                update, buffers = self._receive_result(nodes, mix, received, client)
                delay = version - int(self._versions[client.argmax()])
                if self.max_delay is not None and delay > self.max_delay:
                    continue
                total += (1 + delay) ** -self.staleness * update
                if buffers is not None:
                    total_buffers += buffers
                nodes.record_sample("delay", delay)
                results += 1

        self._update_server(nodes, total / buffer, total_buffers / buffer)
        self._send_model(nodes, mix, received, version + 1)
        mix.defer(partial(_show_server_model, nodes))

    def _send_model(self, nodes: Nodes, mix: Mix, received: Received, version: int) -> None:
        """Sends the server's model to as many idle clients as `concurrency` allows."""
        present = mix.present
        working = mix.working & present
        clients = present & ~working
        if self.concurrency is not None:
            vacancies = self.concurrency - np.count_nonzero(working)
            if vacancies <= 0:
                return
            if vacancies < np.count_nonzero(clients):
                numbers = np.where(clients, nodes.uniform("clients", self._sends), np.inf)
                clients = numbers <= np.partition(numbers, vacancies - 1)[vacancies - 1]
        if not clients.any():
            return
        x = mix.from_server(nodes.server("x"), clients, extra_bytes=nodes.buffer_bytes)
        received.keep(clients, x, _get_server_buffers(nodes))
        self._versions[clients] = version
        self._sends += 1

    def _receive_result(
        self, nodes: Nodes, mix: Mix, received: Received, client: Mask
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Takes the local steps of the client that has arrived. Returns its update (d,) and its buffers, if any."""
        with nodes.only(client), received.restore(client):
            for _ in range(self.local_steps):
                nodes.descend()
        message: torch.Tensor | Compressed = received.subtract_rows(client)
        if isinstance(mix.compress, Compression) and mix.compresses:
            message = mix.compress(received.models, only=received.list_rows(client))
        update = mix.to_server(message, client, extra_bytes=nodes.buffer_bytes)
        return update, mix.mean(received.buffers, client) if nodes.shared_buffers else None

    def _update_server(self, nodes: Nodes, gradient: torch.Tensor, buffers: torch.Tensor) -> None:
        x = nodes.server("x")
        if self._optimizers:
            self._optimizers[0].step(x, gradient)
        else:
            x -= self.outer_lr * gradient
        if (server_buffers := _get_server_buffers(nodes)) is not None:
            server_buffers[:] = buffers


def _get_server_buffers(nodes: Nodes) -> torch.Tensor | None:
    return nodes.server("buffers") if nodes.shared_buffers else None


def _show_server_model(nodes: Nodes) -> None:
    """Gives all clients the server's model, for records. Their work starts from what they have received."""
    nodes.X[:] = nodes.server("x")
    if (buffers := _get_server_buffers(nodes)) is not None:
        nodes.write_buffers(buffers)
