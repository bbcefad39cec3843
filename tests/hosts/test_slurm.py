"""Real jobs of a real Slurm: the bytes of one process, also where their time is over in between."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch

import gossipsim
from gossipsim.results import Results
from tests.helpers import FULL_BATCHES, config
from tests.hosts.cluster import JOB_PATIENCE, SlurmCluster, obstacle
from tests.integrations.preemption import finish_job, import_job, read_steps

pytest.importorskip("submitit")
pytestmark = pytest.mark.skipif(obstacle() is not None, reason=str(obstacle()))

ROOT = Path(__file__).parents[2]
SLOW = [{"fault": "slow", "rank": 0, "seconds": 0.01}]
CONFIG = config(seeds=[0, 1], trainer=FULL_BATCHES | {"steps": 500, "checkpoint_every": 50, "eval_every": 100})
GOSSIPSIM = [sys.executable, "-m", "gossipsim"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SlurmCluster]:
    cluster = SlurmCluster(tmp_path_factory.mktemp("cluster"))
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


def wait_for(found: Any, said: Any) -> None:
    deadline = time.monotonic() + JOB_PATIENCE
    while not found():
        assert time.monotonic() < deadline, said()
        time.sleep(0.1)


def same(results: Results, others: Results) -> None:
    for run, other in zip(results.runs, others.runs, strict=True):
        assert run.status == other.status == "complete"
        for name in ("history.jsonl", "steps.jsonl", "parameters.npz"):
            assert (run.directory / name).read_bytes() == (other.directory / name).read_bytes(), name


@pytest.mark.slow
def test_a_sweep_of_jobs_one_of_which_runs_out_of_time(
    cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "c.json").write_text(json.dumps(CONFIG | {"faults": SLOW}))
    jobs = ["slurm", "c.json", "--runs-per-job", "1", "--cpus", "1", "--time", "10", "--processes", "1"]
    submitted = cluster.run(*GOSSIPSIM, *jobs, cwd=tmp_path)
    assert submitted.returncode == 0, submitted.stderr
    assert ": jobs 1_0, 1_1 -> " in submitted.stdout

    def logs() -> str:
        return "\n".join(path.read_text() for path in tmp_path.rglob("*.err"))

    wait_for(lambda: list(tmp_path.rglob("step_*.json")), logs)
    cluster.run("scancel", "--signal=USR2", "1_0")  # as Slurm does before the time limit
    wait_for(lambda: not cluster.run("squeue", "--noheader").stdout, logs)
    assert "this job is timed-out" in logs()
    results = gossipsim.load(tmp_path / "wf/exp_0001")
    same(results, gossipsim.run(CONFIG, workflow=tmp_path / "alone"))


@pytest.mark.release
def test_study_with_a_requeued_job_equals_the_local_one(
    cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The partition is hidden, and the user's defaults would make squeue list no job."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    optimizer = {"class": "torch.optim.SGD", "tune": {"lr": [0.0001, 0.0002]}}
    trainer = FULL_BATCHES | {"steps": 200, "checkpoint_every": 50, "eval_every": 100}
    selection = {"metric": "train_loss", "seeds": [100], "widen": 1}
    study = config(optimizer=optimizer, trainer=trainer, seeds=[0, 1], selection=selection)
    (tmp_path / "c.json").write_text(json.dumps(study | {"faults": SLOW}))
    options = ["--wait", "--partition", "hidden", "--runs-per-job", "2", "--cpus", "1", "--time", "10"]
    command = ["env", "SQUEUE_STATES=SUSPENDED", *GOSSIPSIM, "slurm", "c.json", "--processes", "1", *options]
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(cluster.run, *command, cwd=tmp_path)
        wait_for(lambda: waiting.done() or list(tmp_path.rglob("step_*.json")), lambda: "no checkpoint")
        assert not waiting.done(), waiting.result().stderr
        (job,) = cluster.run("squeue", "--all", "--noheader", "--format=%i").stdout.split()
        assert cluster.run("scontrol", "requeue", job).returncode == 0
        ended = waiting.result()
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "Restarts=1" in cluster.run("scontrol", "show", "job", job).stdout
    results = gossipsim.load(tmp_path / "wf/exp_0001")
    assert len(results.runs) == 5  # two rates, a wider one, and two final seeds
    same(results, gossipsim.run(study, workflow=tmp_path / "alone"))


@pytest.mark.release
def test_lightning_job_requeues_itself_and_equals_an_undisturbed_one(
    cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    # A fork server would import the frameworks again at every start. test_preemption.py sends signals to such jobs.
    monkeypatch.setenv("JOB_START_METHOD", "fork")
    expected = finish_job(tmp_path / "undisturbed", "lightning", "DiLoCo")
    for name in ("requeues", "expects_signal"):
        (tmp_path / name).touch()
    script = f"srun {sys.executable} {import_job().__file__} lightning DiLoCo"
    options = ("--parsable", "--requeue", "--ntasks-per-node=2", "--overcommit", "--output=out", "--open-mode=append")
    job = cluster.run("sbatch", *options, f"--wrap={script}", cwd=tmp_path).stdout.strip()

    def read_log() -> str:
        return (tmp_path / "out").read_text()

    wait_for(lambda: read_steps(tmp_path, 0) and read_steps(tmp_path, 1), read_log)
    cluster.run("scancel", "--signal=USR1", job)  # as `#SBATCH --signal=SIGUSR1@90` does
    time.sleep(1)  # until Slurm has delivered it
    (tmp_path / "expects_signal").unlink()
    wait_for(lambda: not cluster.run("squeue", "--noheader").stdout, read_log)
    assert "Restarts=1" in cluster.run("scontrol", "show", "job", job).stdout, read_log()
    assert read_steps(tmp_path) == list(range(1, import_job().STEPS + 1)), read_log()
    assert torch.equal(torch.load(tmp_path / "result.pt"), expected)


@pytest.mark.release
def test_one_run_by_the_launcher_for_several_machines(
    cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:/usr/bin:/bin:/usr/sbin:/sbin")
    content = CONFIG | {"seeds": [0]}
    (tmp_path / "c.json").write_text(json.dumps(content))
    script = str(ROOT / "launch/slurm.sbatch")
    options = ("--wait", "--nodes=1", "--cpus-per-task=2", "--time=5", "--output=out")
    ended = cluster.run("sbatch", *options, script, "c.json", cwd=tmp_path)
    assert ended.returncode == 0, (ended.stderr, (tmp_path / "out").read_text())
    same(gossipsim.load(tmp_path / "wf/exp_0001"), gossipsim.run(content, workflow=tmp_path / "alone"))
