"""The state that a user's strategy keeps in its own attributes, such as a penalty that decays.

Checkpoints have its `state_dict()`. Without that method, they have the attributes that have changed since `init` and
are numbers, texts, tensors or containers of these. An attribute that differs between processes belongs to the hosted
nodes, and no other layout could continue from it. It is left out, and a resumed run warns.
"""

from __future__ import annotations

import hashlib
from typing import Any

import torch

from gossipsim.algorithm.global_draws import is_built_in
from gossipsim.utils.trees import PackedTrees, Tree, is_tree
from gossipsim.world import World


class StrategyState:
    """Saves and restores the attributes of a strategy. Create it after the strategy's `init`.

    Attributes:
        lost: The attributes that a checkpoint could not restore.
    """

    def __init__(self, strategy: Any) -> None:
        self._strategy = strategy
        self._has_own_methods = hasattr(strategy, "state_dict")
        self._initial_digests = self._digest_attributes()
        self.lost: list[str] = []

    def _digest_attributes(self) -> dict[str, str]:
        if self._has_own_methods or is_built_in(self._strategy):
            return {}
        digests = {}
        for name, value in getattr(self._strategy, "__dict__", {}).items():
            if is_tree(value):
                packed = PackedTrees.of([value])
                digests[name] = hashlib.sha256(packed.skeletons[0].encode() + packed.rows.numpy().tobytes()).hexdigest()
        return digests

    def state_dict(self, world: World | None = None) -> Tree:
        """The state between two rounds.

        Args:
            world: The processes that must all be able to load it; the call is then collective. None: only this one.
        """
        if self._has_own_methods:
            return self._strategy.state_dict()
        if is_built_in(self._strategy):
            return {}
        digests = self._digest_attributes()
        changed = {name: digest for name, digest in digests.items() if digest != self._initial_digests.get(name)}
        by_rank = [changed] if world is None else world.all_gather_json(changed)
        names = sorted({name for of_rank in by_rank for name in of_rank})
        shared = [name for name in names if len({of_rank.get(name) for of_rank in by_rank}) == 1]
        return {
            "attributes": {name: getattr(self._strategy, name) for name in shared},
            "lost": sorted({*self.lost, *names}.difference(shared)),
        }

    def load_state_dict(self, state: Tree) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        if hasattr(self._strategy, "load_state_dict"):
            self._strategy.load_state_dict(state)
        if self._has_own_methods:
            return
        self.lost = list(state.get("lost", ()))
        for name, value in state.get("attributes", {}).items():
            current = getattr(self._strategy, name, None)
            if not (isinstance(current, torch.Tensor) and isinstance(value, torch.Tensor)):
                setattr(self._strategy, name, value)
            elif current.shape == value.shape:
                current.detach().copy_(value)  # in place, since it may be a view of the rows
            elif current.ndim > 1 and current.shape[1:] == value.shape[1:]:  # rows of another number of hosted nodes
                self.lost.append(name)
            else:
                setattr(self._strategy, name, value.to(current.device))
