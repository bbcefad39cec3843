"""Singular values and vectors that have equal bits for equal matrices."""

import numpy as np
import torch
from torch import Tensor

MAX_CHEAP_SIDE = 256
"""Smaller side of a matrix up to which a full decomposition takes only milliseconds."""

_MAX_SMALL_SIDE = 25
"""LAPACK takes another algorithm up to this size, whose results were not seen to vary."""


def compute_svd(A: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """`torch.linalg.svd(A, full_matrices=False)`, but by numpy if torch might not repeat its result.

    The last bits of torch's SVD in float64 can change from call to call, as seen on an Intel Xeon.
    """
    may_vary = A.is_cpu and A.dtype == torch.float64 and min(A.shape[-2:]) > _MAX_SMALL_SIDE
    needs_gradient = A.requires_grad and torch.is_grad_enabled()
    if may_vary and not needs_gradient and A.isfinite().all():
        U, S, Vh = map(torch.tensor, np.linalg.svd(A.detach().numpy(), full_matrices=False))
    else:
        U, S, Vh = torch.linalg.svd(A, full_matrices=False)
    return U, S, Vh


def compute_largest_singular_value(A: Tensor) -> float:
    """The spectral norm of a matrix in float64. That of a large one comes from its Gram matrix, up to rounding."""
    if min(A.shape) <= MAX_CHEAP_SIDE or not A.any():
        return float(torch.linalg.matrix_norm(A, 2))
    gram = A @ A.T if A.shape[0] <= A.shape[1] else A.T @ A
    return float(np.sqrt(np.linalg.eigvalsh(gram.numpy(force=True))[-1]))
