"""Reads the layers of a model from the PyTorch functions that its `forward` calls, however it is written."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from gossipsim.engines.fast import kernels, layers
from gossipsim.engines.fast.layers import Layer, Unsupported, to_pair
from gossipsim.engines.layout import RowLayout, list_trainable_parameters
from gossipsim.engines.python_code import list_instructions
from gossipsim.spec.identity import read_closure

Size = int | Sequence[int]
"""An argument of a layer: one number for height and width, or one for each."""

SHAPE_QUERIES = frozenset({"size", "dim", "numel", "__len__", "shape", "ndim", "dtype", "device"})
"""Methods and attributes of tensors that do not depend on their values."""

RESHAPES = frozenset({"flatten", "unflatten", "view", "reshape", "squeeze", "unsqueeze", "contiguous"})
SMOOTH_ACTIVATIONS = {"tanh": kernels.tanh, "sigmoid": kernels.sigmoid, "silu": kernels.silu, "gelu": kernels.gelu}
IN_PLACE_OPS = {
    f"{name}_": name for name in ("relu", "leaky_relu", "tanh", "sigmoid", "dropout", "squeeze", "unsqueeze")
}
"""In-place operations that equal a layer, because only the next layer reads their input."""

PURE_BUILTINS = frozenset({"len", "range", "zip", "enumerate", "reversed", "super", "isinstance", "int", "tuple"})
SIDE_EFFECT_OPCODES = {
    **dict.fromkeys(("STORE_ATTR", "STORE_GLOBAL", "STORE_DEREF"), "an assignment to a shared variable"),
    **dict.fromkeys(("STORE_SUBSCR", "STORE_SLICE"), "an assignment to an item"),
    "IMPORT_NAME": "an import",
    "RAISE_VARARGS": "an assert or raise statement",
}
"""Python instructions by which a forward pass may do more than compute its output."""


class Architecture(NamedTuple):
    """Layers in their order, the shape of one input, and whether a log-softmax follows the last layer."""

    layers: Sequence[Layer]
    input_shape: tuple[int, ...]
    log_softmax: bool

    def apply_head(self, outputs: Tensor) -> Tensor:
        """The model's output, from that of its last layer."""
        return outputs.log_softmax(1) if self.log_softmax else outputs


def trace_model(model: nn.Module, sample: Tensor, batch_size: int) -> Architecture:
    """The layers that a model applies to inputs like `sample`, in small batches and in those of this size.

    Raises:
        Unsupported: They do not follow one another, one has no kernel, or the model has other effects.
    """
    for module in model.modules():
        _require_pure(module)
    first, *others = (_trace_batch(model, torch.stack([sample] * batch)) for batch in (2, 3, batch_size))
    if any(other != first for other in others):
        raise Unsupported("its layers depend on the batch")
    return first


def _trace_batch(model: nn.Module, inputs: Tensor) -> Architecture:
    tracer = _Tracer(model, inputs)
    with torch.enable_grad(), tracer:
        output = model(inputs)
    if output is not tracer.last_output:
        raise Unsupported("its output is not that of its last layer")
    if tracer.unused_columns:
        raise Unsupported("it does not use all of its parameters")
    return Architecture(tracer.layers, tuple(inputs.shape[1:]), tracer.log_softmax)


