"""A result is one only while its files are those that were written; a kill between any two writes loses none."""

from __future__ import annotations

import hashlib
import io
import json
import os
import shutil
import time
import warnings
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

import gossipsim
from gossipsim.results import ChangedResult
from gossipsim.results.files import read_json, write_json
from gossipsim.results.manifest import MANIFEST
from gossipsim.spec.config import plan
from gossipsim.utils.processes import Process
from tests.cli.conftest import Workplace
from tests.experiments.execution.background import FORK, elsewhere
from tests.helpers import Config, config

SEEDS = [0, 1]


def runs() -> list[Path]:
    return sorted(path.parent for path in Path("wf").rglob("run.json"))


def contents(directory: Path) -> dict[str, bytes]:
    """All but the seconds, and what the manifest says of these."""
    files = {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}
    manifest = json.loads(files.pop(MANIFEST))
    timing = manifest["files"].pop("timing.jsonl")
    assert len(files.pop("timing.jsonl")) == timing["bytes"]
    return files | {MANIFEST: json.dumps(manifest).encode()}


def truncate(path: Path) -> str:
    content = path.read_bytes()
    path.write_bytes(content[:-10])
    return f"has {len(content) - 10:,} bytes, {len(content):,} were written"


ASIDE = "its files move to set_aside"


@pytest.mark.slow
def test_changed_result_is_named_and_run_again(place: Workplace) -> None:
    name = "history.jsonl"
    content = config(seeds=SEEDS)
    assert place.run(content).code == 0
    first, second = runs()
    before, other = contents(first), {path.name: path.stat().st_mtime_ns for path in second.iterdir()}
    said = truncate(first / name)
    with pytest.warns(ChangedResult, match=f"seed_0: {name} {said}"):
        (doubtful, sound) = gossipsim.load("wf").runs
    assert (doubtful.doubts, sound.doubts) == ([f"{name} {said}"], [])
    warning = f"warning: wf/exp_0001/{first.relative_to('wf/exp_0001')}: {name} {said}; {ASIDE}"
    changed = (first / name).read_bytes() if (first / name).exists() else None
    planned = place.call("plan", "c.json", "--no-time")
    assert warning in planned.out
    assert "1 of 2 runs pending" in planned.out
    outcome = place.run(content)
    assert outcome.code == 0
    assert warning in outcome.out
    assert "1 already finished" in outcome.out
    assert place.experiments() == ["exp_0001"]
    assert contents(first) == before
    kept = Path("wf/exp_0001/set_aside") / first.relative_to("wf/exp_0001/runs").with_name("seed_0_1")
    assert ((kept / name).read_bytes() if (kept / name).exists() else None) == changed
    assert (kept / "run.json").exists()
    assert {path.name: path.stat().st_mtime_ns for path in second.iterdir()} == other
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        gossipsim.load("wf")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["history.jsonl", "run.json", MANIFEST, "summary.json"])
def test_report_warns_about_unreadable_results(name: str, place: Workplace) -> None:
    assert place.run(config(seeds=SEEDS)).code == 0
    first, _ = runs()
    (first / name).write_bytes(b"\0{]\n" + (first / name).read_bytes())
    with pytest.warns(ChangedResult, match=f"seed_0: {name} "):
        assert place.call("report", "wf").code == 0
    with pytest.warns(ChangedResult):
        assert len(gossipsim.load("wf").runs) == 2
    assert place.run(config(seeds=SEEDS)).code == 0
    assert not any(run.doubts for run in gossipsim.load("wf").runs)


@pytest.mark.slow
def test_result_of_another_run_is_not_reused(place: Workplace) -> None:
    assert place.run(config(seeds=SEEDS)).code == 0
    first, second = runs()
    (first / MANIFEST).write_bytes((second / MANIFEST).read_bytes())
    outcome = place.run(config(seeds=SEEDS))
    assert f"manifest.json belongs to another run; {ASIDE}" in outcome.out


@pytest.mark.slow
def test_results_that_went_through_git_are_trusted(place: Workplace) -> None:
    """With core.autocrlf, git gives text another kind of line ends; so do other programs on Windows."""
    assert place.run(config(seeds=SEEDS)).code == 0
    for path in Path("wf").rglob("*.json*"):
        path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    before = {path: path.read_bytes() for path in runs()[0].iterdir()}
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert [run.last["step"] for run in gossipsim.load("wf").runs] == [6, 6]
    outcome = place.run(config(seeds=SEEDS), "--exp-id", 1)
    assert "2 already finished" in outcome.out
    assert {path: path.read_bytes() for path in runs()[0].iterdir()} == before


