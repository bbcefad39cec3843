"""Losses and their derivatives on a node's batch, shard or validation data, by plain autograd."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from gossipsim.data.splits import Batch
from gossipsim.engines.function_calls import FunctionCall
from gossipsim.engines.model_state import copy_state
from gossipsim.utils.torch_private import get_buffer_slots

Oracle = Literal["loss", "grad", "hvp", "forward"]
Data = Literal["batch", "shard", "val"]

CHOSEN: Final = "chosen"
"""Stands for the samples of a query if the strategy has passed their positions."""


class Query(NamedTuple):
    """A call of `nodes.loss`, `nodes.grad`, `nodes.hvp` or `nodes.forward`.

    Attributes:
        points: The rows (n, d) at which to evaluate, each aligned in memory.
        directions: The rows (n, d) that the Hessians multiply, for "hvp".
        read_samples: Returns the samples of the k-th node. None: its batch.
        positions: Of the chosen samples in each node's shard, (n, b).
        call: The strategy's function: for "forward", and for "grad" in place of the task's loss.
    """

    oracle: Oracle
    data: Data | Literal["chosen"]
    points: Tensor
    directions: Tensor | None = None
    read_samples: Callable[[int], Batch] | None = None
    positions: Tensor | None = None
    call: FunctionCall | None = None

    @property
    def is_training(self) -> bool:
        """Whether the model is in training mode."""
        return self.data != "val" and (self.call is None or self.call.is_training)

    @property
    def width(self) -> int:
        """The number b of chosen samples per node."""
        assert self.positions is not None
        return self.positions.shape[1]


def differentiate_losses(
    query: Query, losses: Iterator[Tensor], parameters: Sequence[Tensor], k: int, out: Tensor
) -> float:
    """Writes the answer for the k-th node into `out`, a number or a row (d,), and returns its loss.

    Args:
        losses: Computes the terms of its loss, one by one.
    """
    total = 0.0
    out.zero_()
    with _select_autograd_mode(query):
        for loss in losses:
            total += loss.item()
            if query.oracle == "hvp":
                assert query.directions is not None
                loss = (_differentiate(loss, parameters, create_graph=True) * query.directions[k]).sum()  # noqa: PLW2901
            if query.oracle != "loss":
                out += _differentiate(loss, parameters)
    if query.oracle == "loss":
        out.fill_(total)
    return total


def _differentiate(value: Tensor, parameters: Sequence[Tensor], *, create_graph: bool = False) -> Tensor:
    """The gradient as a row (d,), with zeros for parameters that the value does not depend on."""
    if not value.requires_grad:  # the gradient of a linear function is a constant
        return torch.cat([p.new_zeros(p.numel()) for p in parameters])
    gradients = torch.autograd.grad(value, parameters, create_graph=create_graph, materialize_grads=True)
    return torch.cat([gradient.to_dense().reshape(-1) for gradient in gradients])


@contextmanager
def _select_autograd_mode(query: Query) -> Iterator[None]:
    with torch.set_grad_enabled(query.oracle != "loss"):
        if query.oracle == "hvp":  # the fused kernels of attention and of cuDNN have no second derivatives
            with sdpa_kernel(SDPBackend.MATH), torch.backends.cudnn.flags(enabled=False):
                yield
        else:
            yield


@contextmanager
def use_evaluation_mode(model: nn.Module) -> Iterator[None]:
    """A context in which a model is in evaluation mode. Each module then returns to its own mode."""
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        yield
    finally:
        for module, mode in modes:
            module.train(mode)


def copy_buffers(model: nn.Module) -> dict[str, Any]:
    """Copies of the dense buffers and the carried attributes by name, and None for the empty buffers."""
    return copy_state(model) | {
        f"{path}.{name}".lstrip("."): None if value is None else value.detach().clone()
        for path, module in model.named_modules()
        for name, value in get_buffer_slots(module).items()
        if value is None or value.layout == torch.strided
    }
