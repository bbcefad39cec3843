"""A task with DataLoaders trains as its loaders do in `gs.train`."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossipsim as gs

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :2].argmax(1)


class Points:
    def __init__(self):
        self.train_loader = DataLoader(TensorDataset(X[:32], Y[:32]), 4, shuffle=True)
        self.test_loader = DataLoader(TensorDataset(X[32:], Y[32:]), 5)

    def loss_fn(self, logits, labels):
        return 2 * nn.functional.cross_entropy(logits, labels)


class MeasuredPoints(Points):
    def metrics_fn(self, logits, labels):
        return {"peak": logits.max().item()}


class PenalizedPoints(Points):
    def regularizer(self, model):
        return model.weight.square().sum()


class TensorPoints:
    input_shape = (4,)
    num_classes = 2
    train = test = TensorDataset(X, Y)
    loss_fn = Points.loss_fn


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(data, **options):
    model = nn.Linear(4, 2, bias=False)
    nn.init.eye_(model.weight)
    return gs.train(model, data, lr=0.1, nodes=2, epochs=1, engine="loop", on_error="raise", **options).runs[0]


@pytest.mark.slow
def test_task_with_loaders_equals_its_loaders():
    task = Points()
    run = train(Points)
    assert run.last["step"] == 4
    np.testing.assert_array_equal(run.parameters(), train(task.train_loader, loss=task.loss_fn).parameters())


@pytest.mark.slow
def test_metrics_fn_gets_the_whole_set():
    run = train(MeasuredPoints)
    assert run.last["test_peak"] == pytest.approx(run.model()(X[32:]).max().item())


@pytest.mark.slow
def test_optional_members_keep_their_effect():
    assert np.linalg.norm(train(PenalizedPoints).parameters()) < 0.6 * np.linalg.norm(train(Points).parameters())


def test_metrics_fn_is_optional():
    run = train(TensorPoints)
    assert run.last["test_loss"] == pytest.approx(TensorPoints().loss_fn(run.model()(X), Y).item())
