"""The price of the nodes' work in simulated time.

Every pass costs `compute` of the links, times its samples over the node's batch size. The batch of a step costs
`compute`, whatever its size. The simulated clock has all N nodes on every process, so it is charged with numbers
that all processes know.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.engines.base import EngineContext
from gossipsim.engines.queries import Data
from gossipsim.network import Clock, Mask
from gossipsim.nodes.objective import ObjectiveOracles
from gossipsim.world import World


class WorkMeter:
    """Charges the passes through the model to a simulated clock. Creating it is collective.

    Args:
        has_closures: Whether the optimizer evaluates the batch again within its step.
    """

    def __init__(
        self, clock: Clock, context: EngineContext, world: World, objective: ObjectiveOracles, *, has_closures: bool
    ) -> None:
        self._clock = clock
        self._context = context
        self._world = world
        self._objective = objective
        self._has_closures = has_closures
        self._prices: dict[Data, NDArray[np.float64]] = {"batch": np.ones(world.nodes)}
        self._prices["shard"] = self._gather_prices("shard")

    def charge(self, data: Data, acting: Mask, *, in_step: bool) -> None:
        """Charges one pass over these data to the acting nodes (N,). The first call with "val" is collective."""
        if data not in self._prices:
            self._prices[data] = self._gather_prices(data)
        self._clock.charge(self._prices[data] * acting, in_step=in_step)

    def end_update(self, acting: Mask) -> None:
        """Charges the closures of the optimizers, and ends the step of the acting nodes (N,). Collective."""
        if self._has_closures:  # their number differs between the nodes, as in a line search
            calls = self._context.closure_calls
            (by_node,) = self._gather([[calls.pop(k, 0)] for k in range(len(self._context.ids))], width=1)
            if by_node.any():
                self._clock.charge(self._prices["batch"] * by_node)
        self._clock.end_step(acting)

    @contextmanager
    def price_epochs(self, samples: NDArray[np.int64], capacity: NDArray[np.int64]) -> Iterator[None]:
        """A context for local epochs with these samples (N,), whose batches would hold `capacity` (N,) if full.

        A pass can end with a small batch, so each batch costs the mean size of the node's batches.
        """
        self._prices["batch"] = samples / np.maximum(capacity, 1)
        try:
            yield
        finally:
            self._prices["batch"] = np.ones(self._world.nodes)

    def _gather_prices(self, data: Data) -> NDArray[np.float64]:
        batch_sizes = self._context.batches.sizes.tolist()
        sizes = [[self._objective.count_samples(k, data), size] for k, size in enumerate(batch_sizes)]
        samples, batch_size = self._gather(sizes, width=2)
        prices: NDArray[np.float64] = samples / batch_size
        return prices

    def _gather(self, by_node: list[list[int]], width: int) -> NDArray[np.int64]:
        """Integers (n, width) of the hosted nodes -> those of all nodes, (width, N)."""
        return self._world.share_numbers(torch.tensor(by_node, dtype=torch.int64, device="cpu").reshape(-1, width)).T
