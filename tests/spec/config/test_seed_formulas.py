"""A part with a parameter `seed` takes the seed of its run, or the header says that all seeds share it."""

from functools import partial

import numpy as np
import pytest
import torch

import gossipsim as gs
from tests.helpers import spec


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(task=None, model="Vector", **options):
    settings = {"nodes": 4, "steps": 2, "lr": 0.01, "batch_size": None, "engine": "loop", "on_error": "raise"}
    return gs.train(model, task or spec("QuadraticTask", dim=3), **settings | options)


PARTS = {
    "task": lambda seed: partial(gs.tasks.QuadraticTask, dim=3, seed=seed),
    "links": lambda seed: spec("Links", compute=spec("Stragglers", fraction=0.5, seed=seed)),
}


@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS)
def test_formula_equals_the_number_and_the_seeds_stay_one_cell(part):
    train(**{part: PARTS[part]("=seed")}, seeds=[0])
    results = train(**{part: PARTS[part]("=seed")}, seeds=[0, 3], resume=True)
    (cell,) = gs.load(results.directory).cells
    (fixed,) = train(**{part: PARTS[part](3)}, seeds=[3], name="fixed").runs
    np.testing.assert_array_equal(cell.runs[1].parameters(), fixed.parameters())
    assert cell.runs[1].history == fixed.history
    assert torch.equal(cell.runs[1].model().x, fixed.model().x)


@pytest.mark.slow
def test_winner_of_tuning_gets_the_problems_of_the_final_seeds():
    results = train(PARTS["task"]("=seed"), lr=gs.tune(0.001, 0.01), selection={"seeds": [9]}, seeds=[1])
    (fixed,) = train(PARTS["task"](1), seeds=[1], name="fixed").runs
    np.testing.assert_array_equal(results.winners.runs[0].parameters(), fixed.parameters())


@pytest.mark.slow
def test_header_names_the_shared_parts(capsys):
    train(topology="RandomMatching", seeds=[0, 1])
    assert "all seeds share one random graph (RandomMatching), task (QuadraticTask);" in capsys.readouterr().out
    train(PARTS["task"]("=seed"), seeds=[0, 1])
    assert "all seeds share" not in capsys.readouterr().out


def test_invalid_formula_is_refused():
    with pytest.raises(gs.ConfigError, match="'offset' is not known"):
        train(spec("QuadraticTask", seed="=seed+offset"))
