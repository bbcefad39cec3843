"""Single steps, schedules and decompositions against their formulas. Convergence alone hides most wrong factors."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from scipy.linalg import polar
from torch import nn

from gossipsim.optim import FrankWolfe, Muon, StochasticFrankWolfe
from gossipsim.optim.constraints import L2, Linf
from gossipsim.optim.constraints.spectral import _find_top_vectors_by_squaring
from gossipsim.optim.decay import PowerDecay, WarmupCosine, WarmupStepDecay
from gossipsim.optim.orthogonalize import _polar_by_precise_gram_matrix
from gossipsim.optim.roles import assign_roles
from gossipsim.optim.scion import scion_sets
from gossipsim.optim.stacking import stack_parameters, uses_only_options
from gossipsim.optim.step_sizes import Backtracking


def draw(*shape):
    return torch.from_numpy(np.random.default_rng(0).normal(size=shape))


@pytest.mark.parametrize(
    ("schedule", "options", "factors"),
    [
        (WarmupCosine, {"warmup": 0.5, "final": 0.2}, [0.25, 0.5, 0.75, 1, 0.8, 0.4, 0.2, 0.2]),
        (WarmupCosine, {"warmup": 0.99}, [1 / 6, 2 / 6, 3 / 6, 4 / 6, 5 / 6, 1, 0]),
        (WarmupStepDecay, {"warmup": 0.2, "milestones": [0.5, 0.8]}, [0.5, 1, 1, 0.1, 0.1, 0.01]),
        (WarmupStepDecay, {"warmup": 0.2, "milestones": [0.2]}, [0.5, 0.1]),
    ],
)
def test_warmup_schedules(schedule, options, factors):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=3.0)
    scheduler = schedule(optimizer, length=6, **options)
    for factor in factors:
        assert scheduler.get_last_lr() == pytest.approx([3 * factor])
        optimizer.step()
        scheduler.step()


def test_power_decay():
    assert PowerDecay(power=0.5, offset=2.0)(6) == 0.5


def test_backtracking_finds_the_first_constant_above_the_curvature():
    """The first estimate is the curvature 3. The second step tries 0.6 and 2.4, and accepts 9.6."""
    center = torch.tensor([0.5, -1.0], dtype=torch.float64)
    x = torch.tensor([0.7, -0.5], dtype=torch.float64, requires_grad=True)
    optimizer = FrankWolfe([x], Linf(2.0), Backtracking(eta=0.2, tau=4.0))

    def closure():
        x.grad = 3 * (x.detach() - center)
        return 1e4 + 1.5 * (x - center).square().sum()  # the offset tolerates the rounding of the first estimate

    for constant in (3, 9.6):
        start = x.detach().clone()
        gradient = 3 * (start - center)
        direction = -2 * gradient.sign() - start
        optimizer.step(closure)
        gamma = -(gradient @ direction) / (constant * direction @ direction)
        torch.testing.assert_close(x.detach(), start + gamma * direction)


@pytest.mark.parametrize("shape", [(1, 4), (4, 1), (3, 5), (5, 3)])
def test_squaring_for_gpus_finds_the_top_singular_pair(shape):
    A = 30 * draw(2, *shape)
    left, right = _find_top_vectors_by_squaring(A)
    U, _, Vh = np.linalg.svd(A.numpy())
    np.testing.assert_allclose(left[:, :, None] * right[:, None], U[:, :, :1] * Vh[:, :1], atol=1e-12)


def test_gram_matrix_for_gpus_gives_the_polar_factor():
    A = 1e-4 * draw(1, 3, 5)
    np.testing.assert_allclose(_polar_by_precise_gram_matrix(A)[0], polar(A[0].numpy())[0], atol=1e-12)


def test_stacked_muon_orthogonalizes_each_row():
    optimizer = Muon([draw(3, 5)], lr=0.5, orthogonalization="svd")
    rows = nn.Parameter(torch.zeros(2, 3, 5, dtype=torch.float64))
    rows.grad = draw(2, 3, 5)
    stack_parameters(optimizer, [rows])
    optimizer.step()
    np.testing.assert_allclose(rows.detach(), [-0.5 * polar(g)[0] for g in rows.grad.numpy()], atol=1e-12)


def test_options_that_are_switched_off_are_not_used():
    optimizer = torch.optim.SGD([torch.zeros(1)], momentum=0.5, foreach=True)
    assert uses_only_options(optimizer, frozenset({"lr", "momentum"}))
    assert not uses_only_options(optimizer, frozenset({"lr"}))


def test_learning_rate_may_be_a_tensor():
    lr = torch.tensor([0.5])
    assert StochasticFrankWolfe([draw(2)], L2(1.0), lr=lr).param_groups[0]["lr"] is lr


@pytest.mark.parametrize(
    ("shape", "channels", "role", "architecture"),
    [
        ((1, 4, 1), 1, "vector", "cnn"),
        ((1, 4, 3), 3, "embedding", "transformer"),
        ((1, 4, 3), 4, "embedding", "cnn"),  # half of the weights are convolutions
        ((2, 4, 3), 1, "hidden", "cnn"),
    ],
)
def test_shape_decides_the_role_of_a_free_parameter(shape, channels, role, architecture):
    model = nn.Sequential(nn.Conv1d(1, channels, 1), nn.Linear(2, 2))
    model.extra = nn.Parameter(torch.zeros(shape))
    roles = assign_roles(model)
    assert (roles.by_parameter[model.extra], roles.architecture) == (role, architecture)


def test_scion_takes_the_norm_of_a_role():
    assert scion_sets(nn.Linear(2, 2), output_radius=3.0, norms={"output": "BiasRMS"})[0] == L2(6.0)
