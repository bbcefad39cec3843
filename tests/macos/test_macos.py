"""The README's commands and examples on a simulated Mac, where a fork ends the program."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import gossipsim as gs

SHORT = ("--set", "trainer.params.epochs=1", "--seeds", "0", "--no-plots")


def run_python(folder: Path, *arguments: str, code: int = 0) -> str:
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.release
def test_quickstart_equals_the_torchrun_command_of_the_refusal(tmp_path: Path) -> None:
    quickstart = ("-m", "tests.macos", "gossipsim", "run", "quickstart", *SHORT)
    run_python(tmp_path, *quickstart, "--workflow", "alone")

    refusal = run_python(tmp_path, *quickstart, "--processes", "2", code=2)
    options, program = re.search(r"torchrun (.*) -m (.*)", refusal).groups()
    torchrun = ("-m", "torch.distributed.run", *options.split(), "-m", "tests.macos", *shlex.split(program))
    run_python(tmp_path, *torchrun, *SHORT, "--workflow", "together")

    alone, together = (
        list(map(gs.testing.fingerprint, gs.load(tmp_path / name).runs)) for name in ("alone", "together")
    )
    assert len(alone) == 6
    assert alone == together


@pytest.mark.release
def test_python_examples_run_and_later_calls_are_reused(tmp_path: Path) -> None:
    run_python(tmp_path, "-m", "tests.macos", "tests.macos.calls")


@pytest.mark.slow
def test_doctor_counts_all_cores(tmp_path: Path) -> None:
    assert f"{os.cpu_count()} usable of {os.cpu_count()}" in run_python(
        tmp_path, "-m", "tests.macos", "gossipsim", "doctor"
    )
