"""`gossipsim replay` against real runs of a script under torchrun."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests import warm

OWN_MODULE = "import os, torch\ngenerator = torch.Generator().manual_seed(int(os.environ['RANK']))\n"
SETTINGS = {
    "default": {"max_age": 4},
    "tracking": {"max_age": 2, "strategy": "GradientTracking", "topology": "complete"},
    "waiting": {
        "strategy": {
            "class": "gossipsim.strategies.StreamingDiLoCo",
            "params": {"local_steps": 4, "fragments": 2, "delay": 1},
        }
    },
}


def _run(folder: Path, *words: str):
    """Unlike `warm.run`, it leaves `subprocess` as it is, with which `log()` calls git."""
    pipes = dict.fromkeys(("stdout", "stderr"), subprocess.PIPE)
    with warm.Popen([sys.executable, *words], cwd=folder, text=True, **pipes) as process:
        try:
            output = process.communicate(timeout=120)
        finally:
            process.kill()
    return subprocess.CompletedProcess(words, process.returncode, *output)


def _train(folder: Path, *arguments: str, ranks: int = 3):
    shutil.copy(Path(__file__).with_name("traced_job.py"), folder / "job.py")
    (folder / "own_module.py").write_text(OWN_MODULE)
    return _run(
        folder, "-m", "torch.distributed.run", "--standalone", f"--nproc_per_node={ranks}", "job.py", *arguments
    )


def _replay(folder: Path, *arguments: str):
    return _run(folder, "-m", "gossipsim", "replay", "trace", "job.py", *arguments)


def _read_results(job) -> list[str]:
    assert job.returncode == 0, job.stderr
    return sorted(line for line in job.stdout.splitlines() if line.startswith("result"))


@pytest.mark.slow(only=["tracking-resumed"])
@pytest.mark.parametrize(
    ("name", "variant"), [("default", "workers"), ("tracking", "resumed"), ("waiting", "unseeded")]
)
def test_replay_has_the_bits_of_the_run(name: str, variant: str, tmp_path: Path) -> None:
    settings = SETTINGS[name]
    flags = {"resumed": ["--load", "state"], "unseeded": ["--unseeded"], "workers": ["--workers", "1"]}
    arguments = ["--settings", json.dumps(settings), *flags[variant]]
    ranks = 3
    if variant == "resumed":
        _read_results(_train(tmp_path, "--settings", json.dumps(settings | {"steps": 5}), "--save", "state"))
    with torch.random.fork_rng():
        torch.seed()  # as in a new process; the ranks are forked from this one
        real = _read_results(_train(tmp_path, *arguments, ranks=ranks))
    records = {path: path.stat().st_mtime_ns for path in (tmp_path / "workflow").rglob("*")}
    replay = _replay(tmp_path, *arguments)
    assert _read_results(replay) == real
    assert [line.split()[3] for line in real] == [str(12 * ranks)] * ranks
    assert "the replay is identical" in replay.stdout
    assert records == {path: path.stat().st_mtime_ns for path in (tmp_path / "workflow").rglob("*")}


@pytest.fixture(scope="module")
def traced(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("traced")
    _read_results(_train(folder, "--settings", '{"max_age": 4}'))
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (["--at-step-4", "optimizer.param_groups[0]['lr'] *= 1.01"], "differs at step 4 on rank 1: the parameters"),
        (["--at-step-4", "sys.exit()"], "differs at step 4 on rank 1: the script has ended"),
        (["--at-step-4", "gossip.join()"], 'differs at step 4 on rank 1: the script reaches "join()"'),
        (["--unseeded", "--settings", '{"max_age": 4, "strategy": "DPSGD"}'], "differs at step 1 on rank"),
    ],
)
def test_changed_script_names_the_first_step_that_differs(traced: Path, change: list[str], message: str) -> None:
    replay = _replay(traced, "--settings", '{"max_age": 4}', *change)
    assert (replay.returncode, message in replay.stderr) == (1, True), replay.stderr


@pytest.mark.slow
def test_breakpoint_stops_in_the_script(traced: Path) -> None:
    """pdb is reloaded, because pytest has replaced its `set_trace`."""
    program = "import importlib, pdb, runpy; importlib.reload(pdb); runpy.run_module('gossipsim', run_name='__main__')"
    command = [sys.executable, "-c", program, "replay", "trace", "job.py", "--settings", '{"max_age": 4}']
    command += ["--at-step-4", "breakpoint()"]
    typed = "p ('seen', rank, gossip.step)\ncontinue\n"
    replay = warm.run(command, cwd=traced, input=typed, capture_output=True, text=True, timeout=120, check=True)
    assert "('seen', 1, 3)" in replay.stdout
    assert "the replay is identical" in replay.stdout


@pytest.mark.slow
def test_training_within_an_import_is_refused_instead_of_hanging(traced: Path) -> None:
    (traced / "main.py").write_text("import job\n")
    replay = _run(traced, "-m", "gossipsim", "replay", "trace", "main.py", "--settings", '{"max_age": 4}')
    assert (replay.returncode, "move the training into a function" in replay.stderr) == (1, True), replay.stderr


@pytest.mark.slow
def test_crash_is_replayed_up_to_its_exception(tmp_path: Path) -> None:
    arguments = ["--settings", '{"max_age": 4}']
    assert _train(tmp_path, *arguments, "--at-step-4", "1 / 0").returncode != 0
    crash = _replay(tmp_path, *arguments, "--at-step-4", "1 / 0")
    assert crash.returncode == 1
    assert crash.stderr.endswith("rank 1 has raised ZeroDivisionError after step 3\n")
    assert 'File "job.py"' in crash.stderr
    assert "the trace ends before the script" in _replay(tmp_path, *arguments).stderr
    (tmp_path / "trace/rank_2.jsonl").unlink()
    incomplete = _replay(tmp_path)
    assert (incomplete.returncode, "rank_2.jsonl is missing" in incomplete.stderr) == (2, True)
