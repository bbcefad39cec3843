"""Reproducible attention on GPUs.

The fused kernels of `scaled_dot_product_attention` are deterministic only in torch's strict mode, which refuses all
operations without a deterministic kernel, such as the gradient of adaptive pooling. So that mode is on only during
the forward and the backward pass of attention. The unfused kernel would need memory for all pairs of tokens.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from gossipsim.utils.torch_private import call_composite, override_operator

_ATTENTION = "scaled_dot_product_attention"

_is_attention_strict = False


@contextmanager
def make_attention_strict() -> Iterator[None]:
    """A context for `torch.use_deterministic_algorithms(True, warn_only=True)` that makes attention deterministic."""
    global _is_attention_strict  # noqa: PLW0603  an operator can have only one further kernel
    if _is_attention_strict:
        yield
        return
    _is_attention_strict = True
    try:
        with override_operator(_ATTENTION, _attend, ("AutogradCUDA", "AutogradCPU")):
            yield
    finally:
        _is_attention_strict = False


def _attend(*arguments: Any, **options: Any) -> Any:
    if torch.compiler.is_compiling() or not torch.is_deterministic_algorithms_warn_only_enabled():
        return call_composite(_ATTENTION, *arguments, **options)
    # Autograd visits later operations first, so it reaches these views right after the operations of attention.
    # Made from the last to the first, they keep the order in which the gradients of a repeated input are added.
    inputs = [_leave_strict_mode_at(value) for value in reversed(arguments)][::-1]
    _enter_strict_mode()
    try:
        output = call_composite(_ATTENTION, *inputs, **options)
    finally:
        _leave_strict_mode()
    if output.requires_grad:
        output.register_hook(_enter_strict_mode)
    return output


def _leave_strict_mode_at(value: Any) -> Any:
    """An input whose gradient ends the strict mode."""
    if not (isinstance(value, Tensor) and value.requires_grad and torch.is_grad_enabled()):
        return value
    view: Any = value.view_as(value)
    view.register_hook(_leave_strict_mode)
    return view


def _enter_strict_mode(_: object = None) -> None:
    if _is_attention_strict:  # a graph can outlive the run
        torch.use_deterministic_algorithms(True)


def _leave_strict_mode(_: object = None) -> None:
    if _is_attention_strict:
        torch.use_deterministic_algorithms(True, warn_only=True)
