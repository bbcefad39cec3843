"""`eval_every` "auto" and "log": the steps, snapshots, early stopping, and longer runs that continue shorter ones."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest

from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.launch import launch
from gossipsim.results import Run
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.record_schedule import LOG_SPACED, is_due
from tests import helpers


def _run(folder: Path, exp_id: int | None = None, **trainer: Any) -> Run:
    config = helpers.config(nodes=3, trainer={"batch_size": None, "dtype": "float64"} | trainer)
    runs = launch(Options(config | {"workflow": str(folder)}, processes=1, report=False, exp_id=exp_id)).runs
    return max(runs, key=lambda run: run.last["step"])


def _list_steps(records: list[dict[str, Any]]) -> list[int]:
    return [record["step"] for record in records]


def test_auto_gives_about_twenty_evaluations_at_round_intervals() -> None:
    for steps in (*range(14, 400, 7), 1000, 12_345, 10**6):
        interval = SupervisedTrainer(steps=steps, eval_every="auto").evaluation_length(7)
        assert interval is not None
        assert 12 <= steps / interval <= 32
        assert str(interval).rstrip("0") in ("1", "2", "25", "5")


@pytest.mark.parametrize(("epochs", "interval"), [(1, 7), (10, 7), (100, 35)])
def test_auto_evaluates_at_most_once_per_epoch(epochs: int, interval: int) -> None:
    assert SupervisedTrainer(epochs=epochs, eval_every="auto").evaluation_length(7) == interval


def test_log_spaced_steps_are_ten_per_decade() -> None:
    steps = [step for step in range(10, 10_001) if is_due(step, LOG_SPACED)]
    assert steps == pytest.approx([10 ** (k / 10) for k in range(10, 41)], rel=0.04)


@pytest.mark.slow
def test_log_spaced_evaluations_have_snapshots_and_do_not_change_training(tmp_path: Path) -> None:
    spaced, every = _run(tmp_path / "a", steps=22, eval_every="log", monitor="light"), _run(tmp_path / "b", steps=22)
    steps = [0, 1, 2, 3, 4, 5, 6, 8, 10, 13, 16, 20, 22]
    assert spaced.history == [every.history[step] for step in steps]
    assert _list_steps(spaced.frames()) == steps


def test_early_stopping_keeps_the_interval_of_the_planned_length(tmp_path: Path) -> None:
    steps = _list_steps(_run(tmp_path, steps=200, eval_every="auto", until={"relative_distance": 0.5}).history)
    assert steps[-1] < 200
    assert {b - a for a, b in itertools.pairwise(steps)} == {10}


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "steps", "continues"), [("log", 120, True), ("auto", 45, True), ("auto", 100, False)])
def test_longer_run_equals_a_fresh_one(tmp_path: Path, rule: str, steps: int, continues: bool) -> None:
    settings = {"eval_every": rule, "checkpoint_every": 15}
    short = _run(tmp_path / "grown", steps=40, **settings)
    grown, fresh = _run(tmp_path / "grown", 1, steps=steps, **settings), _run(tmp_path, steps=steps, **settings)
    assert (grown.timing[:2] == short.timing[:2]) == continues  # a run that starts again takes other times
    for file in ("history.jsonl", "steps.jsonl", "nodes.jsonl"):
        assert (grown.directory / file).read_bytes() == (fresh.directory / file).read_bytes()
