"""The examples in docs/ and the README: Python runs, experiments can be planned, command lines are understood.

A block with a title is written to a file of that name first, so that later blocks of the page can use it; the Python
blocks of a page share their names.
"""

from __future__ import annotations

import doctest
import itertools
import json
import shlex
from functools import cache
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import typer
from typer.testing import CliRunner

from gossipsim.cli import app
from gossipsim.spec.config import plan
from gossipsim.spec.config.schema import build_document_schema
from tests.docs.blocks import Block, blocks, name_page
from tests.docs.conftest import ROOT
from tests.pretrained.hub import MINILM, download_or_skip

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
QUICK = ("topology", "schema", "new", "cite")
"""Commands that are run; of the others the arguments are read."""


def list_blocks(language: str) -> list[Any]:
    matching = [block for page in PAGES for block in blocks(page) if block.language == language]
    return [pytest.param(block, id=str(block)) for block in matching]


def write_titled(page: Path) -> None:
    for block in blocks(page):
        if block.title:
            Path(block.title).write_text(block.text)


WITH_PYTHON = [page for page in PAGES if any(block.language == "python" for block in blocks(page))]
WITH_PYTHON.remove(ROOT / "docs" / "results.md")  # it continues another page; test_study.py runs both

SHORTER_STUDIES = {
    "tutorials/oracle_cost.md": {"40_000": "4_000", "seeds=range(5)": "seeds=range(2)", '"widen": 2': '"widen": 1'},
    "tutorials/asynchronous.md": {"(0.1, 0.3, 1, 3, 10, 30)": "(1, 3)", "seeds=range(3)": "seeds=range(2)"},
    "tutorials/strategy.md": {"steps=200": "steps=20", "seeds=range(3)": "seeds=range(2)"},
    "tutorials/deep_learning.md": {
        "epochs = 10": "epochs = 1",
        "(0.05, 0.15, 0.45)": "(0.1,)",
        ', "widen": 1': "",
        "seeds=range(3)": "seeds=[0]",
    },
}
"""The replacements with which these pages run in CI. Before a release, they also run as they are."""

RUNS = [
    *(
        pytest.param(page, SHORTER_STUDIES.get(name_page(page), {}), marks=pytest.mark.slow, id=name_page(page))
        for page in WITH_PYTHON
    ),
    *(
        pytest.param(ROOT / "docs" / name, {}, marks=pytest.mark.release, id=f"whole {name}")
        for name in SHORTER_STUDIES
    ),
]


@pytest.mark.filterwarnings("error:.*no effect")
@pytest.mark.parametrize(("page", "replacements"), RUNS)
@pytest.mark.usefixtures("clone", "blank_plots")
def test_python_blocks_run(page: Path, replacements: dict[str, str]) -> None:
    """In order, after what `gossipsim new` has written before."""
    if MINILM in page.read_text():
        download_or_skip(MINILM)
    write_titled(page)
    names: dict[str, Any] = {"__name__": page.stem}
    for block in blocks(page):
        if block.language == "python":
            text = block.text
            for old, new in replacements.items():
                text = text.replace(old, new)
            exec(compile("\n" * block.line + text, str(page), "exec"), names)
        for name, *arguments in command_lines(block.text) if block.language == "bash" else []:
            if name == "new":
                assert CliRunner().invoke(app, [name, *arguments]).exit_code == 0


def as_experiment(text: str) -> dict[str, Any]:
    """A block that shows a part of an experiment is put into one, which has what the part may refer to."""
    try:
        value = json.loads(text)
    except json.JSONDecodeError:
        value = json.loads(f"{{{text}}}")
    shown: dict[str, Any] = {"optimizers": value} if isinstance(value, list) else value
    if "name" in shown:
        return shown
    task = {
        "task": "gossipsim.tasks.DigitsSupervisedTask",
        "models": ["gossipsim.models.MLP"],
        "optimizers": shown.pop("optimizers", ["torch.optim.SGD"]),
    }
    partition = {"class": "gossipsim.data.Dirichlet", "params": {"alpha": 1.0, "min_samples": 1}}
    return {"name": "shown", "tasks": [task], "network": {"nodes": 8}, "partition": partition, **shown}


@cache
def validator() -> Any:
    return jsonschema.Draft202012Validator(build_document_schema("experiment"))


@pytest.mark.slow
@pytest.mark.parametrize("block", list_blocks("json"))
def test_json_block_can_be_planned(block: Block, clone: Path) -> None:
    write_titled(block.page)
    experiment = as_experiment(block.text)
    file = clone / "mine" / "experiment.json"
    file.write_text(json.dumps(experiment))
    assert plan(file).runs
    validator().validate(experiment)


def command_lines(text: str) -> list[list[str]]:
    """The gossipsim commands of a block, without what the shell does with their output."""
    commands = []
    for line in text.replace("\\\n", "").splitlines():
        words = shlex.split(line.split(" && ")[-1].split(" > ")[0], comments=True)
        words = words[words.index("run") + 1 :] if words[:1] == ["uv"] and "run" in words else words
        if words[:1] == ["gossipsim"]:
            commands.append(words[1:])
        elif "gossipsim.runner" in words:
            commands.append(["run", *words[words.index("gossipsim.runner") + 1 :]])
    return commands


@pytest.mark.slow
@pytest.mark.parametrize("block", list_blocks("bash"))
def test_bash_block_has_valid_commands(block: Block, clone: Path) -> None:
    write_titled(block.page)
    group = typer.main.get_command(app)
    for name, *arguments in command_lines(block.text):
        command = group.commands[name]  # type: ignore[attr-defined]
        command.make_context(name, list(arguments))
        for before, word in itertools.pairwise(["", *arguments]):
            is_output = before in ("-o", "--output") or word.startswith("workflow/")
            if word.endswith(".json") and not is_output:
                assert (clone / word).is_file(), word
        if name in QUICK and not any(word.startswith("workflow/") for word in arguments):
            done = CliRunner().invoke(app, [name, *arguments])
            assert done.exit_code == 0, done.output


@pytest.mark.parametrize("block", list_blocks("console"))
def test_console_block_matches_the_output(block: Block, clone: Path) -> None:
    """`$ gossipsim ...` and what it prints; `...` stands for any text."""
    write_titled(block.page)
    for sample in block.text.removeprefix("$ ").split("\n$ "):
        line, _, shown = sample.partition("\n")
        printed = CliRunner().invoke(app, shlex.split(line)[1:]).output
        flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
        assert doctest.OutputChecker().check_output(shown, printed, flags), printed


def test_pages_have_blocks_of_each_language() -> None:
    counts = {language: len(list_blocks(language)) for language in ("python", "json", "bash")}
    assert min(counts.values()) >= 8, counts


def test_formatter_has_not_changed_the_lines_that_include_a_script() -> None:
    assert [page.name for page in PAGES if "--8 <" in page.read_text()] == []
