"""A strategy chooses samples by their positions in each node's shard."""

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs

pytestmark = pytest.mark.usefixtures("in_tmp_path")

A = torch.randn(3, 6, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
B = A.sum(2).sin()
X0 = A[0, 0].clone()


def squares(x, A, b):
    return ((A @ x - b) ** 2).mean() / 2


class Records:
    """Records its oracles on some positions, and then takes a plain step."""

    def __init__(self, positions):
        self.positions = positions

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        positions = torch.tensor([self.positions] * len(nodes))
        nodes.record("loss_of_chosen", nodes.loss(data=positions))
        each = nodes.grad(data=positions, per_sample=True)
        nodes.X[:] = nodes.grad(data=positions) + 10 * each[:, 0] + 100 * each[:, -1]


def numpy_gradient(x, A, b):
    return A.T @ (A @ x - b) / len(b)


@pytest.mark.parametrize(
    ("interface", "positions"),
    [
        ("torch", [5, 0, 0]),
        pytest.param("torch", [5, 5, 5, 5, 5, 1], marks=pytest.mark.slow),
        pytest.param("numpy", [4, 1], marks=pytest.mark.slow),
        pytest.param("train", [5, 0, 2], marks=pytest.mark.slow),
    ],
)
def test_gradients_are_those_of_the_samples_in_their_given_order(interface, positions):
    options = {"strategy": Records(positions), "lr": 0.1, "steps": 1, "batch_size": 2, "on_error": "raise"}
    if interface == "train":
        model = nn.Linear(4, 1, bias=False).double()
        model.weight.data[:] = X0
        data = gs.per_node(list(zip(A, B[:, :, None], strict=True)))
        results = gs.train(model, data, loss=lambda output, y: (output - y).square().mean() / 2, **options)
    elif interface == "numpy":
        data = list(zip(A.numpy(), B.numpy(), strict=True))
        results = gs.minimize(squares, X0.numpy(), grad=numpy_gradient, data=data, **options)
    else:
        results = gs.minimize(squares, X0, data=list(zip(A, B, strict=True)), **options)
    (run,) = results.runs
    residuals = (A.numpy() @ X0.numpy() - B.numpy())[:, positions]
    each = A.numpy()[:, positions] * residuals[:, :, None]
    np.testing.assert_allclose(run.parameters(), each.mean(1) + 10 * each[:, 0] + 100 * each[:, -1], rtol=1e-6)
    assert run.last["loss_of_chosen"] == pytest.approx((residuals**2).mean() / 2, rel=1e-6)
    assert (run.last["gradient_evals"], run.last["sample_gradients"]) == (3 * 2, 3 * 2 * len(positions))


@pytest.mark.parametrize(("positions", "text"), [([6], "0 to 5, but not 6"), ([-1], "not -1"), ([0.5], "integers")])
def test_positions_outside_a_shard_are_refused(positions, text):
    with pytest.raises(ValueError, match=text):
        gs.minimize(squares, X0, data=list(zip(A, B, strict=True)), strategy=Records(positions), on_error="raise")


def make_normalized():
    return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))


class StepsOnChosen(Records):
    def round(self, nodes, mix):
        nodes.apply(nodes.grad(data=torch.tensor([self.positions] * len(nodes))))


DATA = A.flatten(0, 1).float(), (B.flatten() > 0).long()


class CorrectsWithOtherSamples(Records):
    def round(self, nodes, mix):
        positions = torch.tensor([self.positions] * len(nodes))
        nodes.X[:] -= 0.1 * (nodes.grad(data=positions) - nodes.grad(data=positions + 1))


@pytest.mark.parametrize("strategy", [CorrectsWithOtherSamples, pytest.param(StepsOnChosen, marks=pytest.mark.slow)])
def test_the_first_gradient_of_a_step_updates_the_buffers(strategy):
    options = {"batch_size": 3, "steps": 3, "engine": "loop", "eval_every": None}
    norm = gs.train(make_normalized, gs.per_node([DATA]), strategy=strategy([0, 1, 2]), **options).model()[0]
    expected = nn.BatchNorm1d(4)
    for _ in range(3):
        expected(DATA[0][:3])
    torch.testing.assert_close(dict(norm.named_buffers()), dict(expected.named_buffers()))


@pytest.mark.slow
def test_a_private_run_refuses_them():
    privacy = {"noise_multiplier": 1.0, "max_grad_norm": 1.0, "delta": 1e-5}
    options = {"nodes": 2, "batch_size": 3, "steps": 3, "privacy": privacy, "on_error": "raise"}
    with pytest.raises(ValueError, match="epsilon would be invalid"):
        gs.train(gs.models.LogisticRegression, DATA, strategy=StepsOnChosen([0]), **options)
