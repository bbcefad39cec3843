"""The engine "fast" for convolutional networks of any structure: the loop, with faster kernels under autograd.

The model is not changed. While it runs, images are in channels_last, group normalization has a compiled kernel, most
3 x 3 convolutions use Winograd's algorithm, and those of tiny images with many channels are matrix products.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from gossipsim.data.splits import Split
from gossipsim.engines.fast.group_norm import group_norm
from gossipsim.engines.fast.layers import to_pair
from gossipsim.engines.fast.winograd import can_use_winograd, winograd_convolution
from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.pytorch_checks import build_trial_batch, choose_trial_loss, iter_trial_models, refuse_after_error
from gossipsim.engines.refusals import Refusal
from gossipsim.engines.tolerances import RELU_TOLERANCE
from gossipsim.tasks.task import Task
from gossipsim.utils.streams import seeded

MIN_WIDE_CHANNELS, MAX_TINY_PIXELS = 256, 16
"""Bounds on the input channels and the output pixels within which a matrix product is faster than oneDNN."""

LOSS_TOLERANCE = 1e-5
"""Allowed relative difference of the loss in a trial. Gradients differ more whenever rounding flips a ReLU."""


class ConvolutionalEngine(LoopEngine):
    """One node after the other, equal to the loop up to rounding."""

    name = "fast"

    def _call_as_node(self, k: int, function: Callable[..., Any], *arguments: Any) -> Any:
        with FasterKernels():
            return super()._call_as_node(k, function, *arguments)


class FasterKernels(TorchFunctionMode):
    """A context that replaces some of PyTorch's functions.

    Attributes:
        reordered: The name of a random operation whose images had to be copied to the usual memory order, or None.
    """

    reordered: str | None = None

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, options = getattr(function, "__name__", ""), kwargs or {}
        if args and _is_random(name) and _is_channels_last(args[0]):
            in_place = name.endswith("_") or options.get("inplace")
            draws = options.get("training", True) and (not name.endswith("dropout") or options.get("p", True))
            if draws and (in_place or function not in _REPLACEMENTS):
                self.reordered = name
                result = function(args[0].contiguous(), *args[1:], **options)
                return args[0].copy_(result) if in_place else result
        return (_REPLACEMENTS.get(function, function) if args else function)(*args, **options)


@cache
def _is_random(name: str) -> bool:
    """Whether an operation assigns random numbers to the entries of its input, which it does in the order of memory."""
    operation = getattr(torch.ops.aten, name, None)
    if not isinstance(operation, type(torch.ops.aten.add)) or "attention" in name:
        return False
    return any(torch.Tag.nondeterministic_seeded in getattr(operation, overload).tags for overload in operation)


def _is_channels_last(x: object) -> bool:
    return isinstance(x, Tensor) and x.is_contiguous(memory_format=torch.channels_last) and not x.is_contiguous()


def _convolve_faster(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> Tensor:
    if weight.shape[2:] == (1, 1) and to_pair(stride) != (1, 1) and weight.shape[1] % 16:
        x = x.contiguous()  # in channels_last, torch can corrupt memory if such channels do not fill a register
    elif x.dim() == 4:
        x, strides = x.contiguous(memory_format=torch.channels_last), to_pair(stride)
        is_plain = groups == 1 and to_pair(dilation) == (1, 1) and not isinstance(padding, str)
        is_tiny = x.shape[2:].numel() <= MAX_TINY_PIXELS * strides[0] * strides[1]
        if is_plain and is_tiny and x.shape[1] >= MIN_WIDE_CHANNELS:
            return _convolve_by_matmul(x, weight, bias, strides, to_pair(padding))
        if is_plain and strides == to_pair(padding) == (1, 1) and can_use_winograd(x, weight):
            return winograd_convolution(x, weight, bias)
    return functional.conv2d(x, weight, bias, stride, padding, dilation, groups)


def _convolve_by_matmul(
    x: Tensor, weight: Tensor, bias: Tensor | None, stride: tuple[int, ...], padding: tuple[int, ...]
) -> Tensor:
    """Patches have the order of the weights, which are larger than they are and therefore stay in place."""
    if torch.is_autocast_enabled("cpu"):
        x = x.to(torch.get_autocast_dtype("cpu"))
    padded = functional.pad(x.permute(1, 2, 3, 0), (0, 0, padding[1], padding[1], padding[0], padding[0])).contiguous()
    pixels = torch.arange(padded.shape[1:3].numel()).view(padded.shape[1:3])
    taps = pixels.unfold(0, weight.shape[2], stride[0]).unfold(1, weight.shape[3], stride[1]).permute(2, 3, 0, 1)
    patches = padded.flatten(1, 2).index_select(1, taps.flatten()).view(weight[0].numel(), -1)
    y = functional.linear(patches.T, weight.flatten(1), bias).view(*taps.shape[2:], len(x), -1)
    return y.permute(2, 3, 0, 1).contiguous(memory_format=torch.channels_last)


def _view_or_copy(x: Tensor, *shape: Any, **options: Any) -> Tensor:
    """Models expect that they can flatten images with `view`."""
    try:
        return x.view(*shape, **options)
    except RuntimeError:
        return x.contiguous().view(*shape, **options)


def _apply_dropout(x: Tensor, p: float, training: bool, inplace: bool) -> Tensor:
    """Random numbers are assigned in the order of memory, which must be that of the loop."""
    return functional.dropout(x.contiguous() if p and training and not inplace else x, p, training, inplace)


_REPLACEMENTS: dict[Any, Callable[..., Tensor]] = {
    functional.conv2d: _convolve_faster,
    functional.conv_transpose2d: lambda x, *more, **options: torch.conv_transpose2d(x.contiguous(), *more, **options),
    functional.group_norm: group_norm,
    functional.dropout: _apply_dropout,
    Tensor.view: _view_or_copy,
}


def try_faster_kernels(config: NodeConfig, task: Task, train: Split) -> Refusal | None:
    """Why the faster kernels do not apply to a run, or None; the same on every process."""
    reason = _compare_kernels(config, task, train)
    return None if reason is None else Refusal(reason)


def _compare_kernels(config: NodeConfig, task: Task, train: Split) -> str | None:
    models = iter_trial_models(config)

    def differentiate(context: AbstractContextManager[object]) -> tuple[Tensor, Tensor]:
        model = next(models)
        inputs, targets = build_trial_batch(config, task, train)
        with seeded(0, None, "trial"):
            with context:
                loss = choose_trial_loss(config, task)(model(inputs), targets)
            gradients = torch.autograd.grad(loss, list_trainable_parameters(model), materialize_grads=True)
        return loss.detach(), torch.cat([gradient.to_dense().reshape(-1) for gradient in gradients])

    kernels = FasterKernels()
    try:
        (expected_loss, expected), (loss, gradient) = differentiate(nullcontext()), differentiate(kernels)
    except Exception as error:  # from custom code; if it is a bug, the loop will raise it with its location
        return refuse_after_error(error).reason
    if kernels.reordered is not None or not torch.isclose(loss, expected_loss, rtol=LOSS_TOLERANCE):
        return f"{kernels.reordered or 'its loss'} depends on the memory format"
    differs = gradient.sub_(expected).norm() > RELU_TOLERANCE * expected.norm()
    return "its gradient depends on the memory format" if differs else None
