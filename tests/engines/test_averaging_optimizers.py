"""Optimizers with `train()` and `eval()`: they step at one point, and another one is evaluated and kept."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossipsim
from gossipsim import testing
from tests.helpers import DIGITS, config, spec


def _config(task: Any = DIGITS, model: Any = "gossipsim.models.LogisticRegression", **trainer: Any) -> dict[str, Any]:
    optimizer = spec("tests.engines.averaged.Averaged", lr=0.5)
    return config(task, model, optimizer, trainer={"steps": 8, "batch_size": 10, "eval_every": 3} | trainer)


def test_averaging_optimizer_on_one_node_equals_a_plain_loop() -> None:
    testing.degenerate(_config())


@pytest.mark.slow
def test_averaging_optimizer_resumes() -> None:
    assert testing.resume(_config()) > 0


@pytest.mark.slow
def test_averaging_optimizer_is_layout_invariant() -> None:
    testing.layout(_config(), processes=(1, 2))


@pytest.mark.slow
def test_averaged_iterate_is_evaluated_and_saved(tmp_path: Path) -> None:
    """On f(x) = |x - b|^2 / 2 with beta = 0, z takes plain steps from 0: z_k = b (1 - (1 - lr)^k)."""
    task = spec("gossipsim.tasks.QuadraticTask", dim=3, condition=1.0)
    experiment = _config(task, "gossipsim.models.Vector", batch_size=None, dtype="float64", eval_every=1)
    experiment["tasks"][0]["optimizers"] = [spec("tests.engines.averaged.Averaged", lr=0.5, beta=1e-9)]
    experiment["network"]["nodes"] = 1
    (run,) = gossipsim.run(experiment, workflow=tmp_path).runs
    distances = [record["distance"] for record in run.history]
    z = 0.5 ** np.arange(1, 9)
    means = np.cumsum(z) / np.arange(1, 9)
    np.testing.assert_allclose(np.array(distances[1:]) / distances[0], means, rtol=1e-6)


@pytest.mark.slow
def test_evaluations_do_not_change_the_training(tmp_path: Path) -> None:
    often, seldom = (
        gossipsim.run(_config(eval_every=every), workflow=tmp_path / str(every)).runs[0].parameters()
        for every in (1, 8)
    )
    assert np.array_equal(often, seldom)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["stacked", "closed"])
def test_averaging_optimizers_run_in_the_loop(engine: str, tmp_path: Path) -> None:
    with pytest.raises(gossipsim.ConfigError, match="Averaged trains and evaluates at different points"):
        gossipsim.run(_config(engine=engine), workflow=tmp_path)
