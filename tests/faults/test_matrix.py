"""Every fault, in several ways to run: runs end in time, name the cause, leave nothing behind, and resume exactly."""

from __future__ import annotations

import os
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.results.files import read_json
from gossipsim.spec.config import plan
from gossipsim.world.failure import Failure
from tests.faults.conftest import MODES, Outcome, Scene, experiment, files

PROMISED_SECONDS = 10.0
"""From a fault to the end of the command, as in the manual. The messages show that no timeout has found a death."""

SILENCE = "4"
"""GOSSIPSIM_TIMEOUT, where nothing else tells. Ranks over gloo must also connect within it when they start."""

AT = {"node": 1, "step": 30}

ENDED = "rank {rank} is gone or stuck (its process has ended)"

Expected = str | signal.Signals
"""What run.json says of it, or the signal that the command itself has died of: nobody can say anything then."""


@dataclass(frozen=True)
class Case:
    """Faults, and the expected outcome for each way to run.

    Attributes:
        rank: Affected rank, if each node has its own.
    """

    faults: list[dict[str, Any]]
    expected: dict[str, Expected]
    rank: int = 1
    environment: dict[str, str] = field(default_factory=dict)


def _everywhere(message: str) -> dict[str, Expected]:
    return dict.fromkeys(MODES, message)


KILLED = "rank {rank} was killed by SIGKILL before the run had finished"

CASES = {
    "kill": Case([{"fault": "kill", **AT}], {"one process": signal.SIGKILL, "forked": KILLED, "torchrun": ENDED}),
    "segv": Case(
        [{"fault": "segv", **AT}],
        {"one process": signal.SIGSEGV, "forked": KILLED.replace("KILL", "SEGV"), "torchrun": ENDED},
    ),
    "exit": Case(
        [{"fault": "exit", **AT}],
        {"one process": "SystemExit: 0", "forked": "rank {rank} exited with code 0 before", "torchrun": ENDED},
    ),
    "raise": Case([{"fault": "raise", **AT}], _everywhere("RuntimeError: injected fault raise:node=1,step=30")),
    "oom": Case([{"fault": "oom", **AT}], _everywhere("MemoryError")),
    "stop": Case(
        [{"fault": "stop", **AT}],
        dict.fromkeys(("forked", "torchrun"), "its process is stopped (SIGSTOP)"),
    ),
    "hang": Case(
        [{"fault": "hang", **AT}],
        dict.fromkeys(("forked", "torchrun"), f"rank {{rank}} is gone or stuck (no answer for {SILENCE} s)"),
        environment={"GOSSIPSIM_TIMEOUT": SILENCE},
    ),
    "launcher": Case([{"fault": "launcher", "step": 30}], dict.fromkeys(MODES, signal.SIGKILL)),
    "tear": Case(
        [{"fault": "tear", "step": 30}],
        {"one process": signal.SIGKILL, "forked": KILLED, "torchrun": ENDED},
        rank=0,
    ),
    "disk": Case([{"fault": "disk", "step": 30}], _everywhere("cannot be written (No space left on device)"), rank=0),
    "corrupt": Case(
        [{"fault": "corrupt", "step": 30}, {"fault": "raise", "node": 0, "step": 31}],
        _everywhere("RuntimeError"),
        rank=0,
    ),
    "kill, by gloo": Case([{"fault": "kill", **AT}], {"forked": KILLED}, environment={"GOSSIPSIM_TRANSPORT": "gloo"}),
    "hang, by gloo": Case(
        [{"fault": "hang", **AT}],
        {"forked": f"rank {{rank}} is gone or stuck (no answer for {SILENCE} s)"},
        environment={"GOSSIPSIM_TRANSPORT": "gloo", "GOSSIPSIM_TIMEOUT": SILENCE},
    ),
}

MATRIX = [
    ("kill", "one process", "file"),
    ("kill", "forked", "file"),
    ("kill", "torchrun", "script"),
    ("segv", "forked", "script"),
    ("exit", "one process", "script"),
    ("exit", "forked", "file"),
    ("raise", "forked", "script"),
    ("raise", "torchrun", "file"),
    ("oom", "forked", "file"),
    ("stop", "forked", "file"),
    ("stop", "torchrun", "file"),
    ("hang", "forked", "file"),
    ("hang", "torchrun", "script"),
    ("launcher", "forked", "script"),
    ("launcher", "torchrun", "file"),
    ("tear", "one process", "file"),
    ("tear", "forked", "file"),
    ("disk", "one process", "script"),
    ("disk", "torchrun", "file"),
    ("corrupt", "one process", "script"),
    ("corrupt", "forked", "file"),
    ("kill, by gloo", "forked", "file"),
    ("hang, by gloo", "forked", "file"),
]
"""A fault, a way to run, and whether the experiment comes from a file or from a script."""


def test_matrix_has_every_fault() -> None:
    assert {name for name, _, _ in MATRIX} == set(CASES)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "mode", "entrance"), MATRIX)
