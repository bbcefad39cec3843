"""Views of records read no large weights and each cell only a few times. Weights are verified when they are used."""

import hashlib
import os
import shutil
from unittest.mock import Mock

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.experiments.execution.stored_work import Work
from gossipsim.experiments.execution.work_copies import copy_work
from gossipsim.results import ChangedResult, cells, files, manifest, run_record
from gossipsim.results.manifest import find_changed_files, write_manifest
from gossipsim.results.report.curves import thin_indices
from gossipsim.results.report.tables import build_cell_table
from tests.results.fake_experiment import experiment

pytestmark = pytest.mark.filterwarnings("error::gossipsim.results.ChangedResult")


@pytest.fixture
def count_hashes(monkeypatch):
    """A function that returns how often weights have been hashed."""
    digest = Mock(wraps=hashlib.file_digest)
    monkeypatch.setattr(hashlib, "file_digest", digest)
    return lambda: sum(str(call.args[0].name).endswith(".npz") for call in digest.call_args_list)


@pytest.fixture
def study(tmp_path):
    """Its first run has 2 MB of weights, which this process has not hashed."""
    folder = experiment(tmp_path / "written", models=["MLP"], optimizers=["SGD"], seeds=[0])
    run = gs.load(folder).runs[0]
    np.savez(run.directory / manifest.WEIGHTS, params=np.zeros((4, 1 << 16)))
    write_manifest(run.directory, run.key, run.status, durable=False)
    return shutil.copytree(folder, tmp_path / "exp_0001")


def change_weights(run):
    """Writes other valid weights, and keeps the inode, the size and the mtime."""
    path = run.directory / manifest.WEIGHTS
    before = path.stat()
    with np.load(path) as stored:
        arrays = dict(stored)
    np.savez(path, **arrays | {"params": arrays["params"] + 1})
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert path.stat().st_size == before.st_size


def test_large_weights_are_hashed_once_and_only_when_used(study, count_hashes, monkeypatch):
    monkeypatch.chdir(study.parent)
    run = gs.load(study).runs[0]
    assert count_hashes() == 0
    run.parameters()
    assert count_hashes() == 1
    gs.load(study.name).runs[0].parameters()
    copy = files.run_directory(study.with_name("exp_0002"), run.labels, run.seed)
    copy_work(Work.read(Mock(key=run.key), run.directory), copy, {})
    assert find_changed_files(copy, run.key, run.status) == []
    assert count_hashes() == 1


def test_weights_that_change_after_their_first_use_are_noticed(study):
    run = gs.load(study).runs[0]
    run.parameters()
    change_weights(run)
    with pytest.warns(ChangedResult, match="different SHA-256") as caught:
        run.parameters()
    assert caught[0].filename == __file__
    assert find_changed_files(run.directory, run.key, run.status)


def test_view_notices_the_size_of_large_weights(study, count_hashes):
    os.truncate(gs.load(study).runs[0].directory / manifest.WEIGHTS, 2_000_000)
    with pytest.warns(ChangedResult, match="has 2,000,000 bytes"):
        gs.load(study)
    assert count_hashes() == 0


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")
def test_changed_large_weights_warn_and_only_their_run_is_repeated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(manifest, "LARGE_BYTES", 0)
    model = torch.nn.Linear(4, 4)

    def train():
        data = torch.eye(4), torch.arange(4)
        return gs.train(model, data, nodes=2, steps=3, seeds=[0, 1], engine="loop", resume=True)

    first, second = train().runs
    expected = first.parameters()
    change_weights(first)
    with pytest.warns(ChangedResult):
        first.model()
    with pytest.warns(ChangedResult):
        first.export("exported")
    repeated, kept = train().runs
    np.testing.assert_array_equal(repeated.parameters(), expected)
    assert kept.timing == second.timing


def test_further_tables_read_and_summarize_no_cell_again(tmp_path, monkeypatch):
    results = gs.load(experiment(tmp_path, models=["MLP"]))
    read = Mock(wraps=run_record.read_json)
    summarize = Mock(wraps=cells.summarize)
    monkeypatch.setattr(run_record, "read_json", read)
    monkeypatch.setattr(cells, "summarize", summarize)
    build_cell_table(results.cells)
    summarize.reset_mock()
    build_cell_table(results.cells)
    assert 0 < read.call_count <= 3 * len(results.cells)
    summarize.assert_not_called()


@pytest.mark.parametrize("length", [1000, 1001, 1100, 10**4, 10**6])
def test_thinned_curve_is_dense_on_linear_and_logarithmic_axes(length):
    indices = np.array(thin_indices(length, 1000))
    assert len(indices) <= 1001
    assert [*indices[:11], indices[-1]] == [*range(11), length - 1]
    assert np.diff(indices).max() <= length / 400
    assert (indices[11:] / indices[10:-1]).max() < 1.2
