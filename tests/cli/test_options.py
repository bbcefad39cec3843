"""The options of a run: what is run, skipped, resumed, and where it goes."""

from __future__ import annotations

import json
import os
import platform
import re
import textwrap
from datetime import UTC, datetime
from pathlib import Path

import pytest

import gossipsim
from gossipsim.results.lock import lock_experiment
from tests.cli.conftest import Workplace
from tests.helpers import config


def _titles(out: str) -> list[str]:
    """The lines of runs that ended."""
    return [line for line in out.splitlines() if re.match(r"\d+/\d+ (complete|failed) ", line)]


def _stamps(place: Workplace, experiment: str = "exp_0001") -> dict[str, int]:
    """When the parameters of each seed were last written."""
    files = (place.folder / "wf" / experiment).glob("runs/**/parameters.npz")
    return {path.parent.name: path.stat().st_mtime_ns for path in sorted(files, key=lambda path: path.stat().st_mtime)}


@pytest.mark.slow
def test_set_and_seeds_override_the_config(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["gossipsim", "run"])  # a worker of xdist looks like `python -c`
    arguments = ["--set", "trainer.params.steps=3", "--set", "strategy=gossipsim.strategies.GradientTracking"]
    outcome = place.run(config(), *arguments, "--seeds", "1:3", "--workflow", "elsewhere")
    assert outcome.code == 0
    runs = gossipsim.load(place.folder / "elsewhere").runs
    assert [run.seed for run in runs] == [1, 2]
    assert all(run.summary["steps"] == 3 for run in runs)
    assert all(run.spec["strategy"]["class"] == "gossipsim.strategies.GradientTracking" for run in runs)
    assert not (place.folder / "wf").exists()
    assert json.loads((place.folder / "elsewhere/exp_0001/env.json").read_text())["command"]


def test_config_can_be_given_as_an_option(place: Workplace) -> None:
    place.write("c.json", config())
    assert place.call("run", "--config", "c.json", "--processes", "1").code == 0
    assert place.experiments() == ["exp_0001"]


@pytest.mark.slow
def test_exp_id_skips_finished_runs(place: Workplace) -> None:
    assert place.run(config(seeds=[0, 1])).code == 0
    before = _stamps(place)
    again = place.run(config(seeds=[0, 1]), "--exp-id", "1")
    assert again.code == 0
    assert "2 already finished" in again.out
    assert _titles(again.out) == []
    assert _stamps(place) == before
    more = place.run(config(seeds=[0, 1]), "--exp-id", "1", "--seeds", "0:3")
    assert [line.split()[2:4] for line in _titles(more.out)] == [["seed", "2"]]
    assert {name: _stamps(place)[name] for name in before} == before
    everything = place.run(config(seeds=[0, 1]), "--exp-id", "1", "--no-skip-existing")
    assert len(_titles(everything.out)) == 2
    assert all(_stamps(place)[name] > before[name] for name in before)
    assert place.experiments() == ["exp_0001"]


@pytest.mark.slow
def test_changed_key_makes_a_new_run(place: Workplace) -> None:
    place.run(config())
    before = _stamps(place)
    outcome = place.run(config(), "--exp-id", "1", "--set", "trainer.params.steps=7")
    assert len(_titles(outcome.out)) == 1
    assert _stamps(place) != before
    assert [run.summary["steps"] for run in gossipsim.load("wf/exp_0001").runs] == [7, 6]


@pytest.mark.slow
def test_new_experiment_starts_if_finished_or_requested(place: Workplace) -> None:
    said = "wf/exp_0001 already has results of all these runs; to use them, add --resume"
    assert [said in place.run(config()).out for _ in range(2)] == [False, True]
    assert place.experiments() == ["exp_0001", "exp_0002"]
    (record,) = place.folder.glob("wf/exp_0002/runs/**/run.json")
    record.write_text(record.read_text().replace('"complete"', '"interrupted"'))
    assert "add --resume" not in place.run(config(), "--new").out
    assert place.experiments() == ["exp_0001", "exp_0002", "exp_0003"]


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["running", "broken"])
def test_an_incomplete_experiment_is_resumed(damage: str, place: Workplace) -> None:
    place.run(config(seeds=[0, 1]))
    before = _stamps(place)
    (record,) = place.folder.glob("wf/exp_0001/runs/**/seed_1/run.json")
    record.write_text("{" if damage == "broken" else record.read_text().replace('"complete"', f'"{damage}"'))
    outcome = place.run(config(seeds=[0, 1]))
    assert outcome.code == 0
    assert place.experiments() == ["exp_0001"]
    assert len(_titles(outcome.out)) == 1
    after = _stamps(place)
    assert after["seed_0"] == before["seed_0"]
    assert after["seed_1"] > before["seed_1"]
    assert [record["status"] for record in place.records()] == ["complete", "complete"]


