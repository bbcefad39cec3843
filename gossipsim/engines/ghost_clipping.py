"""The sum of clipped gradients of DP-SGD, without a gradient per sample.

For a linear layer with the input a_s and the gradient d_s of its output, the gradient of sample s is d_s a_s^T:

    ||g_s||^2 = sum over layers of ||d_s||^2 (||a_s||^2 + 1),        sum_s c_s g_s = (D^T diag(c) A, D^T c)

That holds only if each parameter is used once, on one vector per sample. Every call checks it. The model runs under
`vmap`, so it cannot mix samples. Source: Goodfellow, Efficient Per-Example Gradient Computations, arXiv 1510.01799.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from gossipsim.engines.layout import list_trainable_parameters


class UnsupportedUse(ValueError):
    """The model uses a parameter twice, or not as that of a linear layer on one vector."""


def list_linear_layers(model: nn.Module) -> list[nn.Linear]:
    """The trained layers, in the order of a row.

    Raises:
        UnsupportedUse: One of them is not linear, or shares a parameter.
    """
    layers = [module for module in model.modules() if type(module) is nn.Linear and module.weight.requires_grad]
    owned = [id(p) for layer in layers for p in layer.parameters()]
    if owned != [id(p) for p in list_trainable_parameters(model)]:
        raise UnsupportedUse
    return layers


class LayerTerms(NamedTuple):
    """A layer, its inputs A (samples, in), and the gradients D (samples, out) of its outputs."""

    layer: nn.Linear
    A: Tensor
    D: Tensor


def differentiate_layers(
    layers: Sequence[nn.Linear], compute_loss: Callable[[Tensor, Tensor], Tensor], x: Tensor, y: Tensor
) -> tuple[list[LayerTerms], Tensor]:
    """The terms of each layer, and the losses (samples,).

    Args:
        compute_loss: The loss of a batch with one sample.

    Raises:
        UnsupportedUse: The formula does not hold for this model.
    """

    def run_sample(offsets: list[Tensor], inputs: Tensor, target: Tensor) -> tuple[Tensor, list[Tensor]]:
        with _WatchLayers(layers, offsets) as watch:
            loss = compute_loss(inputs.unsqueeze(0), target.unsqueeze(0))
        if len(watch.inputs) < len(layers):
            raise UnsupportedUse
        return loss, [watch.inputs[position] for position in range(len(layers))]

    # The gradient of a zero that is added to an output is the gradient of that output.
    offsets = [layer.weight.new_zeros(len(x), layer.out_features, requires_grad=True) for layer in layers]
    losses, layer_inputs = torch.vmap(run_sample, randomness="different")(offsets, x, y)
    slopes = torch.autograd.grad(losses.sum(), offsets)
    by_layer = zip(layers, layer_inputs, slopes, strict=True)
    return [LayerTerms(layer, A.detach().flatten(1).to(D.dtype), D) for layer, A, D in by_layer], losses.detach()


def sum_clipped_gradients(terms: Sequence[LayerTerms], max_norm: float, weights: Tensor | float = 1.0) -> Tensor:
    """The sum (d,), with these weights of the samples. A sample whose gradient is not finite adds nothing."""
    squares = [D.square().sum(1) * (A.square().sum(1) + (layer.bias is not None)) for layer, A, D in terms]
    norms = torch.stack(squares).sum(0).sqrt()
    # Such a sample gets the factor 0, and finite terms. A branch on values would prevent a trace.
    factors = (max_norm / norms).clamp(max=1).nan_to_num(0.0) * weights
    terms = [LayerTerms(layer, A.nan_to_num(), D.nan_to_num()) for layer, A, D in terms]
    parts = []
    for layer, A, D in terms:
        parts.append(((D.T * factors) @ A).flatten())
        if layer.bias is not None:
            parts.append(factors @ D)
    return torch.cat(parts)


class _WatchLayers(TorchFunctionMode):
    """A context that notes the input of each layer, adds an offset to its output, and refuses other uses of it."""

    def __init__(self, layers: Sequence[nn.Linear], offsets: Sequence[Tensor]) -> None:
        super().__init__()
        self._layers = layers
        self._offsets = offsets
        self._positions = {id(p): position for position, layer in enumerate(layers) for p in layer.parameters()}
        self.inputs: dict[int, Tensor] = {}

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not self._has_parameter([*args, *(kwargs or {}).values()]):
            return result
        if isinstance(result, torch.Size | torch.dtype | torch.device | int):  # as for `self.fc.weight.device`
            return result
        if func is not functional.linear or len(args) != 3 or id(args[1]) not in self._positions:
            raise UnsupportedUse
        inputs, weight, bias = args
        position = self._positions[id(weight)]
        layer = self._layers[position]
        is_own_call = weight is layer.weight and bias is layer.bias and id(inputs) not in self._positions
        if not is_own_call or position in self.inputs or inputs.numel() != layer.in_features:
            raise UnsupportedUse
        self.inputs[position] = inputs.clone()  # the model may change it in place
        return result + self._offsets[position]

    def _has_parameter(self, value: Any) -> bool:
        if isinstance(value, list | tuple):
            return any(map(self._has_parameter, value))
        return id(value) in self._positions
