"""What a command shows on a terminal of 80 columns, and in which order."""

import io
import re
from dataclasses import replace

import pytest
from rich.console import Console

from gossipsim.cli.commands.arguments import report_errors
from gossipsim.experiments.execution.display import print_warnings
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.execution.summary import print_results_table
from gossipsim.experiments.launch import launch
from gossipsim.results import load
from tests.helpers import config


def read_lines(console):
    return re.sub(r"\x1b\[[\d;?]*\w", "", console.file.getvalue()).splitlines()


@pytest.fixture(scope="module")
def interrupted(tmp_path_factory):
    """The lines and the results of the README's experiment, after Ctrl-C during its first figure."""

    def press_ctrl_c(*_, **__):
        raise KeyboardInterrupt

    folder = tmp_path_factory.mktemp("pruning")
    console = Console(file=io.StringIO(), width=80, force_terminal=True, force_interactive=False)
    overrides = {"workflow": str(folder), "trainer.params.steps": 4}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("matplotlib.figure.Figure.savefig", press_ctrl_c)
        with pytest.raises(KeyboardInterrupt, match="the results are stored"):
            launch(Options("pruning", 1, overrides, [0, 1], owns_process=True, prints_table=True), console)
    return read_lines(console), load(folder)


@pytest.mark.slow
def test_table_comes_before_the_figures_and_without_a_warning(interrupted):
    lines, results = interrupted
    assert len([line for line in lines if re.search(r"_graph .* ± ", line)]) == len(results.cells) == 6
    assert not any("warning" in line for line in lines)


@pytest.mark.slow
def test_progress_lines_are_aligned_and_have_one_form(interrupted):
    lines = [line for line in interrupted[0] if "/12 complete" in line]
    assert len(lines) == 12
    assert all(re.search(r"_graph / seed \d +test accuracy", line) and len(line) <= 80 for line in lines)
    assert len({line.index("test accuracy") for line in lines}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("width", [72, 250])
def test_footnote_names_only_the_columns_that_fit(interrupted, width):
    console = Console(file=io.StringIO(), width=width)
    print_results_table(console, replace(interrupted[1], figures=[]))
    table, _, note = console.file.getvalue().partition("Measured on the averaged model: ")
    assert ("val accuracy" in note) == ("val accuracy" in table) == (width > 80)


@pytest.mark.slow
def test_metric_has_a_title_in_the_terminal_and_its_key_in_python(interrupted):
    lines, results = interrupted
    assert "Measured on the averaged model: test accuracy, 95% pruned; test accuracy." in lines
    assert "test_accuracy_pruned_0.95" in repr(results)


def test_warnings_have_short_class_names_except_in_code():
    console = Console(file=io.StringIO(), width=200)
    print_warnings(console, ["gossipsim.optim.FrankWolfe needs gossipsim.tasks.TableTask(path)"])
    assert read_lines(console) == ["warning: FrankWolfe needs gossipsim.tasks.TableTask(path) [general]"]


@pytest.mark.slow
def test_note_on_monitoring_is_printed_once_per_command(place, monkeypatch):
    monkeypatch.setattr("gossipsim.trainers.real_traffic.RealTraffic.advise", lambda *_: "monitoring has caused much")
    outcome = place.run(config(trainer={"steps": 2, "engine": "loop"}, seeds=[0, 1]))
    assert outcome.out.count("monitoring has caused much") == 1


def test_errors_wrap_between_words_on_a_terminal(monkeypatch, capsys):
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": "24"}.items():
        monkeypatch.setenv(name, value)
    report_errors("c.json:3: network.nodes: expected [a number]")
    assert capsys.readouterr().err == "c.json:3: network.nodes:\nexpected [a number]\n"
