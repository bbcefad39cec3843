"""Shortcuts for tensors on the device "meta".

torch infers some shapes there in Python, for which it imports sympy and its compiler. That takes seconds, which is
longer than most rehearsals. These are the operations that usual strategies need; all others are left to torch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

_SAME_SHAPE = frozenset({torch.empty_like, torch.zeros_like, torch.ones_like, Tensor.clone, Tensor.sign, Tensor.neg})
_IN_PLACE = frozenset({Tensor.add_, Tensor.sub_, Tensor.mul_, Tensor.div_, Tensor.__idiv__, Tensor.lerp_})


class QuickShapes(TorchFunctionMode):
    """A context in which updates, copies, selections and concatenations of meta tensors skip torch's checks."""

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func in _IN_PLACE and args[0].is_meta:
            return args[0].zero_()  # counts as a write
        if func in _SAME_SHAPE and not kwargs and args[0].is_meta:
            return args[0].new_empty(args[0].shape)
        if func is torch.where and len(args) == 3 and not kwargs and _are_alike(args[1:]):
            return args[1].new_empty(np.broadcast_shapes(*(tensor.shape for tensor in args)))
        if func is torch.cat and args and kwargs.keys() <= {"dim"} and _are_alike(args[0]):
            return _concatenate(*args, **kwargs)
        return func(*args, **kwargs)


def _are_alike(values: Sequence[Any]) -> bool:
    """Whether all are meta tensors of one type, and none is empty."""
    if not all(isinstance(value, Tensor) and value.is_meta and value.numel() for value in values):
        return False
    return len({value.dtype for value in values}) == 1


def _concatenate(tensors: Sequence[Tensor], dim: int = 0) -> Tensor:
    shape = list(tensors[0].shape)
    shape[dim] = sum(tensor.shape[dim] for tensor in tensors)
    return tensors[0].new_empty(shape)
