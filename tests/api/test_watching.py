"""Early stopping, the best model and ReduceLROnPlateau follow a metric of the averaged model."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

import gossipsim as gs
from tests.api.small import X, Y, cross_entropy, net, train, warnings_of

VAL = X[12:], Y[12:].where(torch.arange(12) % 3 > 0, (Y[12:] + 1) % 3)


def normed():
    return net(nn.BatchNorm1d(4))


@pytest.mark.slow
def test_patience_stops_after_the_best_evaluation_and_keeps_its_model():
    run = train(normed, val=VAL, nodes=3, epochs=200, patience=3)
    losses = [record["val_loss"] for record in run.history[1:]]
    assert losses.index(min(losses)) == len(losses) - 4 < 190
    assert run.summary["watch"] == {"metric": "val_loss", "step": len(losses) - 3, "value": min(losses)}
    assert cross_entropy(run.model(best=True), VAL).item() == pytest.approx(min(losses))
    assert cross_entropy(run.model(), VAL).item() == pytest.approx(losses[-1])


@pytest.mark.slow
def test_best_model_follows_the_direction_of_the_metric():
    run = train(val=VAL, epochs=20, keep_best=True, watch="val_accuracy")
    accuracy = (run.model(best=True)(VAL[0]).argmax(1) == VAL[1]).double().mean()
    assert accuracy == max(record["val_accuracy"] for record in run.history[1:])


@pytest.mark.slow
def test_test_set_is_not_watched_by_default():
    run = train(test=VAL, patience=1, keep_best=False)
    assert "train_loss is watched" in warnings_of(run)
    with pytest.raises(ValueError, match="needs a run with keep_best"):
        run.model(best=True)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"patience": 1, "eval_every": None}, "need evaluations during the run"),
        ({"patience": 1, "watch": "val_loss"}, "there is no val set"),
        ({"schedule": ReduceLROnPlateau, "val": VAL, "watch": "val_accuracy"}, 'needs a scheduler with mode="max"'),
    ],
)
def test_metric_that_cannot_be_watched_is_refused(arguments, message):
    with pytest.raises(gs.ConfigError, match=message):
        train(**arguments)


@pytest.mark.release
def test_laws_hold_with_a_plateau_and_patience():
    schedule = partial(ReduceLROnPlateau, patience=1, factor=0.8, threshold=0.05)
    task = {"class": "gossipsim.tasks.DatasetTask", "params": {"train": (X, Y), "val": VAL}}
    optimizer = {"class": "torch.optim.SGD", "params": {"lr": 0.5}, "schedule": schedule}
    config = {
        "name": "laws",
        "tasks": [{"task": task, "models": [normed], "optimizers": [optimizer]}],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": {"steps": 30, "patience": 20}},
        "network": {"nodes": 3},
    }
    gs.testing.resume(config)
    gs.testing.layout(config, processes=(1, 2))
