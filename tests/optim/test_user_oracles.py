"""The forms in which users give their own sets and regularizers."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch
from scipy import sparse

from gossipsim.optim import regularizers
from gossipsim.optim.constraints import L1, Box, ConstraintSet
from gossipsim.optim.constraints.custom import as_constraint_set

X = torch.tensor([3.0, -0.5])


@pytest.mark.parametrize(
    "convert", [torch.Tensor.numpy, torch.Tensor.to_sparse, lambda v: sparse.csr_matrix(v.numpy())]
)
def test_set_with_only_an_lmo(convert):
    cube = as_constraint_set(lambda g: convert(-2 * g.sign()))
    assert cube.lmo(X).tolist() == [-2, 2]
    assert cube.lmo(X[None]).tolist() == [[-2, 2]]
    assert cube.support(X) == 7
    assert not cube.has_violation
    assert math.isnan(cube.violation(X))
    with pytest.raises(ValueError, match="no method project"):
        cube.project(X)


def test_set_with_only_a_projection():
    cube = as_constraint_set(SimpleNamespace(project=lambda x: x.clamp(-1, 1), diameter=3))
    assert cube.violation(X) == 2
    assert cube.contains(X, tol=2)
    assert cube.diameter(X.shape) == 3
    with pytest.raises(ValueError, match="no method lmo"):
        cube.lmo(X)


def test_violation_needs_no_projection():
    class Measured(ConstraintSet):
        def violation(self, x):
            return 4.0

    for feasible_set in (Measured(), as_constraint_set(SimpleNamespace(lmo=torch.neg, violation=lambda x: 4))):
        assert feasible_set.has_violation
        assert feasible_set.violation(X) == 4


def test_classes_and_rules_are_not_oracles():
    for value in (L1, lambda name, shape: 0, lambda name, shape=(): 0, lambda *args: 0):
        assert as_constraint_set(value) is None
    for oracle in (torch.neg, lambda g, radius=1: -g, lambda name: -name):
        assert as_constraint_set(oracle).lmo(X).equal(-X)


def test_oracle_must_keep_the_shape():
    with pytest.raises(ValueError, match=r"got the shape \(1,\)"):
        as_constraint_set(lambda g: g[:1]).lmo(X)


@pytest.mark.parametrize("box", [Box(0, math.inf), Box(-math.inf, 0)])
def test_unbounded_box_has_no_lmo(box):
    assert not box.has_lmo
    assert box.diameter(X.shape) == math.inf


def test_regularizer_with_a_weight_per_entry():
    lasso = regularizers.L1([2.0, 4.0])
    assert lasso.prox(X, 0.5).tolist() == [2, 0]
    assert lasso.value(X) == 8
    with pytest.raises(ValueError, match=">= 0"):
        regularizers.L1([1.0, -1.0])


def test_regularizer_with_only_a_prox():
    ridge = regularizers.as_regularizer(SimpleNamespace(prox=lambda x, step: x / (1 + step)))
    assert ridge.prox(X, 1.0).tolist() == [1.5, -0.25]
    assert math.isnan(ridge.value(X))
    with pytest.raises(ValueError, match="a function prox"):
        regularizers.as_regularizer(lambda x: x)


def test_nuclear_norm_propagates_nan():
    assert regularizers.NuclearNorm(1.0).prox(torch.full((2, 2), math.nan), 0.5).isnan().all()
