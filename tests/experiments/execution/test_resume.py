"""A run that is killed at any moment, or stopped, goes on and leaves the bytes of one that was not."""

from __future__ import annotations

import contextlib
import io
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim.cli import app
from gossipsim.results import Results
from gossipsim.spec.config import plan
from gossipsim.world import stopping
from tests.cli.conftest import Workplace
from tests.experiments.execution.background import elsewhere
from tests.helpers import FULL_BATCHES, config

STEPS = 40


def slow(**trainer: Any) -> dict[str, Any]:
    """A run of 40 rounds that each take a moment where PAUSE says so, saved after every fourth."""
    params = {"steps": STEPS, "checkpoint_every": 4, "eval_every": 7, "log_every": 3} | trainer
    return config(strategy="mine.Slow", trainer=FULL_BATCHES | params)


def left(workflow: Path) -> dict[str, bytes]:
    """The bytes of all that a run has left but its seconds, and what the manifest says of these."""
    (directory,) = [path.parent for path in workflow.rglob("run.json")]
    files = {path.name: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    timing = [json.loads(line) for line in files.pop("timing.jsonl").splitlines()]
    manifest = json.loads(files["manifest.json"])
    assert {name: record["bytes"] for name, record in manifest["files"].items() if name != "timing.jsonl"} == {
        name: len(content) for name, content in files.items() if name not in ("manifest.json", "run.json")
    }
    del manifest["files"]["timing.jsonl"]
    files["manifest.json"] = json.dumps(manifest).encode()
    seconds = [record["train_seconds"] for record in timing]
    assert seconds == sorted(seconds)
    assert [record["step"] for record in timing] == [*range(0, STEPS, 7), STEPS]
    return files


@pytest.fixture
def expected(place: Workplace) -> dict[str, bytes]:
    """What an uninterrupted run leaves."""
    result = gossipsim.run(slow(), workflow="uninterrupted")
    assert result.runs[0].status == "complete"
    files = left(Path("uninterrupted"))
    assert sorted(files) == [
        "history.jsonl",
        "inputs.json",
        "manifest.json",
        "nodes.jsonl",
        "parameters.npz",
        "run.json",
        "steps.jsonl",
        "summary.json",
    ]
    return files


def under_way(processes: int, before: Callable[[], None] = lambda: None) -> contextlib.AbstractContextManager[Any]:
    """A run in a process of its own."""

    def work() -> None:
        before()
        gossipsim.run(slow(), workflow="wf", processes=processes, resume=True)

    return elsewhere(work)


def saved_step() -> int:
    names = [path.stem for path in Path("wf").rglob("checkpoint/step_*.json")]
    return max((int(name.removeprefix("step_")) for name in names), default=0)


def wait_for(step: int, process: Any) -> None:
    deadline = time.monotonic() + 30
    while saved_step() < step and process.is_alive() and time.monotonic() < deadline:
        time.sleep(0.002)
    assert saved_step() >= step


def statuses() -> list[str]:
    return [json.loads(path.read_text())["status"] for path in Path("wf").rglob("run.json")]


def finish(processes: int, expected: dict[str, bytes]) -> None:
    """Goes on to the end, with the bytes that are expected."""
    result = gossipsim.run(slow(), workflow="wf", processes=processes, resume=True)
    assert [run.status for run in result.runs] == ["complete"]
    assert left(Path("wf")) == expected
    assert not list(Path("wf").rglob("checkpoint"))
    assert len(list(Path("wf").iterdir())) == 1


@pytest.mark.slow
def test_run_resumes_after_repeated_kills(place: Workplace, expected: dict[str, bytes]) -> None:
    processes = (2, 1, 3)
    for step, count in zip((8, 20), processes[:-1], strict=True):
        with under_way(count) as process:
            wait_for(step, process)
            time.sleep(0.005 * step / 4)
            process.kill()
        assert statuses() == ["running"]
        records = next(Path("wf").rglob("steps.jsonl"))
        records.write_bytes(records.read_bytes() + b'{"step": 9')
    finish(processes[-1], expected)


def killing(name: str, when: int, ending: str) -> Callable[[], None]:
    """Kills a process when it calls a function of `os` for the n-th time for a file with this ending, before it."""

    def before() -> None:
        calls = [0]
        plain = getattr(os, name)

        def call(*arguments: Any, **options: Any) -> Any:
            target = arguments[-1]
            named = os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else str(target)
            calls[0] += ending in named and "step_" in named
            if calls[0] == when:
                os.kill(os.getpid(), signal.SIGKILL)
            return plain(*arguments, **options)

        setattr(os, name, call)

    return before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "ending", "processes"),
    [("fsync", ".json", 2), ("replace", ".json", 1)],
)
def test_run_resumes_after_a_kill_during_checkpointing(
    name: str, ending: str, processes: int, place: Workplace, expected: dict[str, bytes]
) -> None:
    with under_way(processes, killing(name, 3, ending)) as process:
        process.join(30)
    assert statuses() == ["running" if processes == 1 else "failed"]
    assert saved_step() in (8, 12, 16)
    finish(1, expected)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["newest", "records"])
