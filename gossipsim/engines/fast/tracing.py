"""Reads the layers of a model from the PyTorch functions that its `forward` calls, however it is written."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from gossipsim.engines.fast import kernels, layers
from gossipsim.engines.fast.layers import Join, Layer, Product, Scaling, Softmax, Sum, Unsupported, to_pair
from gossipsim.engines.layout import RowLayout, list_trainable_parameters
from gossipsim.spec.introspection.python_code import CodeReport
from gossipsim.utils.native import Native

Size = int | Sequence[int]
"""An argument of a layer: one number for height and width, or one for each."""

SHAPE_QUERIES = frozenset({"size", "dim", "numel", "len", "shape", "ndim", "dtype", "device"})
"""Methods and attributes of tensors that do not depend on their values."""

TYPE_QUERIES = frozenset({"ndimension", "is_floating_point"})
CASTS = frozenset({"float", "double", "to", "type", "type_as", "cpu"})

RESHAPES = frozenset({"flatten", "unflatten", "view", "reshape", "squeeze", "unsqueeze", "contiguous"})
SMOOTH_ACTIVATIONS = {
    "tanh": kernels.tanh,
    "sigmoid": kernels.sigmoid,
    "silu": kernels.silu,
    "gelu": kernels.gelu,
    "mish": kernels.mish,
}
SYNONYMS = {
    **dict.fromkeys(("radd", "iadd"), "add"),
    **dict.fromkeys(("isub", "subtract"), "sub"),
    **dict.fromkeys(("rmul", "imul", "multiply"), "mul"),
    **dict.fromkeys(("truediv", "itruediv", "idiv", "divide", "true_divide"), "div"),
    "clip": "clamp",
}

SELU_SETTINGS = 1.6732632423543772, 1.0507009873554805
"""alpha and scale; Klambauer et al., NeurIPS 2017."""

Layers = list[Layer | Join]


class Architecture(NamedTuple):
    """Layers in their order. The values of a network are its input, and then the output of each layer.

    Attributes:
        sources: For each layer, the position of its input among the values.
        input_shape: The shape of one input.
        log_softmax: Whether a log-softmax follows the last layer.
    """

    layers: Sequence[Layer | Join]
    sources: Sequence[int]
    input_shape: tuple[int, ...]
    log_softmax: bool

    def apply_head(self, outputs: Tensor) -> Tensor:
        """The model's output, from that of its last layer."""
        return outputs.log_softmax(1) if self.log_softmax else outputs


def trace_model(model: nn.Module, code: CodeReport, sample: Tensor, batch_size: int) -> Architecture:
    """The layers that a model applies to inputs like `sample`, in small batches and in those of this size.

    Args:
        code: The report on the code of a model with this structure.

    Raises:
        Unsupported: One has no kernel, or the model has other effects.
    """
    if code.untraceable is not None:
        raise Unsupported(f"its forward pass {code.untraceable}")
    first, *others = (_trace_batch(model, torch.stack([sample] * batch)) for batch in (2, 3, batch_size))
    if any(other != first for other in others):
        raise Unsupported("its layers depend on the batch")
    return first


def _trace_batch(model: nn.Module, inputs: Tensor) -> Architecture:
    tracer, input_shape = _Tracer(model, inputs), tuple(inputs.shape[1:])
    with torch.enable_grad(), tracer:
        output = model(inputs)
    if output is not tracer.last_output or tracer.traced[id(output)].position != len(tracer.layers):
        raise Unsupported("its output is not that of its last layer")
    if tracer.unused_columns:
        raise Unsupported("it does not use all of its parameters")
    used = {*tracer.sources, *(layer.other for layer in tracer.layers if isinstance(layer, Join))}
    if len(used) < len(tracer.layers):
        raise Unsupported("it does not use the outputs of all of its layers")
    return Architecture(tracer.layers, tracer.sources, input_shape, tracer.log_softmax)


class _Traced(NamedTuple):
    """A tensor, its position among the values of the network, and the tensor whose memory it may share."""

    tensor: Tensor
    position: int
    base: Tensor


