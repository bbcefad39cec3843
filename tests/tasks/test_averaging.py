"""Gossip without gradients: the exact mean where theory has it, and the rate of W."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossipsim
from gossipsim.results import Run
from tests.helpers import config, spec


def averaged(folder: Path, rounds: int, **changes: Any) -> Run:
    trainer = {"steps": rounds, "batch_size": None, "dtype": "float64", "init": "independent", "eval_every": 1}
    model = spec("gossipsim.models.Vector", init="normal")
    task = spec("gossipsim.tasks.AveragingTask", dim=20)
    (run,) = gossipsim.run(config(task, model, workflow=str(folder), trainer=trainer, **changes), new=True).runs
    assert run.status == "complete"
    return run


@pytest.mark.slow
def test_one_peer_exponential_graphs_average_exactly(tmp_path: Path) -> None:
    run = averaged(tmp_path, 5, nodes=16, topology="gossipsim.network.OnePeerExponential")
    errors = [record["consensus"] for record in run.history]
    assert errors[3] > 0.1
    assert errors[4] < 1e-30
    assert run.history[0]["consensus"] == pytest.approx(19, rel=0.2), "20 standard normal numbers"


@pytest.mark.parametrize("weights", ["MetropolisHastings", "Metropolis"])
def test_the_error_shrinks_by_the_slem_of_the_weights(weights: str, tmp_path: Path) -> None:
    network = {"nodes": 9, "topology": "gossipsim.network.ring", "weights": f"gossipsim.network.{weights}"}
    run = averaged(tmp_path, 100, network=network)
    errors = np.sqrt([record["consensus"] for record in run.history])
    assert (errors[100] / errors[60]) ** (1 / 40) == pytest.approx(run.summary["network"]["slem"], rel=1e-6)


@pytest.mark.slow
def test_the_mean_of_the_vectors_is_kept(tmp_path: Path) -> None:
    first, last = (averaged(tmp_path / str(rounds), rounds).parameters() for rounds in (1, 50))
    np.testing.assert_allclose(first.mean(axis=0), last.mean(axis=0), rtol=1e-13)
    assert np.ptp(first, axis=0).min() > 0.01


def test_unknown_init_string_is_rejected() -> None:
    with pytest.raises(ValueError, match=r'init: expected a number or a list.*"normal"'):
        gossipsim.models.Vector(3, init="uniform")
