"""What trackers get is what the files say; what they do wrong does not touch the runs."""

from __future__ import annotations

import json
import math
import os
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import pytest

from gossipsim.experiments.execution.trackers import GrowingRecords, Tracking
from gossipsim.trainers.recorder import Recorder
from tests.cli.conftest import Workplace
from tests.helpers import config


class FakeRun:
    """What `init` of a wandb-like library returns."""

    def __init__(self, library: FakeLibrary, arguments: dict[str, Any]) -> None:
        self.library, self.arguments = library, arguments
        self.logged: list[tuple[int, dict[str, float]]] = []
        self.finished: dict[str, Any] | None = None

    def log(self, values: dict[str, float], step: int) -> None:
        if self.library.breaks:
            raise ConnectionError("nobody answers")
        self.logged.append((step, values))
        record = json.loads(next(Path("wf").glob("exp_*/runs/**/run.json")).read_text())
        self.library.seen.append((record["status"], record.get("total_steps")))

    def finish(self, **arguments: Any) -> None:
        self.finished = arguments


class FakeLibrary(ModuleType):
    """A module with the interface that wandb and trackio share."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.__spec__ = ModuleSpec(name, None)
        self.breaks = False
        self.runs: list[FakeRun] = []
        self.seen: list[tuple[str, int | None]] = []

    def init(self, **arguments: Any) -> FakeRun:
        self.runs.append(FakeRun(self, arguments))
        return self.runs[-1]


@pytest.fixture
def trackio(monkeypatch: pytest.MonkeyPatch) -> FakeLibrary:
    library = FakeLibrary("trackio")
    monkeypatch.setitem(sys.modules, "trackio", library)
    monkeypatch.delenv("TRACKIO_DIR", raising=False)
    return library


def records(place: Workplace, kind: str, seed: int = 0) -> list[dict[str, Any]]:
    (path,) = place.folder.glob(f"wf/exp_0001/runs/**/seed_{seed}/{kind}.jsonl")
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_tensorboard_has_the_values_of_the_files(place: Workplace, processes: int) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    assert place.run(config(), "--track", "tensorboard", processes=processes).code == 0
    (folder,) = {path.parent for path in place.folder.glob("wf/exp_0001/tensorboard/**/events.*")}
    events = EventAccumulator(str(folder)).Reload()
    expected = {
        f"{kind}/{name}": [(r["step"], r[name]) for r in records(place, kind) if name in r]
        for kind in ("history", "steps")
        for name in records(place, kind)[-1]
        if name != "step"
    }
    assert {"history/distance", "steps/batch_loss"} <= set(expected) == set(events.Tags()["scalars"])
    for tag, values in expected.items():
        found = [(event.step, event.value) for event in events.Scalars(tag)]
        assert [step for step, _ in found] == [step for step, _ in values]
        assert [value for _, value in found] == pytest.approx([value for _, value in values], rel=1e-6)


def test_a_wandb_like_library_gets_a_run_per_run(place: Workplace, trackio: FakeLibrary) -> None:
    assert place.run(config(seeds=[0, 1]), "--track", "trackio").code == 0
    assert [run.arguments["name"][-6:] for run in trackio.runs] == ["seed 0", "seed 1"]
    assert len({run.arguments["group"] for run in trackio.runs}) == 1
    assert "TRACKIO_DIR" not in os.environ
    for seed, run in enumerate(trackio.runs):
        assert run.arguments["project"] == "small"
        assert run.arguments["config"]["network"]["nodes"] == 4
        assert run.arguments["config"]["seed"] == seed
        assert run.finished == {}
        for kind in ("steps", "history"):
            logged = [(step, values) for step, values in run.logged if any(n.startswith(kind) for n in values)]
            expected = [
                (r["step"], {f"{kind}/{n}": v for n, v in r.items() if n != "step"})
                for r in records(place, kind, seed)
                if len(r) > 1
            ]
            assert logged == expected


@pytest.mark.slow
def test_reused_runs_keep_their_id_in_wandb(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    wandb = mock.MagicMock(__spec__=ModuleSpec("wandb", None))
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    monkeypatch.setenv("WANDB_PROJECT", "group")

    def track(content: dict[str, Any], *arguments: str) -> list[str]:
        wandb.init.reset_mock()
        place.run(content, "--track", "wandb", *arguments)
        calls = [call.kwargs for call in wandb.init.call_args_list]
        assert {(call["project"], call["resume"]) for call in calls} == {("group", "allow")}
        return [call["id"] for call in calls]

    (first,) = track(config())
    reused, further = track(config(seeds=[0, 1]), "--resume")
    assert reused == first != further
    assert track(config(seeds=[0, 1, 2]), "--resume")[:2] == [first, further]
    assert track(config(), "--new") != [first]


@pytest.mark.slow
def test_tensorboard_of_a_new_experiment_has_the_reused_runs(place: Workplace) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    place.run(config())
    assert place.run(config(seeds=[0, 1]), "--resume", "--track", "tensorboard").code == 0
    reused, _ = sorted(place.folder.glob("wf/exp_0002/tensorboard/**/seed_*"))
    events = EventAccumulator(str(reused)).Reload().Scalars("history/train_loss")
    assert [event.value for event in events] == pytest.approx([r["train_loss"] for r in records(place, "history")])


@pytest.mark.slow
def test_run_json_has_total_steps_while_running(place: Workplace, trackio: FakeLibrary) -> None:
    place.run(config(), "--track", "trackio")
    assert ("running", 6) in trackio.seen
    assert set(trackio.seen) <= {("running", 6), ("complete", None)}
    assert "total_steps" not in place.records()[0]


def test_failing_tracker_warns_once(place: Workplace, trackio: FakeLibrary) -> None:
    trackio.breaks = True
    outcome = place.run(config(seeds=[0, 1]), "--track", "trackio")
    assert outcome.code == 0
    assert [record["status"] for record in place.records()] == ["complete", "complete"]
    assert outcome.out.count("ConnectionError: nobody answers") == 1
    assert len(trackio.runs) == 1


@pytest.mark.slow
def test_files_are_the_same_with_and_without_a_tracker(place: Workplace, trackio: FakeLibrary) -> None:
    place.run(config(), "--track", "trackio")
    place.run(config(), "--new")
    one, two = (
        {path.name: path.read_bytes() for path in place.folder.glob(f"wf/{exp}/runs/**/*") if path.suffix == ".jsonl"}
        for exp in ("exp_0001", "exp_0002")
    )
    assert {"steps.jsonl", "history.jsonl"} <= set(one)
    assert all(one[name] == two[name] for name in ("steps.jsonl", "history.jsonl"))


def test_a_library_that_is_missing_is_refused(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipsim.experiments.execution.trackers.find_spec", lambda name: None)
    (line,) = place.refused(config(), "--track", "tensorboard")
    assert line == "--track tensorboard: tensorboard is not installed; pip install tensorboard"
    (line,) = place.refused(config(), "--track", "mlflow")
    assert line == "--track mlflow: expected tensorboard, wandb, trackio"


def test_each_record_comes_once_even_if_it_is_late_or_half_written(tmp_path: Path) -> None:
    growing = GrowingRecords(tmp_path)
    assert growing.read_before(math.inf) == []
    (tmp_path / "steps.jsonl").write_text('{"step": 0}\n{"step": 5}\n{"step": 9}\n{"st')
    assert growing.read_before(9) == [("steps", {"step": 0}), ("steps", {"step": 5})]
    (tmp_path / "history.jsonl").write_text('{"step": 0, "loss": 2}\n')
    assert growing.read_before(20) == [("steps", {"step": 9}), ("history", {"step": 0, "loss": 2})]
    with (tmp_path / "steps.jsonl").open("a") as file:
        file.write('ep": 12}\n')
    assert growing.read_before(math.inf) == [("steps", {"step": 12})]


def test_last_evaluation_comes_with_the_values_that_are_added_to_it(tmp_path: Path) -> None:
    growing, recorder = GrowingRecords(tmp_path), Recorder(tmp_path, patience=0)
    recorder.write("history", {"step": 6, "loss": 1})
    early = growing.read_before(6)
    recorder.amend({"feasibility_worst": 0.5})
    recorder.close()
    assert early + growing.read_before(math.inf) == [("history", {"step": 6, "loss": 1, "feasibility_worst": 0.5})]


@pytest.mark.slow
def test_wandb_offline_keeps_all_records_in_the_experiment(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is forwarded during the run, so all evaluations arrive after the last record of steps.jsonl."""
    monkeypatch.setattr(Tracking, "progressed", lambda *_: None)
    monkeypatch.setenv("WANDB_MODE", "offline")
    assert place.run(config(), "--track", "wandb").code == 0
    (file,) = place.folder.glob("wf/exp_0001/wandb/offline-run-*/run-*.wandb")
    assert not (place.folder / "wandb").exists()
    content = file.read_bytes()
    assert b"history/train_loss" in content
    assert all(json.dumps(record["train_loss"]).encode() in content for record in records(place, "history"))
