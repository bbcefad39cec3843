"""Readers beside a running sweep, and the curves of unfinished runs."""

import fcntl
import json
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest
from matplotlib.text import Text

import gossipsim as gs
from gossipsim.experiments.execution import study
from gossipsim.experiments.execution.progress import format_main_metric, read_snapshot
from gossipsim.results import Cell, Run, reading
from gossipsim.results.files import read_json, write_json
from gossipsim.results.lock import LOCK_FILE, is_locked, lock_experiment
from gossipsim.results.report import build
from gossipsim.results.report.curves import build_curve
from gossipsim.results.sharing import copy_records
from gossipsim.utils.processes import Process
from tests import warm
from tests.helpers import config

pytestmark = pytest.mark.filterwarnings("error::gossipsim.results.ChangedResult")

EXPERIMENT = Path("wf/exp_0001")

PACED_SWEEP = """
import sys
import gossipsim as gs
from gossipsim.experiments.execution.run_entry import RunEntry

def mark(*args, original=RunEntry.mark, **kwargs):
    print("waiting", flush=True)
    sys.stdin.readline()
    original(*args, **kwargs)

RunEntry.mark = mark
gs.run("c.json", processes=1)
"""


@pytest.fixture(autouse=True)
def temporary_reports(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def set_status(directory, status, **fields):
    write_json(directory / "run.json", read_json(directory / "run.json") | {"status": status, **fields})


def read_with_all_commands(place):
    """Returns the folder of the report."""
    for command, *options in (["table"], ["export", "-o", "a.csv"], ["export", "-o", "a.zip"], ["report", "--json"]):
        outcome = place.call(command, "wf", *options)
        assert outcome.code == 0, outcome
    assert "still running" in outcome.err
    return Path(json.loads(outcome.out)["report"]).parent


@pytest.mark.slow
def test_sweep_that_is_read_while_it_runs_keeps_its_bits(place):
    place.write("c.json", config(seeds=list(range(3))))
    folders = []
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with warm.Popen([sys.executable, "-c", PACED_SWEEP], **pipes) as sweep:
        for _ in range(5):
            assert "waiting\n" in sweep.stdout
            print(file=sweep.stdin, flush=True)  # it works up to the next change of state while it is read
            assert len(gs.load("wf").runs) == 3
            folders.append(read_with_all_commands(place))
        sweep.communicate()
    assert sweep.returncode == 0
    assert all((folder / "results.csv").is_file() for folder in folders)
    assert "0 of 3 runs have ended" in build(folders[0], figures=False).read_text()
    undisturbed = gs.run("c.json", workflow="alone", processes=1)
    for ours, theirs in zip(gs.load("wf").runs, undisturbed.runs, strict=True):
        assert ours.parameters().tobytes() == theirs.parameters().tobytes()
        assert ours.history == theirs.history


@pytest.mark.slow
def test_study_is_running_between_its_stages(place, monkeypatch):
    folders = []

    def read_and_plan(plan, results, original=study.plan_next_stage):
        snapshot = read_snapshot(EXPERIMENT)
        assert (snapshot.ended, snapshot.abandoned) == (False, False)
        folders.append(read_with_all_commands(place))
        return original(plan, results)

    monkeypatch.setattr("gossipsim.experiments.execution.stage.plan_next_stage", read_and_plan)
    optimizer = {"class": "SGD", "tune": {"lr": [0.01, 0.1]}}
    assert place.run(config(optimizer=optimizer, selection={"metric": "train_loss", "seeds": [9]})).code == 0
    assert "2 of 2 runs have ended, and tuning may add more" in build(folders[0], figures=False).read_text()
    assert read_snapshot(EXPERIMENT).ended


@pytest.mark.slow
def test_failed_run_has_a_labeled_curve_and_a_reason(place):
    place.run(config(rank_by="best_train_loss"))
    set_status(gs.load("wf").runs[0].directory, "failed", error={"message": "ValueError: broken"})
    results = gs.load("wf")
    assert results.cells[0].values("train_loss") == {}
    axes = results.plot()
    assert any("(unfinished)" in text.get_text() for text in axes.figure.findobj(Text))
    assert list(axes.lines[0].get_ydata()) == [record["train_loss"] for record in results.runs[0].history]
    page = build(results, figures=False).read_text()
    assert "(unfinished)" in page
    assert "No result" not in page
    assert "still running" not in page
    for options in ([], ["--once"], ["--json"]):
        assert "ValueError: broken" in place.call("watch", "wf", *options).out


def test_unfinished_curve_averages_the_seeds_at_each_point():
    def make_run(status, *losses):
        history = [{"step": step, "loss": loss} for step, loss in enumerate(losses)]
        return Run(Path(), "", 0, {}, {}, status, history=history)

    runs = [make_run("failed", 6, 4), make_run("running", 4, 2, 1), make_run("running", 9), make_run("diverged", 9, 9)]
    cell = Cell({"optimizer": "SGD", "cell": "default"}, {}, runs)
    curve = build_curve(cell, "step", "loss")
    assert list(curve.mean) == [5, 3, 1]
    assert list(curve.std) == pytest.approx([2**0.5, 2**0.5, 0])
    assert list(build_curve(replace(cell, runs=[*runs, make_run("complete", 8, 7)]), "step", "loss").mean) == [8, 7]


def test_progress_follows_rank_by():
    record = {"test_accuracy": 0.9, "test_loss": 0.3, "val_loss": 0.2, "distance": 0.5}
    assert format_main_metric(record, rank_by="best_val_loss") == "val_loss 0.2"
    assert format_main_metric(record, rank_by="steps_to_relative_distance_1e-6") == "distance 0.5"
    assert format_main_metric(record, rank_by="test_loss", stage="tuning") == "val_loss 0.2"


def test_result_that_restarts_while_it_is_read_is_not_changed(place, monkeypatch):
    place.run(config())
    before = gs.load("wf")

    def restart(directory, *args, original=reading.find_changed_records):
        set_status(directory, "running")
        (directory / "history.jsonl").unlink()
        return original(directory, *args)

    with monkeypatch.context() as patch:
        patch.setattr(reading, "find_changed_records", restart)
        assert gs.load("wf").runs[0].status == "running"
    [copy] = copy_records(before, None).runs
    assert (copy.status, copy.history) == ("complete", before.runs[0].history)


def record_foreign_holder(directory):
    (directory / LOCK_FILE).write_text(json.dumps(replace(Process.this(), host="elsewhere").as_json()))


def test_reader_waits_for_the_listing_of_a_starting_sweep(tmp_path, monkeypatch):
    experiment = tmp_path / "exp_0001"
    experiment.mkdir()
    with lock_experiment(experiment):
        record_foreign_holder(experiment)
        monkeypatch.setattr(time, "sleep", lambda _: write_json(experiment / "resolved.json", {"runs": []}))
        assert gs.load(tmp_path).directory == experiment


def test_launcher_waits_for_a_probe_of_the_lock(tmp_path):
    record_foreign_holder(tmp_path)
    assert not is_locked(tmp_path)
    with (tmp_path / LOCK_FILE).open("r+b") as probe:
        fcntl.flock(probe, fcntl.LOCK_EX)
        threading.Timer(0.05, probe.close).start()
        with lock_experiment(tmp_path):
            assert is_locked(tmp_path)
