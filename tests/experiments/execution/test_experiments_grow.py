"""An experiment that further configurations run in: nothing finished is lost, run again or taken for something else."""

from __future__ import annotations

import csv
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim.results.cells import build_grid
from gossipsim.testing import fingerprint
from tests.cli.conftest import Workplace
from tests.helpers import FULL_BATCHES, QUADRATIC, SGD, config, with_params

SAME_EXPERIMENT = ("--exp-id", 1)
GT = "gossipsim.strategies.GradientTracking"
SCHEDULE = {"class": "torch.optim.lr_scheduler.StepLR", "params": {"step_size": 2}}


def rows(experiment: int = 1) -> list[dict[str, str]]:
    with Path(f"wf/exp_{experiment:04d}/results.csv").open() as file:
        return list(csv.DictReader(file))


def files(folder: str = "wf") -> dict[Path, bytes]:
    """All that runs have left."""
    return {path: path.read_bytes() for path in sorted(Path(folder).glob("exp_*/runs/**/*")) if path.is_file()}


def trained(**params: Any) -> dict[str, Any]:
    """Where a run goes on from a shorter one, with other params of the trainer."""
    return config(with_params(QUADRATIC, noise=0.1), trainer=FULL_BATCHES | params)


@pytest.mark.slow
def test_further_seeds_are_added(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    content = config(grid={"strategy": ["gossipsim.strategies.LocalThenGossip", GT]})
    monkeypatch.setattr("sys.argv", ["gossipsim", "begins"])
    assert place.run(content, "--seeds", "0:2").code == 0
    before = files()
    monkeypatch.setattr("sys.argv", ["gossipsim", "adds"])
    assert place.run(content, "--seeds", "2:4", *SAME_EXPERIMENT).code == 0
    assert files().items() >= before.items()
    assert [(row["strategy"].rpartition(".")[2], row["seed"]) for row in rows()] == [
        (strategy, str(seed)) for strategy in ("LocalThenGossip", "GradientTracking") for seed in range(4)
    ]
    results = gossipsim.load("wf")
    assert [len(cell.complete) for cell in results.cells] == [4, 4]
    assert {run.directory.parent.name for run in results.runs} == {
        "strategy=LocalThenGossip",
        "strategy=GradientTracking",
    }
    command = json.loads(Path("wf/exp_0001/env.json").read_text())["command"]
    assert command.endswith(" && gossipsim adds"), "all that it takes to make the experiment again"
    again = place.run(content, "--seeds", "0:4", *SAME_EXPERIMENT)
    assert "8 already finished" in again.out
    assert place.run(content, "--seeds", "0:2").code == 0
    assert place.experiments() == ["exp_0001", "exp_0002"], "the same configuration begins a new one, as ever"


@pytest.mark.slow
def test_new_swept_values_add_cells(place: Workplace) -> None:
    """Neither configuration sweeps what they differ in."""
    assert place.run(config(), "--seeds", "0:2").code == 0
    before = files()
    for option in ("network.nodes=5", "optimizer.params.lr=0.01"):
        assert place.run(config(), "--seeds", "0:3", "--set", option, *SAME_EXPERIMENT).code == 0
    assert files().items() >= before.items()
    results = gossipsim.load("wf")
    assert results.swept == ["network.nodes"]
    found = {tuple(cell.labels.values())[2:]: len(cell.complete) for cell in results.cells}
    assert found == {("SGD(lr=0.05)", "nodes=4"): 2, ("SGD(lr=0.05)", "nodes=5"): 3, ("SGD(lr=0.01)", "nodes=4"): 3}
    assert len({row["key"] for row in rows()}) == 8


@pytest.mark.slow
def test_specs_with_the_same_name_get_distinct_labels(place: Workplace) -> None:
    for lr in (0.1, 0.2):
        optimizer = with_params(SGD, lr=lr) | {"name": "SGD"}
        assert place.run(config(optimizer=optimizer), *(SAME_EXPERIMENT if lr > 0.1 else ())).code == 0
    assert [(row["optimizer"], row["cell"], row["optimizer.params.lr"]) for row in rows()] == [
        ("SGD", "lr=0.2", "0.2"),
        ("SGD", "lr=0.1", "0.1"),
    ]
    first, second = (json.loads(Path(f"wf/exp_0001/{name}.json").read_text()) for name in ("config_1", "config"))
    assert [one["tasks"][0]["optimizers"][0]["params"]["lr"] for one in (first, second)] == [0.1, 0.2]


TWO = (
    "from gossipsim.strategies import LocalThenGossip\nclass First(LocalThenGossip): pass\nclass Second(First): pass\n"
)
ADAM = {"class": "torch.optim.Adam", "name": "mine"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "first", "second"),
    [
        ("strategy", {"class": "two.First", "name": "ours"}, {"class": "two.Second", "name": "ours"}),
        ("strategy", "two.First", "other.First"),
        ("optimizer", {"class": "torch.optim.SGD", "name": "mine"}, ADAM),
        (
            "optimizer",
            {"class": "torch.optim.SGD", "name": "mine", "params": {"momentum": 0.9}},
            SGD | {"name": "mine"},
        ),
    ],
)
def test_a_label_stands_for_one_method(part: str, first: Any, second: Any, place: Workplace) -> None:
    """Tuned over ranges that overlap; the best value is chosen for each method by itself."""
    place.write("two.py", TWO)
    place.write("other.py", TWO)
    for method, rates, options in ((first, [0.01, 0.02], ()), (second, [0.02, 0.04], SAME_EXPERIMENT)):
        optimizer = {"class": "torch.optim.SGD"} if part == "strategy" else dict(method)
        optimizer["params"] = {k: v for k, v in optimizer.get("params", {}).items() if k != "lr"}
        content = config(optimizer=optimizer | {"tune": {"lr": rates}})
        changes = {"grid": {"strategy": [method, GT]}} if part == "strategy" else {}
        assert place.run(content | changes, *options).code == 0
    results = gossipsim.load("wf")
    methods: dict[tuple[str, str], set[str]] = {}
    for run in results.runs:
        decides = {**run.spec[part], "params": {k: v for k, v in run.spec[part]["params"].items() if k != "lr"}}
        assert run.tuned is not None
        methods.setdefault((run.tuned["optimizer"], run.labels["cell"]), set()).add(json.dumps(decides))
    assert [len(found) for found in methods.values()] == [1] * len(methods)
    assert len(methods) == (3 if part == "strategy" else 2)
    assert sorted(len(each.candidates) for each in results.selections) == ([2, 2, 3] if part == "strategy" else [2, 2])
    grid = build_grid(results.selected_cells)
    shown = {grid.list_labels(cell, ["optimizer", *results.swept]) for cell in grid.cells}
    assert len(shown) == len(methods), "in tables and exports, too"


