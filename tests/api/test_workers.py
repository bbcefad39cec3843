"""DataLoaders with workers give the bits of those without."""

import multiprocessing
import multiprocessing.connection
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, default_collate

import gossipsim as gs
from gossipsim.data import in_memory
from gossipsim.engines.worker_start import choose_start_method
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "step"),
    [
        ({}, None),
        ({"nodes": 3, "strategy": gs.strategies.GTSARAH(3), "optimizer": torch.optim.SGD, "lr": 0.05}, cross_entropy),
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


@pytest.mark.slow
@pytest.mark.parametrize(("event", "message"), [("raise", "a broken picture"), ("die", "terminated abruptly")])
def test_the_failure_of_a_worker_reaches_the_user(event, message):
    with pytest.raises(Exception, match=message):
        gs.train(net, DataLoader(Samples(in_worker=event), 5, num_workers=2), nodes=2, epochs=1, on_error="raise")


class KillsOneWorker:
    def __init__(self):
        self.earlier = {child.pid for child in multiprocessing.active_children()}

    def on_step(self, run):
        victim, survivor = (child for child in multiprocessing.active_children() if child.pid not in self.earlier)
        victim.kill()
        has_ended = multiprocessing.connection.wait([survivor.sentinel], 20)
        survivor.kill()
        raise RuntimeError(f"the other worker has ended: {bool(has_ended)}")


@pytest.mark.slow
def test_death_of_a_worker_ends_the_others():
    """The pool waits for them while it holds the lock that the next order needs."""
    loader = DataLoader(Samples(), 5, num_workers=2)
    with pytest.raises(RuntimeError, match="has ended: True"):
        gs.train(net, loader, nodes=2, epochs=1, callbacks=[KillsOneWorker()], on_error="raise")


def set_start_methods(monkeypatch, default, chosen=None):
    context = multiprocessing.context._default_context
    monkeypatch.setattr(context, "_default_context", multiprocessing.get_context(default))
    monkeypatch.setattr(context, "_actual_context", chosen and multiprocessing.get_context(chosen))


@pytest.mark.parametrize(
    ("system", "default", "chosen", "of_loader", "expected"),
    [
        ("linux", "forkserver", None, None, "fork"),
        ("linux", "forkserver", "forkserver", None, "fork"),  # as after any lock
        ("linux", "forkserver", "spawn", None, "spawn"),
        ("linux", "forkserver", None, "forkserver", "forkserver"),
        ("linux", "fork", "forkserver", None, "forkserver"),
        ("darwin", "spawn", None, None, "spawn"),
    ],
)
def test_linux_forks_unless_the_user_chooses(monkeypatch, system, default, chosen, of_loader, expected):
    loader = DataLoader(Samples(), num_workers=1, multiprocessing_context=of_loader)
    set_start_methods(monkeypatch, default, chosen)
    monkeypatch.setattr(sys, "platform", system)
    assert choose_start_method(loader) == expected
    assert multiprocessing.get_start_method(allow_none=True) == chosen


STRENGTH = 0.1


class GlobalNoise(Samples):
    def __getitem__(self, index):
        return X[index] + STRENGTH * torch.randn(5), Y[index]


@pytest.mark.slow(only=["None"])
@pytest.mark.parametrize("chosen", [None, "spawn"])
def test_a_changed_global_reaches_the_batches(monkeypatch, recwarn, chosen):
    set_start_methods(monkeypatch, "forkserver", chosen)
    monkeypatch.setitem(globals(), "STRENGTH", 3.0)
    compare(lambda workers: DataLoader(GlobalNoise(), 12, num_workers=workers))
    assert any("another first batch" in str(warning.message) for warning in recwarn) == (chosen == "spawn")


UNGUARDED = """
import sys, torch, gossipsim as gs

class Noisy(torch.utils.data.Dataset):
    def __init__(self):
        self.more_than_a_pipe_holds = bytes(1 << 20)
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return torch.randn(3), index % 2

loader = torch.utils.data.DataLoader(Noisy(), 4, num_workers=1, multiprocessing_context="spawn")
results = gs.train(torch.nn.Linear(3, 2), loader, nodes=1, steps=2, engine="loop")
print("status:", results.runs[0].status)
"""


@pytest.mark.release
def test_a_script_without_a_guard_trains_once():
    Path("study.py").write_text(UNGUARDED)
    ended = subprocess.run([sys.executable, "study.py"], capture_output=True, text=True, timeout=300, check=False)
    assert ended.stdout.count("status: complete") == 1, ended.stderr
    assert "calls gossipsim outside `if __name__" in ended.stderr
    assert "num_workers has no effect: a worker has ended" in ended.stderr
    assert len(list(Path().glob("workflow/*/exp_*"))) == 1
