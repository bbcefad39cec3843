"""`eval_samples` applies to every optimizer, and only all samples can end a run."""

import pytest
import torch
from torch.nn import functional

from gossipsim.experiments.builder.parts import Parts
from gossipsim.spec.config import plan
from gossipsim.trainers.early_stopping import ToleranceStopper
from tests.helpers import DIGITS, SGD, config, spec
from tests.trainers.runs import build_run, fit

RADIUS = 2.0
BALL = spec("gossipsim.optim.constraints.L2", radius=RADIUS)
FRANK_WOLFE = spec("gossipsim.optim.StochasticFrankWolfe", constraint=BALL, lr=0.1)
PROJECTED = spec("gossipsim.optim.ProjectedSGD", constraint=BALL, lr=1.0)
PROBLEM = {"task": DIGITS, "model": "gossipsim.models.LogisticRegression", "nodes": 1}


def measure_by_hand(row, indices):
    """The loss and the Frank-Wolfe gap of the linear model on some training samples."""
    inputs, targets = Parts(plan(config(**PROBLEM)).runs[0]).task.train.tensors
    weight, bias = (part.clone().requires_grad_() for part in torch.as_tensor(row).flatten().split(640))
    outputs = functional.linear(inputs[indices].flatten(1).double(), weight.view(10, 64), bias)
    loss = functional.cross_entropy(outputs, targets[indices])
    pairs = zip((weight, bias), torch.autograd.grad(loss, (weight, bias)), strict=True)
    return loss.item(), sum((p @ g + RADIUS * g.norm()).item() for p, g in pairs)


@pytest.mark.parametrize("optimizer", [FRANK_WOLFE, PROJECTED])
def test_constrained_runs_use_the_subset_of_sgd_until_the_last_evaluation(optimizer, tmp_path):
    trainer = {"steps": 2, "eval_every": 1, "eval_samples": 20}
    (subset,) = build_run(trainer, optimizer=SGD, **PROBLEM).evaluator.objective._shards
    start = build_run(trainer, optimizer=optimizer, **PROBLEM).nodes.X
    run = fit(tmp_path, trainer, optimizer=optimizer, **PROBLEM)
    first, _, last = ((record["train_loss"], record["fw_gap"]) for record in run.history)
    assert len(subset) == 20
    assert first == pytest.approx(measure_by_hand(start, subset), rel=1e-12)
    assert last == pytest.approx(measure_by_hand(run.arrays["params"], slice(None)), rel=1e-12)


@pytest.mark.parametrize("tol", [0.5, 1e-3])
def test_tol_stops_on_all_samples_even_below_the_sampling_error(tol, tmp_path):
    trainer = {"steps": 400, "eval_every": 5, "log_every": 400, "eval_samples": 20, "tol": tol}
    run = fit(tmp_path, trainer, optimizer=PROJECTED, **PROBLEM)
    _, gap = measure_by_hand(run.arrays["params"], slice(None))
    assert run.history[-1]["step"] < 400
    assert run.history[-1]["step"] % 5 == 0  # without a further step
    assert run.history[-1]["fw_gap"] == pytest.approx(gap, rel=1e-9)
    assert gap <= tol


def test_small_estimate_does_not_stop_a_run(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "gossipsim.trainers.train_objective.TrainObjective.measure_stationarity", report_zero_on_subsets
    )
    run = fit(tmp_path, {"steps": 3, "eval_every": 1, "eval_samples": 20, "tol": 0.1}, optimizer=PROJECTED, **PROBLEM)
    assert [record["fw_gap"] for record in run.history] == [1.0] * 4


def report_zero_on_subsets(objective, row, gradient):
    return {"fw_gap": float(len(objective._shards[0]) > 20)}


def test_estimate_is_confirmed_if_it_is_small_or_has_settled():
    stopper = ToleranceStopper(0.1)
    estimates = [3.0, 2.0, 1.95, 1.0, 0.05]
    confirmed = [stopper.may_be_met({"fw_gap": gap, "consensus": 0.0}) for gap in estimates]
    assert confirmed == [False, False, True, False, True]
    assert not stopper.may_be_met({"fw_gap": 0.05, "consensus": 1.0})


def test_resumed_run_remembers_its_last_estimate():
    trainer = {"eval_samples": 20, "tol": 0.1}
    first, resumed = (build_run(trainer, optimizer=PROJECTED, **PROBLEM).callbacks for _ in range(2))
    record = {"fw_gap": 2.0, "consensus": 0.0}
    assert not first.may_end_run(record)
    resumed.load_state_dict(first.state_dict())
    assert resumed.may_end_run(record)


def test_last_eval_samples_bounds_only_the_last_evaluation(tmp_path):
    trainer = {"steps": 2, "eval_every": 1}
    (subset,) = build_run(trainer | {"eval_samples": 20}, optimizer=SGD, **PROBLEM).evaluator.objective._shards
    whole = fit(tmp_path / "whole", trainer, optimizer=PROJECTED, **PROBLEM)
    small = fit(tmp_path / "small", trainer | {"eval_samples": 20, "steps": 3}, optimizer=PROJECTED, **PROBLEM)
    run = fit(tmp_path / "last", trainer | {"last_eval_samples": 20}, optimizer=PROJECTED, **PROBLEM)
    last = run.history[-1]
    assert run.history[:-1] == whole.history[:-1]
    assert (last["train_loss"], last["fw_gap"]) == pytest.approx(measure_by_hand(run.arrays["params"], subset))
    assert last["test_loss"] == small.history[2]["test_loss"] != whole.history[-1]["test_loss"]


def test_gradient_passes_through_the_loss_once_for_all_batches(tmp_path, monkeypatch):
    calls = []
    grad = torch.autograd.grad
    monkeypatch.setattr(torch.autograd, "grad", lambda *given, **options: calls.append(1) or grad(*given, **options))
    run = build_run({"eval_batch_size": 100}, optimizer=PROJECTED, **PROBLEM)
    calls.clear()
    loss, _ = run.evaluator.objective.train_loss(run.nodes.X[0], gradient=True)
    assert len(calls) == 1
    assert loss == pytest.approx(measure_by_hand(run.nodes.X, slice(None))[0])
