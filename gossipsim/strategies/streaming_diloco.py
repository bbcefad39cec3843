"""Streaming DiLoCo: DiLoCo that sends one fragment of the model per round, while the nodes continue training.

    p     <- r mod fragments                                   the fragment of round r
    x_i   <- x_i - eta g_i(x_i)                                local_steps - delay times
    D     <- Q(1/N sum_i Q(x_p - x_i,p))                       arrives `delay` steps later
    x_i   <- x_i - eta g_i(x_i)                                delay times
    x_p   <- a step of the outer optimizer with D as its gradient
    x_i,p <- alpha x_i,p + (1 - alpha) x_p

x is the model of the server, or the copy of it on every node. Each fragment is sent once every fragments * local_steps
steps. The traffic is that of :class:`DiLoCo` with as many local steps, evenly distributed. If the clock of the links
overlaps communication and computation, messages travel during the `delay` steps. Q is a compressor; the mean is
compressed again on its way back, as in a low-bit all-reduce. One fragment, no delay and alpha = 0 give DiLoCo. Biased
under heterogeneous data, as DiLoCo is. With a server, buffers are averaged when the first fragment arrives.

Over a graph each node keeps its own x_i and outer optimizer, and D_i is x_i,p - (W Y)_i,p with the rows Y after the
local steps, as in DiLoCo. There is no Q, since neighbors do not know each other's x_i.

One node: the plain optimizer with the same outer steps.

Source: Douillard et al., "Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch", arXiv
2501.18512, where fragments are of three transformer blocks, delay = 1, alpha = 0.5 and Q has 4 bits; the order of steps
is that of github.com/AI-Hypercomputer/maxtext.
"""

from collections.abc import Callable
from functools import partial
from typing import Annotated

import torch
from annotated_types import Interval

from gossipsim.compression import Compressor, Shapes
from gossipsim.mixing import Mix
from gossipsim.network import Collective
from gossipsim.nodes import Nodes
from gossipsim.nodes.server_buffers import average_buffers
from gossipsim.spec.ranges import Momentum, NonNegativeInt, Positive, PositiveInt
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.strategies.diloco import Over, check_over
from gossipsim.strategies.fedavg import ClientWeights, get_client_weights, init_server
from gossipsim.strategies.local_steps import Steps, steps_of
from gossipsim.strategies.outer import LR, MOMENTUM, NESTEROV, OptimizerLike, build_outer_optimizer
from gossipsim.strategies.strategy import Claims, Fragments
from gossipsim.utils.spelling import spell_value


