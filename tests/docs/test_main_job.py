"""The README's sweep and the first tutorial, with the files and commands that they show."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import gossipsim as gs
from gossipsim.testing.first_run import parts_of
from gossipsim.testing.rounds import states
from tests import warm
from tests.docs.blocks import MODULES, ROOT, blocks
from tests.helpers import config

TUTORIAL = blocks(ROOT / "docs" / "tutorials" / "frank_wolfe.md")
ACCURACY = "local_test_accuracy_mean"
PRUNED = "test_accuracy_pruned_0.95"


@pytest.fixture(autouse=True)
def _save_files_of_the_tutorial(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for block in TUTORIAL:
        if block.title:
            Path(block.title).write_text(block.text)


def list_texts(language):
    return [block.text for block in TUTORIAL if block.language == language]


def run_command(line, *options, start=warm.run, typed="", exit_code=0):
    """A report and a debugger need a new interpreter, with `start=subprocess.run`."""
    program, *words = shlex.split(line.replace("\\\n", ""))
    command = [sys.executable, "-m", MODULES[program], *words, *options]
    outcome = start(command, input=typed, capture_output=True, text=True, timeout=600)
    assert outcome.returncode == exit_code, outcome.stdout + outcome.stderr
    return outcome.stdout


@pytest.mark.slow
@pytest.mark.filterwarnings("error::gossipsim.ExperimentWarning")
def test_sweep_of_the_readme_gives_its_table():
    results = gs.run("pruning", processes=1, jobs=1)
    rows = re.findall(
        r"^\| (\S+) \| (\w+) \| ([\d.]+)±\S+ \| ([\d.]+)±", (ROOT / "README.md").read_text(), re.MULTILINE
    )
    assert len(rows) == len(results.cells)
    assert results.best().labels["optimizer"] == "Frank-Wolfe"
    for optimizer, graph, of_nodes, pruned in rows:
        runs = results.where(optimizer=optimizer, topology=f"{graph}_graph".replace("ring", "cycle")).runs
        # Processors round differently, and SGD's high rate amplifies that, most of all after pruning.
        assert np.mean([run.last[ACCURACY] for run in runs]) == pytest.approx(float(of_nodes), abs=0.015)
        assert np.mean([run.last[PRUNED] for run in runs]) == pytest.approx(float(pruned), abs=0.03)


@pytest.mark.slow
def test_gossip_round_of_the_readme_equals_the_default_strategy():
    (lines,) = [block.text for block in blocks(ROOT / "README.md") if block.language == "py"]

    class Gossip:
        def init(self, nodes, mix):
            pass

        def round(self, nodes, mix):
            exec(lines, {"nodes": nodes, "mix": mix})

    def record_rows(**options):
        return [nodes.X.tolist() for nodes, _ in states(parts_of(config()), 3, **options)]

    assert record_rows(strategy=Gossip()) == record_rows()


@pytest.mark.slow
def test_tutorial_gives_the_same_bits_with_one_process_per_node():
    one_node, ring, sweep, torchrun = list_texts("bash")
    run_command(one_node)
    assert gs.load("workflow/job").runs[0].last["test_accuracy"] > 0.7
    run_command(ring)
    run_command(sweep, "--seeds", "0", "--no-plots", start=subprocess.run)
    run_command(torchrun, "--seeds", "0")

    def read_digests(folder):
        return [run.summary["params_sha256"] for run in gs.load(folder).runs]

    assert read_digests("processes") == read_digests("workflow/graphs")
    assert read_digests("workflow/job")[0] in read_digests("workflow/graphs")
    assert Path("workflow/graphs/exp_0001/report.html").exists()
    gossip, corrected = gs.load("workflow/graphs").where(optimizer="Frank-Wolfe", topology="ring").runs
    assert corrected.last[ACCURACY] > gossip.last[ACCURACY]
    assert corrected.last["bytes_sent"] == 2 * gossip.last["bytes_sent"]


@pytest.mark.release
def test_breakpoint_of_the_tutorial_stops_at_a_training_batch():
    (diff,) = list_texts("diff")
    context, *added = [line[1:] for line in diff.splitlines(keepends=True)]
    model = Path("my_model.py")
    model.write_text(model.read_text().replace(context, context + "".join(added)))
    (command,) = list_texts("shell")
    assert "torch.Size([16, " in run_command(command, start=subprocess.run, typed="p x.shape\nc\nq\n", exit_code=130)
