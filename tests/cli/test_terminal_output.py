"""What a command shows on a terminal of 80 columns, and in which order."""

import io
import re

import pytest
from rich.console import Console

from gossipsim.execution.launch import launch
from gossipsim.execution.options import Options
from gossipsim.results import load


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


def test_table_comes_before_the_figures_and_without_a_warning(interrupted):
    lines, results = interrupted
    assert len([line for line in lines if re.search(r"_graph .* ± ", line)]) == len(results.cells) == 6
    assert not any("warning" in line for line in lines)
