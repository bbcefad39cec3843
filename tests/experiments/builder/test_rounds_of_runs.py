"""Rounds and bytes that are planned are those of the run. A run that is shorter than a round gets a warning."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim.experiments.builder.parts import Parts
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.execution.estimates import Estimator
from gossipsim.experiments.execution.forecast import forecast_run
from gossipsim.spec.config import plan
from tests import helpers

NODES, DIM = 6, 3
GROWING = helpers.spec("gossipsim.strategies.GrowingSteps")


class LoopsInside:
    """Five local steps, of whose number it does not tell."""

    def init(self, nodes: Any, mix: Any) -> None:
        pass

    def round(self, nodes: Any, mix: Any) -> None:
        for _ in range(5):
            nodes.apply(nodes.grad())
        nodes.X[:] = mix(nodes.X)


def _config(steps: int, strategy: str = "LocalThenGossip", topology: str = "ring", **params: Any) -> dict[str, Any]:
    return helpers.config(
        helpers.spec("gossipsim.tasks.QuadraticTask", dim=DIM),
        name="rounds",
        nodes=NODES,
        topology=topology if "." in topology else f"gossipsim.network.{topology}",
        trainer={"steps": steps, "eval_every": None},
        strategy=helpers.spec(strategy if "." in strategy else f"gossipsim.strategies.{strategy}", **params),
    )


def _planned(config: dict[str, Any]) -> Any:
    (run,) = plan(config).runs
    estimator = Estimator(1, timed=False, jobs=1)
    return estimator.cost(*probe(run), processes=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "rounds"),
    [
        (_config(41, "FedAvg", local_steps=10, participation=0.5), 5),
        (_config(12, "FedAvg", local_steps=GROWING), 5),
        (_config(7, f"{__name__}.LoopsInside"), 1),
        (_config(60, "Scaffnew", probability=0.2), None),
    ],
    ids=lambda value: None if isinstance(value, int) else "",
)
def test_predicted_rounds_and_bytes_match_the_run(config: dict[str, Any], rounds: int | None, tmp_path: Path) -> None:
    planned = _planned(config)
    (run,) = gossipsim.run(config, workflow=tmp_path).runs
    assert (planned.rounds, planned.bytes_sent) == (run.last["round"], run.last["bytes_sent"])
    assert rounds in (None, planned.rounds)


def test_long_run_is_extrapolated_with_its_later_graphs() -> None:
    config = _config(2000, local_steps=2)
    config["network"]["topology"] = helpers.spec("Schedule", phases=[[0, None], [20, "ring"], [100, "complete"]])
    forecast = forecast_run(*probe(plan(config).runs[0]), seconds=0)
    assert (forecast.rounds, forecast.bytes_sent) == (1000, (80 * 12 + 900 * 30) * 4 * DIM)
    assert forecast.extrapolated == ["bytes_sent", "bytes_per_round"]


@pytest.mark.parametrize(("local_steps", "rounds"), [(30, 4), (93, 1), (500, 1)])
def test_long_rounds_have_totals(local_steps: int, rounds: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipsim.experiments.execution.forecast.MAX_STEPS", 10)
    forecast = forecast_run(*probe(plan(_config(93, local_steps=local_steps)).runs[0]), seconds=0)
    assert (forecast.rounds, forecast.bytes_sent) == (rounds, rounds * 12 * 4 * DIM)


def test_forecast_with_random_links_is_repeatable(monkeypatch: pytest.MonkeyPatch) -> None:
    config = _config(2000)
    config["network"]["links"] = helpers.spec("Links", compute=helpers.spec("Exponential", mean=0.1))
    probed = probe(plan(config).runs[0])
    monkeypatch.setattr("gossipsim.experiments.builder.rehearsal.cached", lambda name, key, attempt, size: attempt())
    first = forecast_run(*probed, seconds=0.03)
    monkeypatch.setattr("time.process_time", itertools.count().__next__)  # a slow machine
    assert forecast_run(*probed, seconds=0.03) == first


def _warnings(config: dict[str, Any]) -> list[str]:
    (run,) = plan(config).runs
    return [text.partition(": ")[2] for text in Parts(run).warnings()]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["DiLoCo", "FedAvg", "SCAFFOLD", "LocalThenGossip"])
def test_run_that_is_shorter_than_a_round_warns(strategy: str) -> None:
    (said,) = _warnings(_config(40, strategy, local_steps=50))
    assert "outlasts the 40 steps of the run, so nodes average only at its end" in said
    assert _warnings(_config(40, strategy, local_steps=40)) == []


def test_missing_random_exchange_warns() -> None:
    (said,) = _warnings(_config(3, "Scaffnew", probability=0.01))
    assert "outlasts the 3 steps" in said
    assert _warnings(_config(60, "Scaffnew", probability=0.2)) == []


def test_one_node_gets_no_exchange_warning() -> None:
    config = _config(40, "DiLoCo")
    config["network"] = {"nodes": 1}
    assert _warnings(config) == []