def copy_states_of_a_run(content: Config) -> list[Path]:
    """Copies of all that a kill could leave: the different states of the workflow before each fsync and each rename."""
    ours, theirs = FORK.Pipe()

    def wait_and_call(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        theirs.send("waiting")
        theirs.recv()
        return function(*arguments, **options)

    def work() -> None:
        for name in ("replace", "fsync"):
            setattr(os, name, partial(wait_and_call, getattr(os, name)))
        with redirect_stdout(io.StringIO()):
            gossipsim.run(content)

    copies: dict[frozenset[Any], Path] = {}
    with elsewhere(work) as process:
        while ours in wait([ours, process.sentinel], timeout=60):
            ours.recv()
            state = frozenset((path, path.is_file() and path.read_bytes()) for path in Path("wf").rglob("*"))
            if state not in copies:
                copies[state] = shutil.copytree("wf", Path(f"state_{len(copies)}"))
            ours.send("go on")
        process.join(60)
    assert process.exitcode == 0
    return list(copies.values())


@pytest.mark.slow
def test_results_survive_a_kill_between_any_two_writes(place: Workplace) -> None:
    """Of the whole command, from its first file to its last."""
    content = config(seeds=[0])
    states = copy_states_of_a_run(content)
    assert len(states) > 8, "all files are written in few calls"
    assert gossipsim.load("wf").runs[0].status == "complete"
    expected = contents(runs()[0])
    for state in states:
        shutil.rmtree("wf")
        state.rename("wf")
        for record in Path("wf").rglob("run.json"):
            if read_json(record)["status"] == "complete":
                assert contents(record.parent).items() >= expected.items()
        with suppress(FileNotFoundError):
            assert gossipsim.load("wf").runs[0].status in ("complete", "interrupted", "missing")
        (run,) = gossipsim.run(content).runs
        assert run.status == "complete"
        assert contents(run.directory) == expected
        experiment = run.directory.parents[5]
        assert not [path for path in experiment.rglob("*") if path.suffix == ".tmp" or path.name == "checkpoint"]
        assert (experiment / "results.csv").exists()
        assert len(list(Path("wf").glob("exp_*/resolved.json"))) == 1


@pytest.mark.slow
def test_a_run_whose_launcher_was_killed_is_interrupted(place: Workplace) -> None:
    content = config(strategy="mine.Slow", seeds=SEEDS)
    place.write("c.json", content)

    def work() -> None:
        with redirect_stdout(io.StringIO()):
            gossipsim.run(content)

    with elsewhere(work, pause=30.0) as process:
        deadline = time.monotonic() + 30
        while not list(Path("wf").rglob("steps.jsonl")) and time.monotonic() < deadline:
            time.sleep(0.01)
        looked = json.loads(place.call("watch", "wf", "--once", "--json").out)
        assert looked["statuses"] == {"running": 1, "missing": 1}
        assert not looked["abandoned"]
        launcher = Process.of(read_json(runs()[0] / "run.json")["launcher"])
        assert launcher is not None
        assert launcher.pid == process.pid
        busy = place.call("run", "c.json", "--exp-id", 1)
        assert busy.code == 2
        assert f"another launcher is using this experiment (pid {process.pid} on " in busy.err
        process.kill()
        process.join()
    assert read_json(runs()[0] / "run.json")["status"] == "running"
    with mock.patch("time.sleep", side_effect=AssertionError("it waits for a dead launcher")):
        watched = place.call("watch", "wf")
    assert watched.code == 1
    assert watched.out.splitlines() == [
        "0/2 runs: 1 interrupted",
        "no process is running this experiment; run its command again with --resume",
    ]
    looked = json.loads(place.call("watch", "wf", "--json").out)
    assert looked["statuses"] == {"interrupted": 1, "missing": 1}
    assert looked["abandoned"]
    assert [run.status for run in gossipsim.load("wf").runs] == ["interrupted", "missing"]
    dry = json.loads(place.call("run", "c.json", "--dry-run", "--json", "--resume").out)
    assert [run["status"] for run in dry["runs"]] == ["interrupted", "missing"]
    assert place.call("run", "c.json", "--resume").code == 0
    assert place.call("watch", "wf").code == 0


@pytest.mark.slow
@pytest.mark.parametrize("relative", [True, False])
def test_input_files_enter_the_run_key(relative: bool, place: Workplace) -> None:
    path = "f.npz" if relative else str(place.folder / "f.npz")

    def write(value: float) -> None:
        np.savez(path, A=np.full((4, 2, 3), value), b=np.ones((4, 2)))

    content = config({"class": "gossipsim.tasks.QuadraticTask", "params": {"path": path}})
    write(0.1)
    assert place.run(content).code == 0
    (record,) = place.records()
    assert record["files"] == {path: hashlib.sha256(Path(path).read_bytes()).hexdigest()}
    assert "1 already finished" in place.run(content, "--exp-id", 1).out
    write(0.2)
    outcome = place.run(content, "--exp-id", 1)
    assert "already finished" not in outcome.out
    first, second = place.records()
    assert first == record
    assert second["key"] != record["key"]
    assert [run.labels["cell"] for run in gossipsim.load("wf").runs] == ["default #2", "default"]


def test_keys_of_configurations_without_files_stay(place: Workplace) -> None:
    (run,) = plan(config()).runs
    deciding = run.resolved()
    text = json.dumps(deciding, sort_keys=True, separators=(",", ":"))
    assert run.files == {}
    assert run.key == hashlib.sha256(text.encode()).hexdigest()
    absent = config({"class": "gossipsim.tasks.QuadraticTask", "params": {"path": "absent.npz"}})
    assert plan(absent).runs[0].files == {}


def test_launcher_on_another_machine_counts_as_running(place: Workplace) -> None:
    assert place.run(config()).code == 0
    (directory,) = runs()
    launcher = Process.this().as_json() | {"host": "elsewhere", "pid": 1 << 30}
    write_json(directory / "run.json", read_json(directory / "run.json") | {"status": "running", "launcher": launcher})
    assert json.loads(place.call("watch", "wf", "--once", "--json").out)["statuses"] == {"running": 1}
