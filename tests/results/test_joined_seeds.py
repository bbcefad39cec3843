"""Seeds of one study from several machines or jobs: which of them join, and how the others are marked."""

import json
import warnings
from dataclasses import replace

import pytest
import torch

import gossipsim as gs
from gossipsim.results.existing import join_cells
from gossipsim.results.manifest import INPUTS
from tests.results.in_memory import make_cell, make_run
from tests.results.jobs import list_seeds, train


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, pytest.param({"shuffle": False}, marks=pytest.mark.slow)])
def test_seeds_with_equal_samples_and_code_join(options):
    jobs = [train(seed, **options) for seed in (0, 1)]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        results = gs.load(*jobs)
    assert (list_seeds(results), results.swept) == ([[0, 1]], [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [({}, {"shift": 1.0}), ({}, {"weight": 1}), ({}, {"scale": 2.0}), ({"shuffle": False}, {"shuffle": True})],
)
def test_other_seeds_are_marked_until_they_are_declared_equal(first, second):
    jobs = train(0, **first), train(1, **second)
    with pytest.warns(gs.ExperimentWarning, match="assume_equal"):
        results = gs.load(*jobs)
    assert list_seeds(results) == [[0], [1]]
    assert all("#2" in text for text in (repr(results), results.to_markdown()))
    assert "#2" in results.cells[1].runs[0].labeled_values[results.swept[0]]
    assert list_seeds(gs.load(*jobs, assume_equal=True)) == [[0, 1]]


@pytest.mark.slow
def test_equal_data_is_no_setting_of_two_methods():
    results = gs.load(train(0), train(1, topology="star"))
    assert results.swept == ["network.topology"]
    assert list(results.compare("train_loss", {"topology": "ring"}).differs) == ["seeds: 1 vs 0"]


@pytest.mark.slow
def test_files_join_by_name_and_contents(tmp_path):
    model = torch.nn.Linear(1, 1)
    jobs = []
    for seed, last in enumerate([1, 1, 2]):
        path = tmp_path / f"machine{seed}" / "table.csv"
        path.parent.mkdir()
        path.write_text("x,y\n" + "0.5,0.25\n1.5,0.75\n" * 4 + f"{last},0.1\n")
        options = {"nodes": 2, "steps": 2, "engine": "loop", "processes": 1}
        jobs.append(gs.train(model, path, target="y", seeds=[seed], **options).directory)
    assert list_seeds(gs.load(*jobs)) == [[0, 1], [2]]


@pytest.mark.parametrize(("digests", "cells"), [("aa", 1), ("ab", 2)])
def test_seeds_of_an_earlier_release_join_only_if_they_have_read_equal_files(digests, cells, tmp_path):
    jobs = []
    for seed, digest in enumerate(digests):
        run = replace(make_run({"loss": 1.0}, seed=seed), directory=tmp_path / str(seed))
        run.directory.mkdir()
        (run.directory / INPUTS).write_text(json.dumps({"ranks": [{"values": {}, "reads": {"data.csv": digest}}]}))
        jobs.append(("job", make_cell(run)))
    runs, _ = join_cells(jobs, [])
    assert len({run.labels["cell"] for run in runs}) == cells
