"""The field `epoch` of a record: how often the run has passed over the training data of all nodes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from gossipsim.trainers.components import Components


@dataclass(frozen=True)
class EpochCounter:
    """Counts steps if every node takes one batch in each, and otherwise the samples of all gradients.

    Steps come first, because a method may compute several gradients of a batch, or none.

    Attributes:
        length: Steps per epoch.
        samples: The number of training samples.
        has_regular_steps: False if the strategy is known to leave nodes out, or to take many batches as one step.
    """

    length: int
    nodes: int
    samples: int
    has_regular_steps: bool

    @classmethod
    def of(cls, components: Components) -> EpochCounter:
        assert components.epoch_length is not None
        claims = components.algorithm.claims
        has_local_epochs = components.run.strategy.get("params", {}).get("local_epochs") is not None
        has_regular_steps = claims.full_participation and not claims.counts_updates and not has_local_epochs
        shards = components.shards
        return cls(components.epoch_length, len(shards), sum(map(len, shards)), has_regular_steps)

    def count(self, step: int, work: Mapping[str, int]) -> float | None:
        """The passes after a step, given the counters of all nodes; None if they are unknown."""
        gradients = work["gradient_evals"]
        has_missed_steps = 0 < gradients < self.nodes * step  # as nodes do that are offline
        if self.has_regular_steps and not has_missed_steps:
            passes = step / self.length
        elif gradients or step == 0:
            passes = work["sample_gradients"] / self.samples
        else:
            return None
        return int(passes) if passes.is_integer() else passes
