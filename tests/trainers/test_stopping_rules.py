"""Early stopping and divergence, on records that are written by hand."""

import math
from types import SimpleNamespace

import pytest
import torch

from gossipsim.engines.blow_up import BlowUpGuard
from gossipsim.nodes.step_clock import StepClock
from gossipsim.trainers import Training, early_stopping
from gossipsim.trainers.consensus import NonFiniteNode
from gossipsim.trainers.divergence import DivergenceCheck, has_diverged
from gossipsim.trainers.early_stopping import MetricWatcher, TargetStopper


def show(callback, records, *, delay=0, is_personal=False, is_mean=True):
    """Shows one record per step to a callback, until it stops the run. Returns the run's length, at most 99."""
    nodes = SimpleNamespace(step=0, step_clock=StepClock(), engine=SimpleNamespace(schedulers=[]))
    reported = SimpleNamespace(
        gather_model=lambda: {"step": nodes.step}, has_personal_models=is_personal, is_model_mean_of_nodes=is_mean
    )
    run = Training(nodes, SimpleNamespace(reported=reported), 99, delay)
    for step, record in enumerate(records):
        if step <= run.total:
            nodes.step = step
            callback.on_evaluation(run, record)
    return run.total


@pytest.mark.parametrize(("metric", "sign"), [("val_loss", 1), ("val_accuracy", -1)])
@pytest.mark.parametrize("delay", [0, 1])
def test_patience_counts_ties_and_undefined_values_but_not_the_start(metric, sign, delay):
    watcher = MetricWatcher(metric, {}, 2, keeps_model=False, keeps_nodes=True)
    records = [{metric: sign * value} for value in (0, 5, 6, 4, 4)] + [{metric: None}]
    assert show(watcher, records, delay=delay) == 5 + delay
    assert watcher.state_dict() == {"best": {"step": 3, "value": sign * 4}, "model": {}, "stale": 2}


@pytest.mark.parametrize(("patience", "keeps_model"), [(5, False), (None, True), (None, False)])
def test_records_within_a_round_do_not_decide_the_result(patience, keeps_model):
    watcher = MetricWatcher("val_loss", {}, patience, keeps_model=keeps_model, keeps_nodes=False)
    show(watcher, [{"val_loss": 3}, {"val_loss": 2}, {"val_loss": 1, "within_round": True}])
    assert watcher.best["step"] == 1


@pytest.mark.parametrize("keeps_nodes", [False, True])
@pytest.mark.parametrize("models", [{}, {"is_personal": True}, {"is_mean": False}])
def test_best_nodes_are_kept_if_the_model_does_not_stand_for_them(monkeypatch, keeps_nodes, models):
    monkeypatch.setattr(early_stopping, "copy_node_models", lambda reported: [reported.gather_model()])
    watcher = MetricWatcher("val_loss", {}, None, keeps_model=True, keeps_nodes=keeps_nodes)
    show(watcher, [{"val_loss": value} for value in (3, 1, 2)], **models)
    assert watcher.model == {"step": 1}
    assert watcher.node_models == ([{"step": 1}] if keeps_nodes and models else [])


def test_best_nodes_are_restored_from_their_own_states():
    first, second = (MetricWatcher("val_loss", {}, None, keeps_model=True, keeps_nodes=True) for _ in range(2))
    first.node_models = [{"params": 5}, {"params": 6}]
    trees = [{}, {}]
    first.add_node_models(trees)
    second.load_node_models(trees)
    assert second.node_models == [{"params": 5}, {"params": 6}]


def test_relative_targets_refer_to_the_start_and_wait_for_the_end_of_a_round():
    records = [{"distance": 8}, {"distance": 5}, {"distance": 1, "within_round": True}, {"distance": 3}]
    assert show(TargetStopper({"relative_distance": 0.5}, {}), records, delay=1) == 3
    assert show(TargetStopper({"epsilon": 1.0}, {}), records) == 99


def make_state(batch_loss=0.0, distance=0.0, norm=0.0):
    return SimpleNamespace(batch_loss=(batch_loss, False), consensus=distance**2, mean=torch.tensor([norm]))


@pytest.mark.parametrize(
    ("loss", "start", "state", "expected"),
    [
        (2e6, 2, {}, False),
        (3e6, 2, {}, True),
        (1e6, 0.1, {}, False),
        (-math.inf, 1, {}, True),
        (1, 1, {"batch_loss": 2e6}, True),
        (1, 1, {"distance": math.nan}, True),
        (1, 1, {"distance": 1e6}, False),
        (1, 1, {"distance": 4e6, "norm": 4.0}, False),
        (1, 1, {"distance": 5e6, "norm": 4.0}, True),
    ],
)
def test_divergence_is_relative_to_the_start_and_to_the_mean(loss, start, state, expected):
    assert has_diverged(loss, make_state(**state), start) == expected


@pytest.mark.parametrize("stops_run", [False, True])
@pytest.mark.parametrize(
    ("first", "distance", "note"),
    [
        (NonFiniteNode(2, 5), 0, "node 2 is not finite from step 5 on, first in its loss; see docs/debugging.md#a-nan"),
        (None, 1, "losses have exploded by step 7"),
        (None, 3, "losses have exploded by step 7; nodes are 3 from their mean"),
    ],
)
def test_divergence_is_reported_once(stops_run, first, distance, note):
    nodes = SimpleNamespace(step=0, world=SimpleNamespace(rank=0), guard=BlowUpGuard())
    messages = []
    check = DivergenceCheck(nodes, messages.append, stops_run=stops_run)
    state = make_state(distance=distance)
    state.find_first_non_finite = lambda: first
    assert not check.judge(1e7, state)
    nodes.step = 7
    assert check.judge(1e14, state) == stops_run
    check.report(state)
    check.report(state)
    assert messages == [{"note": note}]
