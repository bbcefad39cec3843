"""Settings that would give a misleading result are refused, and each remedy works."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

import gossipsim as gs

pytestmark = pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")

CENTERS = (0.0, 2.0)
"""The losses x² and (x - 2)² have their smallest mean, 1, at x = 1."""


def minimize(dtype=torch.float32, centers=CENTERS, **options):
    functions = [lambda x, center=center: (x - center).square().sum() for center in centers]
    return gs.minimize(functions, torch.full((1,), 3.0, dtype=dtype), lr=0.1, steps=2, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "value", "optimum"),
    [
        ("rank_by", "steps_to_suboptimality_1e-8", 1.0),
        ("rank_by", "steps_to_suboptimality_1e-8", torch.ones(1)),
        ("targets", {"suboptimality": [0.1, 1e-8]}, 1.0),
        ("until", {"suboptimality": 1e-8}, torch.ones(1)),
    ],
)
def test_target_below_the_last_digit_of_the_loss_is_refused(name, value, optimum):
    with pytest.raises(gs.ConfigError, match=f"{name}: float32 cannot resolve .* 1e-08 .* of 1,.*pass x0 in float64"):
        minimize(optimum=optimum, **{name: value})
    assert minimize(torch.float64, optimum=optimum, **{name: value}).runs[0].status == "complete"


@pytest.mark.parametrize(("centers", "minimum", "target"), [(CENTERS, 1.0, 1e-6), ((1.0, 1.0), 0.0, 1e-12)])
def test_target_that_float32_resolves_is_accepted(centers, minimum, target):
    assert minimize(centers=centers, optimum=minimum, until={"suboptimality": target}).runs[0].status == "complete"


def test_float64_is_no_remedy_for_a_target_below_its_own_last_digit():
    with pytest.raises(gs.ConfigError, match=r"reaches it; choose a target above 2\.2e-16"):
        minimize(torch.float64, optimum=1.0, until={"suboptimality": 1e-17})


def decay_after_warm_up(optimizer, length=40):
    return lr_scheduler.LambdaLR(optimizer, lambda k: min(k / 8, max(0, (length - k) / (length - 8))))


def train(schedule, **options):
    """Four epochs of ten steps."""
    data = torch.ones(20, 1), torch.zeros(20, 1)
    options = {"nodes": 2, "epochs": 4, "batch_size": 1, "optimizer": "SGD", "eval_every": None} | options
    return gs.train(partial(nn.Linear, 1, 1), data, schedule=schedule, **options).runs[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "schedule", [partial(lr_scheduler.OneCycleLR, max_lr=0.1, epochs=4, steps_per_epoch=11), decay_after_warm_up]
)
def test_scheduler_as_long_as_the_steps_needs_its_unit(schedule):
    with pytest.raises(gs.ConfigError, match=r'length of 4\d fits the run.s 40 steps.*; set schedule_every="step"'):
        train(schedule)
    assert [train(schedule, schedule_every=unit).status for unit in ("step", "epoch")] == ["complete"] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "options", "warns"),
    [
        (partial(lr_scheduler.CosineAnnealingLR, T_max=4), {"batch_size": 5}, False),
        (partial(lr_scheduler.ExponentialLR, gamma=1e-9), {}, False),
        (partial(lr_scheduler.CosineAnnealingLR, T_max=200), {}, True),
        (partial(lr_scheduler.StepLR, step_size=30), {}, True),
        (partial(decay_after_warm_up, length=80), {}, True),
    ],
)
def test_other_schedulers_count_epochs(schedule, options, warns):
    run = train(schedule, **options)
    assert run.spec["optimizer"]["schedule"]["every"] == "epoch"
    assert ("once an epoch" in str(run.summary["warnings"])) == warns
