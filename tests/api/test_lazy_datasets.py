"""Every process starts from an untouched data set, or the run does without forks."""

import os
import resource
import signal
import time
import warnings
import weakref
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, default_collate

import gossipsim as gs
from gossipsim.data import in_memory, untouched
from gossipsim.data.samples import fetch_samples
from gossipsim.engines.read_ahead import ReadAhead
from gossipsim.world import isolation
from tests.api import lazy_datasets as lazy
from tests.api.small import X, Y, cross_entropy, net

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")

LAYOUTS = {
    "workers": ({"num_workers": 2}, {}),
    "ranks": ({}, {"processes": 2}),
    "jobs": ({}, {"jobs": 2, "seeds": [0, 1]}),
    "workers of ranks": ({"num_workers": 2}, {"processes": 2, "training_step": cross_entropy}),
}


@pytest.fixture(autouse=True)
def _time_limit(_in_a_folder_of_its_own):
    Path("readers").mkdir()
    previous = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the test hangs"))
    signal.alarm(600)  # .ci/installed runs these tests at a low priority, with a tenth of a core
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, previous)


@pytest.fixture
def port():
    with lazy.serve_rows() as number:
        yield number


def train(data, loader=None, **arguments):
    """The runs, and the warnings of the call."""
    if loader is not None:
        data = DataLoader(data, 4, shuffle=True, **loader)
    settings = {"nodes": 2, "steps": 6, "eval_every": None, "engine": "loop", "on_error": "raise"} | arguments
    with warnings.catch_warnings(record=True, action="always") as caught:
        runs = gs.train(net, data, **settings).runs
    return runs, " ".join(str(warning.message) for warning in caught if warning.category is not ResourceWarning)


def assert_equals_plain(runs, **arguments):
    expected, _ = train(lazy.Plain(), {}, name="plain", **arguments | {"processes": 1, "jobs": 1})
    for run, reference in zip(runs, expected, strict=True):
        assert np.array_equal(run.parameters(), reference.parameters())


def count_readers(prefix):
    return len(list(Path("readers").glob(f"{prefix}*")))


@pytest.mark.slow(only=["SQLite-jobs", "HDF5-workers"])
@pytest.mark.parametrize(
    ("kind", "layout"),
    [
        (lazy.HTTP, "workers"),
        (lazy.SQLite, "jobs"),
        (lazy.HDF5, "workers"),
        (lazy.ThreadPool, "workers of ranks"),
        (lazy.Session, "ranks"),
    ],
)
def test_each_process_opens_its_own(kind, layout, port):
    loader, arguments = LAYOUTS[layout]
    runs, told = train(kind(port), loader, **arguments)
    assert "no effect" not in told
    assert "cannot be" not in told
    assert count_readers("gossipsim-rank") if arguments and not loader else count_readers("*Process-") > 1
    assert_equals_plain(runs, **arguments)


@pytest.mark.slow
@pytest.mark.parametrize("as_task", [False, True])
def test_second_call_gets_the_same_data_set(port, as_task):
    data = lazy.HTTP(port)
    given = gs.tasks.DatasetTask(data) if as_task else data
    (first,), _ = train(given, processes=2)
    assert vars(data) == {"place": port}
    (second,), told = train(given, processes=2, resume=True)
    assert second.directory == first.directory
    assert "cannot be" not in told


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "cause", "layout"),
    [(lazy.GlobalConnection, "a connection", "ranks"), (lazy.GlobalPool, "for threads", "workers")],
)
def test_global_handles_are_used_by_one_process(kind, cause, layout, port, monkeypatch):
    monkeypatch.setattr(isolation, "MAX_IDLE_SECONDS", 1.0)
    loader, arguments = LAYOUTS[layout]
    runs, told = train(kind(port), loader, **arguments)
    assert "no effect" in told
    assert cause in told
    assert os.listdir("readers") == ["MainProcess"]
    assert_equals_plain(runs, **arguments)


@pytest.mark.slow
def test_only_data_sets_that_have_opened_something_are_kept_alive():
    plain, opened = lazy.Plain(), lazy.ThreadPool()
    for data in (plain, opened):
        fetch_samples(data, [0])
    reference = weakref.ref(plain)
    del plain
    untouched.forget_unopened_datasets()
    assert reference() is None
    untouched.release_datasets()
    assert opened.handle is None


