"""Finds the step at which the user's augmentation gives batches that shared, compiled models cannot take.

All nodes then switch to the loop, which has other last bits, so the processes must agree on that step. On a network,
they do not meet in every step for that. Each augments its coming batches with copies of the random streams, and one
message covers all these steps.
"""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.engines.base import UNFIT_BATCH, Engine, EngineContext
from gossipsim.world import World

MIN_PREVIEW = 32
MAX_PREVIEW = 256
"""Batches per preview. The number doubles, so a short run wastes few. The limit keeps each pause short."""


class BatchShapeCheck:
    """Compares the augmented batches of all nodes.

    Args:
        may_switch: False if the engine was requested. Unfit batches are then an error, which needs no agreement.
    """

    def __init__(self, context: EngineContext, world: World, *, may_switch: bool) -> None:
        self._context = context
        self._world = world
        has_network = world.size > 1 and world.transport.group is not None
        self._is_local = has_network and not may_switch
        self._preview = MIN_PREVIEW if has_network else 0  # through shared memory, meeting costs less
        self._agreed_calls = 0  # at most one batch is drawn per call
        self._has_failed = False

    def accepts_batches(self, engine: Engine | None) -> bool:
        """Whether the current batches fit. Collective, even for a process that has left its engine and passes None."""
        if self._has_failed:
            return False
        if self._is_local or self._agreed_calls > 0:
            # A preview is wrong if, for example, a callback has changed the augmentation. This process then switches
            # at once, and the others follow at the next meeting.
            self._agreed_calls -= 1
            return self._count_fitting(self._describe_batches(engine, 0).numpy()) > 0
        fitting = self._count_fitting(self._world.share_numbers(self._describe_batches(engine, self._preview)))
        self._preview = min(2 * self._preview, MAX_PREVIEW)
        self._agreed_calls = fitting - 1
        self._has_failed = fitting == 0
        return fitting > 0

    def _describe_batches(self, engine: Engine | None, ahead: int) -> torch.Tensor:
        """See :meth:`Engine.describe_batches`. Without that engine, no batch fits."""
        if engine is None:
            return torch.full((len(self._context.ids), 2 + ahead), UNFIT_BATCH)
        return engine.describe_batches(ahead).long()

    def _count_fitting(self, table: NDArray[np.int64]) -> int:
        """The number of steps before the first one with an unfit batch."""
        sizes = table[:, 0]
        checksums = table[:, 1:]
        fits = checksums != UNFIT_BATCH
        if not self._context.config.has_loaders:  # the engine expects their batches to differ
            node_of_size = {size: k for k, size in enumerate(sizes.tolist())}
            fits &= checksums == checksums[[node_of_size[size] for size in sizes.tolist()]]
        return int(fits.all(axis=0).cumprod().sum())
