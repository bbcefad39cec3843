"""A run that fails ends within seconds, is told once with node and rank, and leaves the other runs alone."""

from __future__ import annotations

import json
import multiprocessing
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from gossipsim.results import CannotWrite
from tests import warm
from tests.cli.conftest import Workplace
from tests.helpers import SGD, Config, config, spec


def breaking(how: str, nodes: int = 4) -> Config:
    """A run whose last node goes wrong, and one that does not."""
    return config(nodes=nodes, strategy=spec("mine.Breaks", node=nodes - 1), grid={"strategy.params.how": [how, "not"]})


def check(place: Workplace, content: Config, processes: int, kind: str, message: str) -> dict[str, Any]:
    """Runs; returns the one recorded error, which has been told once."""
    started = time.monotonic()
    outcome = place.run(content, processes=processes)
    assert time.monotonic() - started < 20
    assert not multiprocessing.active_children()
    assert outcome.code == 1
    assert outcome.out.count(f"{kind}: {message}\n") == 1
    assert outcome.out.count('  File "') == outcome.out.count('mine.py", line') > 0
    assert "1 run(s) failed; see the error in run.json of each" in outcome.out
    failed = [record for record in place.records() if record["status"] == "failed"]
    assert [record["status"] for record in place.records() if record not in failed].count("complete") >= 1
    (record,) = failed
    error: dict[str, Any] = record["error"]
    assert error["message"] == f"{kind}: {message}"
    assert error["traceback"].startswith("Traceback (most recent call last)")
    where = ", ".join(f"{name} {error[name]}" for name in ("node", "rank") if error[name] is not None)
    assert f"failed at {where}: {kind}: {message}" in outcome.out
    return error


@pytest.mark.slow
def test_strategy_error_fails_the_run(place: Workplace) -> None:
    content = breaking("raise", 4)
    outcome = place.run(content, processes=2)
    assert outcome.code == 1
    assert outcome.out.count('  File "') == outcome.out.count('mine.py", line') > 0
    failed, complete = sorted(place.records(), key=lambda record: record["status"], reverse=True)
    assert (failed["status"], complete["status"]) == ("failed", "complete")
    error = failed["error"]
    assert error["message"] == "RuntimeError: strategy gave up"
    assert (error["node"], error["rank"]) == (None, 1)
    assert 'mine.py", line' in error["traceback"]
    assert "failed at rank 1: RuntimeError: strategy gave up" in outcome.out


@pytest.mark.slow
def test_optimizer_error_names_its_node(place: Workplace) -> None:
    processes = 4
    content = config(optimizer={"class": "mine.StopsAtNodeThree", "params": {"lr": 0.1}})
    content["tasks"][0]["optimizers"].append(SGD)
    error = check(place, content, processes, "ArithmeticError", "optimizer gave up")
    assert (error["node"], error["rank"]) == (3, processes - 1)


@pytest.mark.slow
def test_model_error_names_its_node(place: Workplace) -> None:
    content = config(model="mine.GivesUp")
    content["tasks"][0]["models"].append("gossipsim.models.Vector")
    error = check(place, content, 1, "LookupError", "model gave up")
    assert (error["node"], error["rank"]) == (3, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "processes", "message"),
    [
        ("exit 0", 2, "rank 1 exited with code 0 before the run had finished"),
        ("kill", 3, "rank 2 was killed by SIGKILL before the run had finished"),
        ("sys.exit", 1, "SystemExit: 0"),
        ("mute", 1, "Mute: no error message (ValueError in __str__)"),
    ],
)
def test_dead_rank_fails_the_run(how: str, processes: int, message: str, place: Workplace) -> None:
    started = time.monotonic()
    outcome = place.run(breaking(how, nodes=max(processes, 2)), processes=processes)
    assert time.monotonic() - started < 20
    assert not multiprocessing.active_children()
    assert outcome.code == 1
    where = f"node {processes - 1}, rank {processes - 1}" if processes > 1 else "rank 0"
    assert outcome.out.count(f"failed at {where}: {message}") == 1
    assert ('mine.py", line' in outcome.out) == (how in ("sys.exit", "mute"))
    failed, complete = sorted(place.records(), key=lambda record: record["status"], reverse=True)
    assert (failed["status"], complete["status"]) == ("failed", "complete")
    assert failed["error"]["message"] == message
    assert failed["error"]["rank"] == processes - 1
    assert failed["error"]["node"] == (processes - 1 if processes > 1 else None)


