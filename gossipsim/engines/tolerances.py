"""How much the results of a shortcut may differ from those of plain PyTorch, if it sums in another order."""

import torch

GRADIENT_TOLERANCE = {torch.float32: 1e-4, torch.float64: 1e-10}
"""Allowed difference relative to the norm of the gradient. Another loss or model would differ by far more."""

RELU_TOLERANCE = 1e-2
"""Allowed relative difference for deep networks with other kernels, where rounding flips single ReLUs."""


def choose_tolerance(gradient: torch.Tensor) -> float:
    """The allowed relative difference for the device and the type of a gradient."""
    if gradient.dtype not in GRADIENT_TOLERANCE:
        return 8 * torch.finfo(gradient.dtype).eps  # a type of 16 bits rounds the result of every layer
    return RELU_TOLERANCE if gradient.is_cuda else GRADIENT_TOLERANCE[gradient.dtype]