class _Tracer(TorchFunctionMode):
    """Collects layers while a model runs. The method `on_f` has the arguments of the function f, after its input.

    Every read of a tensor's values passes through here, and none that yields a Python value has a kernel. Branches and
    assertions can therefore depend only on shapes, types and settings.

    Attributes:
        unused_columns: The first column of each parameter that no layer has used yet, by its id.
        traced: The tensors that layers can read, by their id.
        last_output: The result of the last operation.
    """

    def __init__(self, model: nn.Module, inputs: Tensor) -> None:
        self.unused_columns = {
            id(p): s.start for p, s in zip(list_trainable_parameters(model), RowLayout(model).slices, strict=True)
        }
        self.layers: Layers = []
        self.sources: list[int] = []
        self.traced = {id(inputs): _Traced(inputs, 0, inputs)}
        self.last_output = inputs
        self.log_softmax = False
        self._input = inputs  # of the current operation

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = (function.__self__ if function.__name__ == "__get__" else function).__name__
        options = dict(kwargs or {})
        result = function(*args, **options)
        name = name.removeprefix("__").rstrip("_")
        name = SYNONYMS.get(name, name)
        if name in SHAPE_QUERIES or name in TYPE_QUERIES:
            return result
        if name not in RESHAPES | CASTS and name not in SMOOTH_ACTIVATIONS and not hasattr(self, f"on_{name}"):
            raise Unsupported(f"{name} has no kernel")
        options.pop("inplace", None)
        if self.log_softmax:
            raise Unsupported(f"{name} follows a log-softmax")
        if not torch.is_grad_enabled():
            raise Unsupported(f"{name} runs without autograd")
        if not args or id(args[0]) not in self.traced:
            raise Unsupported(f"{name} reads a parameter, a constant, or a view of a tensor that was changed in place")
        self._input = args[0]
        new_layers = self._call_to_layers(name, args[1:], options, result)
        if new_layers is None:
            raise Unsupported(f"{name} has no kernel for these arguments")
        self._append_layers(new_layers, result, copies=name == "clone")
        return result

    def _append_layers(self, new_layers: Layers, result: Tensor, *, copies: bool) -> None:
        """Layers never overwrite values, so an in-place operation gives its tensor a new one, and voids its views."""
        _, position, base = self.traced[id(self._input)]
        for layer in new_layers:
            self.layers.append(layer)
            self.sources.append(position)
            position = len(self.layers)
        if copies or not all(isinstance(layer, layers.Reshape) for layer in new_layers):
            if result is self._input:
                self.traced = {key: entry for key, entry in self.traced.items() if entry.base is not base}
            base = result
        self.traced[id(result)], self.last_output = _Traced(result, position, base), result

    def _call_to_layers(self, name: str, args: Sequence[Any], options: dict[str, Any], result: Tensor) -> Layers | None:
        if name in CASTS:
            return [] if result is self._input else None
        if name in RESHAPES:
            keeps_samples = result.shape[:1] == self._input.shape[:1] and result.dtype == self._input.dtype
            return [layers.Reshape(tuple(result.shape[1:]))] if keeps_samples else None
        if name in SMOOTH_ACTIVATIONS:
            return [layers.Activation(SMOOTH_ACTIVATIONS[name])] if options in ({}, {"approximate": "none"}) else None
        handler: Callable[..., Layers | None] = getattr(self, f"on_{name}")
        try:
            inspect.signature(handler).bind(*args, **options)
        except TypeError:
            return None
        return handler(*args, **options)

    def _pop_columns(self, weight: Tensor, bias: Tensor | None) -> tuple[int, int | None]:
        try:
            return self.unused_columns.pop(id(weight)), None if bias is None else self.unused_columns.pop(id(bias))
        except KeyError:
            raise Unsupported("it has tied or frozen weights") from None

    def on_linear(self, weight: Tensor, bias: Tensor | None = None) -> Layers | None:
        return [layers.Linear(*self._pop_columns(weight, bias), len(weight))] if weight.dim() == 2 else None

    def on_conv2d(
        self,
        weight: Tensor,
        bias: Tensor | None = None,
        stride: Size = 1,
        padding: Size | str = 0,
        dilation: Size = 1,
        groups: int = 1,
    ) -> Layers | None:
        size, dilation = to_pair(weight.shape[2:]), to_pair(dilation)
        if groups > 1 or (padding == "same" and not size[0] % 2 == size[1] % 2 == 1):
            return None
        if isinstance(padding, str):
            padding = [n // 2 * step if padding == "same" else 0 for n, step in zip(size, dilation, strict=True)]
        columns = self._pop_columns(weight, bias)
        return [layers.Convolution(*columns, len(weight), size, to_pair(stride), to_pair(padding), dilation)]

    def on_max_pool2d(
        self,
        kernel_size: Size,
        stride: Size | None = None,
        padding: Size = 0,
        dilation: Size = 1,
        ceil_mode: bool = False,
        return_indices: bool = False,
    ) -> Layers | None:
        if ceil_mode or return_indices or to_pair(dilation) != (1, 1):
            return None
        return [layers.Pooling(to_pair(kernel_size), to_pair(stride or kernel_size), to_pair(padding))]

    def on_avg_pool2d(
        self,
        kernel_size: Size,
        stride: Size | None = None,
        padding: Size = 0,
        ceil_mode: bool = False,
        count_include_pad: bool = True,
        divisor_override: int | None = None,
    ) -> Layers | None:
        if ceil_mode or divisor_override or any(to_pair(padding)):
            return None
        return [layers.Pooling(to_pair(kernel_size), to_pair(stride or kernel_size), mean=True)]

    def on_adaptive_avg_pool2d(self, output_size: Size) -> Layers | None:
        return self.on_avg_pool2d(self._input.shape[2:]) if to_pair(output_size) == (1, 1) else None

    def on_relu(self) -> Layers:
        return [layers.Rectifier()]

    def on_leaky_relu(self, negative_slope: float = 0.01) -> Layers:
        return [layers.Rectifier(negative_slope)]

    def on_dropout(self, p: float, training: bool, channels: bool = False) -> Layers | None:
        return [] if p == 0 or not training else [layers.Dropout(p, channels)] if p < 1 else None

    def on_dropout2d(self, p: float, training: bool) -> Layers | None:
        return self.on_dropout(p, training, channels=True) if self._input.dim() == 4 else None

    def on_layer_norm(self, shape: Sequence[int], weight: Any, bias: Any, eps: float) -> Layers | None:
        covers_sample = tuple(shape) == self._input.shape[1:] and (weight is None or len(shape) == 1)
        return self.on_group_norm(1, weight, bias, eps) if covers_sample else None

    def on_group_norm(self, groups: int, weight: Any, bias: Any, eps: float) -> Layers:
        affine = [] if weight is None and bias is None else [layers.Affine(*self._pop_columns(weight, bias))]
        return [layers.Normalization(groups, eps), *affine]

    def on_log_softmax(self, dim: int | None, dtype: torch.dtype | None = None, **_: object) -> Layers | None:
        self.log_softmax = True
        return [] if self._input.dim() == 2 and dim in (1, -1, None) and dtype is None else None

    def on_softmax(self, dim: int | None, dtype: torch.dtype | None = None, _stacklevel: int = 0) -> Layers | None:
        return [Softmax()] if self._input.dim() == 2 and dim in (1, -1, None) and dtype is None else None

    def on_elu(self, alpha: float = 1.0) -> Layers | None:
        return _build_activation(kernels.elu, alpha, 1.0)

    def on_selu(self) -> Layers | None:
        return _build_activation(kernels.elu, *SELU_SETTINGS)

    def on_softplus(self, beta: float = 1.0, threshold: float = 20.0) -> Layers | None:
        return _build_activation(kernels.softplus, beta, threshold)

    def on_hardtanh(self, min_val: float = -1.0, max_val: float = 1.0) -> Layers | None:
        return _build_activation(kernels.clamp, min_val, max_val, 0.0) if min_val < max_val else None

    def on_relu6(self) -> Layers | None:
        return self.on_hardtanh(0.0, 6.0)

    def on_clamp(self, min: float | None = None, max: float | None = None) -> Layers | None:  # noqa: A002
        low, high = -math.inf if min is None else min, math.inf if max is None else max
        if not (isinstance(low, int | float) and isinstance(high, int | float) and low < high):
            return None
        return _build_activation(kernels.clamp, low, high, _measure_edge_slope(min is not None, max is not None))

    def on_mean(self, dim: Size | None = None, keepdim: bool = False) -> Layers | None:
        shape = self._input.shape
        dims = sorted(d % len(shape) for d in ([dim] if isinstance(dim, int) else dim or [0]))
        if dims[0] == 0:
            return None
        kept = tuple(1 if d in dims else shape[d] for d in range(1, len(shape)) if keepdim or d not in dims)
        return [layers.Mean(tuple(d - 1 for d in dims)), layers.Reshape(kept)]

    def on_clone(self) -> Layers:
        return []

    def on_add(self, other: object, *, alpha: float = 1.0) -> Layers | None:
        if isinstance(other, int | float):
            return [Scaling(1.0, alpha * other)]
        return None if (position := self._find_operand(other)) is None else [Sum(position, alpha)]

    def on_sub(self, other: object, *, alpha: float = 1.0) -> Layers | None:
        return self.on_add(other, alpha=-alpha)

    def on_rsub(self, other: object) -> Layers | None:
        return [Scaling(-1.0, other)] if isinstance(other, int | float) else None

    def on_neg(self) -> Layers:
        return [Scaling(-1.0)]

    def on_mul(self, other: object) -> Layers | None:
        if isinstance(other, int | float):
            return [Scaling(other)]
        return None if (position := self._find_operand(other)) is None else [Product(position)]

    def on_div(self, other: object) -> Layers | None:
        return [Scaling(1 / other)] if isinstance(other, int | float) and other else None

    def _find_operand(self, other: object) -> int | None:
        """The position of a second input among the values; None if it is not one, or would be broadcast."""
        entry = self.traced.get(id(other))
        return entry.position if entry is not None and entry.tensor.shape == self._input.shape else None


def _build_activation(kernel: Native, *settings: object) -> Layers | None:
    """None if a setting is a tensor."""
    numbers = tuple(float(setting) for setting in settings if isinstance(setting, int | float))
    return [layers.Activation(kernel, numbers)] if len(numbers) == len(settings) else None


@cache
def _measure_edge_slope(has_min: bool, has_max: bool) -> float:
    """The derivative that this version of PyTorch gives `clamp` at a bound."""
    edge = torch.tensor(0.0 if has_min else 1.0, requires_grad=True)
    return float(torch.autograd.grad(edge.clamp(0 if has_min else None, 1 if has_max else None), edge)[0])
