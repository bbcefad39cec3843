"""A resume takes stored work only if the values that the user's code names are unchanged."""

import itertools
import os
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.results.manifest import write_manifest
from tests.stored.commands import X, Y, bits, command
from tests.stored.projects import PLACES, Project, forget_modules, take_trained_steps

OPTIONS = {"nodes": 2, "steps": 8, "engine": "loop", "name": "t"}
UNSEEN = "5 - Path('short').exists()"


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    forget_modules()
    os.environ.pop("WARMUP", None)


def train(model=gs.models.LogisticRegression, data=(X, Y), **options):
    return gs.train(model, data, **OPTIONS | {"eval_every": None, "resume": not options.get("new")} | options)


ENTRANCES = {
    "train": train,
    "resume": partial(train, overrides={"trainer.params.checkpoint_every": 1}),
    "ranks": partial(train, processes=2),
}


def pass_part(project, part):
    cls = getattr(project.parts, part.title())
    if part == "optimizer":
        model = torch.nn.Linear(4, 2)
        return {"model": model, part: cls(model.parameters())}
    return {part: cls()}


CASES = [("global", "strategy", "train"), ("patched", "strategy", "resume"), ("computed name", "optimizer", "ranks")]


@pytest.mark.slow
@pytest.mark.parametrize(("place", "part", "entrance"), CASES)
def test_result_follows_an_edit_and_is_reused_without_one(place, part, entrance, capsys):
    expression, edit, reason = PLACES[place]
    project = Project(expression)
    call = partial(ENTRANCES[entrance], **pass_part(project, part))
    if entrance == "resume":
        before = bits(call(name="undisturbed"))
        Path("fail").touch()
        assert call().failed
        take_trained_steps()
        assert call().failed
        Path("fail").unlink()
    else:
        before = bits(call())
        assert take_trained_steps()
        assert bits(call()) == before
    assert not take_trained_steps()

    project.execute(edit)
    after = bits(call())
    assert reason in " ".join("".join(capsys.readouterr()).split())
    assert after == bits(call(new=True)) != before


@pytest.mark.slow
def test_only_the_runs_that_name_a_value_depend_on_it(capsys):
    project = Project("config.WARMUP")
    strategies = gs.sweep(project.parts.Strategy, "LocalThenGossip")
    first = train(strategy=strategies)
    project.config.WARMUP = 4
    train(strategy=strategies)
    assert "reusing 1 of 2 runs" in capsys.readouterr().out
    project.config.WARMUP = 5
    assert train(strategy=strategies).directory == first.directory


@pytest.mark.slow
def test_counter_that_ends_a_warm_up_is_an_input(capsys):
    project = Project("(5 if CALLS < 10 else 4)")
    assert bits(train(strategy=project.parts.Strategy)) != bits(train(strategy=project.parts.Strategy))
    assert "parts.CALLS has changed from 0 to 8" in capsys.readouterr().out


@pytest.mark.slow
def test_generator_that_a_run_has_advanced_is_an_input(capsys):
    project = Project("config.rng.integers(10)")
    project.config.rng = np.random.default_rng(0)
    assert bits(train(strategy=project.parts.Strategy)) != bits(train(strategy=project.parts.Strategy))
    assert "config.rng has changed" in capsys.readouterr().out


@pytest.mark.slow
def test_longer_run_depends_on_the_values_of_its_first_steps():
    project = Project("(config.WARMUP if step < 6 else 0)")
    call = partial(train, strategy=project.parts.Strategy)
    call()
    take_trained_steps()
    before = bits(call(steps=10))
    assert min(take_trained_steps()) == 8
    project.config.WARMUP = 4
    assert bits(call(steps=10)) == bits(call(steps=10, new=True)) != before


@pytest.mark.slow
def test_run_that_changes_a_global_is_not_continued():
    project = Project("(20 if CALLS < 6 else 0)")
    outcomes = []
    for options in ({}, {"steps": 10}, {"steps": 10, "new": True}):
        project.restart()
        outcomes.append(bits(train(strategy=project.parts.Strategy, **options)))
    assert outcomes[1] == outcomes[2]


