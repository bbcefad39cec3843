"""The options that `train` and `minimize` share, and the errors and failures of calls."""

import inspect
import itertools
import json
import os
import re
import signal
import traceback
from pathlib import Path

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.experiments.execution.python_calls import CALL_SPELLING, render_for_python
from gossipsim.results.lock import read_lock_holders
from gossipsim.spec.config import Issue
from gossipsim.utils.spelling import (
    COMMAND,
    PYTHON,
    PYTHON_WITH_FILE,
    spell_entry,
    spell_option,
    spell_setting,
    spell_value,
    use_spelling,
)
from tests.api.small import X, Y, net

FUNCTIONS = [lambda x, c=c: (x - c).square().sum() for c in range(3)]


def train(model=net, **arguments):
    return gs.train(model, (X, Y), **{"nodes": 3, "steps": 4, "engine": "loop", "name": "t"} | arguments)


def minimize(**arguments):
    return gs.minimize(FUNCTIONS, torch.zeros(2), **{"lr": 0.1, "steps": 4, "name": "t"} | arguments)


def count_steps(run):
    return {"seen": run.step}


@pytest.mark.slow
@pytest.mark.parametrize("call", [train, minimize])
def test_options_equal_their_keys_of_the_configuration(call):
    compression = {"class": "gossipsim.compression.TopK", "params": {"fraction": 0.5}}
    links = {"class": "gossipsim.network.Links", "params": {"drop": 0.25}}
    callback = f"{__name__}.count_steps"
    trainer = {"engine": "loop", "until": {"train_loss": 100.0}, "callbacks": [callback], "device": "cpu"}
    keys = {f"trainer.params.{name}": value for name, value in trainer.items()}
    keys |= {"network.compression": compression, "network.links": links}
    (expected,) = call(strategy="gossipsim.strategies.LocalAndGossip", overrides=keys).runs
    options = trainer | {"compression": compression, "links": links | {"class": "Links"}, "device": torch.device("cpu")}
    (run,) = call(strategy="LocalAndGossip", **options).runs
    assert run.key == expected.key
    assert run.last["seen"] == run.last["step"] < 4


@pytest.mark.slow
def test_jobs_give_the_same_bytes_after_a_backward_pass():
    model = net()
    model(X).sum().backward()
    compression = gs.sweep(None, half=gs.compression.TopK(0.5))
    serial, parallel = (train(model, compression=compression, jobs=jobs, new=True) for jobs in (1, 2))
    assert serial.directory != parallel.directory
    assert len({run.summary["params_sha256"] for run in serial.runs}) == 2
    for first, second in zip(serial.runs, parallel.runs, strict=True):
        assert first.summary["params_sha256"] == second.summary["params_sha256"]
        assert (first.directory / "history.jsonl").read_bytes() == (second.directory / "history.jsonl").read_bytes()


@pytest.mark.parametrize("function", [gs.train, gs.minimize, gs.run, gs.sweep, gs.per_node, gs.load])
def test_arguments_are_typed_and_documented(function):
    names = inspect.signature(function).parameters
    assert function.__annotations__.keys() == {*names, "return"}
    assert function is gs.sweep or "Any" not in function.__annotations__.values()
    assert {*names, "Returns", "Example"} <= set(re.findall(r"^ *(\w+):", function.__doc__, re.MULTILINE))


def test_unknown_argument_is_refused():
    with pytest.raises(
        TypeError, match=r"train\(\) got an unexpected keyword argument 'job' \(did you mean 'jobs'\?\)"
    ):
        train(job=2)


def fail_to_build():
    raise AssertionError("nothing may be built")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "arguments", "message"),
    [
        (train, {"batch_size": 0}, "batch_size: expected an integer >= 1 or None, got 0"),
        (train, {"steps": gs.sweep(1, True)}, "steps: expected an integer >= 1 or None, got True"),
        (train, {"merge": 3}, "merge: expected True or False, got 3"),
        (train, {"lr": gs.sweep(0.1, "fast")}, "lr: expected a number"),
        (train, {"strategy": "GradientTraking"}, "strategy: 'GradientTraking' is not the name of a strategy (did you"),
        (train, {"mixing": {"class": "Lazy", "params": {"bass": 1}}}, "mixing.bass: gossipsim.network.Lazy takes no"),
        (train, {"overrides": {"network.nodes": None}}, 'overrides["network.nodes"]: missing'),
        (
            train,
            {"overrides": {"trainer.params.checkpoint_every": "x"}},
            'overrides["trainer.params.checkpoint_every"]',
        ),
        (train, {"mixing": torch.ones(3, 3)}, "mixing: the matrix on"),
        (minimize, {"constraint": torch.sign, "lr": None, "step_size": "k"}, "step_size: "),
        (
            train,
            {"processes": 20},
            "processes=20 does not fit 3 nodes, because each process needs at least one node; "
            "use at most 3, or raise nodes",
        ),
        (train, {"jobs": 0}, 'jobs: expected an integer >= 1 or "auto", got 0'),
        (minimize, {"on_error": "ignore"}, 'on_error: expected "record" or "raise", got \'ignore\''),
        (minimize, {"links": 3}, "links: expected a class path"),
        (train, {"model": fail_to_build, "seeds": range(10**12)}, "sweeps and seeds: 1000000000000 runs are more"),
        (train, {"seeds": itertools.count()}, "sweeps and seeds: 100001 runs are more"),
        (minimize, {"lr": gs.sweep(*range(400)), "steps": gs.sweep(*range(400))}, "sweeps and seeds: 160000 runs"),
        (gs.minimize, {"functions": fail_to_build, "x0": [0.0], "nodes": 10**7}, "nodes: expected an integer <= 1,0"),
        (gs.run, {"config": {"name": "t", "seeds": range(10**12)}}, "<config>: seeds: 1000000000000 runs are more"),
        (
            gs.run,
            {"config": "quickstart", "overrides": {"seeds": None}},
            'overrides["seeds"]: expected a list, got None',
        ),
    ],
)
def test_errors_name_the_argument_in_the_words_of_python(call, arguments, message):
    with pytest.raises(gs.ConfigError) as caught:
        call(**arguments)
    assert caught.value.errors[0].startswith(message)
    assert not Path("workflow").exists()


