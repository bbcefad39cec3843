"""A strategy's own function of a node's model and batch, for `nodes.forward` and `nodes.grad(loss=...)`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.utils.torch_private import pytree


@dataclass(frozen=True)
class FunctionCall:
    """`function(model, batch, *entries)` for each node that takes part.

    Attributes:
        args: The further arguments, each with one entry per hosted node.
        is_training: False selects evaluation mode.
        write_buffers: Gives the model of the k-th node other buffers before the call.
        results: What the function has returned to `nodes.forward`, by the position of the node.
    """

    function: Callable[..., Any]
    args: Sequence[Any] = ()
    is_training: bool = True
    write_buffers: Callable[[int, nn.Module], None] | None = None
    results: dict[int, Any] = field(default_factory=dict)

    def list_entries(self, k: int) -> list[Any]:
        """The further arguments for the k-th node."""
        return [argument[k] for argument in self.args]

    def evaluate(self, k: int, model: nn.Module, batch: Any) -> Any:
        """Calls the function for the k-th node. It gets a copy of the batch, which later passes need unchanged."""
        if self.write_buffers is not None:
            self.write_buffers(k, model)
        return self.function(model, copy_tensors(batch), *self.list_entries(k))


def copy_tensors(values: Any) -> Any:
    """A tensor, or a container of tensors, with detached copies in their place."""
    return pytree.tree_map_only(Tensor, lambda tensor: tensor.detach().clone(), values)


def require_scalar_loss(loss: object) -> Tensor:
    """The result of a strategy's loss. Raises ValueError unless it is a tensor with one number."""
    if not isinstance(loss, Tensor) or loss.numel() != 1:
        returned = f"a tensor {tuple(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(loss).__name__}"
        raise ValueError(f"grad: loss must return a tensor with one number, but has returned {returned}")
    return torch.reshape(loss, ())
