"""gossipsim as if on Windows: without what Python has only on Unix. For macOS, see tests/macos."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from gossipsim.spec.locate import NEEDS_UNIX
from tests.cli.conftest import Workplace
from tests.helpers import config

WINDOWS = """
import sys
sys.modules.update(dict.fromkeys(("fcntl", "resource")))
from gossipsim.cli import main
main()
"""

CALLS_ON_WINDOWS = """
import os, signal, sys
import torch
sys.modules.update(dict.fromkeys(("fcntl", "resource")))
del os.fork, os.register_at_fork, signal.SIGHUP, signal.SIGKILL, signal.SIGUSR1, signal.SIGUSR2, signal.SIGVTALRM
import gossipsim as gs
for call in ("gs.run('quickstart')", "gs.train(0, 0)", "gs.minimize(0, 0)", "gs.Decentralized(0, 0)"):
    try:
        eval(call)
    except ModuleNotFoundError as error:
        print(call, error)
"""


@pytest.mark.slow
def test_run_on_windows_asks_for_unix(place: Workplace) -> None:
    """Runs are for other systems; what reads their results is tested in tests/results/test_without_torch.py."""
    place.write("c.json", config())
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    command = [sys.executable, "-c", WINDOWS, "run", "c.json"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (2, "", f"{NEEDS_UNIX}\n")


@pytest.mark.slow
def test_python_calls_on_windows_recommend_wsl(place: Workplace) -> None:
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    command = [sys.executable, "-c", CALLS_ON_WINDOWS]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.stdout.count("wsl --install") == 4, done.stdout + done.stderr
