"""A long run from Python moves to the free cores, and its caller notices nothing but the time."""

import math
import os
import signal
import sys
from collections import namedtuple
from types import SimpleNamespace

import psutil
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.experiments.execution import local, long_runs, parallel_calls
from gossipsim.experiments.execution.parallel_calls import Allowance
from gossipsim.trainers import polls
from gossipsim.utils import limits

pytestmark = pytest.mark.usefixtures("in_tmp_path")

DATA = torch.linspace(-1, 1, 256).view(32, 8).sin(), torch.arange(32) % 2
CALLS = []


class Pure(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 2))

    def forward(self, x):
        return self.layers(x)


class CountsPasses(Pure):
    def forward(self, x):
        CALLS.append(len(x))
        return self.layers(x)


class FailsLate(Pure):
    def forward(self, x):
        if self.training and self.layers[1].num_batches_tracked == 40:
            raise ValueError("too late")
        return self.layers(x)


class OwnCompressor(gs.compression.TopK):
    pass


@pytest.fixture
def parts(monkeypatch):
    """Makes each run count as long on two idle cores. Returns the number of processes of each part of a run."""
    monkeypatch.setattr(sys, "gettrace", lambda: None)
    monkeypatch.setattr(parallel_calls, "count_cores", lambda: 2)
    monkeypatch.setattr(limits.CoreUsage, "count_available", lambda _: 2)
    monkeypatch.setattr(polls, "MAX_POLL_ROUNDS", 2)
    for name in ("WATCH_SECONDS", "SAMPLE_SECONDS", "RANK_STEP_SECONDS"):
        monkeypatch.setattr(long_runs, name, 1e-9)
    monkeypatch.setattr(long_runs, "MIN_REMAINING_SECONDS", -1000)
    monkeypatch.setattr(long_runs, "TRIAL_SECONDS", math.inf)
    sizes, execute = [], local.LocalExecutor.execute

    def note_size(executor, entries, *args):
        sizes.append(executor.count(entries[0].run))
        execute(executor, entries, *args)

    monkeypatch.setattr(local.LocalExecutor, "execute", note_size)
    return sizes


def train(**changes):
    (run,) = gs.train(**{"model": Pure, "train": DATA, "nodes": 4, "steps": 60, "batch_size": 4} | changes).runs
    return run


def read_result(run):
    names = "history.jsonl", "steps.jsonl", "nodes.jsonl", "parameters.npz", "summary.json"
    return run.status, [(run.directory / name).read_bytes() for name in names]


@pytest.mark.slow(only=["faster"])
@pytest.mark.parametrize(
    ("patch", "expected"),
    [
        (None, [1, 2]),
        ((long_runs, "_is_slower", lambda *_, **__: True), [1, 2, 1]),
        ((local._RankPool, "_execute_on_rank", lambda *_: os.kill(os.getpid(), signal.SIGKILL)), [1, 2, 1]),
    ],
    ids=["faster", "slower", "killed"],
)
def test_a_run_that_moves_has_the_files_of_one_that_stays(patch, expected, parts, monkeypatch, capfd):
    alone = train(processes=1, steps=100)
    parts.clear()
    if patch:
        monkeypatch.setattr(*patch)
    assert read_result(train(steps=100)) == read_result(alone)
    assert parts == expected
    output = "".join(capfd.readouterr())
    assert "resuming" not in output
    assert "failed" not in output


@pytest.mark.slow
def test_an_error_after_the_move_is_recorded_as_in_one_process(parts):
    errors = [train(model=FailsLate, processes=count).error for count in (1, None)]
    assert parts == [1, 1, 2, 1]
    assert "too late" in errors[0]["message"]
    assert [errors[1][name] for name in ("message", "node", "rank")] == [errors[0]["message"], errors[0]["node"], 0]


@pytest.mark.slow
def test_ctrl_c_after_the_move_ends_the_call(parts, monkeypatch):
    monkeypatch.setattr(long_runs, "_is_slower", lambda *_, **__: signal.raise_signal(signal.SIGINT) or True)
    with pytest.raises(KeyboardInterrupt, match="0 of 1 runs have a result"):
        train(steps=2000)
    assert parts == [1, 2]


