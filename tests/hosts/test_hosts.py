"""A job over two hosts: the bytes of one process, whatever the cable does, or an end in time that names who is gone."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim.results import Run
from tests.helpers import config, spec
from tests.hosts.hosts import RANKS, Hosts, obstacle, wait_for_lines

pytestmark = pytest.mark.skipif(obstacle() is not None, reason=str(obstacle()))

START, END = 120.0, 120.0
"""Seconds that torchrun may take to begin and to end: it imports torch in six processes."""

CONFIG = config(
    "gossipsim.tasks.DigitsSupervisedTask",
    spec("gossipsim.models.MLP", hidden=[64]),
    spec("torch.optim.SGD", lr=0.05, momentum=0.9),
    name="hosts",
    nodes=8,
    trainer={"steps": 120, "batch_size": 8, "log_every": 4, "eval_every": 60, "checkpoint_every": 30},
)

PACED = CONFIG | {"faults": [{"fault": "slow", "rank": 0, "seconds": 0.03}]}
"""The same run, which takes long enough on any machine to pull the cable."""


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with Hosts() as connected:
        yield connected


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The run in this process."""
    return in_this_process(CONFIG, tmp_path_factory.mktemp("alone"))


def in_this_process(config: dict[str, Any], workflow: Path) -> Run:
    (run,) = gossipsim.run(config, workflow=workflow, new=True).runs
    return run


def ends(jobs: list[subprocess.Popen[str]], within: float) -> list[str]:
    """What the jobs have said, once they have ended."""
    deadline = time.monotonic() + within
    return [job.communicate(timeout=max(1.0, deadline - time.monotonic()))[0] for job in jobs]


def result(folder: Path) -> Run:
    (run,) = gossipsim.load(folder / "wf" / "exp_0001").runs
    return run


def same(run: Run, other: Run) -> None:
    assert run.status == other.status == "complete"
    for name in ("history.jsonl", "steps.jsonl", "nodes.jsonl", "parameters.npz"):
        assert (run.directory / name).read_bytes() == (other.directory / name).read_bytes(), name


@pytest.mark.slow
def test_two_hosts_give_the_bytes_of_one_process(hosts: Hosts, alone: Run, tmp_path: Path) -> None:
    (tmp_path / "c.json").write_text(json.dumps(CONFIG))
    with hosts.running(tmp_path, timeout=20) as jobs:
        said = ends(jobs, START + END)
    assert [job.returncode for job in jobs] == [0, 0], said
    same(result(tmp_path), alone)


@pytest.mark.release
def test_run_survives_a_three_second_outage(hosts: Hosts, alone: Run, tmp_path: Path) -> None:
    (tmp_path / "c.json").write_text(json.dumps(PACED))
    with hosts.running(tmp_path, timeout=30) as jobs:
        wait_for_lines(tmp_path, "wf/exp_0001/runs/**/steps.jsonl", 5, START)
        hosts.cable("down")
        time.sleep(3.0)
        before = steps(tmp_path)
        hosts.cable("up")
        said = ends(jobs, END)
    assert [job.returncode for job in jobs] == [0, 0], said
    assert before < 31, "the run was over before the cable was back"
    same(result(tmp_path), alone)


@pytest.mark.slow
def test_lost_packets_and_a_slow_line_only_take_longer(hosts: Hosts, tmp_path: Path) -> None:
    """A packet that is lost costs 0.2 s, after which TCP sends it again: not so many steps."""
    trainer = CONFIG["trainer"] | {"params": CONFIG["trainer"]["params"] | {"steps": 40, "log_every": 20}}
    config = CONFIG | {"trainer": trainer}
    (tmp_path / "c.json").write_text(json.dumps(config))
    hosts.lose(percent=5)
    hosts.limit(25e6)
    with hosts.running(tmp_path, timeout=60) as jobs:
        said = ends(jobs, START + 3 * END)
    assert [job.returncode for job in jobs] == [0, 0], said
    same(result(tmp_path), in_this_process(config, tmp_path / "alone"))


@pytest.mark.slow
def test_cut_link_ends_both_sides_in_time_and_names_the_lost_rank(hosts: Hosts, alone: Run, tmp_path: Path) -> None:
    timeout = 10.0
    (tmp_path / "c.json").write_text(json.dumps(PACED))
    with hosts.running(tmp_path, timeout=timeout) as jobs:
        wait_for_lines(tmp_path, "wf/exp_0001/runs/**/steps.jsonl", 5, START)
        hosts.cable("down")
        cut = time.monotonic()
        said = ends(jobs, timeout + 60)
        took = time.monotonic() - cut
    assert [job.returncode for job in jobs] == [1, 1], said
    print(f"both sides down {took:.1f} s after the cut, with a timeout of {timeout:g} s")
    assert timeout - 1 < took < timeout + 10  # the ranks compare their reports, and torchrun ends them
    ours, theirs = said
    assert any(f"rank {rank} is gone or stuck" in ours for rank in range(RANKS, 2 * RANKS)), ours
    assert any(f"rank {rank} is gone or stuck" in theirs for rank in range(RANKS)), theirs
    run = result(tmp_path)
    assert run.status == "failed"
    assert run.error is not None
    assert f"rank {run.error['rank']} is gone or stuck" in run.error["message"]
    hosts.cable("up")
    again = gossipsim.run(tmp_path / "c.json", workflow=tmp_path / "wf").runs[0]
    assert again.directory == run.directory
    same(again, alone)


@pytest.mark.slow
def test_a_rank_that_is_lost_is_replaced_on_its_host(hosts: Hosts, alone: Run, tmp_path: Path) -> None:
    """On either host, and rank 0: torchrun starts all ranks again, and they go on."""
    kills = [{"fault": "kill", "rank": rank, "step": step} for rank, step in ((3, 40), (0, 100))]
    (tmp_path / "c.json").write_text(json.dumps(CONFIG | {"faults": kills}))
    with hosts.running(tmp_path, timeout=30, restarts=2) as jobs:
        said = ends(jobs, START + 3 * END)
    assert [job.returncode for job in jobs] == [0, 0], said
    assert [f"resuming from step {step}" in "".join(said) for step in (30, 90)] == [True, True]
    same(result(tmp_path), alone)


def steps(folder: Path) -> int:
    (path,) = folder.glob("wf/exp_0001/runs/**/steps.jsonl")
    return len(path.read_bytes().splitlines())