class Lookup(lazy.HTTP):
    """A collator that fetches the samples for a list of indices."""

    def __call__(self, indices):
        return default_collate([self[index] for index in indices])


@pytest.mark.slow
def test_collator_opens_its_own_connection_in_each_worker(port):
    (runs, _), (expected, _) = (
        train(list(range(len(X))), {"collate_fn": Lookup(port), "num_workers": workers}) for workers in (2, 0)
    )
    assert count_readers("*Process-") > 1
    assert np.array_equal(runs[0].parameters(), expected[0].parameters())


class Scaled(lazy.ThreadPool):
    scale = 1.0

    def __getitem__(self, index):
        inputs, target = super().__getitem__(index)
        return self.scale * inputs, target


@pytest.mark.slow
def test_workers_see_what_a_callback_sets_before_the_first_step():
    def train_scaled(scale, workers):
        data = Scaled()
        runs, _ = train(data, {"num_workers": workers}, callbacks=[lambda _: setattr(data, "scale", scale)])
        return runs[0].parameters()

    with_workers = train_scaled(2.0, 2)
    assert np.array_equal(with_workers, train_scaled(2.0, 0))
    assert not np.array_equal(with_workers, train_scaled(1.0, 2))


@pytest.mark.slow(only=["forkserver-<lambda>-0.25"])
@pytest.mark.parametrize(
    ("context", "step", "share"),
    [
        ("forkserver", lambda model, batch: 2 * cross_entropy(model, batch), 0.25),
        ("spawn", None, 0),
    ],
)
def test_workers_are_started_as_the_loader_says(context, step, share, port, monkeypatch):
    monkeypatch.setattr(in_memory, "MAX_MEMORY_SHARE", share)
    runs, told = train(lazy.HTTP(port), {"num_workers": 1, "multiprocessing_context": context}, training_step=step)
    assert "no effect" not in told
    assert count_readers({"spawn": "SpawnProcess", "forkserver": "ForkServerProcess"}[context]) == 1
    assert_equals_plain(runs, training_step=step)


@pytest.mark.slow
def test_data_that_cannot_be_spawned_is_read_without_workers():
    runs, told = train(lazy.Plain(place=lambda: None), {"num_workers": 1, "multiprocessing_context": "spawn"})
    assert 'num_workers has no effect: "spawn" needs to pickle' in told
    assert_equals_plain(runs)


class Stalling(lazy.Plain):
    def fetch(self, _, index):
        if Path("stall").exists():
            time.sleep(100)
        return lazy.ROWS[index]


class Stall:
    def on_step(self, _):
        Path("stall").touch()


@pytest.mark.slow
def test_timeout_of_the_loader_ends_a_run_that_hangs():
    started = time.monotonic()
    with pytest.raises(TimeoutError, match="timed out after 1 seconds"):
        train(Stalling(), {"num_workers": 2, "timeout": 1}, callbacks=[Stall()], steps=100)
    assert time.monotonic() - started < 60


class Many(torch.utils.data.Dataset):
    def __len__(self):
        return 600

    def __getitem__(self, index):
        return X[index % len(X)] + torch.randn(5), Y[index % len(X)]


@pytest.mark.release
def test_nodes_with_workers_may_outnumber_the_open_files():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
    try:
        (run,), _ = train(Many(), {"num_workers": 2}, nodes=300, steps=1)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert run.last["sample_gradients"] == len(Many())
    assert len(np.unique(run.parameters(), axis=0)) == 300


@pytest.mark.slow
def test_batches_read_ahead_are_bounded_by_the_workers(monkeypatch):
    strategy = gs.strategies.FedAvg(3, participation=0.25)
    ahead = []
    take = ReadAhead.take

    def count_and_take(self, *arguments):
        ahead.append(sum(map(len, self._orders.values())))
        return take(self, *arguments)

    monkeypatch.setattr(ReadAhead, "take", count_and_take)
    (runs, _), (expected, _) = (train(Many(), {"num_workers": n}, nodes=24, strategy=strategy) for n in (2, 0))
    assert 2 <= max(ahead) <= 8
    assert np.array_equal(runs[0].parameters(), expected[0].parameters())
