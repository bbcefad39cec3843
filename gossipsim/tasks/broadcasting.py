"""Notices, in a real call of a loss or metric, that outputs (n, 1) are broadcast against targets (n,)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode


class Broadcasts(BaseException):
    """Ends the watched call. It is no `Exception`, which the user's code might catch."""


def differ_in_ones(output: object, target: object) -> bool:
    """Whether real outputs have the shape of the target, except for dimensions of size 1."""
    if not isinstance(output, Tensor) or not isinstance(target, Tensor) or not output.is_floating_point():
        return False
    return output.shape != target.shape and output.squeeze().shape == target.squeeze().shape


class BroadcastWatch(TorchFunctionMode):
    """Raises :class:`Broadcasts` at an operation that pairs each output with each target in their given shapes.

    A loss over pairs compares outputs with outputs and targets with targets, so the watch follows what each tensor
    was computed from.
    """

    def __init__(self, output: Tensor, target: Tensor) -> None:
        super().__init__()
        self._shapes = {"output": output.shape, "target": target.shape}
        self._count = target.numel()
        # Each tensor is kept, so that no other one gets its id.
        self._origins = {id(output): (output, "output"), id(target): (target, "target")}

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        name = getattr(func, "__name__", "")
        operands = (*args, *kwargs.values())
        if name == "to" or name.endswith("_as"):  # the second tensor only gives a type or a shape
            operands = args[:1]
        known = [self._origins[id(value)] for value in operands if id(value) in self._origins]
        origins = {origin for _, origin in known}
        if not isinstance(result, Tensor) or not origins:
            return result
        if len(origins) == 1:
            self._origins[id(result)] = result, origins.pop()
            return result
        has_given_shapes = all(tensor.shape == self._shapes[origin] for tensor, origin in known)
        is_elementwise = result.numel() > self._count or name.endswith("_loss")
        if has_given_shapes and is_elementwise:
            raise Broadcasts
        return result