@pytest.mark.slow
def test_value_that_cannot_be_compared_trains_again(capsys):
    project = Project("next(config.lengths)")
    project.config.lengths = (5 for _ in itertools.count())
    assert train(strategy=project.parts.Strategy).directory != train(strategy=project.parts.Strategy).directory
    assert "config.lengths cannot be compared" in capsys.readouterr().out


def test_folder_has_no_value_of_the_environment():
    os.environ["WARMUP"] = "5.0078125"
    project = Project("float(os.environ['WARMUP']) + WARMUP - float(config.WARMUP)")
    project.config.WARMUP = os.environ["WARMUP"]
    project.parts.WARMUP = float(project.config.WARMUP)
    files = [path for path in train(strategy=project.parts.Strategy).directory.rglob("*") if path.is_file()]
    assert [path.name for path in files if b"config.WARMUP" in path.read_bytes()].count("inputs.json") == 1
    assert not [path for path in files if b"5.0078125" in path.read_bytes()]


@pytest.mark.slow
def test_newest_result_counts_in_every_form_of_the_call():
    call = partial(train, strategy=Project(UNSEEN).parts.Strategy)
    before = bits(call())
    Path("short").touch()
    after = bits(call(seeds=[0, 1], new=True))[:1]
    take_trained_steps()
    assert bits(call()) == after != before
    assert not take_trained_steps()


@pytest.mark.slow
def test_replaced_result_does_not_return_while_its_successor_is_unfinished():
    call = partial(train, strategy=Project(UNSEEN).parts.Strategy)
    before = bits(call())
    Path("short").touch()
    Path("fail").touch()
    assert call(new=True).failed
    Path("fail").unlink()
    assert bits(call(seeds=[0, 1]))[:1] != before
    after = bits(call())
    assert bits(call(seeds=[0, 1]))[:1] == after != before


@pytest.mark.slow
def test_newest_result_counts_in_the_last_stage_of_a_study():
    call = partial(train, strategy=Project(UNSEEN).parts.Strategy, val=0.25)
    study = partial(call, lr=gs.tune(0.1, 0.2), selection={"seeds": [100]})
    winners = study().winners
    before = bits(winners)
    Path("short").touch()
    after = bits(call(lr=winners.runs[0].tuned["params"]["lr"], new=True))
    assert bits(study().winners) == after != before


@pytest.mark.slow
def test_seeds_with_other_inputs_are_not_averaged():
    project = Project("config.WARMUP")
    command(strategy="parts.Strategy")
    project.config.WARMUP = 4
    results = command("--seeds", "1", strategy="parts.Strategy")
    assert [run.seed for run in results.runs if run.status == "complete"] == [1]
    assert list(results.directory.glob("set_aside/**/summary.json"))


@pytest.mark.slow
def test_joined_seeds_with_other_inputs_form_two_cells():
    project = Project("config.WARMUP")
    first, second = (train(strategy=project.parts.Strategy, seeds=[seed]).directory for seed in (0, 1))
    project.config.WARMUP = 4
    third = train(strategy=project.parts.Strategy, seeds=[2]).directory
    assert [len(cell.runs) for cell in gs.load(first, second, third).cells] == [2, 1]


@pytest.mark.slow
def test_run_without_a_record_is_trained_again(capsys):
    call = partial(train, strategy=Project("5").parts.Strategy)
    (stored,) = call().runs
    (stored.directory / "inputs.json").unlink()
    write_manifest(stored.directory, stored.key, stored.status)
    assert call().runs[0].directory != stored.directory
    assert "its inputs.json is missing or damaged" in capsys.readouterr().out


@pytest.mark.slow
def test_moved_project_is_reused(tmp_path_factory, monkeypatch):
    project = Project("int((Path(__file__).parent / 'warmup.txt').read_text())")
    Path("warmup.txt").write_text("5")
    train(strategy=project.parts.Strategy)
    take_trained_steps()
    moved = shutil.copytree(".", tmp_path_factory.mktemp("moved") / "project")
    Path("warmup.txt").unlink()
    monkeypatch.chdir(moved)
    monkeypatch.syspath_prepend(moved)
    project.restart()
    train(strategy=project.parts.Strategy)
    assert not take_trained_steps()
