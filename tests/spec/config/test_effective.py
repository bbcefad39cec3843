"""The stored configuration plans the runs of its command, without that command's overrides and task directories."""

import json
import shutil

import pytest

from gossipsim.spec.config import plan
from tests.helpers import config
from tests.spec.config.conftest import experiment, spec

SGD = spec("SGD", lr=0.1)
TUNED = {"class": "SGD", "tune": {"lr": [0.1, 0.2], "momentum": [0.0, 0.9]}}
BALLS = [spec("L1", radius=1.0), spec("L2", radius=2.0)]
FRANK_WOLFE = spec("StochasticFrankWolfe", constraint=BALLS[0])
TUNED_BALL = {"class": "L1", "tune": {"radius": [1.0, 2.0]}}
TUNED_GOSSIP = {"class": "LocalThenGossip", "tune": {"local_steps": [1, 2]}}
RADIUS = {"optimizer.params.constraint.params.radius": 5.0}
MOMENTUM = {"optimizer.params.momentum": 0.5}
LOCAL_STEPS = {"strategy.params.local_steps": 3}


def study(*optimizers, **changes):
    document = config(**changes)
    document["tasks"][0]["optimizers"] = list(optimizers or [SGD])
    return document


def list_keys(planned):
    return [run.key for run in planned.runs]


def repeat(planned):
    again = plan(json.loads(json.dumps(planned.document)))
    assert list_keys(again) == list_keys(planned)
    return again


CASES = {
    "skipped by one part": (study(SGD, "Adam"), MOMENTUM),
    "whole part": (study(), {"optimizer": "Adam", "optimizer.params.lr": 0.3}),
    "task and model": (experiment(), {"task.name": "other", "model": spec("parts.model", "mine")}),
    "stale name": (study(spec("SGD", "SGD(lr=0.1)", lr=0.1)), {"optimizer.params.lr": 0.3}),
    "ended sweep": (study(grid={"optimizer.params.momentum": [0.1, 0.2]}), MOMENTUM),
    "swept part": (study(grid={"optimizer": [SGD, "Adam"]}), MOMENTUM),
    "labeled values": (study(zip={"optimizer": {"a": SGD, "b": "Adam"}, "network.nodes": [3, 4]}), MOMENTUM),
    "swept section": (study(grid={"strategy": ["LocalThenGossip", "AllReduce"]}), LOCAL_STEPS),
    "tuned": (study(TUNED), MOMENTUM),
    "tuned and swept": (study(grid={"optimizer": [TUNED, "Adam"]}), MOMENTUM | {"optimizer.params.lr": 0.3}),
    "sweep for tuning": (study(TUNED), {"grid.optimizer.params.lr": [0.3, 0.4]}),
    "other candidates": (study(TUNED), {"optimizer.tune.lr": [0.3, 0.4]}),
    "tuned inner part": (study(spec("StochasticFrankWolfe", constraint=TUNED_BALL), SGD), RADIUS),
    "tuned strategy": (study(strategy=TUNED_GOSSIP), LOCAL_STEPS),
    "weights of the graph": (study(topology="gossipsim.network.BaseGraph"), {"network.nodes": 6}),
    "no network": (study(network=None), {"network.nodes": 3}),
    "zip without network": (study(network=None), {"zip.network.nodes": [3, 4]}),
    "one node": (study(network=None), LOCAL_STEPS),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_stored_overrides_give_the_same_keys_and_labels(case):
    document, overrides = CASES[case]
    assert plan(document).document == document
    planned = plan(document, overrides=overrides, seeds=[3, 4])
    assert [run.labels for run in repeat(planned).runs] == [run.labels for run in planned.runs]


@pytest.mark.parametrize(
    ("document", "overrides"),
    [
        (study(grid={"optimizer.class": ["SGD", "Adam"]}), MOMENTUM),
        (study(FRANK_WOLFE, SGD, grid={"optimizer.params.constraint": BALLS}), RADIUS),
        (study(FRANK_WOLFE, grid={"optimizer.params.constraint": [TUNED_BALL, BALLS[1]]}), RADIUS),
        (study(grid={"strategy": [spec("LocalThenGossip", local_steps=steps) for steps in (1, 2)]}), LOCAL_STEPS),
        (study(grid={"network": [{"nodes": 3}, {"nodes": 4}]}), {"network.topology": "star"}),
    ],
)
def test_stored_overrides_within_a_sweep_give_the_same_keys(document, overrides):
    repeat(plan(document, overrides=overrides))


def test_overrides_are_written_in_place_without_the_workflow():
    overrides = {"optimizer.params.lr": 0.3, "network.nodes": 6, "workflow": "elsewhere"}
    expected = study(spec("SGD", lr=0.3), nodes=6, seeds=[7])
    expected.pop("workflow", None)
    assert plan(study(workflow="here"), overrides=overrides, seeds=[7]).document == expected


def test_task_directories_are_written_in_place(write):
    (inline,) = experiment()["tasks"]
    first = inline | {"task": spec("parts.Task", "first")}
    for name, content in first.items():
        write(f"study/first/{name}.json", content)
    planned = plan(write("study/e.json", experiment(task_dirs=["first"])))
    shutil.rmtree("study")
    assert repeat(planned).document == experiment(tasks=[first, inline])


@pytest.mark.parametrize(
    ("name", "text", "changes"),
    [
        ("beside.py", "from parts import Strategy\nclass Mine(Strategy): pass", {"strategy": "beside.Mine"}),
        ("graphs/edges.txt", "0 1\n1 2\n2 0\n", {"network": {"topology": "graphs/edges.txt"}}),
    ],
)
def test_files_beside_the_original_are_found(write, name, text, changes):
    write(f"study/{name}", text)
    planned = plan(write("study/e.json", experiment(**changes)))
    repeat(planned)
    assert planned.document == experiment(**changes, search_dirs=["study"])
    again = plan(write("workflow/exp_0001/config.json", planned.document))
    assert (list_keys(again), again.document) == (list_keys(planned), planned.document)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "quickstart",
        "quadratic_gossip",
        "lasso_defw",
        "tuned_digits",
        "digits_demuon",
        "stragglers",
        "choco_sgd",
        "dpsgd",
    ],
)
def test_stored_form_of_shipped_experiment_gives_the_same_keys(name):
    planned = plan(name)
    assert "task_dirs" not in repeat(planned).document
    written = json.loads(planned.source.read_text())
    if "task_dirs" not in written:
        assert {key: value for key, value in planned.document.items() if key != "search_dirs"} == written

    overrides = {"trainer.params.eval_every": 7, "optimizer.clip_grad_norm": 9.0, "strategy.name": "mine"}
    tuned = {frozenset(run.tuned["params"] if run.tuned else ()) for run in planned.runs}
    if len(tuned) == 1 and "lr" in tuned.pop():  # otherwise the budgets would become unequal
        overrides["optimizer.params.lr"] = 0.0123
    changed = plan(name, overrides=overrides, seeds=[41])
    assert set(list_keys(repeat(changed))).isdisjoint(list_keys(planned))
