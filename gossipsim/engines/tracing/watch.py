"""Decides when a run compares its traced functions with direct calls, and what follows from a mismatch.

A trace keeps the values that its function has read. Another part of the user's, such as a strategy, may change them in
a way that reading its code does not show. If such a part may have effects, the run is *watched*:

    first three rounds   All calls are direct, and each is compared with the trace. A mismatch drops the traces.
    later rounds         The traces are compared before each evaluation and checkpoint, and in the last step.

If the user's other parts show no effects, only the first round is direct, and one comparison follows it. Every run
compares its traces once more at its end. A mismatch after the direct rounds fails the run. It is not trained again,
because the state of the user's code has changed.
"""

from __future__ import annotations

import math

import torch

from gossipsim.utils.spelling import spell_setting
from gossipsim.utils.trees import Tree
from gossipsim.world import World

DIRECT_ROUNDS = 3


class TraceWatch:
    """The state of these comparisons. It outlasts the engine, which the loop may replace in only some processes.

    Attributes:
        direct_rounds: The number of first rounds that are left.
        last_step: The step of a watched run from which all gradients are compared.
        has_mismatch: Whether a hosted node's trace has differed from its function.
        is_dropped: Whether the run makes only direct calls, on all processes.
    """

    def __init__(self, *, has_other_code: bool, is_watched: bool) -> None:
        self.has_other_code = has_other_code
        self.is_watched = is_watched
        self.direct_rounds = DIRECT_ROUNDS if is_watched else int(has_other_code)
        self.last_step: float = math.inf
        self.has_mismatch = False
        self.is_dropped = False

    def end_direct_round(self, world: World) -> None:
        """Drops the traces on all processes if any has had a mismatch. Collective."""
        with world.transport.meter.charge("monitoring"):
            flags = world.all_gather(torch.tensor([[self.has_mismatch]], dtype=torch.float64), world.size)
        self.is_dropped = bool(flags.any())
        self.direct_rounds = 0 if self.is_dropped else self.direct_rounds - 1
        self.has_mismatch = False

    def raise_after_mismatch(self) -> None:
        """Raises ValueError if the run may have used a trace that differs from its function."""
        if self.has_mismatch and not self.direct_rounds:
            raise ValueError(
                "a function no longer gives the results of its first calls, which the run has recorded and repeated "
                "for speed; other code may have changed a value that it reads. To call the function in every step, set "
                f'{spell_setting("trainer.params.engine")} to "loop"'
            )

    def state_dict(self) -> Tree:
        """The state between two rounds, which is identical on every process."""
        return {"direct_rounds": self.direct_rounds, "is_dropped": self.is_dropped}

    def load_state_dict(self, state: Tree) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        self.direct_rounds = state["direct_rounds"]
        self.is_dropped = state["is_dropped"]
