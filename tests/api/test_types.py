"""mypy accepts the scripts of users, and rejects arguments of a wrong type."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.api.short_scripts import MINIMIZE, OWN_LOOP, TRAIN

ROOT = Path(__file__).parents[2]

SCRIPT = """
import functools
from pathlib import Path

import networkx as nx
import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import gossipsim as gs


class Net(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x


class MyGossip:
    def init(self, nodes: object, mix: object) -> None: ...
    def round(self, nodes: object, mix: object) -> None: ...


data = TensorDataset(torch.randn(8, 2), torch.arange(8))
model = Net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
strategies = gs.sweep(MyGossip(), "GradientTracking", choco=gs.strategies.CHOCO(gs.compression.TopK(0.1), 0.4))

results = gs.train(Net, data, test=0.2, strategy=strategies, epochs=gs.sweep(1, 2), seeds=range(3), jobs=2)
trained: nn.Module = results.model()
gs.train(model, DataLoader(data), optimizer=optimizer, schedule=torch.optim.lr_scheduler.StepLR(optimizer, 1))
gs.train(lambda: nn.Linear(2, 8), (np.zeros((8, 2)), np.arange(8)), loss=nn.CrossEntropyLoss(), batch_size=None)
gs.train(gs.models.CNN, gs.tasks.MNISTSupervisedTask(), optimizer=functools.partial(torch.optim.Adam, lr=1), lr=1)
gs.train(Net, gs.per_node([data, data]), topology=nx.path_graph(2), mixing=np.eye(2), strategy=MyGossip)
gs.train(Net, Path("table.csv"), target="y", partition=[[0, 1], [2]], device=torch.device("cpu"), on_error="raise")
gs.train(Net, data, partition=gs.data.Dirichlet(0.1), topology=gs.network.OnePeerExponential, mixing=gs.network.Uniform)
gs.train(Net, data, compression=gs.compression.TopK(0.1), links=gs.network.Links(drop=0.1), until={"val_loss": 1})
gs.train(Net, data, callbacks=[lambda run: {"step": run.step}], augment=[gs.data.RandomFlip()], engine="loop")

gs.minimize([lambda x: x.sum()] * 2, torch.zeros(3), constraint=gs.optim.constraints.L1(1.0), step_size="1/(t+1)")
gs.minimize(np.sum, np.zeros(3), grad=np.ones_like, nodes=4, regularizer=gs.optim.regularizers.L1(0.1), optimum=0.0)
gs.minimize(torch.sum, [0.0], strategy=gs.strategies.NIDS(), lr=gs.sweep(0.1, 1), metrics=["nonzeros"], jobs="auto")

gossip = gs.Decentralized(model, optimizer, "GradientTracking", nx.cycle_graph, compression=gs.compression.Sign())
with gossip.mean_model():
    print(gossip.rank + 1, gs.load(gs.run("quickstart", jobs=2).directory).runs[0].status)

gs.train(Net, data, epochs="ten")  # rejected
gs.train(Net, data, strategy=3)  # rejected
gs.train(Net, data, strategy=gs.compression.Sign())  # rejected
gs.train(Net, data, job=2)  # rejected
gs.train(Net, data, on_error="ignore")  # rejected
gs.minimize(torch.sum, [0.0], steps="ten")  # rejected
gs.minimize(torch.sum, [0.0], strategy=3)  # rejected
gs.Decentralized(model, optimizer, strategy=3)  # rejected
gs.strategies.GradientTraking()  # rejected
"""


UNANNOTATED = '\n# mypy: allow-untyped-defs, allow-untyped-calls, disable-error-code="import-untyped"\n'
"""The README has no annotations, and it may import packages without stubs."""


@pytest.mark.slow
def test_mypy_rejects_only_the_wrong_calls(tmp_path):
    """With the options of the project, which reuse the cache of `mypy gossipsim`. Other options take two minutes."""
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    for name, text in {"readme": TRAIN, "own_loop": OWN_LOOP, "minimize": MINIMIZE}.items():
        (tmp_path / f"{name}.py").write_text(text + UNANNOTATED)
    command = [sys.executable, "-m", "mypy", *sorted(tmp_path.glob("*.py"))]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False).stdout
    expected = {f"script.py:{number}" for number, line in enumerate(SCRIPT.split("\n"), 1) if "# rejected" in line}
    assert set(re.findall(r"([^/\s]+:\d+): error", output)) == expected, output
