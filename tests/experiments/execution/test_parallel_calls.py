"""A long sweep from Python uses all cores, unless its caller could notice that."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.experiments.execution import local, parallel_calls
from gossipsim.spec.config import plan
from tests.helpers import config

pytestmark = pytest.mark.usefixtures("in_tmp_path")

DATA = torch.eye(8), torch.arange(8) % 2
CALLS = []
NORM = nn.BatchNorm1d(8, affine=False)


class Pure(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 2)

    def forward(self, x):
        return self.layer(x)


class CountsByAlias(Pure):
    def forward(self, x, calls=CALLS):
        calls += [len(x)]
        return self.layer(x)


class UsesOutsideNorm(Pure):
    def forward(self, x):
        return self.layer(NORM(x))


@pytest.fixture(autouse=True)
def _two_cores(monkeypatch):
    monkeypatch.setattr(parallel_calls, "count_cores", lambda: 2)
    monkeypatch.setattr(sys, "gettrace", lambda: None)


def test_only_a_long_sweep_of_the_main_thread_without_a_debugger_is_parallel(monkeypatch):
    monkeypatch.setattr(parallel_calls, "can_fork", lambda: True)
    short = plan(config(seeds=[0, 1])).runs
    long = plan(config(seeds=[0, 1]), overrides={"trainer.params.steps": 100_000}).runs
    assert [parallel_calls.may_use_all_cores(runs) for runs in (long, short, long[:1])] == [True, False, False]
    with ThreadPoolExecutor() as pool:
        assert not pool.submit(parallel_calls.may_use_all_cores, long).result()
    monkeypatch.setattr(sys, "gettrace", lambda: print)
    assert not parallel_calls.may_use_all_cores(long)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "runs_here"),
    [
        ({}, 0),
        ({"model": nn.Sequential(nn.BatchNorm1d(8), Pure())}, 0),
        ({"model": CountsByAlias}, 2),
        ({"model": UsesOutsideNorm}, 2),
        ({"callbacks": [lambda run: None]}, 2),
    ],
)
def test_runs_stay_with_the_caller_if_that_matters(changes, runs_here, monkeypatch):
    monkeypatch.setattr(parallel_calls, "MIN_SECONDS", 0)
    here, run_in_process = [], local._run_in_process
    monkeypatch.setattr(local, "_run_in_process", lambda *args, **kw: here.append(run_in_process(*args, **kw)))
    options = {"model": Pure, "train": DATA, "nodes": 2, "steps": 2, "seeds": [0, 1]}
    assert [run.status for run in gs.train(**options | changes).runs] == ["complete"] * 2
    assert len(here) == runs_here
