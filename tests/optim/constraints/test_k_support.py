"""The k-support ball against cvxpy, from its definition as a convex hull."""

from itertools import combinations

import numpy as np
import pytest
import torch

from gossipsim.optim.constraints import L1, L2, KSupportBall
from gossipsim.optim.constraints.base import Place


@pytest.mark.slow
@pytest.mark.parametrize("k", [1, 2, 3, 5])
def test_oracle_norm_and_projection_equal_cvxpy(k, draw):
    cp = pytest.importorskip("cvxpy")
    ball = KSupportBall(1.5, k)
    parts = {support: cp.Variable(k) for support in combinations(range(5), k)}
    point = sum(np.eye(5)[:, support] @ part for support, part in parts.items())
    norm = sum(cp.norm(part) for part in parts.values())
    given = cp.Parameter(5)
    gauge = cp.Problem(cp.Minimize(norm), [point == given])
    oracle = cp.Problem(cp.Minimize(given @ point), [norm <= 1.5])
    projection = cp.Problem(cp.Minimize(cp.norm(point - given)), [norm <= 1.5])
    for seed, kind in enumerate(["normal", "tied", "sparse", "normal"] * 5):
        x = draw(kind, (5,), torch.float64, seed) * (0.5 + seed / 4)
        given.value = x.numpy()
        assert float(ball.norm(x)) == pytest.approx(gauge.solve("CLARABEL"), abs=1e-6)
        assert float(x @ ball.lmo(x)) == pytest.approx(oracle.solve("CLARABEL"), abs=1e-6)
        assert float(x.dist(ball.project(x))) == pytest.approx(projection.solve("CLARABEL"), abs=1e-6)
        assert ball.contains(ball.project(x), 1e-14)


@pytest.mark.parametrize(("k", "equal"), [(1, L1(1.5)), (99, L2(1.5))])
def test_extreme_k_gives_l1_or_l2(k, equal, draw):
    x = draw("normal", (4, 5), torch.float64, 0)
    for method in ("lmo", "norm", "project"):
        torch.testing.assert_close(getattr(KSupportBall(1.5, k), method)(x), getattr(equal, method)(x))


@pytest.mark.parametrize("scale", [0.02, 0.2, 1e3, 1e30])
def test_no_vertex_improves_on_the_projection(scale, draw):
    x = scale * draw("normal", (2000,), torch.float64, 1)
    nearest = KSupportBall(1.0, 0.1).project(x)
    residual = (x - nearest).numpy()
    assert residual @ nearest.numpy() == pytest.approx(np.linalg.norm(np.sort(abs(residual))[-200:]), rel=1e-12)


def test_automatic_radius_is_a_multiple_of_the_initial_norm():
    place = Place.of("weight", torch.nn.Linear(5, 12))
    assert KSupportBall("auto*3", 0.1).resolve(place).radius == pytest.approx(3 * (12 / 3) ** 0.5)
