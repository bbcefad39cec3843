"""Detects that a strategy has written to the rows."""

from __future__ import annotations

import torch

from gossipsim.nodes.nodes import Nodes
from gossipsim.utils.torch_private import get_version


class RowsMark:
    """Shows whether the rows have changed since it was created, without a copy of them. Its methods are collective."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._version = get_version(nodes.X)
        self._norms = self._measure_norms()

    def _measure_norms(self) -> torch.Tensor:
        if self._nodes.X.is_meta:  # the rows of a rehearsal may have no values
            return torch.zeros(0)
        norms: torch.Tensor = torch.linalg.vector_norm(self._nodes.X.detach(), dim=1).nan_to_num()
        return norms

    def has_change(self) -> bool:
        """Whether the row of any node has other values."""
        return self._nodes.holds_anywhere(not torch.equal(self._measure_norms(), self._norms))

    def has_write(self) -> bool:
        """Whether any row has been written to.

        The version counts even writes of equal values, as at a fixed point. The norms show writes that bypass it,
        through numpy or a node's parameters.
        """
        return self._nodes.holds_anywhere(get_version(self._nodes.X) != self._version) or self.has_change()
