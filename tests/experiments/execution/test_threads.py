"""The option `threads`, and the note about idle cores. Runs are tiny, since threads spin on a busy machine."""

import copy
import json
import subprocess
import sys
from dataclasses import dataclass, replace
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, Dataset

import gossipsim as gs
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.experiments.execution import core_messages, layout
from gossipsim.experiments.execution.local import LocalExecutor
from gossipsim.experiments.execution.options import Options, parse_layout
from gossipsim.spec.config import plan
from gossipsim.testing import laws
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.options import get_threads
from gossipsim.world.processes import use_threads
from tests.experiments.execution.machines import LOOP, use_machine
from tests.helpers import config


@pytest.fixture(autouse=True)
def eight_cores(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    use_machine(monkeypatch, cores=8)
    monkeypatch.setattr(core_messages, "count_cores", lambda: 8)


def make_run(nodes, threads=1, **params):
    return replace(plan(config(nodes=nodes, trainer=LOOP | params)).runs[0], threads=threads)


def scaled_loss(output, target):
    """Makes the number of threads visible on any processor."""
    return torch.get_num_threads() * nn.functional.mse_loss(output, target)


@pytest.mark.slow
def test_one_node_equals_a_plain_loop_and_is_reused(capsys):
    x = torch.randn(16, 4)
    y = torch.randn(16, 2)
    model = nn.Linear(4, 2)
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    with use_threads(2):
        for _ in range(3):
            optimizer.zero_grad()
            scaled_loss(plain(x), y).backward()
            optimizer.step()
    before = torch.get_num_threads()
    for _ in range(2):
        results = gs.train(
            model,
            (x, y),
            loss=scaled_loss,
            nodes=1,
            optimizer="SGD",
            lr=0.1,
            steps=3,
            batch_size=None,
            threads=2,
            resume=True,
        )
    assert torch.equal(
        parameters_to_vector(results.runs[0].model().parameters()), parameters_to_vector(plain.parameters())
    )
    assert "reusing 1 of 1" in capsys.readouterr().out
    assert torch.get_num_threads() == before
    assert json.loads((results.directory / "env.json").read_text())["threads_per_process"] == 2


class NoisySamples(Dataset):
    """Like the mean of a large image, a sample depends on the number of threads."""

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return torch.randn(4) + torch.get_num_threads(), torch.ones(2)


@pytest.mark.slow
def test_run_with_workers_is_reused(capsys):
    model = nn.Linear(4, 2)
    loader = DataLoader(NoisySamples(), batch_size=4, num_workers=1)
    for _ in range(2):
        gs.train(model, loader, loss=scaled_loss, nodes=1, steps=3, threads=2, resume=True)
    assert "reusing 1 of 1" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("law", [laws.layout, laws.resume])
def test_laws_hold_for_small_rows(law):
    law(config(trainer=LOOP | {"threads": 2}))


FORKS = """
import os, signal, torch
from gossipsim.world import forks

def compute():
    signal.alarm(30)
    torch.set_num_threads(2)
    torch.ones(1 << 18).sum()

compute()
assert os.waitpid(forks.fork(compute), 0)[1] == 0
compute()
process = forks.create_process(compute)
process.start()
process.join()
assert process.exitcode == 0
compute()
forks.expect_threads(2)
if os.fork() == 0:  # a worker of the user, which has lost its threads
    signal.alarm(30)
    os._exit(os.waitpid(forks.fork(int), 0)[1])
assert os.wait()[1] == 0
"""


@pytest.mark.slow
def test_no_fork_hangs_after_a_parallel_operation():
    subprocess.run([sys.executable, "-c", FORKS], check=True, timeout=120)


def test_subclass_keeps_its_own_threads():
    @dataclass
    class Mine(SupervisedTrainer):
        threads: int
        length: int

        def __post_init__(self):
            super().__init__(steps=self.length)

    assert (Mine(5, 7).threads, get_threads(Mine(5, 7))) == (5, None)


@pytest.mark.parametrize("threads", [0, 1.5, True, "auto", float("inf")])
def test_threads_are_a_positive_integer(threads):
    with pytest.raises(ValueError, match="threads: expected an integer"):
        SupervisedTrainer(threads=threads)


def test_layout_counts_threads(monkeypatch):
    monkeypatch.setattr(layout, "_measure_step_bytes", lambda objects, facts: 0)
    content = config(nodes=1, trainer=LOOP | {"threads": 3}, seeds=[0, 1, 2, 3])
    runs = preflight(plan(content)).plan.runs
    assert [run.threads for run in runs] == [3] * 4
    assert layout.choose_layout(runs, Options(content, **parse_layout(None, None))).jobs == 2
    assert [LocalExecutor().count(make_run(8, threads)) for threads in (1, 3, 9)] == [8, 2, 1]


def test_more_threads_than_cores_warn():
    assert not core_messages.warn_about_threads([make_run(16)], 16, 1)
    assert not core_messages.warn_about_threads([make_run(4, 8)], "auto", 2)
    assert "3 processes share 8 cores" in str(core_messages.warn_about_threads([make_run(4, 3)], 3, 1))
    assert "--cpus 6" in str(core_messages.warn_about_threads([make_run(1, 6)], "auto", "auto", job_cores=4))


@pytest.mark.slow
def test_compiled_engine_warns():
    with pytest.warns(gs.ExperimentWarning, match='threads has no effect .* "closed"'):
        gs.run(config(trainer=LOOP | {"engine": "auto", "threads": 2}), processes=1)


@pytest.mark.parametrize(
    ("settings", "seconds", "uses_threads", "remedies"),
    [
        ({"nodes": 1}, 60, True, ['"threads": 8 in trainer.params']),
        ({"nodes": 2}, 60, True, ['--processes 2 with "threads": 4 in trainer.params']),
        ({"nodes": 16}, 60, True, ["--processes 8"]),
        ({"nodes": 1}, 60, False, []),
        ({"nodes": 1}, 15, True, []),
        ({"nodes": 1, "threads": 6}, 60, True, []),
        ({"nodes": 1, "device": "cuda"}, 60, True, []),
    ],
)
def test_long_run_names_idle_cores_once(settings, seconds, uses_threads, remedies, monkeypatch):
    monkeypatch.setattr(core_messages, "monotonic", iter(range(seconds)).__next__)
    entry = Mock(run=make_run(**settings))
    notes = []
    observer = core_messages.IdleCores(LocalExecutor(1), [entry], notes.append)
    observer.started(entry)
    for step in range(seconds):
        observer.progressed(entry, {"step": step, "total": seconds, "uses_threads": uses_threads})
    assert [note.partition("try ")[2] for note in notes] == remedies


def test_own_trainer_may_not_know_its_length(monkeypatch):
    monkeypatch.setattr(core_messages, "monotonic", iter(range(60)).__next__)
    entry = Mock(run=make_run(1))
    observer = core_messages.IdleCores(LocalExecutor(1), [entry], pytest.fail)
    observer.started(entry)
    for step in range(60):
        observer.progressed(entry, {"step": step, "total": None})
