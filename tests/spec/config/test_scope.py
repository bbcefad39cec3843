"""A parameter multiplies only the parts that have it."""

from functools import partial

import pytest

import gossipsim as gs
from gossipsim.spec.config import plan
from tests.spec.config.conftest import errors_of, experiment, spec

RADIUS = "optimizer.params.constraint.params.radius"
LOCAL_STEPS = "strategy.params.local_steps"
STRATEGIES = {"strategy": ["AllReduce", "LocalThenGossip"]}
SGD = spec("SGD", "SGD", lr=0.1)
FW = spec("StochasticFrankWolfe", "FW", constraint=spec("L2"))


def compare(*optimizers, **changes):
    tasks = [{"task": "parts.Task", "models": ["parts.model"], "optimizers": list(optimizers)}]
    return experiment(tasks=tasks, **changes)


def list_labels(planned):
    return [f"{run.labels['optimizer']} / {run.labels['cell']}" for run in planned.runs]


def test_baseline_runs_once_for_each_value_of_its_own_settings():
    sizes = {"network.nodes": [4, 8]}
    planned = plan(compare(SGD, FW, grid={RADIUS: {"small": 1, "large": 2}, **sizes}))
    assert list_labels(planned) == [
        *(f"FW / radius={radius}, nodes={nodes}" for radius in ("small", "large") for nodes in (4, 8)),
        "SGD / nodes=4",
        "SGD / nodes=8",
    ]
    apart = plan(compare(FW, grid={RADIUS: [1, 2], **sizes})).runs + plan(compare(SGD, grid=sizes)).runs
    assert [(run.key, run.cell) for run in planned.runs] == [(run.key, run.cell) for run in apart]
    assert planned.runs[-1].swept_labels == {}
    assert planned.notes == {"SGD has no radius, so it runs once instead of once per value"}


@pytest.mark.parametrize(
    ("path", "values", "name"),
    [
        ("strategy", STRATEGIES["strategy"], "local_steps"),
        ("partition", ["IID", "Dirichlet"], "alpha"),
        ("network.topology", ["ring", "random_regular"], "degree"),
        ("network.compression", [None, "TopK"], "k"),
        ("optimizer.schedule", [None, "StepLR"], "step_size"),
        ("optimizer.params.constraint", [spec("Box", lower=0, upper=1), spec("L1")], "radius"),
    ],
)
def test_swept_part_without_the_parameter_runs_once(path, values, name):
    inner = f"{path}.params.{name}"
    optimizer = spec("StochasticFrankWolfe", constraint=spec("L2", radius=1))
    runs = plan(compare(optimizer, grid={inner: [2, 3], path: values})).runs
    assert [run.cell.get(inner) for run in runs] == [2, 3, None]


def test_parameter_that_no_part_has_is_refused():
    assert "takes no 'constraint'" in errors_of(compare(SGD, "Adam", grid={RADIUS: [1, 2]}))[0]
    errors = errors_of(compare(SGD, grid={**STRATEGIES, "strategy.params.locl_steps": [1]}))
    assert any("did you mean 'local_steps'" in line for line in errors)
    errors = errors_of(compare(SGD, {"class": "Adam", "tune": {"momentum": [0, 0.9]}}))
    assert "takes no 'momentum'" in errors[0]


def test_override_that_ends_the_sweep_keeps_the_baseline():
    config = compare(SGD, FW, grid={RADIUS: [1, 2]})
    planned = plan(config, overrides={RADIUS: 2})
    assert {run.key for run in planned.runs} == {run.key for run in plan(config).runs[1:]}
    assert planned.notes == {"SGD has no radius, and runs without it"}


def test_baseline_keeps_the_settings_that_zip_pairs_with_the_skipped_one():
    planned = plan(compare(SGD, FW, zip={RADIUS: [1, 2, 3], "network.nodes": [4, 4, 8]}))
    assert list_labels(planned)[3:] == ["SGD / nodes=4", "SGD / nodes=8"]


def test_tuning_skips_the_parts_without_the_parameter():
    runs = plan(compare(SGD, grid=STRATEGIES), overrides={LOCAL_STEPS: gs.tune(1, 4)}).runs
    assert [run.strategy["params"] for run in runs] == [{}, {"local_steps": 1}, {"local_steps": 4}]
    assert runs[0].tuned is None


def test_radius_of_a_tuned_set_is_not_skipped():
    radii = {"constraint.params.radius": [1, 2]}
    sets = {"class": "StochasticFrankWolfe", "tune": {"constraint": [spec("L1")], **radii}}
    runs = plan(compare(FW | {"tune": radii}, sets)).runs
    assert [run.optimizer["params"]["constraint"]["params"]["radius"] for run in runs] == [1, 2, 1, 2]


@pytest.mark.slow
def test_one_node_trains_alike_with_any_graph():
    train = partial(gs.train, "LogisticRegression", "DigitsSupervisedTask", steps=1, engine="loop")
    ring, torus = train(nodes=1, topology=gs.sweep("ring", "torus")).runs
    assert (ring.parameters() == torus.parameters()).all()
    with pytest.raises(gs.ConfigError, match="nearest valid: 9"):
        train(nodes=2, topology="torus")


@pytest.mark.parametrize("name", [None, ["AllReduce"]])
def test_invalid_class_below_a_swept_parameter_is_reported(name):
    with pytest.raises(gs.ConfigError, match=r"strategy\.class"):
        plan(experiment(strategy={"class": name}, grid={LOCAL_STEPS: [1, 2]}))


BALL = spec("StochasticFrankWolfe", constraint=spec("L2", radius=1))
STEP_SIZES = {"tune": {"step_size": [0.1, 0.2]}}


@pytest.mark.parametrize(
    "config",
    [
        compare(BALL | STEP_SIZES, SGD | STEP_SIZES, grid={"network.nodes": [4, 8]}),
        compare(SGD, grid={"optimizer": [BALL | STEP_SIZES, SGD | STEP_SIZES]}),
    ],
)
def test_name_in_the_own_tune_of_a_part_that_lacks_it_warns(config):
    (warning,) = plan(config).warnings
    assert "[1].tune.step_size: SGD takes no 'step_size' (did you mean 'lr'?)" in str(warning)


@pytest.mark.parametrize(
    ("config", "overrides"),
    [
        (compare(BALL, SGD), {"optimizer.params.step_size": gs.tune(0.1, 0.2)}),
        (compare(FW, SGD), {RADIUS: gs.tune(1, 2)}),
        (compare(SGD, grid=STRATEGIES), {LOCAL_STEPS: gs.tune(1, 4)}),
        (compare(SGD | {"tune": {"momentum": [0, 0.9]}}, grid={"optimizer.class": ["SGD", "Adam"]}), {}),
    ],
)
def test_tuning_of_several_parts_at_once_does_not_warn(config, overrides):
    planned = plan(config, overrides=overrides)
    assert planned.notes
    assert planned.warnings == []
