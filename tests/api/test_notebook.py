"""The example notebook runs in a kernel, and one script has the same results in a kernel, alone and under torchrun."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from tests import warm

ROOT = Path(__file__).parents[2]

DEFINITIONS = """
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

torch.manual_seed(0)
images, labels = load_digits(return_X_y=True)
images, labels = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)
train_set, test_set = TensorDataset(images[:800], labels[:800]), TensorDataset(images[800:900], labels[800:900])


class MyNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 16), nn.ReLU(), nn.Linear(16, 10))

    def forward(self, x):
        return self.layers(x)


class MyGossip:
    claims = {"sends": 1}

    def __init__(self, gamma=1.0):
        self.gamma = gamma

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        nodes.X[:] += self.gamma * (mix(nodes.X) - nodes.X)
"""

CALL = """
import gossipsim as gs, torch, networkx as nx

results = gs.train(
    MyNet(), train_set, test=test_set,
    optimizer=lambda params: torch.optim.SGD(params, lr=0.1, momentum=0.9),
    nodes=8, topology=nx.cycle_graph(8),
    strategy=gs.sweep(gs.strategies.GradientTracking(), MyGossip(gamma=0.5)),
    partition=gs.data.Dirichlet(0.1), epochs=2, seeds=range(2),
)
results                       # a table, in a terminal and in a notebook
results.plot("test_accuracy")
results.to_pandas()
"""

SAVE = """
import os

results.to_pandas().to_csv(f"records_{os.environ.get('RANK', 'alone')}.csv", index=False)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("notebook")


@pytest.fixture(scope="module")
def cells(folder: Path) -> dict[str, list[Any]]:
    """The cells of the example and of the script, after one kernel has run them in this order."""
    nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
    notebook = nbformat.read(ROOT / "examples" / "from_python.ipynb", 4)
    script = ["%reset -f\n%mkdir kernel\n%cd kernel", DEFINITIONS, CALL, SAVE]
    notebook.cells += map(nbformat.v4.new_code_cell, ["plt.plot([1, 2, 3]);", *script])
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(ROOT))
        patch.delenv("MPLBACKEND", raising=False)
        nbclient.NotebookClient(notebook, timeout=300, resources={"metadata": {"path": str(folder)}}).execute()
    return {"example": notebook.cells[: -len(script)], "script": notebook.cells[-len(script) :]}


def list_html(cells: list[Any]) -> list[str]:
    return [output.get("data", {}).get("text/html", "") for cell in cells for output in cell.get("outputs", [])]


@pytest.mark.slow
def test_the_notebook_runs_in_a_kernel(cells: dict[str, list[Any]]) -> None:
    assert any("GradientTracking" in html for html in list_html(cells["example"]))
    plotting = [cell for cell in cells["example"] if cell.cell_type == "code" and ".plot(" in cell.source]
    pictures = [sum("image/png" in output.get("data", {}) for output in cell.outputs) for cell in plotting]
    assert pictures == [1, 1, 1, 1]


@pytest.mark.slow
def test_notebook_script_and_torchrun_have_the_same_results(cells: dict[str, list[Any]], folder: Path) -> None:
    assert any(html.startswith('<progress value="1.000"') for html in list_html(cells["script"]))
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2"]
    for name, launcher in (("script", []), ("torchrun", torchrun)):
        (folder / name).mkdir()
        (folder / name / "train.py").write_text(DEFINITIONS + CALL + SAVE)
        command = [sys.executable, *launcher, "train.py"]
        environment = os.environ | {"MPLBACKEND": "agg", "PYTHONPATH": str(ROOT)}
        warm.run(command, cwd=folder / name, check=True, timeout=300, env=environment)
    records = [pd.read_csv(path) for path in sorted(folder.glob("*/records_*.csv"))]
    assert len(records) == 4
    assert len(records[0]) == 2 * 2 * 3, "strategies x seeds x evaluations"
    for others in records[1:]:
        pd.testing.assert_frame_equal(records[0], others, check_exact=True)