def test_errors_in_a_file_keep_its_line_and_its_words():
    Path("c.json").write_text('{"name": "t",\n"seeds": null}')
    with pytest.raises(gs.ConfigError, match=r"c\.json:2: seeds: expected a list, got null"):
        gs.run("c.json")


@pytest.mark.parametrize(
    ("path", "message", "expected"),
    [
        ("task.params.loss", "TypeError: expected null, got --new", "loss: TypeError: expected null, got --new"),
        ("trainer.params.watch", "watch needs a metric", "watch needs a metric"),
    ],
)
def test_issues_name_the_argument_and_keep_the_users_words(path, message, expected):
    assert str(render_for_python(Issue.at(path, message))) == expected


@pytest.mark.parametrize(
    ("spelling", "words"),
    [
        (COMMAND, ["--jobs 2", "network.weights", '[null, "a"]', '"every": "step"']),
        (PYTHON_WITH_FILE, ["jobs=2", "network.weights", '[null, "a"]', '"every": "step"']),
        (PYTHON, ["jobs=2", "network.weights", '[None, "a"]', '"every": "step"']),
        (CALL_SPELLING, ["jobs=2", "mixing", '[None, "a"]', 'schedule_every="step"']),
    ],
)
def test_each_entrance_spells_its_own_words(spelling, words):
    with use_spelling(spelling):
        entry = spell_entry("optimizer.schedule.every", "step")
        assert [spell_option("jobs", 2), spell_setting("network.weights"), spell_value([None, "a"]), entry] == words


class Overflow(Exception):
    """Its constructor does not take its own `args`."""

    def __init__(self, step, *, limit):
        super().__init__(f"step {step} of {limit}")


class Breaking:
    """A callback that raises an error, or kills its process, in the second step."""

    def __init__(self, error):
        self.error = error

    def on_step(self, run):
        if run.step == 2 and self.error == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if run.step == 2:
            raise KeyError("weight") if self.error == "key" else Overflow(2, limit=4)


@pytest.mark.slow
def test_failed_run_warns_and_the_others_continue():
    with pytest.warns(gs.ExperimentWarning, match=r"1 of 2 runs failed \(KeyError: 'weight'\); on_error=") as caught:
        results = minimize(callbacks=gs.sweep([Breaking("key")], [count_steps]))
    assert [run.status for run in results.runs] == ["failed", "complete"]
    assert [warning.filename for warning in caught if "failed" in str(warning.message)] == [__file__]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "options", "expected", "message"),
    [
        ("key", {}, KeyError, "weight"),
        ("key", {"processes": 2}, KeyError, "weight"),
        ("overflow", {"jobs": 2, "seeds": [0]}, Overflow, "step 2 of 4"),
        pytest.param("kill", {"jobs": 2, "seeds": [0]}, RuntimeError, "SIGKILL", marks=pytest.mark.slow),
    ],
)
def test_first_failure_can_be_raised(error, options, expected, message):
    with pytest.raises(expected, match=message) as caught:
        minimize(callbacks=[Breaking(error)], on_error="raise", **{"seeds": [0, 1]} | options)
    if not options:
        assert caught.traceback[-1].name == "on_step"  # the frame in which a post-mortem debugger starts
    assert error == "kill" or "in on_step" in "".join(traceback.format_exception(caught.value))
    statuses = [json.loads(file.read_text())["status"] for file in Path("workflow").rglob("run.json")]
    assert statuses == ["failed"]
    assert not read_lock_holders(Path("workflow/t/exp_0001"))


@pytest.mark.slow
def test_failure_in_the_checks_keeps_the_users_traceback():
    def loss(output, target):
        return {}["weight"]

    with pytest.raises(gs.ConfigError, match="KeyError") as recorded:
        train(loss=loss)
    with pytest.raises(KeyError, match="weight") as raised:
        train(loss=loss, on_error="raise")
    assert traceback.extract_tb(recorded.value.__cause__.__traceback__)[-1].name == raised.traceback[-1].name == "loss"
    with pytest.raises(gs.ConfigError) as mismatch:  # no code of the user is involved
        train(nn.Linear(7, 3), on_error="raise")
    assert mismatch.value.__cause__ is None
