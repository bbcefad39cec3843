"""`gossipsim plan`: what exists, what a run costs, and how long it will take."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest
from torch import nn

import gossipsim
from gossipsim.experiments.builder.parts import Parts
from gossipsim.experiments.execution import estimates
from gossipsim.experiments.execution.estimates import compute_cost_key
from tests.cli.conftest import Workplace
from tests.helpers import DIGITS, FULL_BATCHES, SGD, config, spec

ADAM = {"class": "torch.optim.Adam", "name": "Adam", "tune": {"lr": [0.01, 0.1]}}


def _plan(place: Workplace, content: Any, *arguments: Any) -> dict[str, Any]:
    place.write("c.json", content)
    outcome = place.call("plan", "c.json", "--json", *arguments)
    assert outcome.code == 0, outcome.err
    found: dict[str, Any] = json.loads(outcome.out)
    return found


@pytest.mark.slow
def test_plan_matches_known_memory_rounds_and_bytes(place: Workplace) -> None:
    """Adam on two processes of two nodes each: 4 rows, two moments and a step count per node; tracking keeps 2 rows."""
    tracking = {"class": "gossipsim.strategies.GradientTracking"}
    adam = {"class": "torch.optim.Adam"}
    loop = ("--set", "trainer.params.engine=loop")  # an optimizer, and a step count, for each node
    found = _plan(place, config(optimizer=adam, strategy=tracking), "--no-time", "--processes", 2, *loop)
    (cell,) = found["cells"]
    dim, row, count = 5, 5 * 8, 4
    data = sum(t.nbytes for t in Parts(_first_run(config(optimizer=adam))).task.train.tensors)
    state = 2 * row
    own = 4 * row + state + 2 * row + 4
    assert cell["cost"]["memory"] == 2 * own + row + data
    assert (cell["parameters"], cell["processes"]) == (dim, 2)
    assert (cell["cost"]["steps"], cell["cost"]["rounds"]) == (6, 6)
    exchanges = 6 * 2 - 1  # the first tracker is not sent
    assert cell["cost"]["bytes_sent"] == exchanges * (2 * count) * row == found["bytes_sent"]
    assert cell["cost"]["seconds"] is found["seconds"] is None


@pytest.mark.slow
def test_plan_extrapolates_memory_from_fewer_nodes(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    content = config(
        task=DIGITS,
        model="gossipsim.models.LogisticRegression",
        optimizer={"class": "torch.optim.Adam"},
        strategy={"class": "gossipsim.strategies.GradientTracking"},
        nodes=8,
    )
    loop = ("--set", "trainer.params.engine=loop")
    (whole,) = _plan(place, content, "--no-time", *loop)["cells"]
    monkeypatch.setattr("gossipsim.experiments.execution.estimates.MAX_ROW_BYTES", 3 * 650 * 8)
    (few,) = _plan(place, content, "--no-time", *loop)["cells"]
    assert few["cost"] == whole["cost"]


def _first_run(content: Any) -> Any:
    from gossipsim.spec.config import plan

    return plan(content).runs[0]


@pytest.mark.slow
def test_planned_steps_rounds_and_bytes_are_those_of_the_run(place: Workplace) -> None:
    content = config(
        task=DIGITS,
        model="gossipsim.models.LogisticRegression",
        trainer={"epochs": 2, "batch_size": 16},
        strategy={"class": "gossipsim.strategies.LocalThenGossip", "params": {"local_steps": 2}},
    )
    (cell,) = _plan(place, content, "--no-time")["cells"]
    assert place.run(content).code == 0
    last = gossipsim.load("wf").runs[0].history[-1]
    assert (cell["cost"]["steps"], cell["cost"]["rounds"]) == (last["step"], last["round"])
    assert cell["cost"]["bytes_sent"] == last["bytes_sent"]


@pytest.mark.slow
def test_plan_counts_finished_runs(place: Workplace) -> None:
    content = config(seeds=[0, 1], grid={"optimizer.params.lr": [0.05, 0.1]})
    assert place.run(content, "--set", "optimizer.params.lr=0.05").code == 0
    assert [(c["complete"], c["missing"]) for c in _plan(place, content, "--no-time")["cells"]] == [(0, 2), (0, 2)]
    found = _plan(place, content, "--no-time", "--set", "grid.optimizer.params.lr=[0.05]", "--exp-id", 1)
    assert found["to_do"] == 0  # its label differs, as the value is swept now: the runs are the same
    place.run(content)
    found = _plan(place, content | {"seeds": [0, 1, 2]}, "--no-time", "--exp-id", 2)
    assert [(c["complete"], c["missing"]) for c in found["cells"]] == [(2, 1), (2, 1)]
    assert [c["cell"] for c in found["cells"]] == ["lr=0.05", "lr=0.1"]


@pytest.mark.slow
def test_times_are_estimated_and_grow_with_the_work(place: Workplace) -> None:
    found = _plan(place, config(seeds=[0, 1], grid={"trainer.params.steps": [10, 1000]}), "--jobs", 1)
    short, long = (cell["cost"]["seconds"] for cell in found["cells"])
    assert 0 < short < long < 60
    assert found["seconds"] == pytest.approx(2 * (short + long))
    assert found["untimed"] == 0
    halved = _plan(place, config(seeds=[0, 1], grid={"trainer.params.steps": [10, 1000]}), "--jobs", 2)
    assert halved["seconds"] < 2 * max(cell["cost"]["seconds"] for cell in halved["cells"])


def test_a_measurement_is_shared_by_runs_of_one_kind(place: Workplace) -> None:
    from gossipsim.spec.config import plan

    def kinds(grid: dict[str, list[Any]]) -> int:
        return len({compute_cost_key(run) for run in plan(config(grid=grid)).runs})

    same = {"network.topology": ["gossipsim.network.ring", "gossipsim.network.star"], "optimizer.params.lr": [1, 2]}
    assert kinds(same | {"trainer.params.steps": [1, 2]}) == 1
    assert kinds({"network.nodes": [2, 4], "trainer.params.batch_size": [1, 2]}) == 4
    assert kinds({"optimizer.params.nesterov": [True, False], "optimizer.params.momentum": [0.9]}) == 2


@pytest.mark.slow
def test_a_strategy_that_breaks_does_not_end_the_plan(place: Workplace) -> None:
    place.write("c.json", config(strategy="mine.Breaks"))
    outcome = place.call("plan", "c.json")
    assert outcome.code == 0
    assert "could not be measured: SGD" in outcome.out
    assert "1 of 1 runs pending. Nothing was run or written." in outcome.out


@pytest.mark.slow
def test_plan_lists_candidates(place: Workplace) -> None:
    tasks = [
        {"task": "gossipsim.tasks.QuadraticTask", "models": ["gossipsim.models.Vector"], "optimizers": [ADAM, SGD]}
    ]
    content = config() | {"tasks": tasks}
    content["tasks"][0]["models"] = [{"class": "gossipsim.models.Vector", "params": {"dim": 10}}]
    content["tasks"][0]["task"] = {"class": "gossipsim.tasks.QuadraticTask", "params": {"dim": 10}}
    assert _plan(place, content, "--no-time")["candidates"] == {"Adam": 2, "SGD(lr=0.05)": 1}
    printed = place.call("plan", "c.json", "--no-time").out
    assert "candidates: Adam 2, SGD(lr=0.05) 1" in printed
    assert (printed.count("\nAdam "), printed.count(" 0/2 ")) == (1, 1)
    assert place.run(content, "--set", "targets.distance=0.1").code == 0
    resolved = json.loads((place.folder / "wf/exp_0001/resolved.json").read_text())
    assert resolved["targets"] == {"distance": [0.1]}
    assert resolved["selection"] == {}
    assert [run.get("tuned") for run in resolved["runs"]] == [
        {"optimizer": "Adam", "params": {"lr": 0.01}},
        {"optimizer": "Adam", "params": {"lr": 0.1}},
        None,
    ]


@pytest.mark.slow
def test_candidates_share_the_analysis_of_their_graph(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    analyzed = []

    def count_eigenvalues(characteristic: Any, eigenvalues: list[float]) -> int:
        analyzed.append(len(eigenvalues))
        return len(eigenvalues)

    monkeypatch.setattr("gossipsim.experiments.builder.warnings.stability_limit", count_eigenvalues)
    optimizer = {"class": "torch.optim.SGD", "tune": {"lr": [0.01, 0.02, 0.03]}}
    trainer = FULL_BATCHES | {"engine": "loop"}
    place.write("c.json", config(optimizer=optimizer, trainer=trainer, grid={"network.nodes": [3, 4]}))
    outcome = place.call("plan", "c.json", "--no-time")
    assert "stable for eta h < 3 on ring(3), 4 on ring(4)" in outcome.out
    assert analyzed == [3, 4]


@pytest.mark.slow
def test_estimated_time_counts_the_subsets_of_evaluations(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.process_time", lambda: 0.0)
    monkeypatch.setattr(estimates, "MAX_ROUNDS", 1)
    monkeypatch.setattr(estimates, "_measure_seconds", lambda observe, clock: float(observe.__name__ == "evaluate"))
    task = spec("gossipsim.tasks.DigitsSupervisedTask", train_size=200, val_size=20, test_size=180)
    trainer = {"steps": 4, "eval_every": 1, "engine": "loop", "local_eval": False}
    grid = {"trainer.params.eval_samples": [None, 40]}
    content = config(task, "gossipsim.models.LogisticRegression", trainer=trainer, grid=grid)
    whole, part = (cell["cost"]["seconds"] for cell in _plan(place, content, "--processes", 1)["cells"])
    assert (whole, part) == pytest.approx((5, 1 + 4 * (40 + 20 + 40) / 400))


@pytest.mark.slow
def test_selection_without_candidates_warns(place: Workplace) -> None:
    found = _plan(place, config(selection={"metric": "distance"}), "--no-time")
    (warning,) = found["warnings"]
    where = f"c.json:{place.line('selection')}: selection"
    assert warning == f"{where}: no optimizer has 'tune', so nothing is selected"


def test_dry_run_prints_json(place: Workplace) -> None:
    place.write("c.json", config(seeds=[0, 1]))
    found = json.loads(place.call("run", "c.json", "--dry-run", "--json").out)
    assert [(run["seed"], run["status"], run["to_do"]) for run in found["runs"]] == [
        (0, "missing", True),
        (1, "missing", True),
    ]
    assert place.call("run", "c.json", "--json").code == 2


@pytest.mark.slow
def test_seeds_are_common_random_numbers_across_cells(place: Workplace) -> None:
    """Cells with the same seed start from the same parameters and deal out the same shards."""
    grid = {
        "network.topology": ["gossipsim.network.ring", "gossipsim.network.star"],
        "optimizer.params.lr": [0.01, 0.1],
    }
    content = config(
        task=DIGITS,
        model={"class": "gossipsim.models.MLP", "params": {"hidden": [4]}},
        partition={"class": "gossipsim.data.Dirichlet", "params": {"alpha": 0.5, "min_samples": 1}},
        trainer={"steps": 1, "batch_size": 8},
        seeds=[3, 4],
        grid=grid,
    )
    assert place.run(content).code == 0
    results = gossipsim.load("wf")
    starts = {(run.seed, run.history[0]["train_loss"]) for run in results.runs}
    shards = {(run.seed, json.dumps(run.summary["class_histogram"])) for run in results.runs}
    first_batch = {(run.seed, run.steps[-1]["batch_loss"]) for run in results.runs}
    assert len(results.runs) == 8
    assert len(starts) == len(shards) == len(first_batch) == 2
    ends = {np.asarray(run.parameters()).tobytes() for run in results.runs}
    assert len(ends) == 8


@pytest.mark.slow
def test_plan_counts_very_long_rounds(place: Workplace) -> None:
    strategy = {"class": "gossipsim.strategies.DiLoCo", "params": {"local_steps": 100_000, "over": "graph"}}
    (cell,) = _plan(place, config(strategy=strategy, trainer={"steps": 300_000}))["cells"]
    assert cell["cost"]["rounds"] == 3


def log_sigmoid_network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.LogSigmoid(), nn.Linear(8, 10))


@pytest.mark.slow
def test_plan_names_the_operation_that_prevents_compilation(place: Workplace) -> None:
    content = config(
        task=DIGITS, model=f"{__name__}.log_sigmoid_network", nodes=3, trainer={"steps": 2, "batch_size": 8}
    )
    (cell,) = _plan(place, content, "--no-time")["cells"]
    assert cell["engine"] == "loop: log_sigmoid has no kernel; traced, with the same bits"
    assert f"engine {cell['engine']}" in place.call("plan", "c.json", "--no-time").out


ROUND_BYTES = 8 * 5 * 8  # a ring of four nodes with five parameters


class StepsFromRate:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        for _ in range(round(0.1 / float(nodes.learning_rates()[0, 0]))):
            nodes.apply(nodes.grad())
        mix.update(nodes.X)


class ForeignTrainer:
    def __init__(self, steps=None):
        pass

    def fit(self, parts, transport, directory, emit):
        raise AssertionError("a plan trains nothing")


@pytest.mark.slow
def test_strategy_sees_the_real_rates_with_their_schedule(place: Workplace) -> None:
    optimizer = SGD | {"schedule": spec("MultiStepLR", milestones=[8], gamma=0.5) | {"every": "step"}}
    trainer = FULL_BATCHES | {"steps": 20, "engine": "loop"}
    content = config(optimizer=optimizer, strategy=f"{__name__}.StepsFromRate", trainer=trainer)
    (cell,) = _plan(place, content, "--no-time")["cells"]
    assert (cell["cost"]["rounds"], cell["extrapolated"]) == (8 // 2 + 12 // 4, [])


@pytest.mark.slow
def test_run_without_a_rehearsal_has_no_totals(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipsim.experiments.builder.rehearsal.MAX_TRIAL_ENTRIES", 1)
    content = config(strategy=f"{__name__}.StepsFromRate", trainer=FULL_BATCHES | {"steps": 21, "engine": "loop"})
    survey = _plan(place, content, "--no-time")
    (cell,) = survey["cells"]
    assert (survey["bytes_sent"], cell["cost"]["rounds"]) == (None, None)
    assert (cell["bytes_per_round"], cell["extrapolated"]) == (ROUND_BYTES, ["bytes_per_round"])
    output = place.call("plan", "c.json", "--no-time").out
    assert "could not be measured" in output
    assert "~ extrapolated" in output


@pytest.mark.slow
@pytest.mark.parametrize("steps", [7, None])
def test_foreign_trainer_has_its_steps_but_no_totals(place: Workplace, steps: int | None) -> None:
    content = config() | {"trainer": spec(f"{__name__}.ForeignTrainer", steps=steps)}
    survey = _plan(place, content, "--no-time")
    assert (survey["bytes_sent"], survey["cells"][0]["cost"]["steps"]) == (None, steps)


@pytest.mark.parametrize("strategy", ["CHOCO", "MoTEF", "BEER"])
def test_plan_refuses_a_compressor_without_contraction_and_names_its_cell(strategy: str, place: Workplace) -> None:
    grid = {"strategy.params.compressor.params.levels": [127, 1]}
    place.write("c.json", config(strategy=spec(strategy, compressor=spec("QSGD", levels=3), gamma=0.5), grid=grid))
    outcome = place.call("plan", "c.json")
    assert outcome.code == 2
    assert outcome.err.count("QSGD is not a contraction") == 1
    assert "levels=1)" in outcome.err


@pytest.mark.slow
def test_plan_names_the_cell_that_it_cannot_measure(place: Workplace) -> None:
    place.write("c.json", config(grid={"strategy": ["LocalThenGossip", "mine.Breaks"]}))
    assert "strategy=Breaks: RuntimeError: strategy gave up" in place.call("plan", "c.json").out


HEAD_FIRST = """
from torch import nn

class HeadFirst(nn.Module):
    def __init__(self):
        super().__init__()
        self.head, self.body = nn.Linear(8, 10), nn.Linear(64, 8)

    def forward(self, x):
        return self.head(self.body(x.flatten(1)))
"""


def test_plan_shows_the_roles_of_weights_by_call_order(place: Workplace) -> None:
    place.write("head_first.py", HEAD_FIRST)
    place.write("c.json", config(DIGITS, "head_first.HeadFirst", "gossipsim.optim.Muon"))
    (cell,) = json.loads(place.call("plan", "c.json", "--no-time", "--json").out)["cells"]
    assert cell["roles"][0].startswith("Muon, by call order; input: body.weight; output: head.weight")