@pytest.mark.slow
def test_swept_specs_with_the_same_name_get_distinct_labels(place: Workplace) -> None:
    place.write("two.py", TWO)
    strategies = [{"class": f"two.{name}", "name": "ours"} for name in ("First", "Second")]
    content = config(grid={"strategy": strategies, "network.nodes": [3, 4]})
    assert place.run(content).code == 0
    labels = [run.labels["cell"] for run in gossipsim.load("wf").runs]
    assert labels == [f"strategy={name}, nodes={n}" for name in ("ours", "ours #2") for n in (3, 4)]


def test_a_whole_optimizer_that_is_swept_has_its_label_in_every_table(place: Workplace) -> None:
    """One column, with the name: not a second one, nor the spec in its place."""
    content = config(grid={"optimizer": [{"class": "torch.optim.SGD", "name": "mine"}, ADAM]})
    assert place.run(content).code == 0
    assert place.call("export", "wf", "-o", "long.csv").code == 0
    for path in ("wf/exp_0001/results.csv", "wf/exp_0001/results_mean.csv", "long.csv"):
        with Path(path).open() as file:
            table = csv.DictReader(file)
            assert list(table.fieldnames or ()).count("optimizer") == 1
            assert {row["optimizer"] for row in table} == {"mine", "mine #2"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("short", "long", "changes"),
    [
        ({"steps": 7}, {"steps": 12}, {"strategy": GT}),
        (
            {"steps": 130, "eval_every": 2, "log_every": 20},
            {"steps": 250, "eval_every": 2, "log_every": 20},
            {"strategy": "gossipsim.strategies.Scaffnew"},
        ),
        (
            {"steps": 7},
            {"steps": 12},
            {"strategy": {"class": "gossipsim.strategies.DiLoCo", "params": {"local_steps": 3}}},
        ),
        ({"steps": None, "epochs": 3}, {"steps": None, "epochs": 8}, {"strategy": "gossipsim.strategies.ADPSGD"}),
    ],
)
def test_longer_run_continues_the_finished_one(
    short: dict[str, Any], long: dict[str, Any], changes: dict[str, Any], place: Workplace
) -> None:
    """With the bytes of one that was that long from the start, and nothing of the shorter one changes."""
    assert place.run(trained(**short) | changes).code == 0
    before = files()
    outcome = place.run(trained(**long) | changes, *SAME_EXPERIMENT, processes=2 if changes["strategy"] == GT else 1)
    assert outcome.code == 0
    assert "resuming from step" in outcome.out
    assert files().items() >= before.items()
    (expected,) = gossipsim.run(trained(**long) | changes, workflow="alone").runs
    found, first = gossipsim.load("wf").runs
    assert fingerprint(found) == fingerprint(expected)
    assert found.summary == expected.summary
    assert found.timing[0] == first.timing[0]


