"""Runs that end where they have reached a target."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import gossipsim
from tests.helpers import config

STEPS = {"steps": 60, "batch_size": None, "dtype": "float64", "log_every": 7, "eval_every": 5}


def run(place: Path, processes: int = 1, **trainer: Any) -> Any:
    (only,) = gossipsim.run(config(trainer=STEPS | trainer), workflow=place, processes=processes, new=True).runs
    return only


@pytest.mark.slow
def test_a_run_ends_with_the_evaluation_that_reaches_its_target(tmp_path: Path) -> None:
    whole = run(tmp_path / "whole")
    target = whole.history[4]["distance"] / whole.history[0]["distance"]
    for processes in (1, 2):
        ended = run(tmp_path / str(processes), processes, until={"relative_distance": target})
        assert ended.status == "complete"
        assert ended.history == whole.history[:5]
        assert [record["step"] for record in ended.steps] == [0, 7, 14, 20], "the last step has a record"
        assert ended.frames()[-1]["step"] == 20


@pytest.mark.slow
def test_run_stops_only_when_all_targets_are_reached(tmp_path: Path) -> None:
    assert run(tmp_path, until={"train_loss": 1e9, "distance": 0.0}).last["step"] == 60
    assert run(tmp_path, until={"train_loss": 1e9}).last["step"] == 0


@pytest.mark.parametrize(
    ("until", "message"),
    [
        ({"accuracy": 0.9}, "until: accuracy is not recorded; recorded are "),
        ({"messages": 1}, "until: it is unknown whether"),
    ],
)
def test_invalid_target_fails_the_run(tmp_path: Path, until: dict[str, float], message: str) -> None:
    failed = run(tmp_path, until=until)
    assert failed.status == "failed"
    assert message in failed.error["message"]
