"""A stored result is returned only if training would give it now."""

import itertools
import json
import os
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.results import write_manifest
from tests.cli.jobs import finish, start
from tests.stored.commands import X, Y, bits, command, make_config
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
    return gs.train(model, data, **OPTIONS | {"eval_every": None} | options)


def minimize(**options):
    objectives = [lambda x: (x - 1).square().sum(), lambda x: 3 * x.square().sum()]
    return gs.minimize(objectives, torch.zeros(2), steps=8, name="t", **{"lr": 0.1} | options)


def run(new=False, **parts):
    return gs.run(make_config(**parts), new=new)


ENTRANCES = {
    "train": train,
    "minimize": minimize,
    "run": run,
    "command": command,
    "resume": partial(train, overrides={"trainer.params.checkpoint_every": 1}),
    "jobs": partial(train, jobs=2, seeds=range(3)),
    "ranks": partial(train, processes=2),
}


def pass_part(project, part, form):
    cls = getattr(project.parts, part.title())
    if form == "instance" and part == "optimizer":
        model = torch.nn.Linear(4, 2)
        return {"model": model, part: cls(model.parameters())}
    forms = {"instance": cls, "class": lambda: cls, "partial": lambda: partial(cls, factor=0.5)}
    return {part: f"parts.{part.title()}" if form == "path" else forms[form]()}


def is_possible(_, part, form, entrance):
    if entrance == "minimize":
        return part == "strategy" or (part == "optimizer" and form != "instance")
    return entrance != "command" or form == "path"


CROSSED = itertools.product(
    PLACES, ["strategy", "model", "optimizer"], ["instance", "class", "partial", "path"], ENTRANCES
)


@pytest.mark.sampled(1, slow=1)
@pytest.mark.parametrize(("place", "part", "form", "entrance"), [case for case in CROSSED if is_possible(*case)])
def test_result_follows_an_edit_and_is_reused_without_one(place, part, form, entrance, capsys):
    expression, edit, reason = PLACES[place]
    project = Project(expression)
    call = partial(ENTRANCES[entrance], **pass_part(project, part, form))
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
def test_only_the_runs_that_read_a_file_depend_on_it(capsys):
    strategies = gs.sweep(Project(PLACES["file"][0]).parts.Strategy, "LocalThenGossip")
    first = train(strategy=strategies)
    Path("warmup.txt").write_text("4")
    train(strategy=strategies)
    assert "reusing 1 of 2 runs" in capsys.readouterr().out
    Path("warmup.txt").write_text("5")
    assert train(strategy=strategies).directory == first.directory


@pytest.mark.slow
def test_file_that_an_earlier_call_has_cached_is_an_input():
    project = Project("config.read_once()")
    train(strategy=project.parts.Strategy)
    before = train(strategy=project.parts.Strategy, seeds=[1])
    project.restart()
    assert train(strategy=project.parts.Strategy, seeds=[1]).directory == before.directory
    Path("warmup.txt").write_text("4")
    assert bits(train(strategy=project.parts.Strategy, seeds=[1])) != bits(before)


@pytest.mark.slow
def test_module_that_a_run_imports_late_is_an_input():
    project = Project("__import__('la' + 'te').WARMUP")
    Path("late.py").write_text("WARMUP = 5")
    before = train(strategy=project.parts.Strategy, processes=2)
    assert (before.directory / "code/late.py").read_text() == "WARMUP = 5"
    project.restart()
    Path("late.py").write_text("WARMUP = 2 + 2")
    assert bits(train(strategy=project.parts.Strategy)) != bits(before)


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
def test_longer_run_inherits_the_reads_of_its_first_steps():
    call = partial(train, strategy=Project(f"({PLACES['file'][0]} if step < 6 else 0)").parts.Strategy)
    call()
    take_trained_steps()
    before = bits(call(steps=10))
    assert min(take_trained_steps()) == 8
    Path("warmup.txt").write_text("4")
    assert bits(call(steps=10)) != before


@pytest.mark.slow
def test_run_that_changes_a_global_is_not_continued():
    project = Project("(20 if CALLS < 6 else 0)")
    outcomes = []
    for options in ({}, {"steps": 10}, {"steps": 10, "new": True}):
        project.restart()
        outcomes.append(bits(train(strategy=project.parts.Strategy, **options)))
    assert outcomes[1] == outcomes[2]


