"""Stacks of matrices, such as experts, against convolutions: each matrix is treated as a parameter of its own."""

import copy
import warnings
from functools import partial

import pytest
import torch
from torch import nn

from gossipsim import ExperimentWarning
from gossipsim.optim import Muon, ProjectedSGD, Scion, StochasticFrankWolfe
from gossipsim.optim.constraints import NuclearBall, SpectralBall
from gossipsim.optim.constraints.base import Place
from gossipsim.optim.constraints.stacks import is_stack
from gossipsim.optim.scion import scion_set
from gossipsim.spec.introspection.identity import identify_object
from gossipsim.strategies.atoms import AtomCompressor
from tests.optim import rows

SHAPE = (3, 6, 4)


class Experts(nn.Module):
    def __init__(self, count=3):
        super().__init__()
        self.num_experts = count
        self.weight = nn.Parameter(torch.zeros(SHAPE))


def draw(seed=0):
    return torch.randn(SHAPE, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))


def polar(matrices):
    U, _, Vh = torch.linalg.svd(matrices, full_matrices=False)
    return U @ Vh


@pytest.mark.parametrize(
    ("place", "stacks", "expected", "is_guess"),
    [
        (Place("weight", SHAPE, Experts()), None, True, False),
        (Place("weight", SHAPE, Experts()), False, False, False),
        (Place("weight", SHAPE, Experts(5)), None, False, True),
        (Place("experts.0.weight", SHAPE, nn.Conv1d(6, 3, 4)), None, False, False),
        (Place("weight", SHAPE, nn.Conv1d(6, 3, 4)), True, False, False),
        (Place("experts.w1", SHAPE, nn.Identity()), None, True, True),
        (Place("w1", (2, *SHAPE), nn.Identity()), None, False, True),
        (Place("", SHAPE), None, False, True),
        (Place("", SHAPE), True, True, False),
        (Place("", (2, *SHAPE)), None, False, False),
        (Place("experts.weight", (6, 4), Experts(6)), True, False, False),
    ],
)
def test_module_decides_and_guesses_are_reported(place, stacks, expected, is_guess):
    with warnings.catch_warnings(record=True, action="always") as caught:
        assert is_stack(place, stacks) is expected
    assert [warning.category for warning in caught] == [ExperimentWarning] * is_guess
    for warning in caught:
        assert f"is taken for a {'stack' if expected else 'convolution'}" in str(warning.message)
        assert "stacks=True" in str(warning.message)


@pytest.mark.parametrize("ball", [SpectralBall, NuclearBall])
def test_ball_of_a_stack_is_a_product_of_balls(ball):
    x, single = draw(), ball(1.5)
    stack = single.resolve(Place("weight", SHAPE, Experts()))
    x[0] *= 0.01  # inside
    torch.testing.assert_close(stack.lmo(x), torch.stack([single.lmo(matrix) for matrix in x]))
    torch.testing.assert_close(stack.lmo_rows(torch.stack([x, -x]))[1], stack.lmo(-x))
    torch.testing.assert_close(stack.project(x), torch.stack([single.project(matrix) for matrix in x]))
    torch.testing.assert_close(stack.support(x), -(x * stack.lmo(x)).sum())
    order = 2 if ball is SpectralBall else "nuc"
    assert stack.violation(x) == pytest.approx(float(torch.linalg.matrix_norm(x, order).max()) - 1.5)
    assert stack.diameter(SHAPE) == pytest.approx(float((stack.lmo(x) - stack.lmo(-x)).norm()))


def test_atoms_of_a_stack_arrive_whole():
    ball = NuclearBall(1.0, stacks=True)
    atom, shapes = ball.lmo(draw()).flatten(), [torch.Size(SHAPE)]
    compressor = AtomCompressor([ball])
    assert torch.equal(compressor.decode(compressor.encode(atom, shapes, torch.Generator()), atom, shapes), atom)


def build_model():
    layers = nn.Linear(2, 2), Experts(), nn.Conv1d(6, 3, 4), nn.Linear(2, 2)
    model = nn.ModuleList(layers).double()
    for p in model.parameters():
        nn.init.zeros_(p)
    model[1].weight.grad, model[2].weight.grad = draw(1), draw(2)
    return model


@pytest.mark.filterwarnings("error")
def test_muon_steps_each_expert_and_flattens_a_convolution():
    model = build_model()
    optimizer = copy.deepcopy(Muon.for_model(model, lr=0.1, orthogonalization="svd"))
    optimizer.load_state_dict(optimizer.state_dict())
    _, experts, kernel = optimizer.param_groups[0]["params"]
    experts.grad, kernel.grad = draw(1), draw(2)
    optimizer.step()
    torch.testing.assert_close(experts.data, -0.1 * (6 / 4) ** 0.5 * polar(draw(1)))
    torch.testing.assert_close(kernel.data.flatten(1), -0.1 * polar(draw(2).flatten(1)))


@pytest.mark.filterwarnings("error")
def test_scion_steps_each_expert_and_flattens_a_convolution():
    model = build_model()
    Scion.for_model(model, lr=0.1, radius=2.0, method="svd").step()
    torch.testing.assert_close(model[1].weight.data, -0.2 * (6 / 4) ** 0.5 * polar(draw(1)))
    torch.testing.assert_close(model[2].weight.data.flatten(1), -0.2 * (3 / 6) ** 0.5 / 4 * polar(draw(2).flatten(1)))


def test_scion_has_the_norms_of_one_matrix():
    assert scion_set("Sign", SHAPE, stacks=True).radius == 1 / 4
    assert scion_set("BiasRMS", SHAPE, stacks=True).radius == 72**0.5
    with pytest.raises(ValueError, match="does not support the stack"):
        scion_set("RowNorm", SHAPE, stacks=True)


@pytest.mark.filterwarnings("error")
def test_argument_and_groups_settle_bare_tensors():
    stack, kernel = nn.Parameter(torch.zeros(SHAPE).double()), nn.Parameter(torch.zeros(SHAPE).double())
    groups = [{"params": [kernel], "stacks": False}, {"params": [stack]}]
    stack.grad = kernel.grad = draw()
    Muon(groups, lr=1.0, orthogonalization="svd", stacks=True).step()
    torch.testing.assert_close(stack.data, -((6 / 4) ** 0.5) * polar(draw()))
    torch.testing.assert_close(kernel.data.flatten(1), -polar(draw().flatten(1)))


@pytest.mark.parametrize(
    "make",
    [
        partial(Muon, stacks=True),
        partial(Scion, constraint=SpectralBall(1.0, stacks=True)),
        partial(StochasticFrankWolfe, constraint=NuclearBall(1.0, stacks=True)),
        partial(ProjectedSGD, constraint=SpectralBall(1.0, stacks=True), lr=0.1),
    ],
)
def test_many_nodes_get_the_bits_of_one(make):
    rows.check(make, [SHAPE, (5,)], 3, torch.float32)


def test_stacks_enter_the_digest_of_a_set():
    assert identify_object(SpectralBall(1.0, stacks=True)) != identify_object(SpectralBall(1.0))
