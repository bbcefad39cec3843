"""Proximal operators against cvxpy, and sets that have only an oracle."""

import numpy as np
import pytest
import torch

from gossipsim.optim import FrankWolfe, ProximalSGD, StochasticFrankWolfe, constraints
from gossipsim.optim.regularizers import L1, GroupL1, NuclearNorm

POINT = np.random.default_rng(0).normal(size=(4, 3))


@pytest.mark.parametrize(
    ("regularizer", "norm"),
    [
        (L1(0.7), lambda cp, v: cp.sum(cp.abs(v))),
        (GroupL1(0.7), lambda cp, v: cp.sum(cp.norm(v, axis=1))),
        (GroupL1(0.7, "columns"), lambda cp, v: cp.sum(cp.norm(v, axis=0))),
        (GroupL1(0.7, 5), lambda cp, v: sum(cp.norm(cp.vec(v, order="C")[k : k + 5]) for k in (0, 5, 10))),
        (NuclearNorm(0.7), lambda cp, v: cp.normNuc(v)),
    ],
)
def test_prox_and_value_match_cvxpy(regularizer, norm):
    cp = pytest.importorskip("cvxpy")
    v = cp.Variable(POINT.shape)
    cp.Problem(cp.Minimize(0.7 * norm(cp, v) + cp.sum_squares(v - POINT) / (2 * 1.2))).solve(solver=cp.CLARABEL)
    nearest = regularizer.prox(torch.tensor(POINT), 1.2)
    np.testing.assert_allclose(nearest, v.value, atol=2e-4)
    assert regularizer.value(nearest) == pytest.approx(0.7 * norm(cp, nearest.numpy() + 0 * v).value)


def test_proximal_sgd_is_ista():
    x, expected = torch.nn.Parameter(torch.zeros(4, 3).double()), np.zeros((4, 3))
    optimizer = ProximalSGD([x], L1(0.5), lr=0.3)
    for _ in range(5):
        x.grad = x.detach() - torch.tensor(POINT)
        optimizer.step()
        moved = expected - 0.3 * (expected - POINT)
        expected = np.sign(moved) * np.maximum(np.abs(moved) - 0.15, 0)
    np.testing.assert_allclose(x.detach(), expected, atol=1e-15)
    assert optimizer.projections == 5


def find_vertex(g):
    return -2 * g.sign()


class CubeObject:
    def lmo(self, g):
        return find_vertex(g).numpy()


class CubeSubclass(constraints.ConstraintSet):
    def lmo(self, g):
        return find_vertex(g)


@pytest.mark.parametrize(
    "cube", [find_vertex, CubeObject(), CubeSubclass(), [find_vertex], lambda name, shape: find_vertex]
)
def test_set_needs_only_its_oracle(cube):
    def train(constraint):
        torch.manual_seed(0)
        model = torch.nn.Linear(3, 4, bias=False)
        optimizer = FrankWolfe.for_model(model, constraint)
        for _ in range(5):
            model.weight.grad = model.weight.detach() - torch.tensor(POINT).float()
            optimizer.step()
        return model.weight.tolist(), optimizer.fw_gap

    assert train(cube) == train(constraints.Linf(2.0))


def test_unknown_diameter_is_an_error_only_if_it_is_needed():
    x = torch.nn.Parameter(torch.zeros(2))
    x.grad = torch.ones(2)
    StochasticFrankWolfe([x], find_vertex, rescale="gradient").step()
    with pytest.raises(ValueError, match="needs the diameter"):
        StochasticFrankWolfe([x], find_vertex, rescale="diameter").step()
