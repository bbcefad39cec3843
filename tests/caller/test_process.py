"""Public calls leave the caller's process as it was, and pass their warnings on."""

import gc
import importlib
import json
import pickle
import subprocess
import sys
import warnings
import weakref
from pathlib import Path

import networkx as nx
import pytest
import torch

import gossipsim as gs
from gossipsim.spec.introspection.loaded_code import describe_edited_modules
from gossipsim.spec.introspection.own_code import OwnCode
from gossipsim.spec.locate import locate
from gossipsim.testing.first_run import parts_of
from gossipsim.utils.import_path import importing_from, use_import_path
from tests.caller.state import list_changes, read_state
from tests.helpers import FULL_BATCHES, config

TRAINER = FULL_BATCHES | {"engine": "loop", "steps": 2}
DATA = torch.linspace(0, 1, 64).reshape(16, 4), torch.arange(16) % 2
SHORT = {"nodes": 2, "steps": 2, "batch_size": 4, "processes": 1, "overrides": {"trainer.params.engine": "loop"}}
PARTS = """
import random
import torch

random.seed(0)
SCALE = 1.0

class Descent(torch.optim.SGD):
    def __init__(self, params, rate=0.1):
        super().__init__(params, lr=rate * SCALE / 2)

    def describe(self): ...
"""


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    use_import_path([])
    monkeypatch.chdir(tmp_path)
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(1)
    use_import_path([])
    sys.modules.pop("beside", None)


def write_experiment(name, source=PARTS):
    Path(name).mkdir(exist_ok=True)
    Path(name, "beside.py").write_text(source)
    Path(name, "c.json").write_text(json.dumps(config(optimizer="beside.Descent", trainer=TRAINER)))
    return f"{name}/c.json"


def import_as_caller(folder, monkeypatch):
    monkeypatch.syspath_prepend(Path(folder).absolute())
    return importlib.import_module("beside")


def run_and_identify(file):
    run = gs.run(file, new=True).runs[0]
    return json.loads((run.directory / "run.json").read_text())["key"], run.summary["params_sha256"]


def run_with_error(file):
    with pytest.raises(gs.ConfigError):
        gs.run(file, allow=["beside"], overrides={"strategy": "beside.Missing"})


CALLS = {
    "run and load": lambda file: gs.load(gs.run(file, allow=["beside"]).directory),
    "forked run": lambda file: gs.run(file, processes=2),
    "error": run_with_error,
    "train": lambda _: gs.train(lambda: torch.nn.Linear(4, 2), DATA, **SHORT),
    **{name: gs.testing.laws.LAWS[name] for name in ("degenerate", "mean", "feasibility")},
}


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
def test_call_leaves_the_process_unchanged(call):
    file = write_experiment("a")
    before, modules = read_state(), dict(sys.modules)
    CALLS[call](file)
    assert list_changes(before) == {}
    assert [name for name, module in modules.items() if sys.modules.get(name) is not module] == []
    assert "beside" not in sys.modules


def test_rounds_and_plain_loop_leave_the_process_unchanged():
    parts = parts_of(config(trainer=TRAINER))
    before, rounds = read_state(), gs.testing.states(parts, 2)
    next(rounds)
    gs.testing.reference_loop.plain_loop(parts, 2)
    assert list_changes(before) == {}


TASKS = []


class WatchedTask(gs.tasks.QuadraticTask):
    def __init__(self, nodes: int):
        super().__init__(dim=3, nodes=nodes)
        TASKS.append(weakref.ref(self))


@pytest.mark.slow
def test_run_releases_the_task():
    gs.run(config(f"{__name__}.WatchedTask", trainer=TRAINER))
    gc.collect()
    assert {task() for task in TASKS} == {None}


@pytest.mark.slow
def test_each_configuration_uses_the_module_beside_it(monkeypatch):
    first, second = write_experiment("a"), write_experiment("b", PARTS.replace("1.0", "2.0"))
    expected = [run_and_identify(file) for file in (first, second)]
    assert expected[0][1] != expected[1][1]
    module = import_as_caller("a", monkeypatch)
    assert [run_and_identify(file) for file in (first, second)] == expected
    assert sys.modules["beside"] is module


@pytest.mark.slow
def test_module_of_a_configuration_is_imported_again_after_an_edit():
    original, edited = run_and_identify(write_experiment("a")), PARTS.replace("1.0", "2.0")
    assert (
        run_and_identify(write_experiment("a", edited)) == run_and_identify(write_experiment("b", edited)) != original
    )


@pytest.mark.slow
def test_callers_module_keeps_its_key_until_it_is_reloaded(monkeypatch):
    file = write_experiment("a")
    module = import_as_caller("a", monkeypatch)
    original = run_and_identify(file)
    write_experiment("a", PARTS.replace("1.0", "2.25"))
    with pytest.warns(gs.ExperimentWarning, match=r"importlib.reload\(beside\)"):
        assert run_and_identify(file) == original
    importlib.reload(module)
    assert set(run_and_identify(file)).isdisjoint(original)


