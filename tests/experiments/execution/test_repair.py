"""Repairing a sweep keeps its finished runs."""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import subprocess
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import pytest

import gossipsim as gs
from gossipsim.experiments.execution import executor
from gossipsim.experiments.execution.decisions import decide, list_pending, put_errors_last, put_failures_first
from gossipsim.experiments.execution.experiment import Experiment
from gossipsim.results.cells import OWN_LOOP_TRAINER
from gossipsim.results.existing import assign_runs, read_stored_runs
from gossipsim.results.lock import lock_experiment
from gossipsim.spec.config import plan
from gossipsim.world import PeerLost
from gossipsim.world.failure import Failure
from tests.cli.changed_sweeps import define_hits, interrupt_training
from tests.cli.jobs import finish, start
from tests.helpers import DIGITS, config, spec

LAUNCH = Path(__file__).parents[3] / "launch"
BROKEN = 0.07
TRAINER = {"steps": 2, "engine": "loop"}


def build_sweep(*rates, **changes):
    document = config(trainer=TRAINER, **changes)
    document["tasks"][0]["optimizers"] = [spec("torch.optim.SGD", lr=rate) for rate in rates]
    return document


@pytest.fixture
def train(place, monkeypatch):
    """Runs a command, and returns the learning rates that it has tried to train. BROKEN fails."""
    fit = executor._fit

    def run_command(document, *arguments, stop_at=None):
        rates = []

        def record_and_fit(run, *others):
            if len(rates) == stop_at:
                raise KeyboardInterrupt
            rates.append(run.optimizer["params"]["lr"])
            if rates[-1] == BROKEN:
                raise RuntimeError("broken")
            return fit(run, *others)

        with monkeypatch.context() as patch:
            patch.setattr(executor, "_fit", record_and_fit)
            run_command.outcome = place.run(document, *arguments)
        return rates

    return run_command


def describe_experiment(document):
    Path("wf/exp_0001").mkdir(parents=True, exist_ok=True)
    experiment = Experiment(plan(document), Path("wf/exp_0001"))
    experiment.write_description()
    return experiment


def test_changed_command_takes_over_results_on_request(train):
    train(build_sweep(0.01, BROKEN))
    train(build_sweep(0.03))
    assert train(build_sweep(0.01, 0.02), "--resume") == [0.02]
    assert train.outcome.code == 0
    assert "reusing 1 of 2 runs: results of wf/exp_0001; " in train.outcome.out
    assert train(build_sweep(0.01, 0.03)) == [0.01, 0.03]


LOCAL_STEPS = {
    "strategy": spec("LocalThenGossip", local_steps=3),
    "trainer": spec("SupervisedTrainer", steps=9, eval_every=4, engine="loop"),
}
TARGET = {"targets": {"train_loss": 1e3}}
METRIC = {"metrics": {"nonzeros": "min"}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "warning"),
    [
        ({}, METRIC, "'nonzeros' is missing in 1 of 1 runs"),
        (LOCAL_STEPS, LOCAL_STEPS | TARGET, "costs may be too high"),
        (LOCAL_STEPS | TARGET, LOCAL_STEPS | TARGET, None),
    ],
)
def test_result_that_lacks_requested_records_is_taken_over_with_a_warning(train, before, after, warning):
    train(build_sweep(0.01, BROKEN) | before)
    assert train(build_sweep(0.01) | after, "--resume") == []
    lines = [line for line in train.outcome.out.splitlines() if line.startswith("warning") and "--new" in line]
    assert [warning in line for line in lines] == ([True] if warning else [])


def change_sweep(document, rng, changes):
    """Drops a cell, adds a seed or a target, adds or drops a metric, or redefines one."""
    optimizers = document["tasks"][0]["optimizers"]
    metrics = document["metrics"]
    change = rng.choice(changes)
    if change == "cell" and len(optimizers) > 2:
        optimizers.pop(rng.randrange(len(optimizers)))
    elif change == "target":
        name, value = rng.choice([("val_loss", 2.3), ("train_loss", 2.3), ("test_hits", 0.3)])
        document.setdefault("targets", {})[name] = value
    elif change == "metric":
        name = rng.choice(["nonzeros", "test_loss_pruned_0.5", "loss_pruned_0.5"])
        if not metrics.pop(name, None):
            metrics[name] = "min"
    elif change == "definition":
        metrics["hits"] = define_hits(metrics["hits"]["params"]["k"] - 1)
    else:
        document["seeds"].append(len(document["seeds"]))