@pytest.mark.slow
def test_a_failed_run_is_retried_by_a_resume(place: Workplace) -> None:
    content = config(strategy="mine.Breaks", seeds=[0])
    assert place.run(content).code == 1
    place.write("mended", "")
    assert place.run(content, "--resume").code == 0
    assert place.experiments() == ["exp_0001"]
    assert place.records()[0]["error"] is None


@pytest.mark.slow
def test_a_second_launcher_is_refused(place: Workplace) -> None:
    place.run(config())
    with lock_experiment(Path("wf/exp_0001")):
        (line,) = place.refused(config(), "--exp-id", "1", "--no-skip-existing")
    who = f"pid {os.getpid()} on {platform.node()}, since {datetime.now(UTC):%Y-%m-%d}"
    assert line.startswith(f"wf/exp_0001: another launcher is using this experiment ({who}")
    assert line.endswith(" UTC); wait for it, or start a new experiment with --new")
    assert place.run(config(), "--exp-id", "1", "--no-skip-existing").code == 0


@pytest.mark.slow
def test_a_dry_run_writes_nothing(place: Workplace) -> None:
    place.write("c.json", config(seeds=[0, 1]))
    before = sorted(place.folder.rglob("*"))
    outcome = place.call("run", "c.json", "--dry-run")
    assert outcome.code == 0
    assert [line.split()[0] for line in outcome.out.splitlines()] == ["run", "run", "2"]
    assert sorted(place.folder.rglob("*")) == before
    place.run(config(seeds=[0]))
    outcome = place.run(config(seeds=[0, 1]), "--dry-run", "--exp-id", "1")
    assert [line.split()[0] for line in outcome.out.splitlines()] == ["skip", "run", "1"]
    assert place.experiments() == ["exp_0001"]


@pytest.mark.slow
def test_changes_between_experiments_in_one_process_are_detected(place: Workplace) -> None:
    """Two folders with a my_task.py each, as in a notebook: no task of the first is left in a cache."""
    for dim in (3, 7):
        source = f"""
            from gossipsim.tasks import QuadraticTask

            class Mine(QuadraticTask):
                def __init__(self, nodes: int = 1):
                    super().__init__(dim={dim}, nodes=nodes)
            """
        place.write(f"folder{dim}/my_task.py", textwrap.dedent(source))
        path = place.write(f"folder{dim}/c.json", config("my_task.Mine"))
        assert gossipsim.run(path, workflow=f"wf{dim}").runs[0].summary["parameters"] == dim


@pytest.mark.slow
def test_plan_shows_cells_and_their_cost(place: Workplace) -> None:
    """Four nodes on a ring send 8 rows of 5 float64 per exchange. Tracking has two per round, but one at first."""
    place.write("c.json", config(seeds=[0, 1], network={"nodes": 4}, strategy="gossipsim.strategies.GradientTracking"))
    before = sorted(place.folder.rglob("*"))
    outcome = place.call("plan", "c.json")
    assert outcome.code == 0
    (row,) = [line for line in outcome.out.splitlines() if line.startswith("SGD")]
    (claims,) = [line for line in outcome.out.splitlines() if line.startswith("GradientTracking: ")]
    assert "exact with SGD, exact with Frank-Wolfe" in claims
    assert "needs connected, doubly stochastic" in claims
    assert "sends 2 rows over each edge per round" in claims
    assert claims.endswith("stable for eta h < 2 on ring(4)")
    dim, rounds = 5, 6
    total = (2 * rounds - 1) * 8 * dim * 8
    cells = re.split("  +", row)[1:]
    assert cells[:7] == ["0/2", "4", "0.3333", "0.3333", str(dim), f"{total / rounds:.0f} bytes", str(rounds)]
    assert cells[7] == f"{total / 1000:.1f} kB"
    assert sorted(place.folder.rglob("*")) == before
    assert place.call("plan", "c.json", "--seeds", "x").code == 2


@pytest.mark.slow
def test_misspelled_target_warns(place: Workplace) -> None:
    (error,) = place.refused(config(targets={"train_loss": [0.1], "consensos": [0.1]}))
    assert "targets.consensos: " in error
    assert "(did you mean 'consensus'?)" in error
    outcome = place.run(config(targets={"train_loss": [0.1], "relative_train_loss": [0.5], "test_loss": [0.1]}))
    assert outcome.code == 0
    assert outcome.out.count("warning: targets: no run has recorded") == 1
    assert "'test_loss' (did you mean 'train_loss'?)" in outcome.out
