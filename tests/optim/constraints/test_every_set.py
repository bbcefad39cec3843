"""Every method of every set on a few fixed points. The radius is not 1, which would hide a wrong factor."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from numpy.linalg import norm

from gossipsim.optim.constraints import (
    L2,
    ColumnNormBall,
    Ellipsoid,
    GroupL1,
    Lp,
    NuclearBall,
    RowNormBall,
    SpectralBall,
    Spectraplex,
    Unconstrained,
)

R = 1.5
X = np.array([[2.0, -1.0, 0.5], [0.3, 4.0, -2.5]])


def choose_shape(subject):
    """The largest of the small shapes."""
    return max((shape for shape in subject.shapes if math.prod(shape) < 30), key=math.prod, default=(3, 4))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["normal", "zero", "one-hot", "tied", "huge", "tiny"])
def test_vertex_is_feasible_and_attains_the_support(subject, draw, kind):
    feasible_set = subject.scaled(R)
    g = draw(kind, choose_shape(subject), torch.float64, 1)
    vertex = feasible_set.lmo(g)
    assert feasible_set.contains(vertex, tol=1e-12)
    assert abs((g * vertex).sum() + feasible_set.support(-g)) <= 1e-12 * g.abs().sum()


def test_projection_satisfies_the_optimality_condition(subject, draw):
    feasible_set = subject.scaled(R)
    for seed, size in enumerate([0.1, 1.0, 3.0, 300.0]):
        x = size * draw("normal", choose_shape(subject), torch.float64, seed)
        nearest = feasible_set.project(x)
        residual = x - nearest
        assert feasible_set.contains(nearest, tol=1e-12)
        assert float(feasible_set.support(residual)) == pytest.approx(float((residual * nearest).sum()), rel=1e-9)
        torch.testing.assert_close(feasible_set.project(x.float()), nearest.float(), rtol=0, atol=1e-5 * size)


@pytest.mark.slow
@pytest.mark.parametrize("radius", [1e-6, R, 1e6])
def test_projection_keeps_rounding_errors_and_corrects_larger_ones(subject, draw, radius):
    feasible_set = subject.scaled(radius)
    for dtype in (torch.float32, torch.float64):
        g = draw("normal", choose_shape(subject), dtype, 2)
        boundary = feasible_set.project(5 * radius * g)
        vertex = feasible_set.lmo(-g)
        outside = vertex + 1000 * torch.finfo(dtype).eps * vertex.norm() * g
        corrected = feasible_set.project(outside)
        assert feasible_set.project(boundary).equal(boundary)
        assert feasible_set.violation(corrected) < feasible_set.violation(outside) / 10
        assert feasible_set.project_rows(torch.stack([boundary, outside])).equal(torch.stack([boundary, corrected]))


def test_rows_are_treated_separately(subject, draw):
    feasible_set = subject.scaled(R)
    g = draw("normal", choose_shape(subject), torch.float64, 3)
    rows = torch.stack([size * g for size in (0, 0.01, -3, math.nan)])
    for many, one in ((feasible_set.lmo_rows, feasible_set.lmo), (feasible_set.project_rows, feasible_set.project)):
        torch.testing.assert_close(many(rows), torch.stack([one(row) for row in rows]), rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize(
    ("feasible_set", "x", "violation"),
    [
        (L2(R), X, norm(X) - R),
        *[(Lp(R, p), X, norm(X.ravel(), p) - R) for p in (1, 1.3, 2, 3, math.inf)],
        (GroupL1(R), X, norm(X, axis=1).sum() - R),
        (GroupL1(R, "columns"), X, norm(X, axis=0).sum() - R),
        (GroupL1(R, 1), X, abs(X).sum() - R),
        (GroupL1(R, 4), X, norm(X.flat[:4]) + norm(X.flat[4:]) - R),
        (RowNormBall(R), X, norm(X, axis=1).max() - R),
        (ColumnNormBall(R), X, norm(X, axis=0).max() - R),
        (NuclearBall(R), X, norm(X, "nuc") - R),
        (SpectralBall(R), X, norm(X, 2) - R),
        (Ellipsoid([2.0, 0.5], [1.0, -1.0]), [5, 0.5], 4 + 9 - 1),
        (Spectraplex(R), [[1, 0.3], [0.1, 0.5]], 0.2),
        (Spectraplex(R), [[2, 0], [0, -0.5]], 0.5),
        (Spectraplex(R), [[0.5, 0], [0, 0.25]], 0.75),
        (Unconstrained(), 0 * X, 0),
    ],
)
def test_violation_of_curved_sets(feasible_set, x, violation):
    assert feasible_set.violation(torch.tensor(x, dtype=torch.float64)) == pytest.approx(violation)
