"""The decomposition is right, and does not depend on the state of the heap."""

import numpy as np
import torch

from gossipsim.utils.svd import compute_svd


def test_svd_repeats_its_bits():
    A = torch.randn(64, 70, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    U, S, Vh = compute_svd(A)
    torch.testing.assert_close(U * S @ Vh, A)
    torch.testing.assert_close(S, torch.linalg.svdvals(A))
    blocks = []
    for k in range(20):
        blocks.append(np.ones(9001 + 2 * k))
        assert all(map(torch.equal, compute_svd(A), (U, S, Vh)))
