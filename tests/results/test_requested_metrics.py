"""The metrics that `rank_by` and `metrics` name are recorded, shown and followed."""

import json
import re

import pytest
import torch
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.results.lead import choose_lead
from gossipsim.results.metrics import mode_of
from gossipsim.results.selection import warn_about_other_metric
from tests.helpers import DIGITS, config, spec
from tests.results.in_memory import make_candidate, make_results, make_run

TEST = "test_accuracy_pruned_0.9"
VAL = "val_accuracy_pruned_0.9"
MODEL = "gossipsim.models.LogisticRegression"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_record(accuracy, pruned=None):
    record = {"val_loss": 1.0, "val_accuracy": accuracy, TEST: 0.5}
    if pruned is not None:
        record[VAL] = pruned
    return record


@pytest.mark.slow
def test_tuning_and_export_follow_a_pruned_metric():
    optimizer = spec("torch.optim.SGD") | {"tune": {"lr": [0.01, 0.5]}}
    results = gs.run(config(DIGITS, MODEL, optimizer, rank_by=TEST, selection={"seeds": [7]}, seeds=[0, 1]))
    assert results.selections[0].metric == VAL
    best = max(results.winners.runs, key=lambda run: run.last[VAL])
    output = CliRunner().invoke(app, ["export", str(results.directory), "model"]).output
    assert f"run: {best.directory}\nchosen by {VAL}\n" in output


def test_size_of_the_model_is_recorded_and_minimized():
    (run,) = gs.run(config(rank_by="nonzeros")).runs
    assert run.last["nonzeros"] == sum(weight.count_nonzero() for weight in run.model().parameters())
    assert run.mode("nonzeros") == "min"
    assert gs.run(config(rank_by="nonzeros", metrics={"nonzeros": "max"})).runs[0].mode("nonzeros") == "max"


@pytest.mark.slow
def test_stored_runs_without_the_counterpart_are_reused_with_a_warning():
    study = config(DIGITS, MODEL, spec("torch.optim.SGD") | {"tune": {"lr": [0.01, 0.5]}})
    stored = gs.run(study | {"metrics": {TEST: "max"}})
    expected = f"selected by local_val_accuracy_mean instead of rank_by, which needs {VAL}"
    with pytest.warns(gs.ExperimentWarning, match=expected):
        again = gs.run(study | {"rank_by": TEST}, resume=True)
    assert again.runs[0].timing == stored.runs[0].timing


def test_candidate_does_not_lose_for_lack_of_the_counterpart():
    results = make_results(make_candidate(1, make_record(0.9)), make_candidate(2, make_record(0.2, 0.1)), rank_by=TEST)
    assert results.selections[0].chosen.params == {"lr": 1}
    assert len(warn_about_other_metric(results.selections, TEST)) == 1
    assert not warn_about_other_metric(results.selections, "test_accuracy")


def test_best_follows_the_counterpart_once_each_cell_has_it():
    runs = [make_run(make_record(0.9), optimizer="dense"), make_run(make_record(0.8), optimizer="sparse")]
    runs.append(make_run(make_record(0.8, 0.7), optimizer="sparse", seed=1))
    with pytest.warns(gs.ExperimentWarning, match="chosen by val_accuracy instead of rank_by"):
        assert make_results(*runs, rank_by=TEST).best().labels["optimizer"] == "dense"
    runs.append(make_run(make_record(0.9, 0.3), optimizer="dense", seed=1))
    assert make_results(*runs, rank_by=TEST).best().key == runs[2].key


def test_requested_metric_is_in_the_narrowest_table():
    results = gs.run(config(DIGITS, MODEL, metrics={"nonzeros": "min", "loss_pruned_0.5": "min"}))
    assert {"nonzeros", "test_loss_pruned_0.5"} <= set(choose_lead(results.cells).essential)
    assert "nonzeros" in repr(results)


def test_only_the_negated_scorers_of_scikit_learn_are_maximized():
    from sklearn.metrics import get_scorer_names

    assert {mode_of(f"val_{name}") for name in get_scorer_names() if name.startswith("neg_")} == {"max"}
    assert mode_of("val_neg_log_likelihood") == mode_of("neg_loss") == "min"


@pytest.mark.parametrize(("modes", "lr"), [({}, 0.1), ({"neg_mean_absolute_error": "max"}, 0.2)])
def test_negated_error_tunes_instead_of_the_loss_only_if_it_is_declared(modes, lr):
    first = make_candidate(0.1, {"val_loss": 1.0, "val_neg_mean_absolute_error": -2.0}, modes=modes)
    second = make_candidate(0.2, {"val_loss": 2.0, "val_neg_mean_absolute_error": -1.0}, modes=modes)
    (winner,) = make_results(first, second).winners.runs
    assert winner.tuned["params"] == {"lr": lr}


@pytest.mark.slow
@pytest.mark.parametrize("has_task", [False, True])
def test_advice_on_a_direction_works_in_train(has_task):
    model = torch.nn.Linear(3, 3)
    options = {"train": (torch.rand(16, 3), torch.rand(16, 3)), "val": 0.25}
    if has_task:
        model = MODEL
        options = {"train": DIGITS}
    metrics = {"margin": lambda output, _: output.max(), "floor": lambda output, _: output.min()}
    options |= {"metrics": metrics, "rank_by": "val_margin", "nodes": 1, "steps": 2, "lr": gs.sweep(0.01, 0.1)}
    with pytest.raises(gs.ConfigError, match="unknown whether") as caught:
        gs.train(model, **options)
    advice = json.loads(re.search(r"overrides=(\{.*?\})", str(caught.value))[1])
    results = gs.train(model, overrides=advice, **options)
    assert results.best().last["val_margin"] == max(run.last["val_margin"] for run in results.runs)
    assert "_floor" in repr(results)


def test_counterpart_is_not_requested_without_a_validation_set():
    data = torch.utils.data.TensorDataset(torch.eye(4), torch.arange(4))
    results = gs.train(torch.nn.Linear(4, 4), data, test=data, lr=0.1, nodes=1, steps=1, batch_size=2, rank_by=TEST)
    assert TEST in results.runs[0].last
    assert VAL not in str(results.runs[0].summary.get("warnings"))
