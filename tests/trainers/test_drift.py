"""`drift` in `log`: what the local steps of a round have in common."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossipsim
from gossipsim import testing
from tests import helpers
from tests.subjects import experiment

CNN = "CNN with dropout, SGD momentum"


def _steps(folder: Path, centers: list[list[float]], strategy: Any, **log: int) -> list[dict[str, Any]]:
    config = helpers.config(
        helpers.spec("gossipsim.tasks.QuadraticTask", centers=centers),
        nodes=len(centers),
        topology="gossipsim.network.complete",
        strategy=strategy,
        trainer=helpers.FULL_BATCHES | {"log": log},
        workflow=str(folder),
    )
    (run,) = gossipsim.run(config, new=True).runs
    assert run.status == "complete", run.error
    return run.steps


def test_drift_of_orthogonal_updates(tmp_path: Path) -> None:
    """Two nodes that go east and north: each at 45 degrees to the mean, which is shorter by as much."""
    strategy = helpers.spec("gossipsim.strategies.FedAvg", local_steps=3)
    records = _steps(tmp_path, [[1.0, 0.0], [0.0, 1.0]], strategy, drift=1)
    assert "drift_cosine" not in records[0]
    for record in records[1:4]:
        assert record["drift_cosine"] == pytest.approx(math.sqrt(0.5))
        assert record["drift_norm"] == pytest.approx(math.sqrt(0.5))
    assert all("drift_norm" in record for record in records[1:])


@pytest.mark.slow
def test_drift_is_one_for_equal_updates_and_ignores_idle_nodes(tmp_path: Path) -> None:
    agreeing = _steps(tmp_path / "a", [[1.0, 2.0]] * 3, "gossipsim.strategies.AllReduce", drift=2)
    assert [record["step"] for record in agreeing if "drift_norm" in record] == [2, 4, 6]
    assert agreeing[-1]["drift_cosine"] == pytest.approx(1)
    half = helpers.spec("gossipsim.strategies.FedAvg", participation=0.5)
    (*_, last) = _steps(tmp_path / "b", [[1.0, 2.0]] * 4, half, drift=1)
    assert (last["drift_cosine"], last["drift_norm"]) == pytest.approx((1, 1))


@pytest.mark.slow
def test_drift_is_logged_per_layer_without_changing_the_run(tmp_path: Path) -> None:
    """The same bytes on any number of processes, and after a kill."""
    config = experiment(CNN, "3 local steps", nodes=4, log={"drift": 1})
    testing.layout(config, processes=(1, 3))
    assert testing.resume(config) == 3
    (watched,) = gossipsim.run(config, workflow=tmp_path / "a").runs
    (plain,) = gossipsim.run(experiment(CNN, "3 local steps", nodes=4), workflow=tmp_path / "b").runs
    assert np.array_equal(watched.parameters(), plain.parameters())
    layers = {name for name in watched.steps[-1] if name.startswith("drift_cosine_")}
    assert len(layers) > 1
    assert all(-1 <= watched.steps[-1][name] <= 1 for name in layers)
