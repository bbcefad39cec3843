"""A sweep as jobs of a cluster: through submitit's local executor the same bytes as one command, each run once.

Of Slurm itself there are only the commands, which say what Slurm 22.05 says.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossipsim.cli.commands.experiments import _parse_minutes
from gossipsim.experiments.execution.slurm import split_runs
from tests import warm
from tests.cli.conftest import Workplace
from tests.experiments.execution.machines import LOOP
from tests.helpers import FULL_BATCHES, config

pytest.importorskip("submitit")

COMMANDS = {
    "srun": "",
    "scontrol": "echo 'MaxArraySize            = 2'",
    "squeue": "cat queue",
    "sbatch": """cat "$1" >> submitted
env > environment
if grep -q partition=nowhere "$1"; then
  echo 'sbatch: error: invalid partition specified: nowhere
sbatch: error: Batch job submission failed: Invalid partition name specified' >&2
  exit 1
fi
echo Submitted batch job $(grep -c '^srun' submitted)""",
}


@pytest.fixture
def slurm(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> Workplace:
    """A place from where jobs can be submitted, which then never start."""
    for name, script in COMMANDS.items():
        place.write(f"bin/{name}", f"#!/bin/sh\n{script}\n").chmod(0o755)
    monkeypatch.setenv("PATH", f"{place.folder / 'bin'}:{os.environ['PATH']}")
    place.write("queue", "")
    return place


@pytest.mark.slow
def test_job_arrays_respect_max_array_size(slurm: Workplace) -> None:
    slurm.write("c.json", config())
    command = ["slurm", "c.json", "--seeds", "0:5", "--runs-per-job", "1"]
    jobs, header, shared, *_ = slurm.call(*command).out.splitlines()
    assert header == "4 nodes on 1 process, topology=ring, strategy=LocalThenGossip"
    assert shared.startswith("all seeds share one random task")
    assert jobs.startswith("small: jobs 1_0, 1_1, 2_0, 2_1, 3 -> ")
    submitted = Path("submitted").read_text()
    assert submitted.count("#SBATCH --array=0-1%2") == 2
    assert submitted.count("export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK") == 3
    slurm.write("queue", "1_1\n3\n77\n")
    outcome = slurm.call(*command)
    assert (outcome.code, outcome.out) == (2, "")
    assert "jobs 1_1, 3 are still queued or running" in outcome.err
    slurm.write("queue", "")
    assert slurm.call(*command).out.startswith("small: jobs 4_0, ")


def test_queue_includes_hidden_partitions_whatever_the_defaults_of_squeue(
    slurm: Workplace, monkeypatch: pytest.MonkeyPatch
) -> None:
    slurm.write("bin/squeue", '#!/bin/sh\ncase "$SQUEUE_STATES$*" in --all*) echo 1;; esac\n')
    monkeypatch.setenv("SQUEUE_STATES", "RUNNING")
    slurm.write("c.json", config())
    assert slurm.call("slurm", "c.json").code == 0
    assert "jobs 1 are still queued or running" in slurm.call("slurm", "c.json").err


@pytest.mark.parametrize(
    ("options", "message"),
    [("--exp-id 1 --new", "are mutually exclusive"), ("--processes 9", "--processes 9 does not fit 4 nodes")],
)
def test_slurm_refuses_the_options_that_run_refuses(options: str, message: str, slurm: Workplace) -> None:
    slurm.write("c.json", config())
    for command in ("run", "slurm"):
        outcome = slurm.call(command, "c.json", *options.split())
        assert outcome.code == 2
        assert message in outcome.err
    assert not Path("submitted").exists()


def test_login_node_is_not_checked(slurm: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipsim.world.gpus.can_fork", lambda: False)
    monkeypatch.setenv("PMI_SIZE", "2")
    slurm.write("c.json", config())
    outcome = slurm.call("slurm", "c.json", "--processes", "2")
    assert outcome.code == 0
    assert "warning" not in outcome.out


@pytest.mark.slow
def test_slurm_warns_about_results(slurm: Workplace) -> None:
    ball = {"class": "L2", "params": {"radius": 0.5}}
    optimizer = {"class": "StochasticFrankWolfe", "params": {"lr": 0.1, "constraint": ball}}
    task = {"task": "DigitsSupervisedTask", "models": ["MLP"], "optimizers": [optimizer]}
    slurm.write("c.json", config(trainer={"steps": 2, "engine": "loop"}) | {"tasks": [task]})
    assert "[small-feasible-set]" in slurm.call("run", "c.json", "--processes", "1").out
    outcome = slurm.call("slurm", "c.json", "--exp-id", "1", "--wait")
    assert outcome.code == 0
    assert "[small-feasible-set]" in outcome.out
    assert outcome.out.count("projected") == 1


def test_slurm_rejection_is_reported(slurm: Workplace) -> None:
    slurm.write("c.json", config())
    outcome = slurm.call("slurm", "c.json", "--partition", "nowhere")
    assert (outcome.code, outcome.out) == (2, "")
    (line,) = outcome.errors
    assert line.startswith("Slurm rejected the jobs: Invalid partition name specified; check --partition, ")


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(signal.SIGUSR2, 7), (signal.SIGTERM, 1)], ids=["time", "cancelled"])
def test_job_saves_its_runs_before_it_ends(number: signal.Signals, code: int, slurm: Workplace) -> None:
    """Slurm signals every process of a job; submitit's handler, which ends it with a code here, puts it back."""
    slow = [{"fault": "slow", "rank": 0, "seconds": 0.05}]
    slurm.write("c.json", config(faults=slow, trainer=FULL_BATCHES | {"steps": 2000, "checkpoint_every": 1}))
    assert slurm.call("slurm", "c.json", "--processes", "2").code == 0

    def work() -> None:
        from submitit.core.utils import DelayedSubmission

        signal.signal(signal.SIGUSR2, lambda *_: sys.exit(7))
        signal.signal(signal.SIGTERM, lambda *_: None)
        DelayedSubmission.load("wf/exp_0001/slurm/1_submitted.pkl").result()

    job = multiprocessing.get_context("fork").Process(target=work)
    job.start()
    deadline = time.monotonic() + 60
    while not list(Path("wf").rglob("step_*.json")) and job.is_alive() and time.monotonic() < deadline:
        time.sleep(0.05)
    ranks = Path(f"/proc/{job.pid}/task/{job.pid}/children").read_text().split()
    assert len(ranks) == 2
    for process in (*ranks, job.pid):
        os.kill(int(process or 0), number)
    job.join(20)
    assert job.exitcode == code
    assert [record["status"] for record in slurm.records()] == ["interrupted"]