class _Tracer(TorchFunctionMode):
    """Collects layers while a model runs. The method `on_f` has the arguments of the function f, after its input.

    Attributes:
        unused_columns: The first column of each parameter that no layer has used yet, by its id.
        last_output: The output of the last layer.
    """

    def __init__(self, model: nn.Module, inputs: Tensor) -> None:
        self.unused_columns = {
            id(p): s.start for p, s in zip(list_trainable_parameters(model), RowLayout(model).slices, strict=True)
        }
        self.layers: list[Layer] = []
        self.last_output, self.log_softmax = inputs, False

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = (function.__self__ if function.__name__ == "__get__" else function).__name__
        options = dict(kwargs or {})
        result = function(*args, **options)
        if name in SHAPE_QUERIES:
            return result
        name = IN_PLACE_OPS.get(name, name.removeprefix("__").removesuffix("__"))
        if name not in RESHAPES and name not in SMOOTH_ACTIVATIONS and not hasattr(self, f"on_{name}"):
            raise Unsupported(f"{name} has no kernel")
        options.pop("inplace", None)
        if not args or args[0] is not self.last_output or self.log_softmax or not torch.is_grad_enabled():
            raise Unsupported(f"its layers do not follow one another at {name}")
        new_layers = self._call_to_layers(name, args[1:], options, result)
        if new_layers is None:
            raise Unsupported(f"{name} has no kernel for these arguments")
        self.layers += new_layers
        self.last_output = result
        return result

    def _call_to_layers(
        self, name: str, args: Sequence[Any], options: dict[str, Any], result: Tensor
    ) -> list[Layer] | None:
        if name in RESHAPES:
            keeps_samples = result.shape[:1] == self.last_output.shape[:1] and result.dtype == self.last_output.dtype
            return [layers.Reshape(tuple(result.shape[1:]))] if keeps_samples else None
        if name in SMOOTH_ACTIVATIONS:
            return [layers.Activation(SMOOTH_ACTIVATIONS[name])] if options in ({}, {"approximate": "none"}) else None
        handler: Callable[..., list[Layer] | None] = getattr(self, f"on_{name}")
        return handler(*args, **options)

    def _pop_columns(self, weight: Tensor, bias: Tensor | None) -> tuple[int, int | None]:
        try:
            return self.unused_columns.pop(id(weight)), None if bias is None else self.unused_columns.pop(id(bias))
        except KeyError:
            raise Unsupported("it has tied or frozen weights") from None

    def on_linear(self, weight: Tensor, bias: Tensor | None = None) -> list[Layer] | None:
        return [layers.Linear(*self._pop_columns(weight, bias), len(weight))] if weight.dim() == 2 else None

    def on_conv2d(
        self,
        weight: Tensor,
        bias: Tensor | None = None,
        stride: Size = 1,
        padding: Size | str = 0,
        dilation: Size = 1,
        groups: int = 1,
    ) -> list[Layer] | None:
        size, dilation = to_pair(weight.shape[2:]), to_pair(dilation)
        if groups > 1 or (padding == "same" and not size[0] % 2 == size[1] % 2 == 1):
            return None
        if isinstance(padding, str):
            padding = [n // 2 * step if padding == "same" else 0 for n, step in zip(size, dilation, strict=True)]
        return [
            layers.Convolution(
                *self._pop_columns(weight, bias), len(weight), size, to_pair(stride), to_pair(padding), dilation
            )
        ]

    def on_max_pool2d(
        self,
        kernel_size: Size,
        stride: Size | None = None,
        padding: Size = 0,
        dilation: Size = 1,
        ceil_mode: bool = False,
        return_indices: bool = False,
    ) -> list[Layer] | None:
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
    ) -> list[Layer] | None:
        if ceil_mode or divisor_override or any(to_pair(padding)):
            return None
        return [layers.Pooling(to_pair(kernel_size), to_pair(stride or kernel_size), mean=True)]

    def on_adaptive_avg_pool2d(self, output_size: Size) -> list[Layer] | None:
        return self.on_avg_pool2d(self.last_output.shape[2:]) if to_pair(output_size) == (1, 1) else None

    def on_relu(self) -> list[Layer]:
        return [layers.Rectifier()]

    def on_leaky_relu(self, negative_slope: float = 0.01) -> list[Layer]:
        return [layers.Rectifier(negative_slope)]

    def on_dropout(self, p: float, training: bool, channels: bool = False) -> list[Layer] | None:
        return [] if p == 0 or not training else [layers.Dropout(p, channels)] if p < 1 else None

    def on_dropout2d(self, p: float, training: bool) -> list[Layer] | None:
        return self.on_dropout(p, training, channels=True) if self.last_output.dim() == 4 else None

    def on_layer_norm(self, shape: Sequence[int], weight: Any, bias: Any, eps: float) -> list[Layer] | None:
        covers_sample = tuple(shape) == self.last_output.shape[1:] and (weight is None or len(shape) == 1)
        return self.on_group_norm(1, weight, bias, eps) if covers_sample else None

    def on_group_norm(self, groups: int, weight: Any, bias: Any, eps: float) -> list[Layer]:
        affine = [] if weight is None and bias is None else [layers.Affine(*self._pop_columns(weight, bias))]
        return [layers.Normalization(groups, eps), *affine]

    def on_log_softmax(self, dim: int | None, dtype: torch.dtype | None = None, **_: object) -> list[Layer] | None:
        self.log_softmax = True
        return [] if self.last_output.dim() == 2 and dim in (1, -1, None) and dtype is None else None


def _require_pure(module: nn.Module) -> None:
    """Raises if a forward pass may count, print, or read anything but its input: compiled code would skip that."""
    names = ["forward", "__call__"]
    for name in names:  # grows during the loop
        if name in vars(module) and not _is_inert(vars(module)[name]):
            raise Unsupported(f"its forward pass uses self.{name}")
        for method in (vars(cls).get(name) for cls in type(module).__mro__):
            if _is_inert(method):
                continue
            if not isinstance(method, FunctionType):
                raise Unsupported(f"its forward pass uses self.{name}")
            names += sorted(_list_read_attributes(method) - set(names))


def _list_read_attributes(function: FunctionType) -> set[str]:
    """The names of the attributes that a function reads. Raises if it has effects, or uses more than PyTorch."""
    variables, attributes = function.__globals__ | read_closure(function), set()
    for instruction in list_instructions(function.__code__):
        name = instruction.argval
        if instruction.opname in SIDE_EFFECT_OPCODES:
            raise Unsupported(f"its forward pass has {SIDE_EFFECT_OPCODES[instruction.opname]}")
        if instruction.opname.endswith(("_ATTR", "_METHOD")):
            attributes.add(name)
        is_free = instruction.opname == "LOAD_GLOBAL" or (
            instruction.opname == "LOAD_DEREF" and name in function.__code__.co_freevars
        )
        if is_free and not (_is_inert(variables[name]) if name in variables else name in PURE_BUILTINS):
            raise Unsupported(f"its forward pass uses {name}")
    return attributes


def _is_inert(value: object) -> bool:
    """Whether a value is a constant, a class of modules, or part of PyTorch, whose functions the tracer sees."""
    if value is None or isinstance(value, int | float | str | tuple):
        return True
    if isinstance(value, type) and issubclass(value, nn.Module):
        return True
    origin = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
    return str(origin).partition(".")[0] in ("torch", "math")
