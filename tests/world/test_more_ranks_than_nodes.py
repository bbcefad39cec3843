"""A sweep over the number of nodes has cells with fewer nodes than ranks: the ranks that host none change no bit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim import testing
from gossipsim.strategies import LocalThenGossip
from tests import helpers
from tests.subjects import STRATEGIES, experiment

FRANK_WOLFE = "logistic regression, Frank-Wolfe"
CNN = "CNN with dropout, SGD momentum"


def fingerprints(config: dict[str, Any], processes: int, workflow: Path) -> list[dict[str, Any]]:
    results = gossipsim.run(config, processes=processes, workflow=workflow, new=True)
    assert [run.error for run in results.runs if run.status != "complete"] == []
    return [testing.fingerprint(run) for run in results.runs]


@pytest.mark.release
def test_surplus_ranks_do_not_change_results_of_any_strategy(tmp_path: Path) -> None:
    """One node on three ranks, which the last cell has use for: the bytes of one process."""
    config = experiment(FRANK_WOLFE, topology="star", steps=4, eval_every=None)
    strategies = list(STRATEGIES.values())
    config["zip"] = {
        "strategy": [*strategies, *strategies[:2]],
        "network.nodes": [*[1] * len(strategies), 2, 3],
    }
    assert fingerprints(config, 3, tmp_path / "3") == fingerprints(config, 1, tmp_path / "1")


@pytest.mark.slow
def test_run_resumes_with_surplus_ranks() -> None:
    """Cut off on three ranks, and continued by four."""
    config = experiment(CNN, "GT-atc", nodes=1, steps=6)
    hosted = ((3, "auto"), (4, "auto"), (1, "auto"))
    assert testing.resume(config, hosted=hosted) > 0


class VisitsNodes(LocalThenGossip):
    def round(self, nodes, mix):
        list(nodes)
        super().round(nodes, mix)


@pytest.mark.slow
def test_all_ranks_leave_compiled_evaluations_when_a_strategy_visits_nodes(tmp_path: Path) -> None:
    """The third rank hosts no node of the first cell, but evaluates a part of the test set."""
    task = helpers.spec("gossipsim.tasks.LogisticTask", samples=20, dim=50, test_size=8000)
    config = helpers.config(task, "gossipsim.models.MLP", trainer={"steps": 8, "local_eval": False})
    config |= {"strategy": f"{__name__}.VisitsNodes", "grid": {"network.nodes": [2, 3]}}
    assert fingerprints(config, 3, tmp_path / "3") == fingerprints(config, 1, tmp_path / "1")
