"""code/ has the user's modules with the texts that the runs have used."""

import importlib
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.experiments.execution.code_folder import store_code
from gossipsim.results.existing import merge_environment
from gossipsim.results.report.provenance import Provenance
from gossipsim.spec.config import plan
from gossipsim.spec.introspection.loaded_code import describe_edited_modules
from gossipsim.utils.import_path import use_import_path
from tests.helpers import config

HELPER = """import math

WARMUP = 10
THIRD = 1 / 3

def damping():
    return math.sqrt(0.75)
"""
METHOD = """import torch
from anchor.helper import damping

class Damped:
    claims = {"sends": 1}

    def init(self, nodes, mix): ...

    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        nodes.X[:] = torch.lerp(nodes.X, mix(nodes.X), damping() / 2)

def net():
    return torch.nn.Linear(4, 2)
"""
FILES = {"anchor/__init__.py": "", "anchor/helper.py": HELPER, "anchor/method.py": METHOD}
DATA = torch.linspace(0, 1, 64).reshape(16, 4), torch.arange(16) % 2


def forget_modules():
    use_import_path([])
    for name in ("anchor", "anchor.helper", "anchor.method"):
        sys.modules.pop(name, None)


@pytest.fixture(autouse=True)
def method(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(sys.modules["__main__"], "get_ipython", None, raising=False)  # as in a notebook
    Path("anchor").mkdir()
    for name, text in FILES.items():
        Path(name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("anchor.method")
    forget_modules()


def train(model=None, **options):
    return gs.train(model or torch.nn.Linear(4, 2), DATA, nodes=2, steps=2, batch_size=4, engine="loop", **options)


def read_code(experiment):
    folder = Path(experiment, "code")
    return {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*") if file.is_file()}


def store():
    Path("exp").mkdir(exist_ok=True)
    store_code(plan(config()), Path("exp"), {})
    return read_code("exp")


@pytest.mark.slow
@pytest.mark.parametrize("form", [lambda cls: cls(), lambda cls: cls, partial, lambda _: "anchor.method.Damped"])
def test_modules_are_stored_however_a_part_is_passed(method, form):
    assert read_code(train(strategy=form(method.Damped)).directory) == FILES


@pytest.mark.parametrize(("old", "new"), [("0.75", "0.5"), ("10", "5"), ("1 / 3", "1 / 4"), ("def", "d e f")])
def test_edit_after_the_import_is_not_stored(old, new):
    Path("anchor/helper.py").write_text(HELPER.replace(old, new))
    assert store() == FILES
    assert len(describe_edited_modules()) == 1
    Path("anchor/helper.py").unlink()
    assert store() == FILES


def test_assigned_constant_is_not_an_edit():
    sys.modules["anchor.helper"].WARMUP = 5
    assert store() == FILES
    assert describe_edited_modules() == []


def test_reloaded_text_is_stored_beside_the_old_one():
    store()
    edited = HELPER.replace("0.75", "0.5")
    Path("anchor/helper.py").write_text(edited)
    importlib.reload(sys.modules["anchor.helper"])
    assert store() == FILES | {"anchor/helper.py": edited}
    assert Path("exp/code_1/anchor/helper.py").read_text() == HELPER


AUTORELOAD = """
import os, sys, time
from pathlib import Path
from IPython.core.interactiveshell import InteractiveShell
from gossipsim.spec.introspection.loaded_code import read_running_text
from gossipsim.spec.introspection.own_code import OwnCode, describe_edited_modules

shell = InteractiveShell.instance()
shell.run_cell("%load_ext autoreload\\n%autoreload 2")
shell.run_cell("import anchor.method")
modules = {name: sys.modules[f"anchor.{name}"] for name in ("helper", "method")}
edits = [
    ("helper", "0.75", "0.5"), ("method", "/ 2", "/ 4"), ("helper", "10", "5"), ("helper", "1 / 3", "1 / 4"),
    ("helper", "def ", "def added():\\n    return 7\\ndef "), ("helper", "return 7", "return 8"),
    ("helper", "WARMUP", "print()\\nWARMUP"),
]
for seconds, (name, old, new) in enumerate(edits, start=1):
    file = Path(modules[name].__file__)
    before, digests = file.read_text(), OwnCode([f"anchor.{name}"], ["."]).digests
    file.write_text(before.replace(old, new))
    os.utime(file, (time.time() + seconds,) * 2)
    assert read_running_text(modules[name]) == before.encode(), new
    assert describe_edited_modules(), new
    shell.run_cell("pass")
    assert read_running_text(modules[name]) == file.read_bytes(), new
    assert not describe_edited_modules(), new
    assert OwnCode([f"anchor.{name}"], ["."]).digests != digests, new
"""


def run_python(*arguments):
    done = subprocess.run([sys.executable, "-B", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_text_key_and_warning_follow_autoreload(monkeypatch, tmp_path):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    run_python("-c", AUTORELOAD)


@pytest.mark.slow
@pytest.mark.parametrize("first_line", ["import gossipsim", ""])
def test_script_that_is_edited_before_its_call_is_not_replaced(first_line):
    text = f"""{first_line}
import pathlib, sys
pathlib.Path(__file__).write_text("edited = 1")
from gossipsim.experiments.execution.terminal import format_command
from gossipsim.spec.introspection.loaded_code import read_running_script
print(format_command(sys.argv), read_running_script(pathlib.Path(__file__)))
"""
    Path("anchor/study.py").write_text(text)
    assert run_python("-m", "anchor.study") == f"python -m anchor.study {text.encode() if first_line else None}\n"


@pytest.mark.slow
def test_co_author_gets_a_line_that_loads_the_model(method):
    results = train(method.net)
    expected = results.model().weight
    shutil.rmtree("anchor")
    forget_modules()
    with pytest.raises(ValueError, match="code/ has") as raised:
        gs.load(results.directory).model()
    assert "anchor" not in sys.modules
    exec(str(raised.value).rpartition("after: ")[2])
    assert torch.equal(gs.load(results.directory).model().weight, expected)


@pytest.mark.slow
@pytest.mark.parametrize("argv", [["/lib/ipykernel_launcher.py", "-f", "kernel.json"], ["-c"], [""]])
def test_interactive_call_has_no_command(monkeypatch, argv):
    monkeypatch.setattr(sys, "argv", argv)
    results = train()
    assert Provenance.of(results).command.startswith("# The runs come from a notebook")
    merged = merge_environment(results.directory, {"command": "python a.py"}, pending=True, adds=True)
    assert merged == {"command": "python a.py", "interactive": True}


@pytest.mark.slow
def test_part_from_outside_the_working_directory_is_stored(method, monkeypatch):
    Path("notebooks").mkdir()
    monkeypatch.chdir("notebooks")
    assert read_code(train(strategy=method.Damped()).directory) == FILES


@pytest.mark.slow
def test_model_that_was_an_object_gets_no_import_path(monkeypatch):
    directory = train().directory
    monkeypatch.setattr("gossipsim.spec.given._paths", {})
    monkeypatch.setattr("gossipsim.spec.given._models", {})
    with pytest.raises(ValueError, match=r"build the model yourself.*code/ the experiment's code$"):
        gs.load(directory).model()
