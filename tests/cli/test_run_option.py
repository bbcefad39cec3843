"""`--run` of export and animate takes the run that it names."""

import pytest
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.cli.commands.results import _match_descriptions


@pytest.mark.parametrize(
    ("selector", "named", "others"),
    [
        ("SGD lr=0.1", ["sgd(lr=0.1)", "sgd(lr=0.1, momentum=0.9)"], ["sgd(lr=0.15)", "sgd(outer_lr=0.1)"]),
        ("lr=0.1", [], ["lr=0.15"]),
        ("seed_1", [], ["seed_11"]),
        ("1", [], ["lr=0.1", "lr=1.5", "lr=1e-05", "lr=1.05", "shift=-1", "seed_21"]),
        ("lr=1", ["lr=1.0", "lr=1"], ["lr=10.0"]),
        ("1", ["lr=0.1 top-1"], []),
        ("nuc with tracking", ["nuclear with tracking"], ["nuclear without tracking"]),
        ("with", ["with_tracking"], ["without_tracking"]),
        ("sgd", ["powersgd sgd"], ["d-sgd", "powersgd"]),
        ("Adam ring", ["adamw ring"], ["adam torus"]),
        ("ada", ["adam", "adamw"], ["sgd"]),
        ("resnet", ["resnet20"], []),
        ("", ["adam", "sgd"], []),
    ],
)
def test_words_select_the_runs_that_they_name(selector, named, others):
    assert _match_descriptions(selector, [*others, *named]) == set(named)


@pytest.mark.slow
def test_export_takes_the_named_run_although_another_is_better(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    optimizers = [{"class": "SGD", "params": {"lr": lr}} for lr in (0.1, 0.15)]
    task = {"task": "DigitsSupervisedTask", "models": ["LogisticRegression"], "optimizers": optimizers}
    trainer = {"class": "SupervisedTrainer", "params": {"steps": 10, "eval_every": 5, "engine": "loop"}}
    results = gs.run({"name": "study", "tasks": [task], "trainer": trainer, "network": {"nodes": 4}})
    (named,) = results.where(optimizer="SGD(lr=0.1)").runs
    assert results.best().key != named.key
    outcome = CliRunner().invoke(app, ["export", str(results.directory), "model", "--run", "lr=0.1"])
    assert outcome.exit_code == 0
    assert f"run: {named.directory}" in outcome.output.splitlines()
