"""Autograd for a model that differentiates its input, such as forces from an energy, while it is evaluated."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.utils.torch_private import pytree


class AutogradHooks:
    """Enables autograd during each call of a model. A caller under `no_grad` gets outputs without a graph."""

    def __init__(self) -> None:
        self._callers_modes: list[bool] = []  # a stack, since a model may call itself

    def register(self, model: nn.Module) -> None:
        """Adds the hooks around those that the model has."""
        model.register_forward_pre_hook(self._enable, prepend=True)
        model.register_forward_hook(self._restore, always_call=True)

    def _enable(self, model: nn.Module, inputs: object) -> None:
        self._callers_modes.append(torch.is_grad_enabled())
        torch.set_grad_enabled(True)

    def _restore(self, model: nn.Module, inputs: object, output: Any) -> Any:
        was_enabled = self._callers_modes.pop()
        torch.set_grad_enabled(was_enabled)
        return output if was_enabled else detach_outputs(output)


def detach_outputs(outputs: Any) -> Any:
    """The same structure, with tensors that have no graph."""
    return pytree.tree_map_only(Tensor, Tensor.detach, outputs)
