"""The life of a user's script: run it, repeat it, add a seed, train longer, kill it and resume.

Each step reads what another interpreter has stored, with torch's default threads. Each result must equal a fresh one.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.api.example_scripts import SCRIPTS, shorten_mnist
from tests.api.short_scripts import MINIMIZE, TRAIN
from tests.lifecycle import own_parts

HERE = Path(__file__).parent

FIRST = {"seeds": [0], "length": 1}
MORE_SEEDS = {"seeds": [0, 1], "length": 1}
LONGER = {"seeds": [0], "length": 2}
KILLED = {"seeds": [2], "length": 2, "overrides": {"trainer.params.checkpoint_every": 3}}


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def start_script(*edits, exit_code=0):
    environment = {name: value for name, value in os.environ.items() if "_THREAD" not in name}
    command = [sys.executable, "edited.py", "script.py", json.dumps(edits)]
    outcome = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600, check=False)
    assert outcome.returncode == exit_code, outcome.stdout + outcome.stderr
    return " ".join(outcome.stdout.split()), json.loads(Path("digests.json").read_text())


def follow_script(text):
    Path("script.py").write_text(text)
    shutil.copy(HERE / "edited.py", ".")
    fresh_edits = [edit | {"name": "fresh", "new": True, "resume": False} for edit in (MORE_SEEDS, LONGER, KILLED)]
    _, (two_seeds, longer, undisturbed) = start_script(*fresh_edits)
    first = [run for run in two_seeds if run[0] == 0]

    killed = KILLED | {"jobs": 1, "faults": "kill:node=0,step=4"}
    assert start_script(FIRST, killed, exit_code=-signal.SIGKILL)[1] == [first]

    output, results = start_script(*(edit | {"resume": True} for edit in (FIRST, MORE_SEEDS, LONGER, KILLED)))
    _, repeated, with_seed, extended, resumed = output.split("EDIT")
    assert f"reusing {len(first)} of {len(first)} runs" in repeated
    assert f"reusing {len(first)} of {len(two_seeds)} runs" in with_seed
    assert ("evaluates the shorter runs at other steps" if "gs.minimize" in text else "resuming from step") in extended
    assert "resuming from step 3" in resumed
    assert results == [first, two_seeds, longer, undisturbed]


@pytest.mark.slow
def test_script_with_own_parts():
    follow_script((HERE / "own_parts.py").read_text())


@pytest.mark.slow
@pytest.mark.parametrize("text", [TRAIN, MINIMIZE], ids=["readme", "minimize"])
def test_short_script(text):
    follow_script(text)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(path.stem for path in SCRIPTS.glob("*.py")))
def test_example_script(name, request, monkeypatch):
    if name == "mnist":
        shorten_mnist(request.getfixturevalue("data_root"), 1024, monkeypatch)
    follow_script((SCRIPTS / f"{name}.py").read_text())


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_own_parts_continue_with_their_state(processes, capsys):
    options = {"engine": "loop", "eval_every": 2, "processes": processes}
    own_parts.train(steps=4, **options)
    (longer,) = own_parts.train(steps=6, resume=True, **options).runs
    assert "resuming from step 3" in capsys.readouterr().out
    (fresh,) = own_parts.train(steps=6, new=True, **options).runs
    assert (longer.history, longer.summary["params_sha256"]) == (fresh.history, fresh.summary["params_sha256"])