def test_damaged_checkpoint_is_reported_and_skipped(
    damage: str, place: Workplace, expected: dict[str, bytes], capsys: pytest.CaptureFixture[str]
) -> None:
    with under_way(1) as process:
        wait_for(16, process)
        process.kill()
    paths = [seal.with_suffix(".pt") for seal in sorted(Path("wf").rglob("step_*.json"), reverse=True)]
    if damage == "records":
        records = next(Path("wf").rglob("history.jsonl"))
        records.write_bytes(records.read_bytes().replace(b"0", b"1", 1))
    for path in {"newest": paths[:1], "records": []}[damage]:
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
    outcome = place.run(slow(), "--resume")
    assert outcome.code == 0
    lines = [line.partition(": ")[2] for line in outcome.out.splitlines() if "checkpoint step_" in line]
    reason = "history.jsonl has been changed" if damage == "records" else "checksum mismatch"
    lost = paths[:1] if damage == "newest" else paths
    assert lines == [f"checkpoint {path.stem} is unusable: {reason}" for path in lost]
    assert (f"resuming from step {int(paths[1].stem[5:])}" in outcome.out) == (damage == "newest")
    assert left(Path("wf")) == expected


@pytest.mark.slow
def test_no_skip_existing_restarts_from_step_0(place: Workplace, expected: dict[str, bytes]) -> None:
    with under_way(1) as process:
        wait_for(16, process)
        process.kill()
    outcome = place.run(slow(), "--no-skip-existing", "--exp-id", 1)
    assert outcome.code == 0
    assert "resuming from" not in outcome.out
    assert left(Path("wf")) == expected


@pytest.mark.slow
def test_other_config_does_not_resume_the_checkpoint(place: Workplace) -> None:
    with under_way(1) as process:
        wait_for(16, process)
        process.kill()
    outcome = place.run(slow(log_every=5), "--exp-id", 1)
    assert outcome.code == 0
    assert "checkpoint" not in outcome.out + outcome.err
    assert "resuming from" not in outcome.out
    alone = gossipsim.run(slow(log_every=5), workflow="alone")
    assert alone.runs[0].status == "complete"
    there, expected = left(next(Path("wf").rglob("log_every=5"))), left(Path("alone"))
    assert there | {"run.json": b""} == expected | {"run.json": b""}
    assert sorted(statuses()) == ["complete", "running"]


def test_how_often_a_run_is_saved_does_not_change_its_key(place: Workplace) -> None:
    keys = {plan(slow(checkpoint_every=every)).runs[0].key for every in (1, "60s", None)}
    assert len(keys) == 1


class TestStopping:
    """Ctrl-C once saves and stops; twice, or where no round ends, it just stops."""

    @pytest.mark.slow
    def test_first_signal_saves_and_stops(self, place: Workplace, expected: dict[str, bytes], monkeypatch) -> None:
        monkeypatch.setattr(stopping, "STOP_TIMEOUT", 3600)  # so only the end of a round can stop it
        with self._command(2) as process:
            time.sleep(0.1)
            os.kill(process.pid, signal.SIGTERM)
            process.join(60)
        assert process.exitcode == 130
        assert statuses() == ["interrupted"]
        assert 0 < saved_step() < STEPS
        finish(1, expected)

    @pytest.mark.slow
    @pytest.mark.parametrize("processes", [1, 2])
    def test_second_signal_stops_at_once(self, processes: int, place: Workplace, monkeypatch) -> None:
        monkeypatch.setattr(stopping, "STOP_TIMEOUT", 3600)
        with self._command(processes, pause=3600.0) as process:  # so only the second signal can stop it
            time.sleep(0.2)
            os.kill(process.pid, signal.SIGINT)
            time.sleep(0.3)
            assert process.is_alive()
            os.kill(process.pid, signal.SIGINT)
            process.join(60)
        assert process.exitcode == 130
        assert statuses() == ["interrupted"]

    @pytest.mark.slow
    @pytest.mark.parametrize("processes", [1, 2])
    def test_endless_round_stops_after_timeout(
        self, processes: int, place: Workplace, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(stopping, "STOP_TIMEOUT", 0.5)
        with self._command(processes, pause=30.0) as process:
            time.sleep(0.2)
            os.kill(process.pid, signal.SIGINT)
            process.join(10)
        assert process.exitcode == 130
        assert statuses() == ["interrupted"]

    @contextlib.contextmanager
    def _command(self, processes: int, pause: float = 0.01) -> Iterator[Any]:
        """`gossipsim run`, once its run has begun."""
        Path("c.json").write_text(json.dumps(slow(checkpoint_every="1h")))

        def work() -> None:
            with contextlib.redirect_stdout(io.StringIO()):
                os._exit(app(["run", "c.json", "--processes", str(processes)], standalone_mode=False))

        with elsewhere(work, pause) as process:
            deadline = time.monotonic() + 30
            while not list(Path("wf").rglob("steps.jsonl")) and time.monotonic() < deadline:
                time.sleep(0.01)
            yield process


@pytest.mark.slow
def test_experiment_resumes_after_interrupted_report(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    def stop(results: Results, **_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr("gossipsim.results.report.build", stop)
        assert place.run(config()).code == 130
    first, made = place.folder / "wf" / "exp_0001", list[Results]()
    written = (first / "results.csv").read_bytes()
    monkeypatch.setattr(
        "gossipsim.results.report.build", lambda results, **_: made.append(results) or results.directory
    )
    assert place.run(config()).code == 0
    assert [results.directory.name for results in made] == ["exp_0001"]
    assert (first / "results.csv").read_bytes() == written
    assert place.run(config()).code == 0
    assert [results.directory.name for results in made] == ["exp_0001", "exp_0002"]