@pytest.mark.slow
def test_longer_run_resumes_after_interrupt_at_its_start(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    assert place.run(trained(steps=6)).code == 0
    before = files()

    def stop(*_: Any) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr("gossipsim.experiments.execution.local.simulate_run", stop)
        assert place.run(trained(steps=9), *SAME_EXPERIMENT).code == 130
    assert files().items() >= before.items()
    assert [run.status for run in gossipsim.load("wf").runs] == ["interrupted", "complete"]
    assert "resuming from step 5" in place.run(trained(steps=9), *SAME_EXPERIMENT).out
    assert files().items() >= before.items()
    assert fingerprint(gossipsim.load("wf").runs[0]) == fingerprint(
        gossipsim.run(trained(steps=9), workflow="x").runs[0]
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("short", "long", "why"),
    [
        ({"checkpoint_every": None}, SGD, "the shorter runs have no checkpoint"),
        ({}, SGD | {"schedule": SCHEDULE}, "the shorter runs have a different optimizer.schedule"),
    ],
)
def test_longer_run_reports_why_it_restarts(
    short: dict[str, Any], long: dict[str, Any], why: str, place: Workplace
) -> None:
    assert place.run(trained(steps=6, **short)).code == 0
    before = files()
    content = trained(steps=9)
    content["tasks"][0]["optimizers"] = [long]
    outcome = place.run(content, *SAME_EXPERIMENT)
    assert f"1 run starts from step 0 instead of continuing shorter ones: {why}" in outcome.out
    assert "resuming from" not in outcome.out
    assert files().items() >= before.items()


@pytest.mark.slow
@pytest.mark.parametrize("part", ["optimizer", "topology", "merge"])
def test_longer_run_with_length_dependent_parts_matches_a_fresh_one(part: str, place: Workplace) -> None:
    def history(steps: int, *options: str) -> Any:
        content = trained(steps=steps, merge=part == "merge")
        if part == "optimizer":
            content["tasks"][0]["optimizers"] = [SGD | {"schedule": {"class": "gossipsim.optim.WarmupCosine"}}]
        if part == "topology":
            phases = {"phases": [[0, "ring"], ["=0.5*rounds", None]]}
            content["network"]["topology"] = {"class": "gossipsim.network.Schedule", "params": phases}
        assert place.run(content, *options).code == 0
        return max(gossipsim.load("wf").runs, key=lambda run: run.last["step"]).history

    history(8)
    assert history(16, *SAME_EXPERIMENT) == history(16, "--new")


@pytest.mark.slow
def test_unsavable_state_affects_only_longer_runs(place: Workplace) -> None:
    own = """from gossipsim.strategies import LocalThenGossip
class Secretive(LocalThenGossip):
    def state_dict(self):
        raise NotImplementedError
    def load_state_dict(self, state):
        pass
"""
    place.write("own.py", own)
    assert place.run(trained(steps=6) | {"strategy": "own.Secretive"}).code == 0
    outcome = place.run(trained(steps=9) | {"strategy": "own.Secretive"}, *SAME_EXPERIMENT)
    assert outcome.code == 0
    assert "the shorter runs have no checkpoint" in outcome.out


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), SAME_EXPERIMENT])
def test_changes_outside_the_key_rerun_nothing(options: Sequence[Any], place: Workplace) -> None:
    content = config(seeds=[0, 1])
    assert place.run(content).code == 0
    before = files()
    named = content | {"name": "renamed", "targets": {"consensus": [1e9]}, "metrics": {"suboptimality": "min"}}
    named["gates"] = [{"metric": "consensus", "comparison": "<=", "threshold": 1.0}]
    named["tasks"][0]["optimizers"] = [SGD | {"name": "plain"}]
    for changed in (named, named | {"gates": []}):
        outcome = place.run(changed, *options)
        assert "2 already finished" in outcome.out
        assert place.experiments() == ["exp_0001"]
        assert files() == before
    assert {row["optimizer"] for row in rows()} == {"plain"}
    assert any(name.startswith("step_to_consensus") or "consensus" in name for name in rows()[0])
    assert Path("wf/exp_0001/README.md").read_text().startswith("# renamed")
    assert place.run(changed).code == 0
    assert place.experiments() == ["exp_0001", "exp_0002"], "the same configuration begins a new one, as ever"


