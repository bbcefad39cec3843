"""A node that is not finite any more ends its run and is named with its step; the mean of all rows is watched."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

import gossipsim
from gossipsim.mixing import Exchange, Mix
from gossipsim.nodes import Nodes
from gossipsim.results import Run
from gossipsim.strategies import LocalThenGossip
from tests import helpers

VICTIM, STEP = 5, 13


class Poisoned(LocalThenGossip):
    """Node 5's row becomes infinite after step 12, so that the loss of its step 13 is not finite."""

    def round(self, nodes: Nodes, mix: Mix) -> None:
        nodes.descend()
        mix.update(nodes.X)
        if nodes.step == STEP - 1 and VICTIM in nodes.ids:
            nodes.X[VICTIM - nodes.ids.start] = math.inf


class ChangesUnderWay(LocalThenGossip):
    """Writes to rows whose exchange has begun."""

    def round(self, nodes: Nodes, mix: Mix) -> None:
        under_way = mix.begin(nodes.X)
        nodes.descend()
        under_way.finish(nodes.X)


SGD = helpers.spec("torch.optim.SGD", lr=0.1)
QUADRATIC = helpers.spec("gossipsim.tasks.QuadraticTask", dim=4)


def run_of(
    folder: Path,
    processes: int = 1,
    strategy: str = "Poisoned",
    optimizer: Any = SGD,
    task: Any = QUADRATIC,
    model: Any = "gossipsim.models.Vector",
    **trainer: Any,
) -> Run:
    config = helpers.config(
        task,
        model,
        optimizer,
        name="poison",
        nodes=8,
        trainer={"steps": 30, "log_every": 10, "eval_every": 15} | trainer,
        strategy=f"{__name__}.{strategy}" if strategy in globals() else f"gossipsim.strategies.{strategy}",
    )
    (run,) = gossipsim.run(config, processes=processes, workflow=folder, new=True).runs
    return run


@pytest.mark.slow
@pytest.mark.parametrize(("engine", "processes"), [("loop", 1), ("stacked", 1), ("closed", 1), ("loop", 2)])
def test_divergence_names_the_first_non_finite_node(tmp_path: Path, processes: int, engine: str) -> None:
    run = run_of(tmp_path, processes, engine=engine)
    assert run.status == "diverged"
    assert run.summary["diverged"] == {"node": VICTIM, "step": STEP}
    assert run.history[-1]["step"] == run.summary["steps"] == 15  # the next record after it happened
    assert [record["step"] for record in run.steps] == [0, 10, 15]  # the last step has one, whatever its number
    assert set(run.steps[-1]) == {"step", "batch_loss", "consensus", "suboptimality", "distance"}
    assert run.steps[-1]["batch_loss"] is None


@pytest.mark.slow
def test_step_record_ends_a_diverged_run_between_evaluations(tmp_path: Path) -> None:
    run = run_of(tmp_path, eval_every=None)
    assert run.status == "diverged"
    assert run.summary["diverged"] == {"node": VICTIM, "step": STEP}
    assert run.history[-1]["step"] == run.steps[-1]["step"] == 20


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_diverged_run_can_continue_to_the_last_step(tmp_path: Path, processes: int) -> None:
    run = run_of(tmp_path, processes, on_divergence="record")
    assert run.status == "diverged"
    assert run.summary["diverged"] == {"node": VICTIM, "step": STEP}
    assert run.summary["steps"] == run.history[-1]["step"] == 30
    assert run.history[-1]["train_loss"] is None
    assert [record["batch_loss"] is None for record in run.steps[1:]] == [False, True, True]


BALL = {"constraint": {"class": "gossipsim.optim.constraints.SpectralBall", "params": {"radius": 5.0}}}
FACTORISING = [
    {"class": "gossipsim.optim.FrankWolfe", "params": BALL},
    {"class": "gossipsim.optim.ProjectedSGD", "params": {"lr": 0.1} | BALL},
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "engine", "processes"),
    [*((one, engine, 1) for one in FACTORISING for engine in ("loop", "stacked")), (FACTORISING[0], "loop", 2)],
)
def test_oracle_failure_on_nan_counts_as_divergence(
    tmp_path: Path, optimizer: dict[str, Any], engine: str, processes: int
) -> None:
    centers = [[[float(i), 1.0], [0.0, 2.0]] for i in range(8)]
    task = {"class": "gossipsim.tasks.QuadraticTask", "params": {"centers": centers}}
    model = {"class": "gossipsim.models.Matrix", "params": {"rows": 2, "columns": 2}}
    run = run_of(tmp_path, processes, optimizer=optimizer, task=task, model=model, engine=engine)
    assert run.status == "diverged", run.error
    assert run.summary["diverged"] == {"node": VICTIM, "step": STEP}


def test_changing_rows_during_an_exchange_fails_the_run(tmp_path: Path) -> None:
    run = run_of(tmp_path, strategy="ChangesUnderWay")
    assert run.status == "failed"
    assert "did not preserve the mean" in str(run.error)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_damaged_message_is_detected(tmp_path: Path, processes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    combine = Exchange._combine

    def damaged(exchange: Exchange, mixed: Tensor) -> None:
        combine(exchange, mixed)
        mixed[0, 0] += 1e-3

    monkeypatch.setattr(Exchange, "_combine", damaged)
    run = run_of(tmp_path, processes, strategy="LocalThenGossip")
    assert run.status == "failed"
    assert "did not preserve the mean" in str(run.error)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_conservation_check_tolerates_rounding(tmp_path: Path, dtype: torch.dtype) -> None:
    name = str(dtype).removeprefix("torch.")
    run = run_of(tmp_path, strategy="LocalThenGossip", dtype=name, steps=400, eval_every=None)
    assert (run.status, run.last["step"]) == ("complete", 400)
    assert run.last["train_loss"] < run.history[0]["train_loss"]


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_nodes_that_drift_apart_diverge_even_if_their_mean_converges(processes: int, tmp_path: Path) -> None:
    """D2 with small steps where lambda_min of W is below -1/3: the differences grow, the mean goes to the optimum."""
    config = helpers.config(
        helpers.with_params(QUADRATIC, condition=1.0),
        optimizer=SGD,
        name="apart",
        nodes=8,
        topology="gossipsim.network.hypercube",
        trainer={"steps": 400, "batch_size": None, "dtype": "float64", "eval_every": 25},
        strategy="gossipsim.strategies.D2",
    )
    (run,) = gossipsim.run(config, processes=processes, workflow=tmp_path, new=True).runs
    assert run.status == "diverged"
    assert all(math.isfinite(run.last[name]) for name in ("train_loss", "consensus"))
    assert run.last["suboptimality"] < run.history[0]["suboptimality"]
    assert run.summary["diverged"] == {"node": None, "step": run.last["step"]}
    assert run.last["step"] < 100
