"""Whatever things are called, all that a run writes is in its workflow directory, and terminals get text."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.cli.conftest import Workplace
from tests.helpers import QUADRATIC, SGD, config

NAMES = {
    "above": "../../escaped",
    "absolute": "/tmp/gossipsim_escaped",
    "control characters": "a\0b\x1b[31mred\x07 ё/日本語\u202e\U0001f600 two\nlines\u2028three",
}


def _tree(folder: Path) -> set[str]:
    """Everything in a folder and beside it, without the contents of other tests' folders."""
    return set(map(str, [*folder.rglob("*"), *folder.parent.iterdir()]))


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES.values(), ids=NAMES)
def test_names_cannot_write_outside_the_workflow(place: Workplace, name: str) -> None:
    specs = [each | {"name": name} for each in (QUADRATIC, {"class": "gossipsim.models.Vector"}, SGD)]
    content = config(*specs)
    place.write("c.json", content)
    before = _tree(place.folder)
    outcomes = [
        place.call(*command)
        for command in (["run", "c.json", "--processes", 1], ["plan", "c.json", "--no-time"], ["table", "wf"])
    ]
    assert [outcome.code for outcome in outcomes] == [0, 0, 0]
    workflow = str(place.folder / "wf")
    written = _tree(place.folder) - before - {workflow}
    assert written
    assert [path for path in written if not path.startswith(workflow + os.sep)] == []
    assert not Path("/tmp/gossipsim_escaped").exists()
    assert not {character for outcome in outcomes[:2] for character in outcome.out if character in "\x1b\x07\0\u202e"}


@pytest.mark.parametrize(
    "name", ["../escaped", "/tmp/gossipsim_escaped", "..", ".hidden", "a/b", "a\0b", "a\nb", "x" * 101, ""]
)
def test_experiment_name_must_be_a_folder_name(place: Workplace, name: str) -> None:
    content = config(name=name)
    del content["workflow"]
    (line,) = place.refused(content)
    line_of_name = place.line('"name"')
    assert line.startswith(f"c.json:{line_of_name}: name: expected a valid folder name")


def test_run_directories_cannot_leave_the_experiment(place: Workplace) -> None:
    assert place.run(config()).code == 0
    resolved = place.folder / "wf" / "exp_0001" / "resolved.json"
    text = resolved.read_text()
    for elsewhere in ("runs/../../../../elsewhere", "/tmp/elsewhere"):
        directory = f'"directory": "{elsewhere}"'
        resolved.write_text(
            "".join(line if '"directory"' not in line else f"{directory},\n" for line in text.splitlines(True))
        )
        outcome = place.call("report", "wf")
        assert outcome.code == 2
        assert f"resolved.json: '{elsewhere}' is not a folder of this experiment" in outcome.err


@pytest.mark.slow
def test_gates_with_any_name_are_evaluated(place: Workplace) -> None:
    gate = {"name": "[/red] | <b>", "metric": "train_loss", "threshold": 1e9}
    place.write("c.json", config(gates=[gate]))
    outcome = place.call("check", "c.json", "--processes", 1)
    assert outcome.code == 0
    assert "[/red] | <b>" in outcome.out
    assert r"\[/red\] \| &lt;b&gt;" in (place.folder / "wf" / "exp_0001" / "check.md").read_text()
