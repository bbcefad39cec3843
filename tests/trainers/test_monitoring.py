"""Light monitoring against full monitoring, and the real bytes in timing.jsonl against counts by hand."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim import testing
from gossipsim.results import Run
from tests import helpers

DIM = 300
ROW_BYTES = 8 * DIM


def _config(nodes: int = 4, lr: float = 0.01, dim: int = 5, **trainer: Any) -> helpers.Config:
    return helpers.config(
        helpers.spec("gossipsim.tasks.QuadraticTask", dim=dim),
        optimizer=helpers.spec("torch.optim.SGD", lr=lr),
        nodes=nodes,
        trainer=helpers.FULL_BATCHES | {"steps": 12, "log_every": 2, "eval_every": 6} | trainer,
    )


def _train(config: helpers.Config, folder: Path, processes: int = 1) -> Run:
    (run,) = gossipsim.run(config, workflow=folder, processes=processes, new=True).runs
    return run


def _list_steps(records: list[dict[str, Any]], field: str = "step") -> list[int]:
    return [record["step"] for record in records if field in record]


@pytest.mark.slow
def test_light_records_are_the_full_ones_without_the_mean_model_between_evaluations(tmp_path: Path) -> None:
    full, light = (_train(_config(monitor=monitor), tmp_path / monitor) for monitor in ("full", "light"))
    assert light.summary["params_sha256"] == full.summary["params_sha256"]
    assert light.history == full.history
    assert light.steps == [
        record if record["step"] % 6 == 0 else {"step": record["step"], "batch_loss": record["batch_loss"]}
        for record in full.steps
    ]
    assert light.frames() == [frame for frame in full.frames() if frame["step"] % 6 == 0]


def test_light_monitoring_writes_the_fields_in_log(tmp_path: Path) -> None:
    run = _train(_config(monitor="light", log={"consensus": 4, "grad_norm": 5, "nodes": 9}), tmp_path)
    assert _list_steps(run.steps, "consensus") == [0, 4, 8, 12]
    assert _list_steps(run.steps, "grad_norm") == [0, 5, 10, 12]
    assert _list_steps(run.steps, "distance") == [0, 6, 12]
    assert _list_steps(run.frames()) == [0, 9, 12]


def test_light_monitoring_detects_divergence_between_evaluations(tmp_path: Path) -> None:
    run = _train(_config(lr=1e30, monitor="light", steps=2000, eval_every=None), tmp_path)
    assert run.status == "diverged"
    assert run.summary["diverged"]["step"] <= run.history[-1]["step"] == run.frames()[-1]["step"] < 20


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"log_every": 10**6}, [0, 12]),
        ({"log_every": 12, "eval_every": 10**6}, [0, 12]),
        ({"log_every": 10**6, "log": {"nodes": 5}}, [0, 5, 10, 12]),
        ({"log_every": 10**6, "eval_every": 6}, list(range(13))),
        ({"log_every": 10, "steps": 3}, [0, 1, 2, 3]),
    ],
)
def test_run_without_records_has_snapshots_only_at_its_ends(
    settings: dict[str, Any], expected: list[int], tmp_path: Path
) -> None:
    assert _list_steps(_train(_config(**{"eval_every": None} | settings), tmp_path).frames()) == expected


@pytest.mark.slow
def test_timing_has_the_bytes_between_processes_by_account(tmp_path: Path) -> None:
    config = _config(dim=DIM, log={"drift": 3}, merge=True)
    config["strategy"] = helpers.spec("gossipsim.strategies.LocalThenGossip", local_steps=3)
    config["network"]["links"] = helpers.spec("gossipsim.network.Links", compute=0.5)
    run = _train(config, tmp_path, processes=2)
    first, middle, last = run.timing
    # in each of two rounds, two edges of the ring cross between the processes, in both directions
    assert (first["algorithm_bytes"], middle["algorithm_bytes"]) == (0, 2 * 4 * ROW_BYTES)
    assert last["algorithm_bytes"] >= (4 * 4 + 2) * ROW_BYTES, "the merge is part of the algorithm"
    assert middle["monitoring_bytes"] - first["monitoring_bytes"] >= 6 * 2 * ROW_BYTES, "a mean per snapshot"
    assert [record["sim_time"] for record in run.timing] == [record["sim_time"] for record in run.history]


@pytest.mark.slow
def test_light_records_depend_neither_on_processes_nor_on_a_resume() -> None:
    config = _config(monitor="light", ema=0.9, merge=True)
    config["strategy"] = helpers.spec("gossipsim.strategies.FedAvg", participation=0.5, local_steps=2)
    testing.layout(config, processes=(1, 3))
    assert testing.resume(config) > 0