@pytest.mark.slow
def test_each_rank_of_torchrun_checks_its_own_inputs(monkeypatch):
    Project("int(os.environ['WARMUP'])")
    with open("config.py", "a") as config:  # as if the machines had different environments
        config.write("os.environ['WARMUP'] = os.environ['BY_RANK'][int(os.environ['RANK'])]")
    Path("c.json").write_text(json.dumps(make_config(strategy="parts.Strategy")))
    forget_modules()
    Path("workflow/t/exp_0001").mkdir(parents=True)
    for by_rank, trains in [("56", True), ("56", False), ("54", True)]:
        monkeypatch.setenv("BY_RANK", by_rank)
        output = finish(start("--nproc_per_node=2", after=["--exp-id", "1"]))
        assert bool(take_trained_steps()) == trains, output
    assert "the environment variable WARMUP has changed on rank 1" in output


@pytest.mark.slow
def test_value_that_cannot_be_compared_trains_again(capsys):
    project = Project("next(config.lengths)")
    project.config.lengths = (5 for _ in itertools.count())
    assert train(strategy=project.parts.Strategy).directory != train(strategy=project.parts.Strategy).directory
    assert "config.lengths cannot be compared" in capsys.readouterr().out


@pytest.mark.slow
def test_changed_key_names_the_flag(capsys):
    script = {"__name__": "__main__", "torch": torch, "args": Project("5").config.args}
    exec("def net(): return torch.nn.Linear(4, 2, bias=args.warmup > 0)", script)
    train(script["net"])
    script["args"].seeds = 2
    train(script["net"], seeds=range(2))
    assert "args.seeds has changed from 1 to 2" in capsys.readouterr().out


def test_folder_has_no_value_of_the_environment():
    os.environ["WARMUP"] = "5.0078125"
    project = Project("float(os.environ['WARMUP']) + WARMUP - float(config.WARMUP)")
    project.execute("config.WARMUP = os.environ['WARMUP']; parts.WARMUP = float(config.WARMUP)")
    files = [path for path in train(strategy=project.parts.Strategy).directory.rglob("*") if path.is_file()]
    assert [path.name for path in files if b"variable:WARMUP" in path.read_bytes()] == ["inputs.json"]
    assert not [path for path in files if b"5.0078125" in path.read_bytes()]
    assert type(os.environ) is os._Environ


@pytest.mark.slow
def test_newest_result_counts_in_every_form_of_the_call():
    call = partial(train, strategy=Project(UNSEEN).parts.Strategy)
    before = bits(call())
    Path("short").touch()
    with pytest.warns(gs.ExperimentWarning, match="exp_0001 and .*exp_0002 have runs with the same key but different"):
        after = bits(call(seeds=[0, 1], new=True))[:1]
    take_trained_steps()
    assert bits(call()) == after != before
    assert not take_trained_steps()


@pytest.mark.slow
def test_result_is_newer_than_a_copy_that_was_made_while_it_was_interrupted():
    call = partial(train, strategy=Project(UNSEEN).parts.Strategy)
    before = bits(call())
    Path("short").touch()
    Path("fail").touch()
    assert call(new=True).failed
    Path("fail").unlink()
    assert bits(call(seeds=[0, 1]))[:1] == before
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
def test_run_without_a_record_is_reused_with_a_warning():
    call = partial(train, strategy=Project("5").parts.Strategy)
    (stored,) = call().runs
    (stored.directory / "inputs.json").unlink()
    write_manifest(stored.directory, stored.key, stored.status)
    with pytest.warns(gs.ExperimentWarning, match="1 stored runs .* no record of their inputs"):
        assert call().runs[0].directory == stored.directory


@pytest.mark.slow
def test_moved_project_is_reused(tmp_path_factory, monkeypatch):
    project = Project("int((Path(__file__).parent / 'warmup.txt').read_text())")
    train(strategy=project.parts.Strategy)
    take_trained_steps()
    moved = shutil.copytree(".", tmp_path_factory.mktemp("moved") / "project")
    Path("warmup.txt").unlink()
    monkeypatch.chdir(moved)
    monkeypatch.syspath_prepend(moved)
    project.restart()
    train(strategy=project.parts.Strategy)
    assert not take_trained_steps()


LOADER = """
import multiprocessing, pathlib, torch

def collate(samples):
    x, y = torch.utils.data.default_collate(samples)
    is_worker = multiprocessing.parent_process()
    return x * (float(pathlib.Path("warmup.txt").read_text()) if is_worker else 1), y
"""


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_file_that_only_a_worker_reads_is_an_input(method):
    Project("5")
    Path("late.py").write_text(LOADER)
    options = {"collate_fn": __import__("late").collate, "num_workers": 1, "multiprocessing_context": method}
    (stored,) = train(data=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), 4, **options)).runs
    assert "file:warmup.txt" in json.loads((stored.directory / "inputs.json").read_text())["ranks"][0]["reads"]
