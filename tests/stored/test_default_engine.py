"""A run with the engine "auto" keeps its key, and also finds the stored run that names no engine."""

import json

import pytest

import gossipsim as gs
from gossipsim.compat import keys
from gossipsim.config import plan
from gossipsim.config.shipped import list_builtin_experiments
from tests.helpers import config

ENGINE = "trainer.params.engine"


def test_auto_finds_the_earlier_runs_of_frankwolfe_mnist_cnn(monkeypatch, tmp_path):
    file = list_builtin_experiments()["frankwolfe_mnist_cnn"]
    params = json.loads(file.read_text())["trainer"]["params"]
    assert params.pop("engine") == "fast"
    earlier = plan(file, overrides={"trainer.params": params})
    automatic = plan(file, overrides={ENGINE: "auto"})
    stored = {run.key: tmp_path for run in earlier.runs}
    monkeypatch.setattr(keys, "read_run_directories", lambda _: stored)
    assert [run.key for run in keys.use_recorded_keys(automatic, tmp_path).runs] == list(stored)
    assert not any(run.key in stored for run in keys.use_recorded_keys(plan(file), tmp_path).runs)

    stored.update({run.key: tmp_path for run in automatic.runs})
    assert keys.use_recorded_keys(automatic, tmp_path) is automatic
    more_seeds = plan(file, overrides={ENGINE: "auto", "seeds": [automatic.runs[0].seed, 99]})
    assert keys.use_recorded_keys(more_seeds, tmp_path) is more_seeds


@pytest.mark.slow
def test_auto_adds_seeds_to_the_cell_without_an_engine(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (first,) = gs.run(config()).runs
    (cell,) = gs.run(config(seeds=[0, 1]), overrides={ENGINE: "auto"}).cells
    assert [run.seed for run in cell.runs] == [0, 1]
    assert cell.runs[0].timing == first.timing
