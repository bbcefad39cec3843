"""Under torchrun, a rank holds the data of its own nodes, and data that must be equal is compared."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import gossipsim as gs
from gossipsim.tasks import TableTask, TextTask
from tests import warm

NODES = 3
HOSTED = [(0, 1), (2,)]

START = """\
import json, os
from pathlib import Path
from functools import partial
import numpy as np, pandas as pd, torch
from torch import nn
from torch.utils.data import DataLoader
import gossipsim as gs
from gossipsim.tasks import TableTask, TextTask

os.chdir(f"site{os.environ.get('RANK', '')}")

def train(name, model, data, **options):
    return gs.train(model, data, **{"name": name, "nodes": 3, "steps": 4, "batch_size": 4} | options)

def linear(input_shape, num_classes):
    return nn.Linear(input_shape[0], num_classes)

def tokens(num_classes):
    return nn.Sequential(nn.Embedding(num_classes, 4), nn.Linear(4, num_classes))

def frame(node):
    return pd.read_csv(f"t{node}.csv")

def arrays(node):
    table = frame(node)
    return torch.tensor(table[["a", "b"]].values).float(), torch.tensor(table.label.map(ord).values - 97)

def samples(node):
    return list(zip(arrays(node)[0], frame(node).label))
"""

TRAINS = """
def step(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])

def drawn(node):
    return torch.randn(len(frame(node)), 2) + np.random.rand(), arrays(node)[1]

def noisy(node):
    return torch.utils.data.Subset(Noisy(node), range(len(frame(node))))

class Noisy:
    def __init__(self, node):
        self.samples = samples(node)

    def __getitem__(self, index):
        return self.samples[index][0] + torch.randn(2), self.samples[index][1]

def loader(node):
    return DataLoader(torch.utils.data.TensorDataset(*arrays(node)), batch_size=3 + node, shuffle=True)

train("arrays", linear, gs.per_node(arrays), test=arrays("est"))
train("drawn", linear, gs.per_node(drawn))
train("samples", linear, gs.per_node(samples), test=samples("est"))
train("noisy", linear, gs.per_node(noisy))
train("frames", linear, gs.per_node(lambda node: frame(node).drop(columns="color")), target="label")
train("paths", linear, gs.per_node(lambda node: f"t{node}.csv"), test="test.csv")
train("loaders", linear, gs.per_node(loader), training_step=step)
train("table", linear, partial(TableTask, path="t{node}.csv", test="test.csv", standardize=True, missing="mean"))
train("text", tokens, partial(TextTask, path="t{node}.txt", test="test.txt", context=4, tokens="characters"))
train("tuned", linear, "t{node}.csv", lr=gs.tune(0.1, 0.2), selection={"seeds": [7], "metric": "train_loss"})
lazy = train("lazy", lambda: nn.LazyLinear(3), gs.per_node(arrays))
if os.environ.get("RANK") == "0":  # without the other rank
    assert lazy.runs[0].model().weight.shape == (3, 2)
torch.manual_seed(5 + int(os.environ.get("RANK", 0)))
seeded = train("seeded", linear, gs.per_node(arrays))
if os.environ.get("RANK") == "0":
    assert seeded.runs[0].seed == 5
"""

REFUSALS = """
rank = int(os.environ["RANK"])

class Site:
    input_shape, num_classes, val, test = (2,), 3, None, None
    loss_fn = staticmethod(nn.functional.cross_entropy)

    def __init__(self):
        self.train = torch.utils.data.TensorDataset(*arrays(2 * int(os.environ["RANK"])))

    def metrics_fn(self, output, target):
        return {}

def normalized():
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 3))

calls = {
    "task": lambda: train("a", linear, Site),
    "tensors": lambda: train("a", linear, arrays(2 * rank)),
    "test": lambda: train("a", linear, gs.per_node(arrays), test=arrays(2 * rank)),
    "missing": lambda: train("a", linear, "t{node}.csv", nodes=4),
    "share": lambda: train("a", linear, "t{node}.csv", test=0.2),
    "merge": lambda: train("a", normalized, gs.per_node(arrays), merge=True),
}
errors = {}
for name, call in calls.items():
    try:
        call()
    except gs.ConfigError as error:
        errors[name] = " ".join(error.errors)
Path("errors.json").write_text(json.dumps(errors))
"""

TRIMS = """
import gossipsim.experiments.builder.trimming
gossipsim.experiments.builder.trimming.MIN_TRIMMED_BYTES = 0

def note_size(run):
    Path("held").write_text(str(len(run.nodes.task.train)))