def is_excused(column, value, expected, output, *, was_finished):
    """Whether a warning names a column. A changed metric of a resumed run must have no value."""
    warnings = "\n".join(line for line in output.splitlines() if "--new" in line)
    if value is not None and expected is not None and column.startswith("best_"):
        is_worse = value < expected if "accuracy" in column or "hits" in column else value > expected
        if is_worse and "can also change their best values" in warnings:
            return True
    if "_to_" in column and "costs may be too high" in warnings and (value is None or value > (expected or 0)):
        return True
    names = []
    if was_finished:
        names += re.findall(r"'(\S+)' (?:is missing|has another definition) in", warnings)
    if value is None and not column.startswith("last_"):
        for listed in re.findall(r"costs of (.+) are unknown", warnings):
            names += listed.split(", ")
    return any(f"_{name}_" in f"{column}_" for name in names)


@pytest.mark.slow(only=["1"])
@pytest.mark.parametrize("seed", [1, 6])
def test_changed_sweep_has_the_table_of_an_empty_folder(train, place, seed):
    """Together, the seeds make every kind of change, with every metric and target."""
    rng = random.Random(seed)
    document = build_sweep(0.2, 0.8, BROKEN, task=DIGITS, model="LogisticRegression", seeds=[0]) | deepcopy(LOCAL_STEPS)
    document["metrics"] = {"hits": define_hits(5)}
    trainer = document["trainer"]["params"]
    trainer["checkpoint_every"] = 3
    train(document)
    for event in rng.sample(["repeat", "interrupt", "longer"], 3):
        arguments = ["--resume"]
        if event == "interrupt":
            change_sweep(document, rng, ["seed"])
            with interrupt_training():
                train(document, "--resume")
            assert "interrupted" in [run.status for run in gs.load("wf").runs]
        elif event == "longer":
            trainer["steps"] += 3
            arguments = ["--exp-id", len(place.experiments())]
        else:
            change_sweep(document, rng, ["cell", "seed", "target"])
        for change in rng.sample(["target", "metric", "definition"], rng.randint(1, 2)):
            change_sweep(document, rng, [change])

        finished = {run.key for run in gs.load("wf").runs if run.status == "complete"}
        train(document, *arguments)
        output = train.outcome.out + train.outcome.err
        train(document | {"workflow": event})
        results = gs.load("wf")
        fresh = gs.load(event)
        stored = {run.key: (run, row) for run, row in zip(results.runs, results.table(), strict=True)}
        has_shorter_runs = "trainer.params.steps" in results.paths  # the length then labels the cells
        assert has_shorter_runs or list(stored) == [run.key for run in fresh.runs]
        for fresh_run, expected in zip(fresh.runs, fresh.table(), strict=True):
            run, row = stored[fresh_run.key]
            if event == "longer":
                assert run.history == fresh_run.history
            for column, value in expected.items():
                if row.get(column) == value or "seconds" in column or (column == "cell" and has_shorter_runs):
                    continue
                assert is_excused(column, row.get(column), value, output, was_finished=run.key in finished)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [[], ["--new"]])
def test_repetition_and_new_train_again_even_if_resumed(train, arguments):
    train(build_sweep(0.01, 0.02, BROKEN))
    fixed = build_sweep(0.01, 0.02, 0.03)
    if not arguments:
        assert train(fixed, "--resume") == [0.03]
    train(fixed, "--dry-run", "--json", *arguments)
    assert json.loads(train.outcome.out)["to_do"] == 3
    assert train(fixed, *arguments, stop_at=1) == [0.01]
    assert train(fixed) == [0.02, 0.03]


@pytest.mark.slow
def test_replaced_result_does_not_return(train, place):
    train(build_sweep(0.01, BROKEN))
    train(build_sweep(0.01), "--new")
    assert train(build_sweep(0.01, 0.02), "--resume") == [0.02]
    assert place.records(3)[0]["origin"]["experiment"] == "exp_0002"


@pytest.mark.slow
def test_every_stage_of_a_study_is_taken_over_until_it_is_repeated(train):
    def build_study(rate):
        document = build_sweep(rate, selection={"seeds": [100], "widen": 1})
        document["tasks"][0]["optimizers"].append({"class": "SGD", "name": "tuned", "tune": {"lr": [0.001, 0.01]}})
        return document

    assert sorted(train(build_study(BROKEN))) == [0.001, 0.01, BROKEN, 0.1, 0.1]
    assert train(build_study(0.03), "--resume") == [0.03]
    assert sorted(train(build_study(0.03))) == [0.001, 0.01, 0.03, 0.1, 0.1]


