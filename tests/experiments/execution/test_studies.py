"""A study from a file: the same results with every launcher, and the rules of `gossipsim run`."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

import gossipsim
from tests import warm
from tests.cli.conftest import Workplace
from tests.cli.jobs import finish, start
from tests.helpers import config

STUDY = config(
    optimizer={"class": "SGD", "tune": {"lr": [0.001, 0.01]}}, selection={"seeds": [100], "widen": 1}, seeds=[0, 1]
)
RUNS = [(0.001, 100), (0.01, 100), (0.1, 100), (0.1, 0), (0.1, 1)]


def list_runs(directory: str) -> list[tuple[float, int]]:
    return [(run.spec["optimizer"]["params"]["lr"], run.seed) for run in gossipsim.load(directory).runs]


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["torchrun", "slurm"])
def test_launchers_give_the_same_study(launcher: str, place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    assert place.run(STUDY, "--workflow", "plain").code == 0
    if launcher == "torchrun":
        job = start("--standalone", "--nproc-per-node=2", after=["--no-plots"])
        output = finish(job)
        assert job.returncode == 0, output
    else:
        monkeypatch.setattr("submitit.local.local.subprocess", SimpleNamespace(Popen=warm.Popen))
        options = ["--executor", "local", "--job-count", "1", "--jobs", "1", "--processes", "1", "--wait"]
        assert place.call("slurm", "c.json", *options).code == 0
    assert list_runs("wf") == RUNS
    assert Path("wf/exp_0001/results.csv").read_bytes() == Path("plain/exp_0001/results.csv").read_bytes()
    assert place.experiments() == ["exp_0001"]
    assert not Path("wf/exp_0001/.unfinished").exists()


def test_slurm_refuses_a_study_without_wait(place: Workplace) -> None:
    place.write("c.json", STUDY)
    outcome = place.call("slurm", "c.json", "--executor", "local")
    assert outcome.code == 2
    assert "need --wait" in outcome.err
    assert not Path("wf").exists()


@pytest.mark.slow
def test_finished_study_runs_again_and_exp_id_adds_seeds(place: Workplace) -> None:
    assert "This is the first stage" in place.run(STUDY, "--dry-run").out
    assert place.run(STUDY).code == 0
    assert "add --resume" in place.run(STUDY).out
    assert place.experiments() == ["exp_0001", "exp_0002"]
    assert place.run(STUDY, "--exp-id", "1", "--seeds", "2").code == 0
    assert list_runs("wf/exp_0001") == [*RUNS, (0.1, 2)]
    (winner,) = gossipsim.load("wf/exp_0001").selected_cells
    assert [run.seed for run in winner.runs] == [0, 1, 2]


@pytest.mark.slow
def test_failed_candidate_loses_and_is_tried_once_per_launch(place: Workplace) -> None:
    study = config(strategy={"class": "mine.Breaks", "tune": {"how": ["raise", "not"]}}, selection={"seeds": [100]})
    for _ in range(2):
        outcome = place.run(study, "--resume")
        assert outcome.code == 1
        assert sum(" failed " in line and "how=raise" in line for line in outcome.out.splitlines()) == 1
        assert place.experiments() == ["exp_0001"]
    runs = gossipsim.load("wf").runs
    assert [(run.seed, run.status) for run in runs] == [(100, "failed"), (100, "complete"), (0, "complete")]
