"""A rule of the step is a schedule, from `gs.train`, `gs.minimize` and a file."""

import json
import traceback
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR

import gossipsim as gs
from gossipsim import testing
from gossipsim.optim import PowerDecay
from gossipsim.optim.step_sizes import InverseSqrt

CENTERS = np.array([1.0, 2.0, 6.0, -4.0])
STEPS = 6
IN_FILE = {"class": "PowerDecay", "params": {"power": 0.5}}
slow = partial(pytest.param, marks=pytest.mark.slow)


def inverse_sqrt(k):
    return 1 / (k + 1) ** 0.5


def run_numpy_dgd(period=1):
    x = np.zeros(4)
    for k in range(STEPS):
        x = (np.roll(x, 1) + x + np.roll(x, -1)) / 3 - 0.1 / np.sqrt(k // period + 1) * 2 * (x - CENTERS)
    return x


def make_model():
    model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    return model


def make_task():
    targets = torch.tensor(CENTERS).repeat_interleave(2)[:, None]
    return gs.tasks.DatasetTask((torch.ones_like(targets), targets), loss=nn.functional.mse_loss)


def split_in_order(labels, nodes, generator):
    return list(torch.arange(len(labels)).chunk(nodes))


def minimize(**options):
    functions = [lambda x, c=c: (x - c).square().sum() for c in CENTERS.tolist()]
    return gs.minimize(functions, np.zeros(1), **{"strategy": "DGD", "lr": 0.1, "steps": STEPS, "jobs": 1} | options)


def train(**options):
    defaults = {"strategy": "DGD", "optimizer": "SGD", "lr": 0.1, "steps": STEPS, "batch_size": 1, "jobs": 1}
    return gs.train(make_model, make_task(), nodes=4, partition=split_in_order, **defaults | options)


def write_file(schedule=None, lr=0.1, **length):
    optimizer = {"class": "SGD", "params": {"lr": lr}, "schedule": schedule}
    config = {
        "name": "dgd",
        "tasks": [{"task": f"{__name__}.make_task", "models": [f"{__name__}.make_model"], "optimizers": [optimizer]}],
        "trainer": {"class": "SupervisedTrainer", "params": {"steps": STEPS, "device": "cpu"} | length},
        "partition": f"{__name__}.split_in_order",
        "strategy": "DGD",
        "network": {"nodes": 4, "topology": "ring"},
    }
    Path("dgd.json").write_text(json.dumps(config))
    return "dgd.json"


def run_file(**options):
    return gs.run(write_file(**options), jobs=1)


@pytest.mark.parametrize(
    ("entrance", "schedule"),
    [
        (minimize, inverse_sqrt),
        slow(minimize, partial(PowerDecay, power=0.5)),
        slow(minimize, InverseSqrt()),
        slow(train, lambda k: 1 / np.sqrt(k + 1)),
        slow(train, PowerDecay(0.5)),
        slow(run_file, IN_FILE),
    ],
)
def test_dgd_with_a_falling_step_equals_numpy(entrance, schedule, capsys):
    (run,) = entrance(schedule=schedule).runs
    np.testing.assert_allclose(run.parameters().flatten(), run_numpy_dgd(), rtol=1e-13)
    assert "".join(capsys.readouterr()).count("counts steps from 0: the first rate is 0.1") == 1


@pytest.mark.slow
def test_rule_counts_epochs_beside_a_constant_baseline():
    results = train(schedule=gs.sweep(None, inverse_sqrt), schedule_every="epoch", steps=None, epochs=STEPS // 2)
    for run, period in zip(results.runs, (STEPS, 2), strict=True):
        np.testing.assert_allclose(run.parameters().flatten(), run_numpy_dgd(period), rtol=1e-13)


@pytest.mark.slow
def test_rule_keeps_its_bits_across_resume_and_layouts():
    assert testing.resume(write_file(IN_FILE)) == STEPS // 2
    testing.layout(write_file(IN_FILE), processes=(1, 2))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:divide by zero")
@pytest.mark.parametrize(
    ("entrance", "options", "remedy"),
    [
        (train, {"schedule": inverse_sqrt, "steps": None}, 'schedule_every="step" or schedule_every="epoch"'),
        (run_file, {"schedule": IN_FILE, "steps": None, "epochs": 2}, '"every": "step" or "every": "epoch"'),
        (minimize, {"schedule": lambda k: k**-0.5}, "write k + 1"),
        (minimize, {"schedule": lambda k: 1 / np.sqrt(k)}, "write k + 1"),
        (minimize, {"schedule": lambda k: 1 / torch.sqrt(k + 1)}, "must be Tensor, not int"),
        (minimize, {"schedule": "1/(t+1)**0.5"}, "schedule=lambda k"),
        (train, {"schedule": "=1/sqrt(k)"}, "schedule=lambda k"),
        (minimize, {"lr": inverse_sqrt}, "schedule=lambda k"),
        (minimize, {"lr": "0.1/sqrt(t)"}, "schedule=lambda k"),
        (train, {"lr": PowerDecay(0.5)}, "schedule=lambda k"),
        (train, {"lr": gs.sweep(0.1, inverse_sqrt)}, "schedule=lambda k"),
        (train, {"lr": "=0.1/sqrt(step)"}, "schedule=lambda k"),
        (run_file, {"lr": "=0.1/sqrt(k)"}, json.dumps(IN_FILE)),
    ],
)
def test_refusal_names_the_working_form(entrance, options, remedy):
    with pytest.raises(gs.ConfigError) as refusal:
        entrance(**options)
    assert remedy in str(refusal.value)


@pytest.mark.slow
def test_function_of_the_optimizer_gets_only_optimizers():
    seen = []

    def schedule(k):
        seen.append(type(k).__name__)
        return LambdaLR(k, inverse_sqrt)

    (run,) = minimize(schedule=schedule, lr="=0.6/steps").runs
    np.testing.assert_allclose(run.parameters().flatten(), run_numpy_dgd(), rtol=1e-13)
    assert set(seen) == {"SGD"}


def test_function_of_the_optimizer_keeps_its_traceback():
    def broken_schedule(sgd):
        return LambdaLR(sgd, inverse_sqrt, 1 // 0)

    with pytest.raises(gs.ConfigError, match="ZeroDivisionError") as refusal:
        minimize(schedule=broken_schedule)
    assert "in broken_schedule" in "".join(traceback.format_exception(refusal.value))
