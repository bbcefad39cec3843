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
from gossipsim.network import Clock
from gossipsim.nodes.objective import ObjectiveOracles
from gossipsim.world import World


class WorkMeter:
    """Prices the passes through the model for a simulated clock, in batches. Creating it is collective.

    Args:
        has_closures: Whether the optimizer evaluates the batch again within its step.
    """

    def __init__(
        self, clock: Clock, context: EngineContext, world: World, objective: ObjectiveOracles, *, has_closures: bool
    ) -> None:
        self.clock = clock
        self._context = context
        self._world = world
        self._objective = objective
        self._has_closures = has_closures
        self._prices: dict[Data, NDArray[np.float64]] = {"batch": np.ones(world.nodes)}
        samples, self._batch_sizes = self._gather_sizes("shard")
        self._prices["shard"] = samples / self._batch_sizes

    def price(self, data: Data | int) -> NDArray[np.float64]:
        """The price (N,) of a pass over data or samples. The first call with "val" is collective."""
        if isinstance(data, int):
            return np.asarray(data / self._batch_sizes)
        if data not in self._prices:
            self._prices[data] = self._gather_sizes(data)[0] / self._batch_sizes
        return self._prices[data]

    def price_closures(self) -> NDArray[np.float64] | None:
        """The price (N,) of the closures of the last step; None without any. Collective."""
        if not self._has_closures:
            return None
        calls = self._context.closure_calls  # their number differs between the nodes, as in a line search
        (by_node,) = self._gather([[calls.pop(k, 0)] for k in range(len(self._context.ids))], width=1)
        return self._prices["batch"] * by_node if by_node.any() else None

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

    def _gather_sizes(self, data: Data) -> NDArray[np.int64]:
        """The samples of all nodes in these data, and in a batch: (2, N)."""
        batch_sizes = self._context.batches.sizes.tolist()
        sizes = [[self._objective.count_samples(k, data), size] for k, size in enumerate(batch_sizes)]
        return self._gather(sizes, width=2)

    def _gather(self, by_node: list[list[int]], width: int) -> NDArray[np.int64]:
        """Integers (n, width) of the hosted nodes -> those of all nodes, (width, N)."""
        return self._world.share_numbers(torch.tensor(by_node, dtype=torch.int64, device="cpu").reshape(-1, width)).T
