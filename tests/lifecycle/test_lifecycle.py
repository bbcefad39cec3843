"""The life of a user's script: run it, repeat it, add a seed, train longer, kill it and resume.

One interpreter reads what another has stored, both with torch's default threads. Each result must equal a fresh one.
"""

import json
import os
import select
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
KILL = {"jobs": 1, "faults": "kill:node=0,step=4"}


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_environment():
    """torch has its default threads, which sleep instead of spinning while they wait."""
    return {name: value for name, value in os.environ.items() if "_THREAD" not in name} | {"OMP_WAIT_POLICY": "passive"}


@pytest.fixture(scope="module")
def interpreters():
    """Two interpreters, whose hashes and addresses differ."""
    command = [sys.executable, HERE / "interpreter.py"]
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "start_new_session": True}
    started = [subprocess.Popen(command, env=read_environment(), **options) for _ in range(2)]
    yield started
    for interpreter in started:
        os.killpg(interpreter.pid, signal.SIGKILL)
        interpreter.communicate()


def start_script(interpreter, *edits, exit_code=0):
    request = [str(Path.cwd()), read_environment(), ["edited.py", "script.py", json.dumps(edits)]]
    print(json.dumps(request), file=interpreter.stdin, flush=True)
    assert select.select([interpreter.stdout], [], [], 600)[0], "it hangs"
    code = int(interpreter.stdout.readline())
    output = Path("output.txt").read_text()
    assert code == exit_code, output
    return " ".join(output.split()), json.loads(Path("digests.json").read_text())


def write_script(text):
    Path("script.py").write_text(text)
    shutil.copy(HERE / "edited.py", ".")


def follow_script(text, interpreters):
    earlier, later = interpreters
    write_script(text)
    fresh_edits = [edit | {"name": "fresh", "new": True, "resume": False} for edit in (MORE_SEEDS, LONGER, KILLED)]
    _, (two_seeds, longer, undisturbed) = start_script(earlier, *fresh_edits)
    first = [run for run in two_seeds if run[0] == 0]

    assert start_script(earlier, FIRST, KILLED | KILL, exit_code=-signal.SIGKILL)[1] == [first]

    output, results = start_script(later, *(edit | {"resume": True} for edit in (FIRST, MORE_SEEDS, LONGER, KILLED)))
    _, repeated, with_seed, extended, resumed = output.split("EDIT")
    assert f"reusing {len(first)} of {len(first)} runs" in repeated
    assert f"reusing {len(first)} of {len(two_seeds)} runs" in with_seed
    assert ("evaluates the shorter runs at other steps" if "gs.minimize" in text else "resuming from step") in extended
    assert "resuming from step 3" in resumed
    assert results == [first, two_seeds, longer, undisturbed]


@pytest.mark.slow
def test_script_with_own_parts(interpreters):
    follow_script((HERE / "own_parts.py").read_text(), interpreters)


@pytest.mark.slow(only=["readme"])
@pytest.mark.parametrize("text", [TRAIN, MINIMIZE], ids=["readme", "minimize"])
def test_short_script(text, interpreters):
    follow_script(text, interpreters)


@pytest.mark.release
@pytest.mark.parametrize("name", ["backbone", "gcn", "mnist"])
def test_example_script_is_reused_and_resumed(name, interpreters, request, monkeypatch):
    if name == "mnist":
        shorten_mnist(request.getfixturevalue("data_root"), 1024, monkeypatch)
    earlier, later = interpreters
    write_script((SCRIPTS / f"{name}.py").read_text())
    fresh = KILLED | {"name": "fresh"}
    _, (undisturbed,) = start_script(earlier, fresh, KILLED | KILL, exit_code=-signal.SIGKILL)

    output, results = start_script(later, fresh | {"resume": True}, KILLED | {"resume": True})
    _, repeated, resumed = output.split("EDIT")
    assert f"reusing {len(undisturbed)} of {len(undisturbed)} runs" in repeated
    assert "resuming from step 3" in resumed
    assert results == [undisturbed, undisturbed]


@pytest.mark.slow
def test_own_parts_continue_with_their_state_on_two_processes(capsys):
    options = {"engine": "loop", "eval_every": 2, "processes": 2}
    own_parts.train(steps=4, **options)
    (longer,) = own_parts.train(steps=6, resume=True, **options).runs
    assert "resuming from step 3" in capsys.readouterr().out
    (fresh,) = own_parts.train(steps=6, new=True, **options).runs
    assert (longer.history, longer.summary["params_sha256"]) == (fresh.history, fresh.summary["params_sha256"])
