"""A job that torchrun or Slurm restarts continues its own work, and no other."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import gossipsim as gs
from tests import warm
from tests.stored.own_study import interrupt, read_records, steps_from, train


@pytest.fixture
def enter_job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def enter(job, restarts=0):
        monkeypatch.setenv("SLURM_JOB_ID", str(job))
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(restarts))

    return enter


@pytest.mark.parametrize("options", [{}, {"new": True}])
def test_a_requeued_job_continues_its_own_checkpoint(enter_job, options):
    enter_job(1)
    interrupt(after=3, **options)
    enter_job(2)
    interrupt(after=7, **options)
    enter_job(1, restarts=1)
    results, steps = train(**options)
    assert (results.directory.name, steps) == ("exp_0001", steps_from(2))


def test_a_requeued_job_takes_nothing_of_another_job(enter_job):
    enter_job(1)
    interrupt(after=7)
    enter_job(2, restarts=1)
    assert train()[1] == steps_from(0)


def test_equal_calls_of_a_job_each_continue_their_own_experiment(enter_job):
    enter_job(1)
    train()
    interrupt(after=5)
    enter_job(1, restarts=1)
    calls = [train() for _ in range(3)]
    assert [results.directory.name for results, _ in calls] == ["exp_0001", "exp_0002", "exp_0003"]
    assert [steps for _, steps in calls] == [[], steps_from(4), steps_from(0)]


def test_a_job_that_has_continued_an_experiment_finds_it_after_a_requeue(enter_job):
    enter_job(1)
    interrupt(after=3)
    enter_job(2)
    interrupt(after=3, resume=True)
    enter_job(2, restarts=1)
    assert train()[1] == steps_from(4)


SCRIPT = """
import os, signal, torch, gossipsim as gs

class Observer:
    def on_step(self, run):
        if os.environ.get("RANK") == "0":
            with open("steps.txt", "a") as file:
                print(run.step, file=file)
            if open("die_at.txt").read() == f"{os.environ['TORCHELASTIC_RESTART_COUNT']}:{run.total}:{run.step}":
                os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(0)
x = torch.randn(32, 4)
model, data = torch.nn.Linear(4, 2), (x, (x[:, 0] > 0).long())
for steps in (4, 8):
    gs.train(model, data, nodes=2, steps=steps, engine="loop", callbacks=[Observer()],
             name=os.environ.get("NAME"), overrides={"trainer.params.checkpoint_every": 2})
"""


def run_job(restarts, die_at):
    """The steps that the job has taken. All jobs have the same run ID."""
    Path("steps.txt").write_text("")
    Path("die_at.txt").write_text(die_at)
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc_per_node=2", f"--max-restarts={restarts}"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1", "--rdzv-id=same"]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    output, _ = warm.Popen([*command, "job.py"], env=environment, text=True, **pipes).communicate(timeout=240)
    print(output)
    return [int(step) for step in Path("steps.txt").read_text().split()]


@pytest.mark.slow
def test_a_restart_by_torchrun_keeps_its_finished_call_and_its_own_checkpoint(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.py").write_text(SCRIPT)
    assert run_job(0, die_at="0:8:7") == [1, 2, 3, 4, 1, 2, 3, 4, 5, 6, 7]
    assert run_job(1, die_at="0:8:3") == [1, 2, 3, 4, 1, 2, 3, *steps_from(2)]
    restarted = gs.load("workflow/job")
    assert restarted.directory.name == "exp_0004"
    warm.run([sys.executable, "job.py"], env=os.environ | {"NAME": "undisturbed"}, check=True)
    assert read_records(restarted) == read_records(gs.load("workflow/undisturbed"))
