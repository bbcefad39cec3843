"""Matrix products in 16 bits on a processor that emulates them, which makes them up to 30 times as slow as float32."""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache
from typing import Any

import torch
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode

from gossipsim.engines.optimizer_state import BUILT_IN_PACKAGES
from gossipsim.utils.torch_private import has_native_bf16, has_onednn_kernels

EMULATED = "which this processor emulates: that is several times slower than float32"

_PRODUCTS = frozenset(
    {"matmul", "rmatmul", "mm", "bmm", "addmm", "baddbmm", "einsum", "linear", "conv1d", "conv2d", "conv3d"}
)


@cache
def list_emulated_types() -> frozenset[str]:
    """The names of the 16-bit types for whose products this processor has no instructions."""
    is_x86 = platform.machine() == "x86_64"  # there, oneDNN also has kernels that emulate bfloat16
    is_native = {
        "bfloat16": has_native_bf16() if is_x86 else has_onednn_kernels("bf16"),
        "float16": has_onednn_kernels("fp16"),
    }
    return frozenset(name for name in is_native if not is_native[name])


class _ProductWatch(TorchFunctionMode):
    """Notes the emulated types of products."""

    def __init__(self) -> None:
        self._emulated = {getattr(torch, name): name for name in list_emulated_types()}
        self.types: list[str] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if torch.compiler.is_compiling() or getattr(func, "__name__", "").strip("_") not in _PRODUCTS:
            return result
        # The result shows the type under autocast, too.
        if isinstance(result, torch.Tensor) and result.dtype in self._emulated:
            self.types.append(self._emulated[result.dtype])
        return result


@contextmanager
def watch_products(*, is_enabled: bool) -> Iterator[list[str]]:
    """A context that yields a list, which gets the type of each emulated product."""
    watch = _ProductWatch()
    with watch if is_enabled else nullcontext():
        yield watch.types


def find_emulated_step_type(optimizer: Optimizer) -> str | None:
    """The emulated type in which a built-in optimizer multiplies, or None. Others show it in their first step."""
    if type(optimizer).__module__.partition(".")[0] not in BUILT_IN_PACKAGES:
        return None
    is_of_torch = type(optimizer) is torch.optim.Muon  # it has no setting for the type
    types = ["bfloat16"] if is_of_torch else [group.get("ns_dtype") for group in optimizer.param_groups]
    return next((name for name in types if name in list_emulated_types()), None)


def describe_emulated_step(name: str, dtype: str) -> str:
    """The warning about an optimizer that multiplies in an emulated type."""
    return f"{name} multiplies in {dtype}, {EMULATED}; gossipsim.optim.Muon without ns_dtype uses float32"
