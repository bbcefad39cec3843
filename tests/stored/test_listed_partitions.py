"""Runs of 0.6.0 with listed clients are reused and resumed, unless masks or names now give other results."""

import io
import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

VERSION_0_6_0 = "ee5af8e"

SCRIPT = """
import json, os, sys, warnings
import networkx as nx, numpy as np, pandas as pd, torch
import gossipsim as gs

warnings.simplefilter("ignore")
x, y = torch.randn(12, 3, generator=torch.Generator().manual_seed(0)), torch.arange(12) % 2
shards = {"A": [3, 0, 1, 1], "B": [4, 5, 6], "C": [7, 8, 9, 0]}
W = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3


def label(names):
    return pd.DataFrame(W, names, names)


cases = {
    "listed": {},
    "exact": {"mixing": label(list("BAC"))},
    "same_order": {"mixing": label(list("abc"))},
    "masks": {"partition": {name: [i in shard for i in range(12)] for name, shard in shards.items()}},
    "matrix": {"mixing": label(list("bac"))},
    "numbers": {"mixing": label([2, 1, 3]), "partition": dict(enumerate(shards.values(), 1))},
    "graph": {"topology": nx.path_graph(list("bac"))},
    "resumed": {"overrides": {"trainer.params.checkpoint_every": 2}},
}


def train(name, **options):
    options = {"partition": shards, "steps": 6, "batch_size": 2, "processes": 1} | cases[name] | options
    return gs.train(gs.models.LogisticRegression, (x, y), name=name, **options)


found = {}
for name in cases:
    if name == "resumed" and sys.argv[1] == "old":
        os.environ["GOSSIPSIM_FAULTS"] = "raise:node=0,step=5"
        try:
            train(name, on_error="raise")
        except Exception as error:
            found[name] = str(error)
            continue
    results = train(name)
    found[name] = [results.directory.name, results.runs[0].status]
if sys.argv[1] == "new":
    found["bits"] = results.runs[0].parameters().tolist() == train("resumed", new=True).runs[0].parameters().tolist()
print(json.dumps(found))
"""


@pytest.mark.slow
@pytest.mark.reuse_checks
def test_only_runs_with_other_results_are_trained_again(tmp_path):
    root = Path(__file__).parents[2]
    archive = subprocess.check_output(["git", "archive", "--format=zip", VERSION_0_6_0, "gossipsim"], cwd=root)
    zipfile.ZipFile(io.BytesIO(archive)).extractall(tmp_path / "old")
    (tmp_path / "work").mkdir()
    (tmp_path / "work" / "study.py").write_text(SCRIPT)

    def run(version, package):
        environment = os.environ | {"PYTHONPATH": str(package)}
        options = {"cwd": tmp_path / "work", "env": environment, "stderr": subprocess.STDOUT, "text": True}
        finished = subprocess.run([sys.executable, "study.py", version], stdout=subprocess.PIPE, check=False, **options)
        output = finished.stdout
        assert finished.returncode == 0, output
        return json.loads(output.splitlines()[-1]), " ".join(output.split())

    old, _ = run("old", tmp_path / "old")
    assert "fault" in old["resumed"]
    new, output = run("new", root)
    assert new.pop("bits")
    assert {status for _, status in new.values()} == {"complete"}
    retrained = {name for name, (directory, _) in new.items() if directory != "exp_0001"}
    assert retrained == {"masks", "matrix", "numbers", "graph"}, output
    assert output.count("follow the clients' names") == 3, output
    assert "resuming from step" in output, output
