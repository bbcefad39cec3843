"""Sweeps inside parts and in overrides give the runs of whole values, and every keyword is a label."""

import json
from functools import partial

import pytest
import torch

import gossipsim as gs
from tests.api.small import X, Y, net

train = partial(gs.train, net, (X, Y), nodes=2, steps=1, engine="loop", name="t")
SGD = torch.optim.SGD
TopK = gs.compression.TopK
ATTACK = {"nodes": [1], "attack": "sign_flip"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("swept", "singles", "labels"),
    [
        (
            {"compression": gs.sweep(dense=None, top=partial(TopK, fraction=gs.sweep(0.5)))},
            [{}, {"compression": TopK(0.5)}],
            ["compression=dense", "compression=top(fraction=0.5)"],
        ),
        (
            {"byzantine": gs.sweep(clean=None, flipped=ATTACK)},
            [{}, {"byzantine": ATTACK}],
            ["byzantine=clean", "byzantine=flipped"],
        ),
        (
            {"optimizer": partial(SGD, lr=gs.sweep(0.1, large=1.0))},
            [{"optimizer": partial(SGD, lr=lr)} for lr in (0.1, 1.0)],
            ["lr=0.1", "lr=large"],
        ),
        (
            {"optimizer": gs.sweep(usual=None, plain={"class": "SGD", "params": {"lr": gs.sweep(0.1, 1.0)}})},
            [{}, *({"optimizer": partial(SGD, lr=lr)} for lr in (0.1, 1.0))],
            ["usual", "plain(lr=0.1)", "plain(lr=1.0)"],
        ),
        (
            {"optimizer": gs.sweep(A="Adam"), "schedule": gs.sweep(constant=None, cosine="WarmupCosine")},
            [{"optimizer": "Adam"}, {"optimizer": "Adam", "schedule": "WarmupCosine"}],
            ["A(schedule=constant)", "A(schedule=cosine)"],
        ),
    ],
)
def test_sweep_gives_the_runs_of_single_calls_with_its_labels(swept, singles, labels):
    runs = train(**swept).runs
    assert [run.key for run in runs] == [train(**single).runs[0].key for single in singles]
    assert [run.labels["cell"].replace("default", run.labels["optimizer"]) for run in runs] == labels


@pytest.mark.slow
def test_label_is_stored_beside_its_value():
    results = train(compression=gs.sweep(dense=None))
    (run,) = gs.load(results.directory).runs
    assert run.swept == {"network.compression": None}
    assert run.swept_labels == {"network.compression": "dense"}
    assert json.loads((results.directory / "config.json").read_text())["grid"] == {
        "network.compression": {"dense": None}
    }
