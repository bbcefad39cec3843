"""Real bytes over gloo, with one node per process: in timing.jsonl, in the note about records, and in the report."""

from __future__ import annotations

from typing import Any

import pytest

import gossipsim
from gossipsim.results.report import build
from tests import helpers
from tests.cli.conftest import Workplace

pytestmark = pytest.mark.slow

DIM = 300
ROW_BYTES = 8 * DIM


def _config(**trainer: Any) -> helpers.Config:
    task = helpers.spec("gossipsim.tasks.QuadraticTask", dim=DIM)
    return helpers.config(task, nodes=2, trainer=helpers.FULL_BATCHES | {"log_every": 2} | trainer)


@pytest.mark.parametrize("monitor", ["full", "light"])
def test_only_full_monitoring_sends_rows_and_names_the_setting(
    monitor: str, place: Workplace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    config = _config(monitor=monitor, eval_every=None) | {"grid": {"trainer.params.steps": [1, 21]}}
    outcome = place.run(config, processes=2)
    runs = gossipsim.load("wf").runs
    short, long = (run.timing[-1] for run in runs)
    assert long["network_algorithm_bytes"] == long["algorithm_bytes"] == runs[1].last["bytes_sent"]
    assert long["network_monitoring_bytes"] == long["monitoring_bytes"]
    assert (long["monitoring_bytes"] - short["monitoring_bytes"] < ROW_BYTES) == (monitor == "light")
    assert outcome.out.count("trainer.params.monitor") == (monitor == "full")
    table = build("wf", figures=False).read_text().partition("Real traffic and time")[2].partition("</table>")[0]
    assert f'data-value="{float(long["monitoring_bytes"])}"' in table


def test_real_bytes_survive_a_resume(place: Workplace) -> None:
    assert place.run(_config(steps=6), processes=2).code == 0
    assert "resuming from step" in place.run(_config(steps=12), "--exp-id", "1", processes=2).out
    for run in gossipsim.load("wf").runs:
        assert [record["algorithm_bytes"] for record in run.timing] == [record["bytes_sent"] for record in run.history]
        monitoring = [record["monitoring_bytes"] for record in run.timing]
        assert monitoring == sorted(monitoring)
