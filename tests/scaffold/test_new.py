"""`gossipsim new`: what it writes runs, passes its own tests and the linter; what it refuses."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from gossipsim.cli import app
from gossipsim.cli.scaffold import KINDS, derive_names
from gossipsim.spec.config import plan

NAMES = {kind: f"FreshMade{kind.capitalize()}" for kind in KINDS}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """All kinds, written by the command into one folder."""
    made = tmp_path_factory.mktemp("new") / "parts"
    for kind, name in NAMES.items():
        done = CliRunner().invoke(app, ["new", kind, name, "-o", str(made)])
        assert done.exit_code == 0, done.output
    return made


@pytest.fixture
def fresh_modules(folder: Path) -> Iterator[None]:
    """The modules that a test imports from the folder do not stay."""
    before, path = set(sys.modules), list(sys.path)
    yield
    sys.path[:] = path
    for module in set(sys.modules) - before:
        if "fresh_made" in module:
            del sys.modules[module]


@pytest.mark.slow(only=["optimizer", "topology"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.usefixtures("fresh_modules")
def test_generated_tests_pass(folder: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """They run the experiment and the laws."""
    monkeypatch.setattr("gossipsim.results.report.build", lambda results, **_: results.directory)
    file = folder / f"test_fresh_made_{kind}.py"
    options = ["-q", "-p", "no:cacheprovider", "-p", "no:xdist", "-c", "/dev/null", "--rootdir", str(folder)]
    assert len(re.findall(r"^def test_", file.read_text(), re.MULTILINE)) >= 3
    assert pytest.main([*options, str(file)]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_generated_experiment_compares_with_builtin_parts(folder: Path, kind: str) -> None:
    runs = plan(folder / f"fresh_made_{kind}.json").runs
    texts = [json.dumps(run.resolved()) for run in runs]
    uses = [f"fresh_made_{kind}.{NAMES[kind]}" in text for text in texts]
    assert uses[0], "the laws examine the first run"
    assert len(runs) >= 2
    assert kind == "task" or not all(uses)


def test_generated_files_are_tidy(folder: Path) -> None:
    rules = ["--isolated", "--no-cache", "--line-length", "120"]
    check = [sys.executable, "-m", "ruff", "check", "-q", "--select", "E,F,W,I,UP", *rules, "."]
    subprocess.run(check, check=True, cwd=folder)
    subprocess.run([sys.executable, "-m", "ruff", "format", "-q", "--check", *rules, "."], check=True, cwd=folder)
    assert not any("{{" in file.read_text() for file in folder.iterdir() if file.is_file())


def test_new_prints_next_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    done = CliRunner().invoke(app, ["new", "strategy", "my_gossip"])
    assert {path.name for path in tmp_path.iterdir()} == {"my_gossip.py", "my_gossip.json", "test_my_gossip.py"}
    assert [line.strip() for line in done.stdout.splitlines() if line.startswith("  ")] == [
        "gossipsim plan my_gossip.json",
        "python -m pytest test_my_gossip.py",
        "gossipsim run my_gossip.json",
    ]
    assert "class MyGossip:" in (tmp_path / "my_gossip.py").read_text()


def test_new_writes_an_experiment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    done = CliRunner().invoke(app, ["new", "experiment", "my-First"])
    assert [path.name for path in tmp_path.iterdir()] == ["my-First.json"]
    assert [line for line in done.stdout.splitlines() if "pytest" in line] == []
    made = plan("my-First")
    assert (made.name, made.workflow, len(made.runs)) == ("my-First", "workflow/my-First", 8)


def test_new_does_not_overwrite(tmp_path: Path) -> None:
    (tmp_path / "my_gossip.json").write_text("mine")
    arguments = ["new", "task", "MyGossip", "-o", str(tmp_path)]
    done = CliRunner().invoke(app, arguments)
    assert done.exit_code == 2
    assert "my_gossip.json: exists" in done.stderr
    assert "--force" in done.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["my_gossip.json"], "nothing is written"
    assert CliRunner().invoke(app, [*arguments, "--force"]).exit_code == 0
    assert (tmp_path / "my_gossip.json").read_text() != "mine"


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("my-gossip", "expected a class"),
        ("myGossip", "expected a class"),
        ("../evil", "expected a class"),
        ("lambda", "keyword"),
        ("None", "keyword"),
        ("torch", "hide the module"),
        ("Statistics", "hide the module"),
    ],
)
def test_new_refuses_invalid_names(tmp_path: Path, name: str, reason: str) -> None:
    done = CliRunner().invoke(app, ["new", "strategy", name, "-o", str(tmp_path)])
    assert done.exit_code == 2
    assert reason in done.stderr
    assert not list(tmp_path.iterdir())


def test_an_unknown_kind_lists_the_kinds() -> None:
    done = CliRunner().invoke(app, ["new", "strat", "MyGossip"])
    assert done.exit_code == 2
    assert all(kind in done.stderr for kind in KINDS)


def test_class_and_module_names_are_equivalent() -> None:
    assert derive_names("MyGossip") == derive_names("my_gossip") == ("MyGossip", "my_gossip")
