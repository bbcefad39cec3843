"""A matrix that stores only the entries that its task asks for, for the completion of large matrices."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.spec.given import find_object_paths
from gossipsim.spec.locate import locate_or_none
from gossipsim.utils.sparse_pattern import Pattern


class ObservedEntries(nn.Module):
    """A matrix that starts at zero, and stores only the entries in its task's training, validation and test sets.

    Inputs are positions (batch, 2), and the output is the entries there, (batch,). Targets are quantities, even if
    they are integers. In a `NuclearBall`, Frank-Wolfe methods give the losses and the `fw_gap` of :class:`Matrix`.
    Projections need the whole matrix, and are refused.

    Attributes:
        entries: The parameter, (entries,).
        pattern: Their positions; None until a run has set them.
    """

    def __init__(self) -> None:
        super().__init__()
        self.entries = nn.Parameter(torch.zeros(1))
        self.pattern: Pattern | None = None

    def set_pattern(self, pattern: Pattern) -> None:
        """Creates the entries.

        Raises:
            ValueError: It has those of another task.
        """
        if self.pattern is None:
            self.entries = nn.Parameter(self.entries.new_zeros(len(pattern)))
        elif not (torch.equal(self.pattern.rows, pattern.rows) and torch.equal(self.pattern.columns, pattern.columns)):
            raise ValueError("this ObservedEntries was trained on other positions; pass the class")
        self.pattern = pattern

    def forward(self, inputs: Tensor) -> Tensor:
        if self.pattern is None:
            raise ValueError("ObservedEntries takes its entries from the task of gossipsim.train or of a configuration")
        return self.entries.index_select(0, self.pattern.locate(inputs).to(self.entries.device))


def list_observed_entries(model: nn.Module) -> list[ObservedEntries]:
    """The modules of this class in a model."""
    return [module for module in model.modules() if isinstance(module, ObservedEntries)]


def is_observed_entries(spec: Mapping[str, Any]) -> bool:
    """Whether the spec of a model is this class, a subclass, or an instance."""
    if any(isinstance(path.value, ObservedEntries) for path in find_object_paths(spec["class"])):
        return True
    target = locate_or_none(spec["class"])
    return isinstance(target, type) and issubclass(target, ObservedEntries)
