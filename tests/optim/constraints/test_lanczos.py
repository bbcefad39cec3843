"""The top singular pair: accuracy for difficult spectra."""

from __future__ import annotations

import math

import pytest
import torch

from gossipsim.optim.constraints import NuclearBall
from gossipsim.optim.constraints.top_singular import top_singular
from tests.optim.constraints.matrices import (
    MATRICES,
)


@pytest.mark.slow
@pytest.mark.parametrize("name", MATRICES)
@pytest.mark.parametrize("scale", [1.0, 1e30, 1e-30])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_top_singular_finds_the_largest_pair(name, scale, dtype):
    a = (MATRICES[name] * scale).to(dtype)
    left, sigma, right = top_singular(a)
    assert (left.shape, right.shape, sigma.shape) == (a.shape[:1], a.shape[1:], ())
    assert left.dtype == right.dtype == sigma.dtype == dtype
    eps = torch.finfo(dtype).eps
    assert float(left.double().norm()) == pytest.approx(1, abs=16 * eps)
    assert float(right.double().norm()) == pytest.approx(1, abs=16 * eps)
    best = float(torch.linalg.svdvals(MATRICES[name])[0]) * scale
    value = float(left.double() @ a.double() @ right.double())
    assert 0.9999 * best <= value <= best * (1 + 16 * eps)
    assert value == pytest.approx(float(sigma), rel=16 * eps)


@pytest.mark.slow
def test_top_singular_is_accurate_on_a_large_gaussian_matrix():
    a = torch.randn(1024, 1024, generator=torch.Generator().manual_seed(0))
    left, _, right = top_singular(a)
    assert float(left @ a @ right) >= 0.9999 * float(torch.linalg.svdvals(a)[0])


def test_top_singular_is_deterministic_without_the_global_rng():
    stream, a = torch.get_rng_state(), MATRICES["Gaussian"]
    first, again = top_singular(a), top_singular(a.clone())
    assert all(x.equal(y) for x, y in zip(first, again, strict=True))
    assert torch.get_rng_state().equal(stream)


def test_top_singular_handles_zero_and_nan():
    left, sigma, right = top_singular(torch.zeros(100, 80))
    assert float(sigma) == 0
    assert float(left.norm()) == float(right.norm()) == 1
    assert NuclearBall(1.5).contains(NuclearBall(1.5).lmo(torch.zeros(100, 80)))
    for bad in (math.nan, math.inf, -math.inf):
        a = torch.ones(100, 80)
        a[3, 5] = bad
        assert all(part.isnan().all() for part in top_singular(a))
