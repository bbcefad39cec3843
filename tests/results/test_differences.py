"""Joined experiments whose methods were tuned differently get a warning."""

import json
import warnings
from pathlib import Path

import pytest

import gossipsim as gs
from gossipsim.caller import ExperimentWarning
from gossipsim.results.protocols import Tuning, describe_protocol_differences
from tests.helpers import config
from tests.results.in_memory import make_candidate, make_results


def tune(name, rates=(1, 2), seeds=(0, 1), widen=0, directory=Path("nowhere")):
    runs = [make_candidate(lr, {"val_loss": lr}, seed=100, stage="tuning") for lr in rates]
    runs += [make_candidate(rates[0], {"val_loss": 1.0}, seed=seed, stage="final") for seed in seeds]
    return Tuning(name, directory, make_results(*runs).selections, widen)


def describe(*parts):
    return [text.partition("differ in ")[2] for text in describe_protocol_differences(parts, [])]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"rates": (3, 4)}, []),
        ({"rates": (1, 2, 3)}, ["candidates per method: 2 and 3"]),
        ({"rates": (1,)}, ["candidates per method: 2 and 1"]),
        ({"seeds": (0,)}, ["seeds: [0, 1] and [0]"]),
        ({"widen": 2}, ["selection.widen: 0 and 2"]),
    ],
)
def test_difference_is_named(changes, expected):
    assert describe(tune("ours"), tune("theirs", **changes)) == expected


@pytest.mark.parametrize(("torch", "expected"), [("2.1+cpu", []), ("2.2", ["the version of torch: 2.1 and 2.2"])])
def test_versions_count_without_their_build(tmp_path, torch, expected):
    parts = []
    for name, version in {"ours": "2.1", "theirs": torch}.items():
        (tmp_path / name).mkdir()
        packages = {"gossipsim": "1", "numpy": "2", "torch": version, "networkx": name}
        (tmp_path / name / "env.json").write_text(json.dumps({"packages": packages}))
        parts.append(tune(name, directory=tmp_path / name))
    assert describe(*parts) == expected


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*value tried")
def test_load_warns_about_a_setting_that_neither_experiment_sweeps(tmp_path):
    def run(name, strategy, **overrides):
        optimizer = {"class": "SGD", "tune": {"lr": [0.01, 0.1]}}
        document = config(name=name, optimizer=optimizer, grid={"strategy": [strategy]})
        return gs.run(document, overrides=overrides, workflow=tmp_path / name).directory

    ours = run("ours", "LocalThenGossip")
    equal = run("equal", "GradientTracking")
    other = run("other", "GradientTracking", **{"trainer.params.batch_size": 3})
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        gs.load(ours, equal)
    with pytest.warns(ExperimentWarning, match=r"ours and other may not be comparable.*batch_size: \w+ and 3$"):
        gs.load(ours, other)
