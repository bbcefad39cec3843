"""What a person finds who has installed the package: experiments by name, the version, examples in the help."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from gossipsim.cli import app
from gossipsim.spec.config import plan
from gossipsim.spec.config.shipped import list_builtin_experiments
from tests.cli.conftest import Workplace
from tests.helpers import config

ROOT = Path(__file__).parents[2]


def test_every_experiment_of_the_checkout_has_a_name() -> None:
    files = list(ROOT.glob("configs/*/*.json"))
    assert sorted(list_builtin_experiments().values()) == sorted(files), "two of them share a name"


def test_run_without_a_name_describes_every_experiment(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    outcome = place.call("run")
    assert outcome.code == 2
    assert outcome.errors[0].startswith("expected an experiment file")
    assert max(map(len, [*outcome.out.splitlines(), *outcome.errors])) <= 80
    listed = []
    for section in outcome.out.strip().split("\n\n"):
        heading, *entries = re.split(r"\n  (?=\S)", section)
        folder = ROOT / heading.partition("(")[2].removesuffix(")")
        for entry in entries:
            name, *words = entry.split()
            file = folder / f"{name}.json"
            assert json.loads(file.read_text())["description"].startswith(" ".join(words))
            assert words[-1].endswith((".", "?")), name
            listed.append(file)
    assert [file.stem for file in listed[:2]] == ["pruning", "quickstart"]
    assert sorted(listed) == sorted(ROOT.glob("configs/*/*.json"))


@pytest.mark.parametrize("text", ["{", "[]", "{}"])
def test_draft_in_a_clone_is_listed_by_name(place: Workplace, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    draft = place.folder / "mine" / "draft.json"
    draft.parent.mkdir()
    draft.write_text(text)
    monkeypatch.setattr("gossipsim.spec.config.shipped.list_builtin_experiments", lambda: {"draft": draft})
    assert "(configs/mine)\n  draft\n" in place.call("run").out


def test_description_changes_no_key(place: Workplace) -> None:
    place.write("plain.json", config())
    place.write("described.json", config(description="A sentence."))
    assert [run.key for run in plan("described").runs] == [run.key for run in plan("plain").runs]


@pytest.mark.parametrize("command", ["", *(command.name for command in app.registered_commands)])
def test_help_shows_no_type_for_flags(place: Workplace, command: str) -> None:
    text = place.call(*command.split(), "--help").out
    assert "--help" in text
    assert "bool" not in text.lower()


def test_paragraphs_of_the_help_have_no_fixed_line_breaks() -> None:
    for command in typer.main.get_command(app).commands.values():  # type: ignore[attr-defined]
        assert command.help.split() == command.callback.__doc__.split()
        assert "\n" not in command.help.replace("\n\n", "")


@pytest.mark.slow
@pytest.mark.parametrize(("arguments", "code", "expected"), [([], 2, "Start here"), (["--help"], 0, "--dry-run")])
def test_runner_prints_list_and_help_without_torch(arguments: list[str], code: int, expected: str) -> None:
    command = [sys.executable, "-X", "importtime", "-m", "gossipsim.runner", *arguments]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == code
    assert expected in process.stdout
    assert "<bool>" not in process.stdout
    assert "typer" in process.stderr.split()
    assert "torch" not in process.stderr.split()


def test_local_file_takes_precedence_over_builtin_name(place: Workplace) -> None:
    (place.folder / "quickstart").mkdir()
    made = plan("quickstart")
    assert made.source == ROOT / "configs/experiments/quickstart.json"
    assert made.workflow == "workflow/quickstart", "below the working directory"
    place.write("quickstart.json", config(name="mine"))
    assert plan("quickstart").name == "mine"


@pytest.mark.parametrize("command", ["run", "plan", "check", "slurm --executor local"])
def test_unknown_name_suggests_the_nearest(place: Workplace, command: str) -> None:
    place.write("quickest.json", config())
    outcome = place.call(*command.split(), "quikstart")
    assert (outcome.code, outcome.out) == (2, "")
    (line,) = outcome.errors
    assert line.startswith("quikstart: neither a file nor a built-in experiment; closest names: quickstart, quickest, ")


def test_checkout_path_leads_to_builtin_name(place: Workplace) -> None:
    (line,) = place.call("run", "configs/experiments/quickstart.json").errors
    assert line.endswith("(did you mean 'quickstart'?)")


def examples() -> dict[str, list[str]]:
    """Command -> the example in the first line of its help."""
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    found = {name: re.search(r": gossipsim (.+)", command.help.splitlines()[0]) for name, command in commands.items()}
    return {name: shlex.split(match[1].split(" > ")[0]) for name, match in found.items() if match}


@pytest.mark.release
def test_the_examples_of_the_help_work(place: Workplace) -> None:
    """As they stand, after those before them, with less to do; so few steps do not pass the gates of `check`."""
    quick = ["--seeds", "0:1", "--set", "trainer.params.epochs=1"]
    less = {
        "run": quick,
        "plan": ["--no-time"],
        "check": ["--set", "trainer.params.steps=20"],
        "slurm": ["--executor", "local", "--exp-id", "1", *quick],
        "bench": ["--list"],
    }
    given = examples()
    assert given.keys() == set(typer.main.get_command(app).commands)  # type: ignore[attr-defined]
    assert given.pop("replay") == ["replay", "trace", "train.py"]  # needs a traced run, as in test_replay.py
    for name in ("run", *dict.fromkeys(["run", "new", *given])):
        outcome = place.call(*given[name], *less.get(name, []))
        assert outcome.code == (1 if name == "check" else 0), (name, outcome)
        assert outcome.out, name
    assert place.call("check", "--strategy", "my_gossip.MyGossip").code == 0