@keeps_arguments
@checked
class StreamingDiLoCo:
    """`apply(G(X))` `local_steps` times, then an outer step for the next fragment, sent `delay` steps ago.

    Args:
        local_steps: Optimizer steps between two exchanges, or a rule such as `GrowingSteps`. Each exchange sends the
            next fragment.
        fragments: Number of fragments of about equal size. Parameters are not split, so small models may have fewer.
        delay: Local steps between sending a fragment and using the result. Must be below `local_steps`.
        alpha: Weight of the node's own parameters when it receives the result.
        outer_lr: Learning rate of the outer optimizer.
        outer_momentum: Momentum of the outer optimizer.
        nesterov: Use Nesterov momentum in the outer optimizer.
        client_weights: "equal" takes the plain mean of the nodes, "samples" weights each node by its number of samples.
        over: "server" averages all nodes, "graph" averages with the neighbors.
        outer_optimizer: Replaces SGD as the outer optimizer, as for `DiLoCo`.
        compressor: Compressor for messages to the server and back, such as
            ``{"class": "gossipsim.compression.QSGD", "params": {"levels": 7, "block": 128}}``. Default: uncompressed.
        collective: The all-reduce that replaces the server in traffic and simulated time, as in `AllReduce`. torchrun
            has the cost of "direct".
    """

    def __init__(
        self,
        local_steps: Steps = 10,
        fragments: PositiveInt = 4,
        delay: NonNegativeInt = 1,
        alpha: Annotated[float, Interval(ge=0, lt=1)] = 0.5,
        *,
        outer_lr: Positive = LR,
        outer_momentum: Momentum = MOMENTUM,
        nesterov: bool = NESTEROV,
        client_weights: ClientWeights = "equal",
        over: Over = "server",
        outer_optimizer: OptimizerLike | None = None,
        compressor: Compressor | None = None,
        collective: Collective | None = None,
    ) -> None:
        check_over(over, client_weights)
        if delay >= (steps := steps_of(local_steps, 0)):
            raise ValueError(f"delay must be below local_steps, here {steps}, got {delay}")
        if compressor is not None and not isinstance(compressor, Compressor):
            raise ValueError(f"compressor must be one of gossipsim.compression, got {compressor!r}")
        if compressor is not None and over == "graph":
            raise ValueError(f'compressor must be {spell_value(None)} over a graph, or over "server"')
        self.local_steps, self.client_weights, self.over = local_steps, client_weights, over
        self.fragments, self.compressor = Fragments(fragments, delay, alpha), compressor
        self._outer = build_outer_optimizer(local_steps, outer_lr, outer_momentum, nesterov, outer_optimizer)
        self.collective = collective
        self.claims = Claims(
            exact=None if local_steps == 1 else False,
            exact_lmo=False,
            needs=frozenset({"connected", "doubly_stochastic"} if over == "graph" else {"reliable"}),
            by_samples=client_weights == "samples",
            over=over,
            incompressible=True,
            compressor=compressor,
            fragments=self.fragments,
            outer=self._outer,
            closure=True,
            keeps_feasible=self._outer.interpolates and compressor is None,
        ).with_collective(collective)

    def init(self, nodes: Nodes, mix: Mix) -> None:
        self._outer.begin(nodes, server=self.over == "server")
        self._places = self.fragments.of(nodes.shapes)
        if self.over == "graph":
            nodes.rows("x")[:] = nodes.X
            return
        init_server(nodes)
        self._weights = get_client_weights(nodes, self.client_weights)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        x = nodes.server("x") if self.over == "server" else nodes.rows("x")
        indices = self._places[mix.round % len(self._places)]
        sizes = [shape.numel() for shape in nodes.shapes]
        columns = slice(sum(sizes[: indices.start]), sum(sizes[: indices.stop]))
        steps = nodes.limit_steps(steps_of(self.local_steps, mix.round))
        delay = self.fragments.delay_within(steps)
        nodes.repeat(nodes.descend, steps - delay)
        fragment = nodes.X[:, columns].clone()
        sends_buffers = self.over == "server" and indices.start == 0
        extra_bytes = nodes.buffer_bytes if sends_buffers else 0
        arriving: Callable[[], torch.Tensor]
        if self.over == "graph":
            arriving = mix.begin(fragment).finish
        elif self.compressor is None or mix.nodes == 1:
            arriving = mix.begin_through_server(fragment, mix.present, self._weights, extra_bytes=extra_bytes)
        else:
            shapes = nodes.shapes[indices.start : indices.stop]
            arriving = self._begin_compressed(nodes, mix, x[columns], fragment, shapes, self.compressor, extra_bytes)
        nodes.repeat(nodes.descend, delay)
        self._outer.step(nodes, x, arriving(), columns.start)
        if sends_buffers:
            average_buffers(nodes, mix, mix.present, self._weights)
        nodes.X[:, columns] = self.fragments.blend(nodes.X[:, columns], x[..., columns])

    def _begin_compressed(
        self,
        nodes: Nodes,
        mix: Mix,
        x: torch.Tensor,
        fragment: torch.Tensor,
        shapes: Shapes,
        Q: Compressor,
        extra_bytes: int,
    ) -> Callable[[], torch.Tensor]:
        """Sends the compressed difference to x. Returns a function that waits for x - D (width,)."""
        # with common entries, D is already as small as a message
        answer = None if getattr(Q, "common", False) else partial(nodes.compress_answer, compressor=Q, shapes=shapes)
        arriving = mix.begin_through_server(
            nodes.compress(x - fragment, Q, shapes), mix.present, self._weights, answer, extra_bytes=extra_bytes
        )
        return lambda: x - arriving()
