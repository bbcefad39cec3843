"""What the first pages and the tutorials say beyond their Python blocks, which test_examples.py runs."""

from __future__ import annotations

import difflib
import re
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from tests import warm
from tests.docs.blocks import MODULES, blocks
from tests.docs.conftest import ROOT

DDP_PAGE = ROOT / "docs" / "tutorials" / "ddp_to_gossip.md"
SCRIPTS = {block.title: block.text for block in blocks(DDP_PAGE) if block.language == "python"}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, text in SCRIPTS.items():
        (tmp_path / str(name)).write_text(text)
    return tmp_path


def find_command(part: str) -> str:
    """The one command of the page that contains this text."""
    (line,) = [line for block in blocks(DDP_PAGE) for line in block.text.splitlines() if part in line]
    return line


@contextmanager
def start(command: str, folder: Path) -> Iterator[warm.Popen]:
    program, *words = shlex.split(command)
    pipes = dict.fromkeys(("stdout", "stderr"), subprocess.PIPE)
    with warm.Popen([sys.executable, "-m", MODULES[program], *words], cwd=folder, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.terminate()  # torchrun then ends its ranks


def read_output(process: warm.Popen) -> str:
    printed, errors = process.communicate(timeout=120)
    assert process.returncode == 0, errors
    return str(printed)


def run(part: str, folder: Path) -> str:
    with start(find_command(part), folder) as process:
        return read_output(process)


def read_accuracy(printed: str) -> float:
    (percent,) = re.findall(r"test accuracy ([\d.]+)%", printed)
    return float(percent)


def test_changed_lines_are_those_between_the_scripts() -> None:
    (shown,) = [block.text for block in blocks(DDP_PAGE) if block.language == "diff"]
    _, _, *lines = difflib.unified_diff(SCRIPTS["ddp.py"].splitlines(), SCRIPTS["gossip.py"].splitlines(), n=0)
    assert shown.splitlines() == [line for line in lines if line[0] in "+-" and line[1:]]


@pytest.mark.release
def test_gossip_on_two_machines_is_as_accurate_as_ddp(folder: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1 --master_port={server.getsockname()[1]}"
    commands = [find_command(f"--node_rank={machine}").replace("10.0.0.1", address) for machine in (0, 1)]
    with ExitStack() as stack:
        machines = [stack.enter_context(start(command, folder)) for command in commands]
        (first, second), errors = zip(*(machine.communicate(timeout=120) for machine in machines), strict=True)
    causes = [line for line in "".join(errors).splitlines() if re.search(r"Error|Lost|Exception", line)]
    assert [machine.returncode for machine in machines] == [0, 0], "\n".join(causes)  # either can fail first
    assert second == ""
    assert read_accuracy(first) > read_accuracy(run("=4 ddp.py", folder)) - 3 > 80
    assert gs.load(folder / "workflow" / "gossip").runs[0].last["epoch"] == 10


@pytest.mark.slow
def test_run_with_a_straggler_replays(folder: Path) -> None:
    script = folder / "stragglers.py"
    script.write_text(script.read_text().replace("steps=50", "steps=10"))
    printed = run("=4 stragglers.py 16", folder)
    assert "test accuracy" in printed
    assert printed in run("gossipsim replay", folder)


@pytest.mark.slow
@pytest.mark.usefixtures("clone")
def test_file_of_the_quickstart_equals_its_script() -> None:
    texts = {block.language: block.text for block in blocks(ROOT / "docs" / "quickstart.md")}
    names: dict[str, Any] = {}
    exec(texts["python"].partition("print(")[0].replace("range(3)", "[0]"), names)
    Path("first.json").write_text(texts["json"])
    from_file = gs.run("first.json", processes=1, overrides={"seeds": [0]}, workflow="from_file")
    hashes = [[run.summary["params_sha256"] for run in results.runs] for results in (names["results"], from_file)]
    assert hashes[0] == hashes[1]
    assert len(set(hashes[0])) == 4


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs pdflatex")
def test_paper_compiles_with_the_winners_on_fresh_seeds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    page = blocks(ROOT / "docs" / "tutorials" / "paper.md")
    script = "\n".join(block.text for block in page if block.language == "python")
    names: dict[str, Any] = {}
    exec(
        script.replace("steps=80", "steps=10").replace("range(5)", "range(2)").replace('"widen": 3', '"widen": 1'),
        names,
    )
    Path("paper.tex").write_text(next(block.text for block in page if block.title == "paper.tex"))
    for line in (line for block in page if block.language == "bash" for line in block.text.splitlines()):
        command, _, file = line.partition(" > ")
        program, *words = shlex.split(command)
        if program == "pdflatex":
            subprocess.run([program, "-halt-on-error", *words], check=True, stdin=subprocess.DEVNULL)
            continue
        done = CliRunner().invoke(app, words)
        assert done.exit_code == 0, done.output
        if file:
            Path(file).write_text(done.stdout)
    log = Path("paper.log").read_text()
    assert ("paper.pdf (1 page" in log, "Overfull" in log) == (True, False)
    fresh = [run for run in names["results"].runs if run.seed != 100]
    percents = 100 * np.reshape([run.last["test_accuracy"] for run in fresh], (4, 2)).mean(axis=1)
    printed = re.findall(r"([\d.]+) \\pm", Path("table.tex").read_text())
    np.testing.assert_allclose(sorted(map(float, printed)), sorted(percents), atol=0.5)  # at least whole percents
    protocol = names["results"].protocol()
    assert "(seed 100)" in protocol
    assert "seeds 0 and 1, which had no part" in protocol