@pytest.mark.slow
def test_failure_spares_concurrent_runs(place: Workplace) -> None:
    outcome = place.run(breaking("raise"), "--jobs", "2", "--seeds", "0:2")
    assert outcome.code == 1
    assert sorted(record["status"] for record in place.records()) == ["complete", "complete", "failed", "failed"]
    assert "4/4" in outcome.out


@pytest.mark.slow
def test_failure_to_start_ranks_is_reported(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    started = []

    def start(process: Any, *, begin: Any = multiprocessing.context.ForkProcess.start) -> None:
        if len(started) == 2:
            raise BlockingIOError(11, "Resource temporarily unavailable")
        begin(process)
        started.append(process)

    monkeypatch.setattr(multiprocessing.context.ForkProcess, "start", start)
    outcome = place.run(config(), processes=4)
    assert outcome.code == 1
    assert [record["error"]["message"] for record in place.records()] == [
        "BlockingIOError: [Errno 11] Resource temporarily unavailable"
    ]
    for process in started:
        process.join(5)
        assert process.exitcode == -signal.SIGKILL


def test_report_failure_keeps_the_results(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(directory: Path, **_: object) -> None:
        raise OSError(f"no font for {directory}")

    monkeypatch.setattr("gossipsim.results.report.build", refuse)
    outcome = place.run(config())
    assert outcome.code == 1
    assert "warning: the report failed (OSError: no font for" in outcome.out
    assert "report.html" not in outcome.out
    assert (place.folder / "wf/exp_0001/results.csv").is_file()


def test_report_on_a_full_disk_leaves_the_experiment_unfinished(
    place: Workplace, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise CannotWrite(Path("report.html"), OSError(28, "No space left on device"))

    monkeypatch.setattr("gossipsim.results.report.build", refuse)
    assert place.run(config()).code != 0
    timings = [path.read_bytes() for path in place.folder.rglob("timing.jsonl")]
    monkeypatch.setattr("gossipsim.results.report.build", lambda *_, **__: Path("report.html"))
    assert place.run(config()).code == 0
    assert [path.read_bytes() for path in place.folder.rglob("timing.jsonl")] == timings


@pytest.mark.slow
@pytest.mark.parametrize(("number", "processes"), [(signal.SIGTERM, 1), (signal.SIGINT, 2)])
def test_interrupt_is_recorded_and_leaves_no_process(
    number: int, processes: int, place: Workplace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipsim.world.stopping.STOP_TIMEOUT", 0.5)
    place.write("c.json", breaking("hang"))
    command = [sys.executable, "-m", "gossipsim", "run", "c.json", "--processes", str(processes)]
    launcher = warm.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    deadline = time.monotonic() + 60
    while not list(place.folder.glob("wf/**/steps.jsonl")) and time.monotonic() < deadline:
        time.sleep(0.2)
    time.sleep(1)
    ranks = Path(f"/proc/{launcher.pid}/task/{launcher.pid}/children").read_text().split()
    assert len(ranks) == (processes if processes > 1 else 0)
    launcher.send_signal(number)
    output, _ = launcher.communicate(timeout=60)
    assert launcher.returncode == 130
    resume = f"interrupted; 0 of 2 runs have a result; to resume, run: {shlex.join(command[2:])}"
    assert resume.replace("gossipsim run", "python -m gossipsim run") in output
    assert "Traceback" not in output
    assert not [rank for rank in ranks if os.path.exists(f"/proc/{rank}")]
    assert [record["status"] for record in place.records()] == ["interrupted"]
    assert json.loads((place.folder / "wf/exp_0001/summary.json").read_text())["status"] == {
        "interrupted": 1,
        "missing": 1,
    }