def test_each_fault_has_the_expected_outcome(
    entrance: str,
    name: str,
    mode: str,
    scene: Scene,
    untouched: dict[str, bytes],
    record_property: pytest.RecordProperty,
) -> None:
    case = CASES[name]
    expected = case.expected[mode]
    if entrance == "script":
        scene.use_script()
    scene.start(mode, experiment(*case.faults), **case.environment)
    outcome = scene.wait()
    record_property("seconds", round(outcome.seconds, 2))
    print(f"{name} x {mode}: {outcome.seconds:.2f} s")
    _nothing_is_left(scene)
    assert outcome.seconds < PROMISED_SECONDS, outcome.out
    if isinstance(expected, signal.Signals):
        assert (outcome.code, scene.record()["status"]) == (-expected, "running")
    else:
        _is_told(scene, outcome, expected.format(rank=case.rank), case.rank, alone=mode == "one process")
    if name == "hang":
        _tells_where_it_hangs(scene, outcome, mode)
    if name == "segv":
        _tells_where_it_crashed(scene)
    run = scene.go_on()
    assert run.status == "complete"
    assert files(run) == untouched


def test_failure_changes_only_status_and_error(tmp_path: Path) -> None:
    (run,) = plan(experiment()).runs
    directory = tmp_path / "runs/task/model/optimizer/cell/seed_0"
    RunEntry(run, directory).begin()
    before = read_json(directory / "run.json")
    RunEntry(run, directory).mark("failed", Failure("out of memory", rank=1))  # as other ranks know the run
    after = read_json(directory / "run.json")
    assert {name for name in before if before[name] != after.get(name)} == {"status", "error", "launcher"}


def _nothing_is_left(scene: Scene) -> None:
    """No processes, locks, shared memory or temporary files remain."""
    deadline = time.monotonic() + PROMISED_SECONDS
    while (scene.survivors() or scene.is_locked()) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert scene.survivors() == []
    assert not scene.is_locked()
    assert scene.leftovers() == []


def _is_told(scene: Scene, outcome: Outcome, expected: str, node: int, *, alone: bool) -> None:
    """Exit code, run.json and terminal report the fault; a single process may not know the node."""
    assert outcome.code == 1
    record = scene.record()
    assert record["status"] == "failed", outcome.out
    error, rank = record["error"], 0 if alone else node
    assert expected in error["message"]
    assert error["rank"] == rank
    assert error["node"] == node or (alone and error["node"] is None)
    where = f"rank {rank}" if error["node"] is None else f"node {error['node']}, rank {rank}"
    assert f"failed at {where}: {error['message']}" in outcome.out


def _tells_where_it_hangs(scene: Scene, outcome: Outcome, mode: str) -> None:
    assert 'faults.py", line' in outcome.out
    assert "in _hang_process" in outcome.out
    if mode == "forked":
        assert "in _hang_process" in scene.record()["error"]["traceback"]


def _tells_where_it_crashed(scene: Scene) -> None:
    traceback = scene.record()["error"]["traceback"]
    assert traceback.startswith("Fatal Python error: Segmentation fault")
    assert "in string_at" in traceback


@pytest.mark.slow
def test_pause_is_not_a_failure(scene: Scene, untouched: dict[str, bytes]) -> None:
    """Ctrl-Z and fg: the launcher and its ranks can pause for longer than the timeout of a rank."""
    scene.start("forked", experiment({"fault": "hang", "node": 1, "step": 30, "seconds": 1}))
    scene.wait_for_fault()
    os.killpg(scene.job, signal.SIGSTOP)
    time.sleep(6)
    os.killpg(scene.job, signal.SIGCONT)
    assert scene.wait().code == 0
    assert files(scene.result()) == untouched


@pytest.mark.slow
def test_single_process_continues_after_being_stopped(scene: Scene, untouched: dict[str, bytes]) -> None:
    scene.start("one process", experiment({"fault": "stop", **AT}))
    scene.wait_for_fault()
    time.sleep(1)
    os.kill(scene.job, signal.SIGCONT)
    assert scene.wait().code == 0
    assert files(scene.result()) == untouched


@pytest.mark.slow
@pytest.mark.parametrize(("times", "mode"), [(1, "one process"), (1, "forked"), (2, "forked")])
def test_ctrl_c_stops_the_run(times: int, mode: str, scene: Scene, untouched: dict[str, bytes]) -> None:
    """Once: the run saves a checkpoint and stops after a round. Twice: it stops immediately."""
    hang = {"fault": "hang", **AT} | ({"seconds": 1} if times == 1 else {})
    scene.start(mode, experiment(hang))
    scene.wait_for_fault()
    for _ in range(times):
        os.kill(scene.job, signal.SIGINT)
        time.sleep(0.2)
    outcome = scene.wait()
    assert outcome.code == 130
    assert outcome.seconds < PROMISED_SECONDS
    _nothing_is_left(scene)
    assert files(scene.go_on()) == untouched


@pytest.mark.parametrize("mode", ["one process", "forked"])
@pytest.mark.slow
def test_nan_node_makes_the_run_diverge(mode: str, scene: Scene) -> None:
    """Divergence is a result, not a failure."""
    scene.start(mode, experiment({"fault": "nan", **AT}))
    assert scene.wait().code == 0
    assert scene.record()["status"] == "diverged"


@pytest.mark.slow
def test_a_slow_rank_changes_nothing_but_the_time(scene: Scene, untouched: dict[str, bytes]) -> None:
    scene.start("forked", experiment({"fault": "slow", "node": 1, "step": 30, "seconds": 0.02}))
    outcome = scene.wait()
    assert outcome.code == 0
    assert outcome.seconds > 30 * 0.02
    assert files(scene.result()) == untouched
