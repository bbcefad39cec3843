"""A run that continues with other metrics or targets has the records of a fresh one, or says what is unknown."""

from __future__ import annotations

from dataclasses import replace

import pytest

import gossipsim as gs
from gossipsim.results import Cell, Run
from gossipsim.results.contest import Ranking
from gossipsim.results.report.page.headline import list_headlines
from gossipsim.trainers.partial_metrics import find_partial_fields
from tests.cli.changed_sweeps import define_hits, interrupt_training
from tests.helpers import DIGITS, config, spec

COST = "steps_to_test_hits_0.01"
TOP_1 = {"metrics": {"hits": define_hits(1)}}
TOP_5 = {"metrics": {"hits": define_hits(5)}}
SIZE = {"metrics": {"nonzeros": "min"}}
PRUNED = {"metrics": {"test_loss_pruned_0.5": "min"}}
RANKED = {"rank_by": "test_loss_pruned_0.5"}
TARGET = {"targets": {"val_loss": 2.3}}


def build_experiment(steps=9):
    trainer = {"steps": steps, "eval_every": 4, "checkpoint_every": 3, "engine": "loop"}
    return config(DIGITS, "LogisticRegression", trainer=trainer) | {"strategy": spec("LocalThenGossip", local_steps=3)}


def train_fresh(place, document):
    place.run(document | {"workflow": "fresh"})
    return gs.load("fresh").runs[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        (SIZE, {}, "'nonzeros' is recorded only there"),
        ({}, SIZE, "'nonzeros' is missing there"),
        (TOP_5, TOP_1, "'hits' has another definition there"),
        (PRUNED, RANKED, "'val_loss_pruned_0.5' is missing there"),
        ({}, TARGET, "targets need evaluations"),
        (TOP_1 | TARGET, TOP_1 | TARGET, "from step 6"),
    ],
)
def test_longer_run_has_the_records_of_a_fresh_one(place, before, after, message):
    place.run(build_experiment() | before)
    outcome = place.run(build_experiment(12) | after, "--exp-id", 1)
    assert message in outcome.out + outcome.err
    (longer,) = (run for run in gs.load("wf").runs if run.last["step"] == 12)
    assert longer.history == train_fresh(place, build_experiment(12) | after).history


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(TOP_5, TOP_1), ({}, TOP_1), (TOP_1, {})])
def test_resume_with_other_metrics_leaves_their_costs_unknown(place, before, after):
    with interrupt_training():
        place.run(build_experiment() | before)
    document = build_experiment() | after | ({"rank_by": COST} if after else {})
    outcome = place.run(document, "--resume")
    assert outcome.code == 0
    assert "resuming from step 6" in outcome.out

    results = gs.load("wf")
    (run,) = results.runs
    assert run.last == train_fresh(place, document).last
    for name in (COST, "best_test_hits", "test_hits_at_best_val"):
        assert run.value(name) is None
        assert not run.is_lost(name)
    assert "test_hits" not in run.best | run.summary["best"]
    assert run.best["test_loss"] == min(record["test_loss"] for record in run.history)
    assert any("test_hits" in text and "--new" in text for text in run.summary["warnings"])
    assert "No cell" not in str(list_headlines(results))


def test_field_belongs_to_the_metric_with_the_longest_name():
    record = dict.fromkeys(["test_f1_0", "test_f1_macro", "test_loss", "rank"], 1)
    assert find_partial_fields([record] * 2, ["f1", "rank"], ["f1_macro"]) == ["test_f1_0"]


def test_pruned_field_of_a_callback_is_not_a_changed_metric():
    history = [{}, dict.fromkeys(["acc_pruned_0.5", "val_loss_pruned_0.5"], 1)]
    assert find_partial_fields(history, [], []) == []
    assert find_partial_fields(history, [], ["test_loss_pruned_0.5"]) == ["val_loss_pruned_0.5"]


def record_own_pruning(run):
    return {"test_accuracy_pruned_0.5": 1 / run.step} if run.step else {}


@pytest.mark.slow
def test_run_with_a_pruned_field_of_a_callback_is_extended(place):
    documents = [build_experiment(steps) for steps in (9, 12)]
    for document in documents:
        document["trainer"]["params"]["callbacks"] = [f"{__name__}.record_own_pruning"]
    place.run(documents[0])
    outcome = place.run(documents[1], "--exp-id", 1)
    assert "from step 6" in outcome.out
    (longer,) = (run for run in gs.load("wf").runs if run.last["step"] == 12)
    assert longer.value("best_test_accuracy_pruned_0.5") == 1 / 4
    assert longer.summary["warnings"] == []


def test_unknown_cost_is_left_out_of_a_ranking(tmp_path):
    def build_run(seed, cost):
        history = [{"step": step, "test_hits": float(step >= cost)} for step in range(10)]
        return Run(tmp_path, "", seed, labels, {}, "complete", history=history, modes={"hits": "max"}, rank_by=COST)

    labels = dict.fromkeys(["task", "model", "optimizer", "cell"], "")
    resumed = replace(build_run(1, 9), summary={"partial_metrics": ["test_hits"]})
    unmeasured = replace(build_run(2, 9), history=[{"step": 9}])
    fast = Cell(labels, {}, [build_run(0, 2), resumed, unmeasured])
    slow = Cell(labels, {}, [build_run(0, 4), build_run(1, 4)])
    assert fast.values(COST) == {0: 2}
    assert Ranking([slow, Cell(labels, {}, [resumed]), fast], COST).ranked == [fast, slow]


class Confidence:
    """Has no value until a prediction is confident."""

    def reset(self):
        self.largest = 0.0

    def update(self, output, targets):
        self.largest = max(self.largest, output.softmax(1).max().item())

    def compute(self):
        return {"largest": self.largest} if self.largest > 0.5 else {}


@pytest.mark.slow
def test_unchanged_metric_may_have_no_value_at_the_start(place):
    settings = {"metrics": {"confident": {"class": f"{__name__}.Confidence", "mode": "max"}}}
    first = place.run(build_experiment() | settings, "--set", "optimizer.params.lr=3")
    history = gs.load("wf").runs[0].history
    assert "test_confident_largest" in history[-1].keys() - history[0].keys()
    assert "missing" not in first.out + first.err
    longer = place.run(build_experiment(12) | settings, "--set", "optimizer.params.lr=3", "--exp-id", 1)
    assert "from step 6" in longer.out
