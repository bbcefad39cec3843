"""DataLoaders with workers give the bits of those without."""

import multiprocessing
import os
import signal
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, default_collate

import gossipsim as gs
from gossipsim.data import in_memory
from tests.api.small import X, Y, cross_entropy, net, train

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


def is_worker():
    return signal.getsignal(signal.SIGINT) == signal.SIG_IGN and "Process-" in multiprocessing.current_process().name


class Samples(Dataset):
    def __init__(self, noise=1.0, in_worker=None):
        self.noise, self.in_worker = noise, in_worker

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        if is_worker():
            Path("readers", str(os.getpid())).touch()
            if self.in_worker == "raise":
                raise OSError("a broken picture")
            if self.in_worker == "die":
                os._exit(1)
        return X[index] + (self.noise and torch.randn(1 + index % 3).sum() + np.random.rand()), Y[index]


class Flipped(Samples):
    """Draws one number per sample, and notes when a worker reads it."""

    def __getitem__(self, index):
        if is_worker():
            began = time.monotonic()
            time.sleep(0.005)
            with Path("readers", str(os.getpid())).open("a") as file:
                file.write(f"{began} {time.monotonic()}\n")
        return -X[index] if torch.rand(()) < 0.5 else X[index], Y[index]


class OwnNoise:
    def __init__(self):
        self.generator = torch.Generator().manual_seed(0)

    def __call__(self, samples):
        inputs, targets = default_collate(samples)
        return inputs + torch.rand(inputs.shape, generator=self.generator), targets


@pytest.fixture(autouse=True)
def readers(_in_a_folder_of_its_own):
    Path("readers").mkdir()
    yield lambda: [int(file.name) for file in Path("readers").iterdir()]
    assert not any(Path("/proc", file.name).exists() for file in Path("readers").iterdir())


def compare(make_loader, **arguments):
    plain, ahead = (train(data=make_loader(workers), new=True, **arguments) for workers in (0, 2))
    assert np.array_equal(plain.parameters(), ahead.parameters())
    assert plain.history == ahead.history


@pytest.mark.sampled(1, slow=1)
@pytest.mark.parametrize("step", [None, cross_entropy])
@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"nodes": 3, "overrides": {"trainer.params.accumulate": 2}},
        {"nodes": 4, "processes": 2},
        {"nodes": 3, "strategy": gs.strategies.GTSARAH(3), "optimizer": torch.optim.SGD, "lr": 0.05},
    ],
)
def test_workers_change_no_bit(readers, step, arguments):
    compare(lambda workers: DataLoader(Samples(), 5, True, num_workers=workers), training_step=step, **arguments)
    assert readers()


@pytest.mark.slow
def test_workers_read_the_batches_of_a_single_node_at_the_same_time():
    compare(lambda workers: DataLoader(Flipped(), 5, True, num_workers=workers))
    first, second = (np.loadtxt(file) for file in Path("readers").iterdir())
    overlaps = (first[:, None, 0] < second[:, 1]) & (second[:, 0] < first[:, None, 1])
    assert overlaps.any(1).sum() >= 5


@pytest.mark.slow
def test_workers_read_fixed_samples_only_if_they_are_not_held(readers, monkeypatch):
    train(data=DataLoader(Samples(0), 5, num_workers=2))
    train(data=DataLoader(Samples(0), 5, num_workers=2), training_step=cross_entropy)
    assert not readers()
    monkeypatch.setattr(in_memory, "MAX_MEMORY_SHARE", 0)
    compare(lambda workers: DataLoader(Samples(0), 4, True, num_workers=workers), nodes=2)
    assert readers()


@pytest.mark.slow
def test_a_collator_with_its_own_generator_keeps_its_order():
    compare(lambda workers: DataLoader(Samples(0), 5, collate_fn=OwnNoise(), num_workers=workers), nodes=2)


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize(("event", "message"), [("raise", "a broken picture"), ("die", "terminated abruptly")])
def test_the_failure_of_a_worker_reaches_the_user(event, message):
    with pytest.raises(Exception, match=message):
        gs.train(net, DataLoader(Samples(in_worker=event), 5, num_workers=2), nodes=2, epochs=1, on_error="raise")
