"""One step of an optimizer for all nodes, which saves most of its cost for small tensors.

The bits are those of separate steps, see :mod:`gossipsim.optim.stacking`. Every node keeps its own optimizer, with its
settings and its scheduler. Their states move into the joint optimizer for a step, and stay there until other code needs
them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.engines.base import EngineContext
from gossipsim.engines.features import RunProfile
from gossipsim.engines.finiteness import needs_finite_gradients
from gossipsim.engines.layout import allocate_padded, list_trainable_parameters
from gossipsim.engines.node import Node
from gossipsim.engines.support import Feature
from gossipsim.optim.stacking import stack_parameters
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.utils.stacked_state import SHARED_COUNTERS, stack_entries, unstack_entries
from gossipsim.utils.torch_private import step_without_hooks

MAX_MEAN_ENTRIES = 32_768
"""With more entries per parameter, separate steps cost as little, and work within the cache."""

MAX_ROW_BYTES = 1 << 26
"""Maximum size of all hosted rows, since the gradients of all nodes exist at once."""

MAX_SAFE_ENTRY = 1e12
"""Above it, a factorization may fail. A joint step cannot be undone, and would not name the diverging node."""

_HARMLESS = {
    *(Feature.LOADERS, Feature.UNSTACKED_TASK, Feature.BF16, Feature.SOFT_TARGETS),
    *(Feature.ACCUMULATION, Feature.AUGMENTATION, Feature.FLOAT_BUFFERS, Feature.INTEGER_BUFFERS),
    *(Feature.UNEQUAL_BUFFERS, Feature.SHARD_GRADIENTS),
}
"""The features that only concern gradients."""


def gains_from_joint_steps(context: EngineContext, profile: RunProfile) -> bool:
    """Whether the hosted nodes may step at once, and are faster that way."""
    X = context.X
    if not (X.is_cpu and len(X) > 1 and X.nbytes <= MAX_ROW_BYTES and context.config.threads == 1):
        return False
    harmless = _HARMLESS if profile.code.python_effect else _HARMLESS | {Feature.UNKNOWN_MODEL_CODE}
    is_small = context.layout.d <= MAX_MEAN_ENTRIES * len(context.layout.shapes)
    return is_small and profile.features.keys() <= harmless and profile.find_separation_reason() is None


class JointOptimizer:
    """An optimizer whose parameters are the stacked ones of all hosted nodes.

    Attributes:
        G: The gradients (n, d) of its next step.
    """

    def __init__(self, context: EngineContext, nodes: Sequence[Node]) -> None:
        self._context = context
        self._nodes = nodes
        model = context.config.initial_model(0)
        self._optimizer, _ = context.config.optimizer(model)
        self._parameters = [nn.Parameter(view) for view in context.layout.stacked_views(context.X)]
        stacked = dict(zip(map(id, list_trainable_parameters(model)), self._parameters, strict=True))
        stack_parameters(self._optimizer, [stacked[id(p)] for p in list_parameters(self._optimizer)], gap=False)
        self.G = allocate_padded(context.X.shape, context.X)
        self._gradients = context.layout.stacked_views(self.G)
        self._has_states = False
        self._has_seen_huge_entries = False  # they stay in the momentum

    def try_step(self) -> bool:
        """Steps all nodes with :attr:`G`, which it may change. Returns False if they must step separately."""
        unused = self._nodes[0].unused
        if any(node.unused != unused for node in self._nodes) or any(self._gradients[i].any() for i in unused):
            return False
        if not (self._is_safe() and self._read_settings() and (self._has_states or self._take_states())):
            return False
        for index, (p, gradient) in enumerate(zip(self._parameters, self._gradients, strict=True)):
            p.grad = None if index in unused else gradient
        step_without_hooks(self._optimizer)
        self._context.finiteness.origins.check_optimizer_step(slice(None), self._context.X, [self.G])
        return True

    def return_states(self) -> None:
        """Gives the nodes' own optimizers their present states."""
        if not self._has_states:
            return
        self._has_states = False
        for index, p in enumerate(self._parameters):
            for name, value in self._optimizer.state.pop(p, {}).items():
                for node, entry in zip(self._nodes, unstack_entries(name, value, p), strict=True):
                    node.optimizer.state[node.parameters[index]][name] = entry

    def _is_safe(self) -> bool:
        if needs_finite_gradients(self._optimizer) and not self._has_seen_huge_entries:
            extremes = [float(extreme) for rows in (self.G, self._context.X) for extreme in rows.aminmax()]
            self._has_seen_huge_entries = not all(abs(extreme) < MAX_SAFE_ENTRY for extreme in extremes)
        return not self._has_seen_huge_entries

    def _read_settings(self) -> bool:
        """Copies the settings of the nodes' optimizers, such as their rate. Returns whether all have the same."""
        settings = _list_settings(self._nodes[0].optimizer)
        if any(_list_settings(node.optimizer) != settings for node in self._nodes):
            return False
        for group, own in zip(self._optimizer.param_groups, settings, strict=True):
            group.update(own, params=group["params"])
        return True

    def _take_states(self) -> bool:
        """Stacks the states of the nodes. Returns False if they differ in their entries or their counters."""
        stacked_states: dict[Tensor, dict[str, Any]] = {}
        for index, p in enumerate(self._parameters):
            states = [node.optimizer.state.get(node.parameters[index], {}) for node in self._nodes]
            counters = _read_counters(states[0])
            if any(_read_counters(state) != counters for state in states[1:]):
                return False
            if counters:
                stacked_states[p] = {
                    name: stack_entries(name, [state[name] for state in states], p) for name in counters
                }
        self._optimizer.state.clear()
        self._optimizer.state.update(stacked_states)
        for node in self._nodes:
            node.optimizer.state.clear()
        self._has_states = True
        return True


def _list_settings(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    return [group | {"params": None} for group in optimizer.param_groups]


def _read_counters(state: dict[str, Any]) -> dict[str, Any]:
    """The entries of a state, with None for the tensors that may differ between nodes."""
    counters = dict(state)
    for name, value in state.items():
        if isinstance(value, Tensor):
            counters[name] = value.item() if name in SHARED_COUNTERS else None
    return counters
