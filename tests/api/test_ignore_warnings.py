"""Warnings end with their names, and `ignore_warnings` hides them."""

import json
import pickle
import warnings
from functools import partial
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.results.run_warnings import merge_stored_warnings
from gossipsim.spec.introspection.identity import identify_object
from gossipsim.utils.named_warnings import WarningText

WRONG_POINT = "wrong-fixed-point"


@pytest.fixture
def observe(tmp_path, monkeypatch, capsys):
    """Calls a function. Returns its result, the names of its Python warnings, and those that end printed lines."""
    monkeypatch.chdir(tmp_path)

    def call(function, **options):
        with warnings.catch_warnings(record=True, action="always") as caught:
            result = function(**options)
        lines = [line for line in "".join(capsys.readouterr()).splitlines() if line.startswith("warning: ")]
        issued = [warning.message.name for warning in caught if warning.category is gs.ExperimentWarning]
        return result, sorted(issued), sorted(line.rpartition(" [")[2].removesuffix("]") for line in lines)

    return call


def train(task=gs.tasks.LassoTask, **options):
    optimizer = partial(gs.optim.FrankWolfe, constraint=gs.optim.constraints.L1(5.0))
    settings = {"nodes": 3, "strategy": "LocalThenGossip", "steps": 2, "batch_size": None, "name": "a"}
    return gs.train(gs.models.Vector, task, optimizer=optimizer, **settings | options)


def test_an_ignored_warning_is_hidden_but_stored_and_enters_no_key(observe):
    hidden, issued, printed = observe(train, epochs=1, ignore_warnings=[WRONG_POINT])
    assert issued == printed == ["unused-setting"]
    summary = hidden.runs[0].summary
    assert summary["warning_names"] == [WRONG_POINT]
    assert summary["warnings"][0].endswith("for this optimizer")
    assert list(map(str, merge_stored_warnings(hidden.runs))) == summary["warnings"]

    shown, issued, printed = observe(train, epochs=1, ignore_warnings=["unused-setting"], resume=True)
    assert issued == printed == [WRONG_POINT]
    assert shown.runs[0].directory == hidden.runs[0].directory


def test_the_wrong_point_is_one_line_per_experiment(observe):
    results, issued, printed = observe(train, strategy=gs.sweep("LocalThenGossip", "GossipThenLocal"))
    assert issued == printed == [WRONG_POINT]
    assert len(merge_stored_warnings(results.runs)) == 2


@pytest.mark.slow
def test_texts_of_an_older_run_take_the_name_of_the_plan_or_the_general_one(observe, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(
            "gossipsim.trainers.result_writer.to_summary_fields",
            lambda texts: {"warnings": [*texts, "old"], "warning_names": []},
        )
        observe(train)
    assert observe(train, resume=True)[2] == ["general", WRONG_POINT]
    assert observe(train, ignore_warnings=[WRONG_POINT], resume=True)[2] == ["general"]


class AssumingTask(gs.tasks.LassoTask):
    assumptions = ("prices are in euros",)


@pytest.mark.slow
def test_the_sentences_of_a_user_have_the_general_name(observe):
    assert observe(train, task=AssumingTask)[2] == ["general", WRONG_POINT]
    assert gs.ExperimentWarning("text").name == "general"


@pytest.mark.slow
def test_minimize_names_the_warnings_of_trials_and_results(observe):
    minimize = partial(
        gs.minimize, lambda x: x.square().sum(), torch.ones(2), grad=lambda x: x, lr=0.01, steps=2, tol=1e-6, nodes=2
    )
    assert observe(minimize)[2] == ["not-converged", "suspect-function"]
    assert observe(minimize, ignore_warnings=["not-converged", "suspect-function"])[1:] == ([], [])


@pytest.mark.slow
def test_names_come_back_from_forks(observe):
    overrides = {"trainer.params.threads": 2}
    call = partial(
        gs.train, gs.models.MLP, gs.tasks.DigitsSupervisedTask, nodes=2, steps=2, engine="fast", overrides=overrides
    )
    printed = observe(call, processes=2)[2]
    assert "unused-parallelism" in printed
    assert "general" not in printed


@pytest.mark.slow
@pytest.mark.parametrize("command", [["plan", "--no-time"], ["run", "--dry-run"]])
def test_commands_follow_the_file(observe, command):
    config = observe(train)[0].config()
    for names, count in (([], 1), ([WRONG_POINT], 0)):
        Path("a.json").write_text(json.dumps(config | {"ignore_warnings": names}))
        result = CliRunner().invoke(app, [*command, "a.json"])
        assert (result.exit_code, result.output.count(f"[{WRONG_POINT}]")) == (0, count)


def overrun_loop(**options):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with gs.Decentralized(model, optimizer, steps=1, samples=3, **options):
        for _ in range(2):
            model(torch.ones(2)).sum().backward()
            optimizer.step()


def test_an_own_loop_hides_warnings_of_its_setup_and_its_steps(observe):
    assert observe(overrun_loop, ignore_warnings=["loop-order"])[1] == ["unused-setting"]
    assert observe(overrun_loop, ignore_warnings=["unused-setting"])[1] == ["loop-order"]
    with pytest.warns(gs.ExperimentWarning, match=r"further steps change nothing \[loop-order\]$"):
        overrun_loop()


def run_quickstart(**options):
    return gs.run("quickstart", overrides=options | {"trainer.params.steps": 1, "trainer.params.epochs": None})


@pytest.mark.slow(only=["train", "overrun_loop"])
@pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")
@pytest.mark.parametrize("call", [train, overrun_loop, run_quickstart])
def test_an_unknown_name_gets_a_warning_with_the_nearest_one(call):
    with pytest.warns(gs.ExperimentWarning, match=rf"no warning is named 'wrong-point' \(did you mean '{WRONG_POINT}'"):
        call(ignore_warnings=["wrong-point"])


@pytest.mark.parametrize("call", [train, overrun_loop, run_quickstart])
def test_a_single_name_instead_of_a_list_is_refused(call):
    with pytest.raises(gs.ConfigError, match=r"ignore_warnings.*list"):
        call(ignore_warnings=WRONG_POINT)


def test_a_name_survives_pickling_and_changes_no_digest():
    text = WarningText("data-reading", "a guess")
    assert pickle.loads(pickle.dumps(text)).name == "data-reading"
    assert identify_object((text,)) == identify_object(("a guess",))