@pytest.mark.release
def test_a_run_starts_in_a_fork_if_training_would_prevent_forks(parts, monkeypatch):
    monkeypatch.setattr(parallel_calls, "count_gpus", lambda: 1)
    monkeypatch.setattr(parallel_calls, "MIN_SECONDS", 0)
    monkeypatch.setattr(local, "_run_in_process", None)
    assert train(steps=1000).status == "complete"  # the fork must not finish before a busy parent has seen its pace
    assert parts == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [{"model": CountsPasses}, {"strategy": gs.strategies.CHOCO(OwnCompressor(0.5), gamma=0.5)}, {"threads": 2}],
    ids=lambda changes: list(changes)[-1],
)
def test_a_run_stays_with_the_caller_if_that_matters(changes, parts):
    assert train(steps=12, **changes).status == "complete"
    assert parts == [1]


@pytest.mark.parametrize(
    ("nodes", "cores", "step_seconds", "steps", "allowance", "ranks"),
    [
        (8, 2, 0.01, 3000, Allowance(8), 2),
        (8, 7, 0.01, 3000, Allowance(8), 4),  # seven would also wait for a rank with two nodes
        (3, 16, 0.01, 3000, Allowance(8), 3),
        (64, 16, 0.001, 30_000, Allowance(64), 2),
        (8, 8, 0.01, 3000, Allowance(2), 2),
        (8, 1, 0.01, 3000, Allowance(8), 1),
        (8, 2, 0.01, 400, Allowance(8), 1),
        (8, 2, 0.0003, 100_000, Allowance(8), 1),
        (8, 2, 0.01, 3000, Allowance(8, checkpoint_seconds=20), 1),
    ],
)
def test_ranks_are_added_only_if_they_pay(nodes, cores, step_seconds, steps, allowance, ranks, monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(long_runs, "monotonic", lambda: clock.now)
    monkeypatch.setattr(long_runs, "MIN_REMAINING_SECONDS", 4)
    monkeypatch.setattr(long_runs, "CoreUsage", lambda: SimpleNamespace(seconds=1, count_available=lambda: cores))
    monkeypatch.setattr(long_runs, "find_allowance", lambda _: allowance)
    start = long_runs._Start(SimpleNamespace(run=SimpleNamespace(network={"nodes": nodes})))
    pace = long_runs.Pace()
    for step in range(1, steps, 20):
        clock.now = step * step_seconds
        pace.add(step, steps)
        if start.should_move(pace):
            break
    assert start.ranks == ranks
    assert ranks == 1 or clock.now < 1.5


@pytest.mark.parametrize(("step_seconds", "total", "returns"), [(0.009, 9000, 0), (0.011, 9000, 1), (0.011, 500, 0)])
def test_a_run_returns_if_its_ranks_are_slower(step_seconds, total, returns, monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(long_runs, "monotonic", lambda: clock.now)
    monkeypatch.setattr(long_runs, "MIN_REMAINING_SECONDS", 4)
    pace = long_runs.Pace()
    for step in range(0, 400, 20):
        clock.now = step * step_seconds + (step > 100)  # an evaluation takes a second
        pace.add(step, total)
    assert long_runs._is_slower(pace, step_seconds=0.01) == returns


@pytest.mark.parametrize(("busy", "available"), [([1, 0, 0.1, 0], 4), ([1, 1, 0.9, 0], 2), ([1, 1, 1, 1], 1)])
def test_busy_cores_are_not_available(busy, available, monkeypatch):
    times = namedtuple("times", "user nice system")
    readings = iter([[times(5, 0, 1)] * 5, [times(5 + seconds, 0, 1) for seconds in [*busy, 0]]])
    monkeypatch.setattr(psutil, "cpu_times", lambda percpu: next(readings))
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 2, 3}, raising=False)
    monkeypatch.setattr(limits, "count_cores", lambda: 4)
    monkeypatch.setattr(limits.CoreUsage, "seconds", 1.0)
    assert limits.CoreUsage().count_available() == available