task = partial(TableTask, path="all.csv", test=0.2, l2=0.1)
train("trimmed", linear, task, seeds=[0, 1], partition=gs.data.Dirichlet(1.0))
train("noted", linear, task, callbacks=[note_size])
"""


def make_table(node: int, rows: int) -> pd.DataFrame:
    """Node 2 has other classes, another category, and another order of columns."""
    rng = np.random.default_rng(node)
    labels, colors = ("bc", ["red", "blue"]) if node == 2 else ("ab", ["red", "green"])
    columns = {"a": rng.normal(node, 2, rows), "b": rng.normal(size=rows), "color": rng.choice(colors, rows)}
    table = pd.DataFrame(columns | {"label": rng.choice(list(labels), rows)})
    return table[["b", "color", "a", "label"]] if node == 2 else table


def write_site(folder: Path, nodes: tuple[int, ...]) -> None:
    folder.mkdir()
    for node in nodes:
        make_table(node, 20 + 3 * node).to_csv(folder / f"t{node}.csv", index=False)
        (folder / f"t{node}.txt").write_text(f"the text of node {node} " * (3 + node))
    make_table(7, 12).to_csv(folder / "test.csv", index=False)
    make_table(8, 3000).to_csv(folder / "all.csv", index=False)
    (folder / "test.txt").write_text("a held-out text of no node")


def run_script(folder: Path, body: str, *, alone: bool = True) -> None:
    """Runs a script on two ranks with their own files, and in one process with all files."""
    (folder / "train.py").write_text(START + body)
    for rank, nodes in (*enumerate(HOSTED), ("", tuple(range(NODES)))):
        write_site(folder / f"site{rank}", nodes)
    torchrun = ["-m", "torch.distributed.run", "--nproc_per_node=2", "--rdzv-backend=c10d"]
    for launcher in [[*torchrun, "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"], []][: 1 + alone]:
        job = warm.Popen(
            [sys.executable, *launcher, "train.py"],
            cwd=folder,
            env=os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        output, _ = job.communicate(timeout=300)
        assert job.returncode == 0, output


def compare_records(folder: Path, count: int) -> None:
    runs = sorted(path.parent for path in (folder / "site").rglob("history.jsonl"))
    assert len(runs) == count
    for alone in runs:
        ranks = folder / "site0" / alone.relative_to(folder / "site")
        keys = [json.loads((run / "run.json").read_text())["key"] for run in (alone, ranks)]
        assert keys[0] == keys[1], alone
        evaluations = () if "noisy" in alone.parts else ("history.jsonl", "summary.json")
        for name in ("steps.jsonl", "parameters.npz", *evaluations):
            assert (ranks / name).read_bytes() == (alone / name).read_bytes(), (alone, name)


@pytest.mark.release
def test_ranks_with_their_own_files_write_the_records_of_one_process(tmp_path):
    run_script(tmp_path, TRAINS)
    compare_records(tmp_path, 14)


@pytest.mark.slow
def test_rank_0_names_data_that_differs_or_cannot_be_loaded(tmp_path):
    run_script(tmp_path, REFUSALS, alone=False)
    errors = json.loads((tmp_path / "site0" / "errors.json").read_text())
    for name in ("task", "tensors"):
        assert "differ in their training data: rank 0 has 20 samples" in errors[name]
        assert "rank 1 has 26 samples" in errors[name]
        assert "per_node(function)" in errors[name]
    assert "differ in their test data" in errors["test"]
    assert "on rank 1" in errors["missing"]
    assert "t3.csv" in errors["missing"]
    assert "set test to a file" in errors["share"]
    assert "BatchNorm" in errors["merge"]
    assert not list(tmp_path.rglob("run.json"))


@pytest.mark.slow
def test_a_rank_keeps_only_its_shards_of_partitioned_data(tmp_path):
    run_script(tmp_path, TRIMS)
    compare_records(tmp_path, 3)
    assert 800 <= int((tmp_path / "site1" / "held").read_text()) <= 800 + 258
    assert int((tmp_path / "site" / "held").read_text()) == 2400


def test_tables_per_node_have_the_features_of_the_pooled_table(tmp_path):
    tables = [make_table(node, 20 + node) for node in range(NODES)]
    tables[1].loc[3, "a"] = np.nan
    for node, table in enumerate(tables):
        table.to_csv(tmp_path / f"t{node}.csv", index=False)
    task = TableTask(str(tmp_path / "t{node}.csv"), standardize=True, missing="mean", nodes=NODES)
    pooled = pd.concat(tables)
    features = pd.get_dummies(pooled.drop(columns="label")).astype(float)
    features = features.fillna(features.mean())
    np.testing.assert_allclose(task.train.tensors[0], (features - features.mean()) / features.std(ddof=0), atol=1e-12)
    assert [task.classes[k] for k in task.train.tensors[1]] == pooled.label.tolist()
    assert [len(shard) for shard in task.shards] == [20, 21, 22]


def test_texts_per_node_share_one_alphabet(tmp_path):
    for node, text in enumerate(["ababa", "cdcdcdc"]):
        (tmp_path / f"t{node}.txt").write_text(text)
    task = TextTask(str(tmp_path / "t{node}.txt"), context=2, tokens="characters", nodes=2)
    assert [task.train.tensors[0][shard].tolist() for shard in task.shards] == [[[0, 1]] * 2, [[2, 3]] * 3]
    assert (task.num_classes, task.test) == (4, None)


@pytest.mark.slow
def test_the_key_of_a_run_covers_the_file_of_each_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for rows in (20, 21):
        make_table(0, 20).to_csv("t0.csv", index=False)
        make_table(1, rows).to_csv("t1.csv", index=False)
        results = gs.train("gossipsim.models.Vector", "t{node}.csv", nodes=2, steps=1, name="a", resume=True)
        assert results.runs[0].summary["shard_sizes"] == [20, rows]


@pytest.mark.slow
def test_later_stages_of_a_study_have_the_files_of_the_nodes_in_their_keys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for node in range(2):
        make_table(node, 20).to_csv(f"t{node}.csv", index=False)
    options = {"lr": gs.tune(0.1, 0.2), "selection": {"seeds": [7], "metric": "train_loss"}}
    results = gs.train("gossipsim.models.Vector", "t{node}.csv", nodes=2, steps=1, name="a", **options)
    files = [json.loads((run.directory / "run.json").read_text()).get("files", {}) for run in results.runs]
    assert list(map(sorted, files)) == [["t0.csv", "t1.csv"]] * 3
