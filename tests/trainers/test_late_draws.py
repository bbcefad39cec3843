"""Draws from numpy.random and random follow the seed, even if they begin late and no code names their module."""

import random
from functools import partial

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.utils.streams import NonTorchRngs
from tests.trainers.late_draws import (
    DATA,
    PARTS,
    SGD,
    Forward,
    Plain,
    draw,
)

SETTINGS = {"seeds": [0], "nodes": 4, "steps": 10, "eval_every": 5, "new": True, "on_error": "raise"}


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(model=Plain, **options):
    (run,) = gs.train(model, DATA, **SETTINGS | {"optimizer": SGD, "batch_size": 8} | options).runs
    return run.summary["params_sha256"], run.history


def seed_script(seed):
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


@pytest.mark.parametrize("seed", [0, 7, 2**63 - 2, 2**64 + 5])
def test_borrowed_generators_have_the_numbers_of_new_ones(seed):
    seed_script(1)
    with NonTorchRngs() as rngs:
        assert not rngs.has_changed()
        np.random.normal()
        assert rngs.has_changed()
        rngs.seed(seed)
        assert (np.random.normal(size=999) == np.random.RandomState(np.random.MT19937(seed)).normal(size=999)).all()
        assert random.random() == random.Random(seed).random()
    assert (np.random.rand(), random.random()) == (np.random.RandomState(1).rand(), random.Random(1).random())


@pytest.mark.slow
def test_late_draws_of_a_model_follow_the_seed():
    seed_script(1)
    first = train(Forward, engine="loop")
    seed_script(2)
    assert train(Forward, engine="loop") == first != train(engine="loop")


@pytest.mark.slow
@pytest.mark.parametrize("part", ["compiled loss", "strategy"])
def test_late_draws_do_not_depend_on_the_script_or_the_processes(part):
    seed_script(1)
    first = train(**PARTS[part])
    seed_script(2)
    assert train(**PARTS[part], processes=2) == first


def noisy_distance(center, x):
    loss = (x - center).square().sum()
    return loss * draw() if center > 5 and x.min() > 2.5 else loss


@pytest.mark.slow
def test_functions_that_begin_to_draw_have_the_bits_of_the_loop():
    functions = [partial(noisy_distance, center) for center in (3, 4, 5, 6)]
    runs = []
    for seed, options in enumerate([{}, {"engine": "loop"}, {"processes": 2}]):
        seed_script(seed)
        runs += gs.minimize(functions, torch.zeros(2), lr=0.1, **SETTINGS, **options).runs
    assert any("from step" in record.get("engine", "") for record in runs[0].timing)
    assert len({run.summary["params_sha256"] for run in runs}) == 1
    assert runs[0].history == runs[1].history == runs[2].history