@pytest.mark.slow
def test_results_missing_from_resolved_json_are_found(place: Workplace) -> None:
    assert place.run(config(seeds=[0, 1, 2])).code == 0
    path = Path("wf/exp_0001/resolved.json")
    listed = json.loads(path.read_text())
    path.write_text(json.dumps(listed | {"runs": listed["runs"][2:]}))
    assert place.run(config(seeds=[3]), *SAME_EXPERIMENT).code == 0
    assert [row["seed"] for row in rows()] == ["2", "0", "1", "3"]


@pytest.mark.slow
def test_two_names_for_one_run_keep_their_directories(place: Workplace) -> None:
    content = config(seeds=[0])
    content["tasks"][0]["optimizers"] = [SGD | {"name": "a"}, SGD | {"name": "b"}]
    assert place.run(content).code == 0
    before = files()
    assert "2 already finished" in place.run(content, *SAME_EXPERIMENT).out
    content["tasks"][0]["optimizers"] = [SGD | {"name": "b"}, SGD | {"name": "c"}]
    assert "2 already finished" in place.run(content, *SAME_EXPERIMENT).out
    assert files() == before
    assert [(run.labels["optimizer"], run.directory.parents[1].name) for run in gossipsim.load("wf").runs] == [
        ("b", "b"),
        ("c", "a"),
    ]


@pytest.mark.slow
def test_cells_that_share_a_folder_stay_apart(place: Workplace) -> None:
    """Seeds that were added with other values lie beside the first ones, where resolved.json has lost these."""
    assert place.run(config(seeds=[0, 1])).code == 0
    assert place.run(config(seeds=[2], network={"nodes": 5})).code == 0
    (added,) = Path("wf/exp_0002").rglob("seed_2")
    added.rename(next(Path("wf/exp_0001").rglob("seed_0")).with_name("seed_2"))
    assert place.run(config(seeds=[3]), *SAME_EXPERIMENT).code == 0
    found = {cell.labels["cell"]: [run.seed for run in cell.runs] for cell in gossipsim.load("wf/exp_0001").cells}
    assert found == {"nodes=4": [0, 1, 3], "nodes=5": [2]}


@pytest.mark.slow
def test_runs_of_edited_code_are_set_aside(place: Workplace) -> None:
    source = "import torch\n\ndef ours(params):\n    return torch.optim.SGD(params, lr={})\n"
    grid = {"optimizer": ["edited.ours", ADAM]}
    place.write("edited.py", source.format(0.05))
    assert place.run(config(grid=grid | {"network.nodes": [3, 4]})).code == 0
    before = gossipsim.load("wf").where(optimizer="ours", nodes=4).runs[0].last
    place.write("edited.py", source.format("0.0"))
    outcome = place.run(config(grid=grid | {"network.nodes": [4]}), *SAME_EXPERIMENT)
    assert outcome.out.count("the module edited has changed; its files move to") == 2
    assert len(list(Path("wf/exp_0001/set_aside").rglob("history.jsonl"))) == 2
    results = gossipsim.load("wf")
    (run,) = results.where(optimizer="ours").runs
    assert (len(results.runs), run.labels["cell"]) == (3, "nodes=4")
    assert run.last["train_loss"] == run.history[0]["train_loss"] != before["train_loss"]