def test_shares_are_even_and_complete() -> None:
    runs = list(range(10))
    assert [len(part) for part in split_runs(runs, job_count=4, runs_per_job=None)] == [2, 3, 3, 2]
    assert split_runs(runs, job_count=None, runs_per_job=4) == [[0, 1, 2], [3, 4, 5, 6], [7, 8, 9]]
    assert len(split_runs(runs, job_count=99, runs_per_job=None)) == 10
    assert len(split_runs(runs, job_count=None, runs_per_job=None)) == 10
    assert split_runs([], job_count=3, runs_per_job=None) == []


def test_time_limit_is_parsed_to_minutes() -> None:
    assert [_parse_minutes(text) for text in ("90", "02:30:00", "0:00:30")] == [90, 150, 1]
    for text in ("1h", "0", "1:2"):
        with pytest.raises(ValueError, match=f"--time {text}"):
            _parse_minutes(text)


@pytest.mark.slow
def test_two_jobs_share_the_runs_of_an_experiment(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("submitit.local.local.subprocess", SimpleNamespace(Popen=warm.Popen))
    place.write(
        "c.json",
        config(trainer=LOOP, strategy={"class": "mine.Breaks"}, grid={"strategy.params.how": ["raise", "not"]}),
    )
    command = ["slurm", "c.json", "--executor", "local", "--job-count", "2", "--jobs", "1", "--seeds", "0:2"]
    outcome = place.call(*command, "--processes", "1", "--wait")
    assert outcome.code == 1, outcome
    assert "2 run(s) failed" in outcome.out
    records = place.records()
    assert sorted(record["status"] for record in records) == ["complete", "complete", "failed", "failed"]
    logs = [path.read_text() for path in sorted(Path("wf/exp_0001/slurm").glob("*_log.out"))]
    assert [log.count("seed ") for log in logs] == [2, 2]
    assert len(Path("wf/exp_0001/results.csv").read_text().splitlines()) == 5
    again = place.run(json.loads(Path("c.json").read_text()), "--new", "--seeds", "0:2")
    assert again.code == 1
    for path in sorted(Path("wf/exp_0001").glob("runs/**/history.jsonl")):
        assert path.read_bytes() == Path(str(path).replace("exp_0001", "exp_0002")).read_bytes()


def test_slurm_requires_submitit(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "submitit", None)
    place.write("c.json", config())
    outcome = place.call("slurm", "c.json")
    assert outcome.code == 2
    assert outcome.err == "gossipsim slurm needs submitit: pip install submitit\n"
    assert not Path("wf").exists()


def test_slurm_requires_a_cluster(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    place.write("c.json", config())
    outcome = place.call("slurm", "c.json")
    assert outcome.code == 2
    assert "--executor local needs no cluster" in outcome.err
    assert not Path("wf").exists()


@pytest.mark.slow
def test_jobs_do_not_inherit_the_allocation_that_submits_them(
    slurm: Workplace, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("SLURM_MEM_PER_NODE", "SLURM_CONF", "SBATCH_ACCOUNT"):
        monkeypatch.setenv(name, "4096")
    slurm.write("c.json", config())
    outcome = slurm.call("slurm", "c.json", "--workflow", "fw study")
    assert "gossipsim report 'fw study/exp_0001'" in outcome.out
    inherited = {line.partition("=")[0] for line in Path("environment").read_text().splitlines() if "=4096" in line}
    assert inherited == {"SLURM_CONF", "SBATCH_ACCOUNT"}
    assert os.environ["SLURM_MEM_PER_NODE"] == "4096"


def test_percent_sign_in_the_folder_is_refused_before_anything_is_written(slurm: Workplace) -> None:
    slurm.write("c.json", config())
    outcome = slurm.call("slurm", "c.json", "--workflow", "20%attackers")
    assert outcome.code == 2
    assert "takes the % in" in outcome.err
    assert not Path("20%attackers").exists()
