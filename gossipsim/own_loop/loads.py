"""Notices weights that replace those from which the strategy has derived its state."""

from __future__ import annotations

from collections import Counter
from enum import Enum

import torch
from torch import Tensor

from gossipsim.world.trace import compute_checksum


class Load(Enum):
    """What has happened to the weights of a rank outside of training."""

    NOTHING = "nothing, or other weights were swapped in and out again"
    SAME = "it has loaded the weights that it had, as the rank that saved a checkpoint does"
    LOADED = "it has loaded other weights"
    ASSIGNED = "they have changed before the first step, without load_state_dict"


class LoadWatch:
    """Compares the weights at the next step with those that the strategy knows.

    Attributes:
        is_watching: Whether there is anything to compare.
    """

    def __init__(self) -> None:
        self.is_watching = False
        self._checksum: Tensor | None = None  # None: the weights that the strategy knows are gone
        self._loads: Counter[int] = Counter()

    def watch(self, row: Tensor | None) -> None:
        """Begins with the weights (d,) that the strategy knows; None if they have been overwritten already."""
        self.is_watching = True
        self._checksum = None if row is None else compute_checksum(row)
        self._loads.clear()

    def stop(self) -> None:
        """Accepts the present weights."""
        self.is_watching = False

    def count_load(self, module: object) -> None:
        """Notes a call of `load_state_dict`."""
        self._loads[id(module)] += 1

    def compare(self, row: Tensor) -> Load:
        """What has happened, given the present weights (d,)."""
        if not self.is_watching:
            return Load.NOTHING
        loads = max(self._loads.values(), default=0)
        if self._checksum is None:
            return Load.LOADED
        if torch.equal(compute_checksum(row), self._checksum):
            return Load.SAME if loads == 1 else Load.NOTHING
        return Load.LOADED if loads else Load.ASSIGNED