@pytest.mark.parametrize(
    ("old", "new", "differs"),
    [
        ("import torch", "# a comment\nimport torch", False),
        ("1.0", "2.25", True),
        ("0.1", "0.25", True),
        ("/ 2", "/ 20", True),
        ("def describe(self): ...", "", True),
        ("...", "...\n    def step(self): ...", True),
    ],
)
def test_edit_between_import_and_first_call_is_detected(monkeypatch, tmp_path, old, new, differs):
    write_experiment("a")
    import_as_caller("a", monkeypatch)
    write_experiment("a", PARTS.replace(old, new))
    of_module = OwnCode(["beside.Descent"], [tmp_path]).digests
    assert bool(describe_edited_modules()) is differs
    del sys.modules["beside"]
    assert (OwnCode(["beside.Descent"], [tmp_path]).digests != of_module) is differs


@pytest.mark.slow
def test_classes_from_a_folder_can_be_pickled_afterwards(tmp_path):
    before = list(sys.path)
    for name in ("a", "b"):
        write_experiment(name, f"class Net:\n    folder = {name!r}\n")
    for name in ("a", "b", "a"):
        with importing_from([tmp_path / name, tmp_path]):
            model = locate("beside.Net")()
        gs.run(config(trainer=TRAINER))
        assert pickle.loads(pickle.dumps(model)).folder == name
    assert sys.path == before


@pytest.mark.parametrize("module", ["on_demand", "on_demand.inner"])
def test_recorded_modules_run_only_on_demand(module, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    for name in ("a", "b", "callers"):
        file = Path(name, *module.split(".")).with_suffix(".py")
        file.parent.mkdir(parents=True)
        (file.parent / "__init__.py").touch()
        file.write_text(f"print({name!r})")
    try:
        for name in ("a", "b"):
            with importing_from([tmp_path / name], [module]):
                pass
            assert capsys.readouterr().out == ""
            importlib.import_module(module)
            assert capsys.readouterr().out == f"{name}\n"
        with importing_from([tmp_path / "a"], [module]):
            pass
        monkeypatch.syspath_prepend(tmp_path / "callers")
        importlib.import_module(module)
        assert capsys.readouterr().out == "callers\n"
    finally:
        sys.modules.pop(module, None)
        sys.modules.pop("on_demand", None)


@pytest.mark.slow
def test_model_gets_the_layer_that_the_optimizers_module_has_registered():
    file = write_experiment("a", f"{PARTS}\nimport registry\nregistry.LAYERS['mine'] = torch.nn.Linear")
    network = "nn.Sequential(nn.Flatten(), LAYERS['mine'](64, 10))"
    Path("a/registry.py").write_text(f"from torch import nn\nLAYERS = {{}}\ndef build(): return {network}")
    parts = {"model": "registry.build", "optimizer": "beside.Descent"}
    Path(file).write_text(json.dumps(config("DigitsSupervisedTask", trainer=TRAINER, **parts)))
    directory = gs.run(file).directory
    program = f"import gossipsim as gs; print(gs.load({str(directory)!r}).model())"
    assert "Linear" in subprocess.check_output([sys.executable, "-c", program], text=True)


def test_run_warns_at_the_line_of_the_caller():
    with pytest.warns(gs.ExperimentWarning) as caught:
        gs.run(config(trainer=TRAINER, selection={"metric": "train_loss"}, targets={"test_accuracy": [1.0]}))
    assert [warning.filename for warning in caught] == [__file__] * 2


def test_warnings_as_errors_stop_before_training():
    with warnings.catch_warnings(action="error"), pytest.raises(gs.ExperimentWarning):
        gs.run(config(trainer=TRAINER, selection={"metric": "train_loss"}))
    assert not Path("wf").exists()


@pytest.mark.slow
def test_train_reports_warnings_of_new_and_stored_runs_once(capsys, monkeypatch):
    monkeypatch.setattr("gossipsim.trainers.evaluation.Evaluator.warnings", ["seen during the run"])
    model = torch.nn.Linear(4, 2)
    for _ in ("new", "stored"):
        with warnings.catch_warnings(record=True, action="always") as caught:
            results = gs.train(model, DATA, topology=nx.Graph([(0, 1, {"weight": 0.1})]), resume=True, **SHORT)
        expected = [str(warning.message) for warning in caught if warning.category is gs.ExperimentWarning]
        printed = "".join(capsys.readouterr())
        assert [text[:19] for text in expected] == ["topology: Graph wit", "seen during the run"]
        assert {printed.count(text) for text in expected} == {1}
    assert results.directory.name == "exp_0001"


@pytest.mark.slow
def test_a_call_within_autocast_is_refused_but_its_model_loads(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {"nodes": 2, "steps": 1, "engine": "loop"}
    results = gs.train("MLP", "DigitsSupervisedTask", **options)
    with torch.autocast("cpu", torch.bfloat16):
        with pytest.raises(gs.ConfigError, match=r"torch.autocast is in effect.*precision"):
            gs.train("MLP", "DigitsSupervisedTask", **options)
        assert results.model()(torch.zeros(1, 1, 8, 8)).shape == (1, 10)
