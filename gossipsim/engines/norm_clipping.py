"""`clip_grad_norm`: scales a node's gradient down to a maximum norm, as `torch.nn.utils.clip_grad_norm_` does.

By default, an engine clips what an optimizer receives. A strategy with a momentum of its own clips the gradient before
it enters that momentum, and suspends the clipping for the step; see :meth:`gossipsim.nodes.Nodes.move_decay`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

EPSILON = 1e-6
"""What PyTorch adds to the norm before it divides."""


class NormClipping:
    """The clipping of a run.

    Attributes:
        max_norm: None if the run does not clip, and within :meth:`suspend`.
    """

    def __init__(self, max_norm: float | None) -> None:
        self.max_norm = max_norm

    def clip_node(self, gradients: Sequence[Tensor]) -> None:
        """Clips the gradients of one node's parameters in place, with the bits of PyTorch."""
        if self.max_norm is None or not gradients:
            return
        factor = (self.max_norm / (torch.nn.utils.get_total_norm(gradients) + EPSILON)).clamp(max=1)
        for gradient in gradients:
            gradient.mul_(factor)

    def clip_stacked(self, gradients: Sequence[Tensor | None]) -> Sequence[Tensor | None]:
        """The clipped gradients (nodes, *shape) of each parameter. None stands for an unused parameter."""
        if self.max_norm is None:
            return gradients
        norms = torch.stack([g.reshape(len(g), -1).norm(dim=1) for g in gradients if g is not None]).norm(dim=0)
        factors = (self.max_norm / (norms + EPSILON)).clamp(max=1)
        return [None if g is None else g * factors.view(-1, *[1] * (g.dim() - 1)) for g in gradients]

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """A context without clipping."""
        max_norm = self.max_norm
        self.max_norm = None
        try:
            yield
        finally:
            self.max_norm = max_norm
