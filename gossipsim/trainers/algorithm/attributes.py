"""The state that a user's strategy or callback keeps in its own attributes, such as a penalty that decays.

Checkpoints have its `state_dict()`. Without that method, they have the attributes that training has changed; see
:mod:`gossipsim.spec.objects.state`. Each process has its own copy of such an object.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from gossipsim.spec.objects.state import ObjectState
from gossipsim.trainers.algorithm.global_draws import is_built_in
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.trees import Tree


class PartState:
    """Saves and restores a strategy, a callback or an oracle of this process. Create it after a strategy's `init`.

    Attributes:
        name: The name of the part's class.
        has_own_methods: Whether the part has its own `state_dict`.
        follows_attributes: False if the part is built in, or has its own `state_dict`.
        lost: The attributes that a loaded state did not restore.
    """

    def __init__(self, part: Any) -> None:
        self._part = part
        self.name = type(part).__name__
        self.has_own_methods = hasattr(part, "state_dict")
        self.follows_attributes = not (self.has_own_methods or is_built_in(part))
        self._attributes = ObjectState(part if self.follows_attributes else None)
        self.lost: list[str] = []

    def state_dict(self) -> Tree:
        """The state between two rounds. For attributes, their "states" and the names of those that are "lost"."""
        if self.has_own_methods:
            return self._part.state_dict()
        if not self.follows_attributes:
            return {}
        states, lost = self._attributes.read()
        return {"states": states, "lost": sorted({*self.lost, *lost})}

    def read_attributes(self, names: Iterable[str] | None = None) -> dict[str, object]:
        """The part's attributes with these names; by default all."""
        attributes = get_attributes(self._part)
        return {name: attributes[name] for name in (attributes if names is None else names)}

    def list_unsaved(self) -> set[str]:
        """The attributes that :meth:`state_dict` leaves out, with those that have logs."""
        _, lost = self._attributes.read()
        return {*lost, *self._attributes.logs}

    def load_state_dict(self, state: Tree) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        if self.has_own_methods:
            if hasattr(self._part, "load_state_dict"):
                self._part.load_state_dict(state)
            return
        self.lost = [*state.get("lost", ()), *self._attributes.restore(state.get("states", {}))]
        self._restore_plain_values(state.get("attributes", {}))

    def _restore_plain_values(self, values: Mapping[str, Tree]) -> None:
        """Restores attributes in the format of earlier releases."""
        for name, value in values.items():
            current = getattr(self._part, name, None)
            if not (isinstance(current, torch.Tensor) and isinstance(value, torch.Tensor)):
                setattr(self._part, name, value)
            elif current.shape == value.shape:
                current.detach().copy_(value)  # in place, since it may be a view of the rows
            elif current.ndim > 1 and current.shape[1:] == value.shape[1:]:  # rows of another number of hosted nodes
                self.lost.append(name)
            else:
                setattr(self._part, name, value.to(current.device))
