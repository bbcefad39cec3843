"""No sample is read more often than necessary, and reading it less often changes no result."""

import os
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset

from gossipsim.data import in_memory
from gossipsim.data.held_samples import read_fixed_samples
from gossipsim.trainers.batch_metrics import BatchMetrics
from gossipsim.trainers.metrics import SetMetrics
from tests.api.small import X, Y, cross_entropy, net, train


class Counted(Dataset):
    def __init__(self, name, noise=0.0):
        self.name, self.noise = name, noise

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        with Path(self.name).open("a") as file:
            file.write(f"{os.getpid()} ")
        return X[index] + (self.noise and np.random.rand() + torch.rand(())), Y[index]


def count_passes(name):
    """Passes over a set in this process since the last call."""
    readers = Path(name).read_text().split()
    Path(name).unlink()
    return readers.count(str(os.getpid())) / len(X)


def greedy_step(model, batch):
    batch[0].mul_(1 + np.random.rand())
    return cross_entropy(model, batch)


@pytest.mark.slow
def test_fixed_samples_are_held_with_a_training_step():
    arguments = {"training_step": greedy_step, "nodes": 3, "batch_size": 4, "epochs": 6}
    held = train(data=Counted("train"), test=Counted("test"), **arguments)
    assert count_passes("train") == count_passes("test") == 3  # two of them show that the samples are fixed
    plain = train(data=TensorDataset(X, Y), test=TensorDataset(X, Y), **arguments)
    assert np.array_equal(held.parameters(), plain.parameters())
    assert held.history == plain.history


def test_held_crops_do_not_keep_their_pictures():
    class Crops(Counted):
        def __getitem__(self, index):
            return torch.full((100, 100), float(index))[:2, :2], np.zeros(1000)[:1]

    crop, array = read_fixed_samples(Crops("unused"))[3]
    assert crop.tolist() == [[3, 3], [3, 3]]
    assert (crop.untyped_storage().nbytes(), array.base) == (16, None)


@pytest.mark.slow
def test_a_held_out_batch_is_read_once_for_all_models(monkeypatch):
    monkeypatch.setattr(in_memory, "MAX_MEMORY_SHARE", 0)

    def run(epochs):
        test = Counted("test", noise=1.0)
        settings = {"nodes": 3, "epochs": epochs, "new": True, "overrides": {"trainer.params.eval_batch_size": 10}}
        result = train(lambda: net(nn.BatchNorm1d(4)), test=test, **settings)
        return result, count_passes("test")

    (_, fewer), (together, more) = run(1), run(3)
    assert more - fewer == pytest.approx(2)
    for metrics in (SetMetrics, BatchMetrics):
        monkeypatch.setattr(metrics, "count_models_per_pass", lambda *_: 1)
    alone, passes = run(3)
    assert passes > more + 3
    assert together.history == alone.history
