"""Seeded convex problems of a few variables, with their minima from cvxpy."""

from typing import Any, NamedTuple

import numpy as np
import pytest
from scipy.special import expit

from gossipsim.optim import constraints, regularizers

cp = pytest.importorskip("cvxpy")

NODES = 3
SAMPLES = 8

# The loss of a prediction z for a target y, its derivative in z, and the loss for cvxpy.
LOSSES = {
    "squares": (lambda z, y: (z - y) ** 2 / 2, lambda z, y: z - y, lambda z, y: cp.square(z - y) / 2),
    "logistic": (
        lambda z, y: np.logaddexp(0, -y * z),
        lambda z, y: -y * expit(-y * z),
        lambda z, y: cp.logistic(-cp.multiply(y, z)),
    ),
    "huber": (
        lambda z, y: np.where(abs(z - y) < 1, (z - y) ** 2, 2 * abs(z - y) - 1),
        lambda z, y: 2 * np.clip(z - y, -1, 1),
        lambda z, y: cp.huber(z - y),
    ),
    "hinge": (
        lambda z, y: np.maximum(0, 1 - y * z),
        lambda z, y: -y * (y * z < 1),
        lambda z, y: cp.pos(1 - cp.multiply(y, z)),
    ),
    "absolute": (lambda z, y: abs(z - y), lambda z, y: np.sign(z - y), lambda z, y: cp.abs(z - y)),
}
PARTS = ("free", "lasso", "l1_ball", "l2_ball", "orthant")


class Orthant:
    def project(self, x):
        return x.clip(min=0)


class ConvexProblem(NamedTuple):
    name: str
    arguments: dict[str, Any]
    minimum: float


def make_problem(seed: int) -> ConvexProblem:
    """Any 50 consecutive seeds cross all losses and parts with good and bad scaling."""
    rng = np.random.default_rng(seed)
    kind = list(LOSSES)[seed % 5]
    part = PARTS[seed // 5 % 5]
    is_badly_scaled = seed // 25 % 2
    loss, derivative, cvxpy_loss = LOSSES[kind]
    size = rng.integers(2, 7)
    features = rng.normal(size=(NODES * SAMPLES, size)) + rng.normal(size=size) / 2
    targets = features @ rng.normal(size=size) + rng.normal(size=len(features))
    if kind in ("logistic", "hinge"):
        targets = np.sign(targets)
    scales = 10 ** rng.uniform(-2, 2, size) if is_badly_scaled else np.ones(size)
    unit = 10 ** rng.uniform(-3, 3) if is_badly_scaled else 1.0
    ridge = 0.01 * scales**2  # keeps the minimum finite on separable data
    weight = rng.uniform(0.02, 0.2)
    radius = rng.uniform(0.5, 3)

    scaled = cp.Variable(size)  # cvxpy gets the well scaled form
    x = cp.multiply(scaled, 1 / scales)
    objective = cp.sum(cvxpy_loss(features @ scaled, targets)) / len(targets) + 0.01 * cp.sum_squares(scaled)
    extra, penalty, conditions = {
        "free": ({}, 0, []),
        "lasso": ({"regularizer": regularizers.L1(unit * weight)}, weight * cp.norm1(x), []),
        "l1_ball": ({"constraint": constraints.L1(radius)}, 0, [cp.norm1(x) <= radius]),
        "l2_ball": ({"constraint": constraints.L2(radius)}, 0, [cp.norm2(x) <= radius]),
        "orthant": ({"constraint": Orthant()}, 0, [scaled >= 0]),
    }[part]
    minimum = cp.Problem(cp.Minimize(objective + penalty), conditions).solve(cp.CLARABEL)
    arguments = {
        "functions": lambda x, A, y: unit * (loss(A @ x, y).mean() + ridge @ x**2),
        "grad": lambda x, A, y: unit * (A.T @ derivative(A @ x, y) / len(y) + 2 * ridge * x),
        "x0": np.zeros(size),
        "data": list(zip(np.split(features * scales, NODES), np.split(targets, NODES), strict=True)),
    }
    name = f"{kind}, {part}, {'badly' if is_badly_scaled else 'well'} scaled"
    return ConvexProblem(name, arguments | extra, unit * minimum)