@pytest.mark.slow
def test_failure_leaves_only_with_an_unplanned_cell_without_results(train, place):
    train(build_sweep(0.01, 0.02, BROKEN, seeds=[0, 1]))
    shutil.rmtree(gs.load("wf").runs[3].directory)
    train(build_sweep(BROKEN), "--exp-id", 1)
    assert len(gs.load("wf").failed) == 2
    train(build_sweep(0.01), "--exp-id", 1)
    assert train.outcome.code == 0
    assert [run.status for run in gs.load("wf").runs] == ["complete"] * 3 + ["missing"]
    assert [record["status"] for record in place.records()].count("failed") == 2


def test_never_started_run_stays_if_its_cell_is_planned(place):
    kept, _ = describe_experiment(build_sweep(0.01, 0.02)).entries
    (added,) = describe_experiment(build_sweep(0.01, seeds=[1])).entries
    runs = gs.load("wf").runs
    assert {run.key for run in runs} == {kept.run.key, added.run.key}


def test_own_loop_keeps_the_runs_of_other_cells(place):
    experiment = describe_experiment(build_sweep(0.01))
    run = replace(experiment.plan.runs[0], trainer=spec(OWN_LOOP_TRAINER))
    stored = read_stored_runs(experiment.directory)
    stored = [replace(stored[0], status="failed", key_fields=experiment.plan.runs[0].key_fields)]
    assert len(assign_runs(replace(experiment.plan, runs=[run]), experiment.directory, stored).others) == 1


@pytest.mark.slow
def test_debugging_continues_only_an_unfinished_and_unlocked_experiment(train, place):
    sweep = build_sweep(0.01, BROKEN)
    train(sweep)
    assert train(sweep, "--debug") == train(sweep, "--debug", "--exp-id", 1) == [BROKEN]
    assert place.experiments() == ["exp_0001"]
    with lock_experiment(Path("wf/exp_0001")):
        assert train(sweep, "--debug") == [0.01, BROKEN]
    train(build_sweep(0.01))
    assert train(build_sweep(0.01, name="renamed"), "--debug") == [0.01]


def test_order_of_failed_runs(place):
    experiment = describe_experiment(build_sweep(0.01, 0.02, 0.03, seeds=[0, 1]))
    entries = experiment.entries
    for time, (index, error) in enumerate([(2, KeyError()), (0, KeyError()), (4, PeerLost("it has ended", 1))]):
        entries[index].begin()
        entries[index].mark("failed", Failure.of(error))
        os.utime(entries[index].directory / "run.json", (time, time))
    decisions = decide(experiment)
    assert list(map(entries.index, list_pending(put_errors_last(decisions)))) == [4, 5, 1, 3, 2, 0]
    assert list(map(entries.index, list_pending(put_failures_first(decisions)))) == [0, 2, 4, 1, 3, 5]


@pytest.mark.slow
def test_torchrun_reaches_the_other_runs_before_a_failed_one(train):
    train(build_sweep(BROKEN, 0.01), stop_at=1)
    job = start("--standalone", "--nproc-per-node=2", after=["--no-plots"])
    output = finish(job)
    assert job.returncode == 0, output
    broken, other = ((run.directory / "summary.json").stat().st_mtime_ns for run in gs.load("wf").runs)
    assert other < broken


def test_launch_scripts_work_from_another_folder(place, monkeypatch):
    place.write("bin/python", '#!/bin/sh\nprintf "%s\\n" "$GOSSIPSIM_TRANSPORT" "$@"\n').chmod(0o755)
    monkeypatch.setenv("PATH", str(place.folder / "bin"), prepend=os.pathsep)
    monkeypatch.delenv("GOSSIPSIM_TRANSPORT", raising=False)

    def call(script, *arguments):
        return subprocess.check_output([LAUNCH / script, *arguments], text=True).splitlines()

    for script in ("mnist_cnn.sh", "frankwolfe_mnist_cnn.sh"):
        words = call(script)
        assert Path(words[words.index("--config") + 1]).is_file()
    assert call("two_nodes_loopback.sh", "c.json").count("gloo") == 2
    assert call("debug.sh", "c.json", "--exp-id", "1")[-3:] == ["--debug", "--exp-id", "1"]
