"""A cell has one revision."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.results.files import read_json, write_json
from gossipsim.results.manifest import write_manifest
from gossipsim.results.run_record import PREVIOUS_REVISION as OLD
from gossipsim.results.run_record import REVISION as NEW
from gossipsim.tasks import DatasetTask
from tests.cli.jobs import finish, start
from tests.helpers import FULL_BATCHES, config
from tests.stored.own_study import X, Y, interrupt, steps_from, train
from tests.stored.records import read_files, run

pytestmark = pytest.mark.usefixtures("_in_folder")

TRAINER = FULL_BATCHES | {"engine": "loop"}
CAVEAT = "CHANGELOG.md says which stored runs are wrong"


@pytest.fixture
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def backdate(revision):
    for file in Path().glob("**/run.json"):
        write_json(file, read_json(file) | {"revision": revision})


def list_revisions(results):
    return [{run.seed: run.revision for run in cell.runs} for cell in results.cells]


def test_a_run_of_the_last_release_resumes_and_keeps_its_revision():
    interrupt(after=8 + 5, seeds=range(2))
    backdate(OLD)
    results, steps = train(seeds=range(2), resume=True)
    assert (steps, list_revisions(results)) == (steps_from(4), [{0: OLD, 1: OLD}])


@pytest.mark.parametrize("revision", [OLD - 1, NEW + 1])
def test_other_revisions_are_trained_again(revision, capsys):
    first, _ = train()
    backdate(revision)
    before = read_files(first.directory)
    results, steps = train(resume=True)
    assert (steps, list_revisions(results)) == (steps_from(0), [{0: NEW}])
    assert "version of gossipsim; its results are kept" in capsys.readouterr().out
    assert read_files(first.directory) == before


class LabelsInFile(DatasetTask):
    """The key of a run does not cover the file."""

    def __init__(self):
        super().__init__((X, torch.load("labels.pt")))


def train_on(labels, **options):
    torch.save(labels, "labels.pt")
    task = {"task": {"class": f"{__name__}.LabelsInFile"}, "models": ["LogisticRegression"], "optimizers": ["SGD"]}
    return run(config(trainer=TRAINER) | {"tasks": [task]}, **options)


@pytest.mark.parametrize("options", [{"resume": True}, {"exp_id": 1}])
def test_a_run_of_the_last_release_is_trained_again_if_its_samples_have_changed(options):
    (first,) = train_on(Y).runs
    backdate(OLD)
    assert list_revisions(train_on(Y, **options)) == [{0: OLD}]
    (second,) = train_on(1 - Y, **options).runs
    assert (second.key, second.revision) == (first.key, NEW)
    assert second.history != first.history


def test_a_cell_is_trained_again_if_one_seed_cannot_be_compared():
    damaged = train_on(Y, seeds=[0, 1]).runs[1]
    backdate(OLD)
    (damaged.directory / "inputs.json").unlink()
    write_manifest(damaged.directory, damaged.key, damaged.status)
    assert list_revisions(train_on(Y, seeds=[0, 1], exp_id=1)) == [{0: NEW, 1: NEW}]


def test_a_further_seed_trains_the_whole_cell_again():
    train()
    backdate(OLD)
    results, steps = train(seeds=range(2), resume=True)
    assert (steps, list_revisions(results)) == (2 * steps_from(0), [{0: NEW, 1: NEW}])


def test_a_further_cell_keeps_the_others_and_only_they_get_the_caveat():
    train()
    backdate(OLD)
    results, steps = train(lr=gs.sweep(0.1, 0.2), resume=True)
    assert (steps, list_revisions(results)) == (steps_from(0), [{0: OLD}, {0: NEW}])
    (caveat,) = [line for line in results.to_markdown().splitlines() if CAVEAT in line]
    assert "0.1" in caveat
    assert "0.2" not in caveat
    assert CAVEAT in " ".join(str(results).split())
    assert CAVEAT not in train(name="current")[0].to_markdown()


def test_a_longer_run_does_not_continue_an_earlier_revision():
    train(steps=4)
    backdate(OLD)
    assert train(resume=True)[1] == steps_from(0)


@pytest.mark.parametrize("options", [{"seeds": [2]}, {"seeds": [0, 1, 2]}])
def test_exp_id_trains_all_stored_seeds_of_a_growing_cell_again_and_keeps_their_files(options):
    first = run(config(trainer=TRAINER, seeds=[0, 1]))
    backdate(OLD)
    before = [(run.directory / "run.json").read_bytes() for run in first.runs]
    assert list_revisions(run(config(trainer=TRAINER), exp_id=1, **options)) == [{0: NEW, 1: NEW, 2: NEW}]
    assert [file.read_bytes() for file in sorted(Path("wf/exp_0001/set_aside").rglob("run.json"))] == before


def test_repeating_one_seed_in_place_repeats_its_cell():
    run(config(trainer=TRAINER, seeds=[0, 1]))
    backdate(OLD)
    assert list_revisions(run(config(trainer=TRAINER), exp_id=1, skip_existing=False)) == [{0: NEW, 1: NEW}]


@pytest.mark.slow
def test_all_ranks_of_a_job_train_the_stored_seeds():
    first = run(config(trainer=TRAINER, seeds=[0, 1]))
    backdate(OLD)
    Path("c.json").write_text(json.dumps(config(trainer=TRAINER, seeds=[2])))
    job = start("--standalone", "--local-addr=127.0.0.1", "--nproc_per_node=2", after=["--exp-id", "1", "--no-plots"])
    output = finish(job)
    assert job.returncode == 0, output
    results = gs.load("wf")
    assert list_revisions(results) == [{0: NEW, 1: NEW, 2: NEW}]
    assert [run.history for run in results.runs if run.seed < 2] == [run.history for run in first.runs]


@pytest.mark.parametrize("assume_equal", [False, True])
def test_a_join_never_averages_two_revisions(assume_equal):
    first = run(config(trainer=TRAINER, seeds=[0]))
    backdate(OLD)
    second = run(config(trainer=TRAINER, seeds=[1]))
    joined = gs.load(first.directory, second.directory, assume_equal=assume_equal)
    assert list_revisions(joined) == [{0: OLD}, {1: NEW}]


def test_exp_id_replaces_a_cell_whose_default_has_changed(monkeypatch):
    content = config(trainer=TRAINER, seeds=[0, 1], grid={"strategy": ["AllReduce", "LocalThenGossip"]})
    with monkeypatch.context() as earlier:
        earlier.setattr("gossipsim.experiments.builder.preflight.list_taken_defaults", lambda *_: [])
        assert "collective" not in run(content).runs[0].spec["strategy"]["params"]
    backdate(OLD)
    with pytest.warns(gs.ExperimentWarning, match="its files move to set_aside") as caught:
        results = run(content, exp_id=1, seeds=[2])
    assert list_revisions(results) == 2 * [{0: NEW, 1: NEW, 2: NEW}]
    assert "the default of collective has changed" in " ".join(str(warning.message) for warning in caught)
    assert len(list(Path("wf/exp_0001/set_aside").rglob("run.json"))) == 4


def tune(*rates, **sections):
    optimizer = {"class": "SGD", "tune": {"lr": list(rates)}}
    return config(optimizer=optimizer, trainer=TRAINER, strategy="AllReduce", **sections)


def run_with_earlier_defaults(content, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr("gossipsim.experiments.builder.preflight.list_taken_defaults", lambda *_: [])
        results = run(content)
    backdate(OLD)
    return results


@pytest.mark.parametrize("rates", [(0.005, 0.01), (0.002, 0.005)])
def test_exp_id_trains_each_candidate_with_an_earlier_default_again(monkeypatch, rates):
    run_with_earlier_defaults(tune(0.01, 0.04), monkeypatch)
    with pytest.warns(gs.ExperimentWarning, match="the default of collective has changed"):
        results = run(tune(*rates), exp_id=1)
    assert sorted(run.tuned_values["lr"] for run in results.runs) == sorted({*rates, 0.01, 0.04})
    assert {run.revision for run in results.runs} == {NEW}
    assert [run.tuned_values["lr"] for run in results.winners.runs] == [0.04]


def test_exp_id_finds_an_old_candidate_although_a_new_sweep_renames_its_cell(monkeypatch):
    run_with_earlier_defaults(tune(0.01, 0.04), monkeypatch)
    content = tune(0.005, 0.01)
    nodes = content["network"]["nodes"]
    results = run(content | {"grid": {"network.nodes": [nodes, 2]}}, exp_id=1)
    assert {run.revision for run in results.runs} == {NEW}
    assert {run.summary["nodes"]: run.tuned_values["lr"] for run in results.winners.runs} == {nodes: 0.04, 2: 0.01}


@pytest.mark.slow
def test_exp_id_keeps_the_seeds_of_a_winner_that_widening_has_found(monkeypatch):
    content = tune(0.01, 0.02, seeds=[0, 1], selection={"seeds": [100], "widen": 1})
    run_with_earlier_defaults(content, monkeypatch)
    winners = run(content, exp_id=1, seeds=[2]).winners.runs
    assert sorted((run.tuned_values["lr"], run.seed, run.revision) for run in winners) == [
        (0.04, k, NEW) for k in range(3)
    ]


def test_exp_id_keeps_the_configuration_of_the_seeds_that_it_trains_again(monkeypatch):
    content = config(trainer=TRAINER, seeds=[0, 1], strategy="AllReduce")
    run_with_earlier_defaults(content, monkeypatch)
    folder = run(content, exp_id=1, seeds=[2]).directory
    assert [read_json(folder / name)["seeds"] for name in ("config_1.json", "config.json")] == [[0, 1], [2]]
