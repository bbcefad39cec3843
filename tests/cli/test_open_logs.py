"""A command keeps what the user's code has written to a file that it never closes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.conftest import Workplace
from tests.helpers import config

LOGGING = """
LOG = open("steps.txt", "a")


class Note:
    def on_step(self, run):
        LOG.write(f"{run.step}\\n")
"""

CONTENT = config(trainer={"steps": 3, "engine": "loop", "callbacks": [{"class": "notes.Note"}]})

PROGRAM = """
import sys
from types import SimpleNamespace

from gossipsim.experiments.execution.terminal import run_app
from gossipsim.spec.locate import locate


def app():
    locate("notes.Note")().on_step(SimpleNamespace(step=1))
    sys.exit(int(sys.argv[1]))


run_app(app)
"""


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, 130])
def test_the_log_is_written_when_the_program_ends(code: int, place: Workplace) -> None:
    place.write("notes.py", LOGGING)
    assert subprocess.run([sys.executable, "-c", PROGRAM, str(code)], timeout=60, check=False).returncode == code
    assert Path("steps.txt").read_text() == "1\n"


def test_a_callback_with_an_open_log_stays_in_the_process(place: Workplace) -> None:
    """A forked rank ends without closing its files."""
    place.write("notes.py", LOGGING + "\n    def metrics(self, run):\n        LOG.flush()\n")
    outcome = place.run(CONTENT, processes=2)
    assert "a callback holds a TextIOWrapper" in " ".join(outcome.out.split())
    assert Path("steps.txt").read_text() == "1\n2\n3\n"
