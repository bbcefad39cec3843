"""Feasible sets, regularizers and the step size of Frank-Wolfe, as the nodes offer them."""

import math
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from gossipsim.nodes.oracles import Oracles
from gossipsim.optim import FrankWolfe
from gossipsim.optim.constraints import Linf, Unconstrained
from gossipsim.optim.regularizers import L1
from tests.nodes.small import (
    CENTERS,
    MIDDLE,
    SGD,
    Point,
    assert_values,
    in_middle,
    make_nodes,
)

FRANK_WOLFE = partial(FrankWolfe, constraint=Linf(2.0))
FLAGS = "belong_to_task has_sets is_constrained is_nonsmooth has_projection has_gap has_violation"


@pytest.mark.parametrize(
    ("task", "optimizer", "false", "projections"),
    [
        ({}, SGD, FLAGS.replace("has_projection", ""), 0),
        ({}, FRANK_WOLFE, "belong_to_task", 2),
        ({"constraint": Unconstrained()}, SGD, "is_constrained is_nonsmooth has_gap has_violation", 0),
        ({"constraint": SimpleNamespace(project=torch.relu)}, SGD, "has_gap", 2),
        ({"constraint": SimpleNamespace(lmo=lambda g: -g.sign())}, SGD, "has_projection has_violation", 2),
        ({"proximal": L1(1.0)}, FRANK_WOLFE, "has_sets is_constrained has_gap has_violation", 2),
    ],
)
def test_properties_follow_the_task_and_otherwise_the_optimizer(task, optimizer, false, projections):
    model = Point()
    oracles = Oracles(SimpleNamespace(**task), model, optimizer(model.parameters()))
    assert [flag for flag in FLAGS.split() if not getattr(oracles, flag)] == false.split()
    assert oracles.projections == projections


def test_set_oracles_serve_and_count_the_chosen_nodes():
    nodes = make_nodes(optimizer=FRANK_WOLFE)
    assert_values(nodes.lmo(CENTERS), -2 * CENTERS.sign())
    assert nodes.has_open_step
    with nodes.only(MIDDLE):
        assert_values(nodes.lmo(CENTERS), in_middle(-2 * CENTERS.sign()))
        assert_values(nodes.prox(CENTERS), [[1, 2, 3], [-2, 2, 2], [4, -12, 3]])
    assert nodes.oracle_calls.tolist() == [[2, 0], [4, 2], [2, 0]]


def test_prox_shrinks_by_the_step_of_each_parameter():
    nodes = make_nodes(task={"proximal": L1(1.0)})
    assert_values(nodes.prox(CENTERS, torch.tensor([1.0, 1, 3])), [[0, 1, 0], [-1, 3, 3], [3, -11, 0]])
    assert nodes.oracles.compute_penalty(CENTERS[1]) == 12
    assert_values(make_nodes().prox(CENTERS), CENTERS)


def test_gap_and_violation_are_nan_only_for_a_diverged_row():
    oracles = make_nodes(task={"constraint": Linf(1.0)}).oracles
    assert oracles.compute_gap(CENTERS[0], CENTERS[1]) == 24 + 12
    assert oracles.compute_violation(CENTERS[0]) == 2
    assert oracles.compute_penalty(CENTERS[0]) == 0
    rows = CENTERS.clone()
    rows[1, 2] = math.inf
    assert oracles.lmo(rows).isnan().all(1).tolist() == MIDDLE.tolist()
    assert math.isnan(oracles.compute_violation(rows[1]))
    assert math.isnan(oracles.compute_gap(rows[0], rows[1]))


@pytest.mark.parametrize(
    ("optimizer", "is_named", "default", "gamma"),
    [
        (SGD, False, None, 0.25),
        (SGD, False, lambda t: t, 1),
        (FRANK_WOLFE, False, lambda t: t / 8, 0.75),
        (FRANK_WOLFE, True, lambda t: t / 8, 0.25),
        (partial(FRANK_WOLFE, step_size=0.75, lr=0.5), False, None, 0.375),
    ],
)
def test_given_step_size_precedes_the_strategys(optimizer, is_named, default, gamma):
    nodes = make_nodes(optimizer=optimizer, names_step_size=is_named)
    nodes.step = 6
    assert nodes.compute_step_size(default) == gamma


def test_prox_with_a_step_of_zero_suits_an_operator_that_divides_by_it():
    class Ridge(L1):
        def prox(self, x, step):
            return x * (1 / step) / (1 / step + 1)

    nodes = make_nodes()
    nodes.oracles.regularizer = Ridge(1.0)
    assert_values(nodes.prox(CENTERS, 1.0), CENTERS / 2)
    assert_values(nodes.prox(CENTERS, 0.0), CENTERS)
