"""Interrupted programs with unusual attributes end with the numbers of an undisturbed run, or say why not."""

import os
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from tests import warm
from tests.checkpoints.stateful import BOUND, OF_CALLBACKS, OF_TRAINING, SAVED, UNBOUND, Distance, Gossip, train


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def record_warnings(parts, **options):
    """The run, and the warnings about its checkpoints."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        run = train(parts, **options)
    texts = [str(warning.message) for warning in caught]
    return run, [text for text in texts if "checkpoint" in text or "starts again" in text]


def fail(parts, step=10, **options):
    """Returns the warnings of a run that fails after its second checkpoint."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GOSSIPSIM_FAULTS", f"raise:node=0,step={step}")
        run, messages = record_warnings(parts, **options)
    assert "injected fault" in run.error["message"]
    return messages


def assert_undisturbed(run, parts, stored=()):
    expected = train(parts, name="undisturbed")
    summary = expected.summary | {"warnings": [*expected.summary["warnings"], *stored]}
    summary["warning_names"] = expected.summary["warning_names"] + ["incomplete-checkpoint"] * len(stored)
    assert (run.summary, run.history, run.steps) == (summary, expected.history, expected.steps)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "processes"), [*((name, 1) for name in OF_TRAINING), ("state", 2)])
def test_run_starts_again_if_its_checkpoint_omits_state_of_training(name, processes, capsys):
    parts = OF_TRAINING[name]
    (advice,) = fail(parts, processes=processes)
    assert ".kept, so they cannot be continued" in advice
    run, (warning, _) = record_warnings(parts, processes=processes, on_error="raise")
    assert "resuming from" not in capsys.readouterr().out
    assert "starts again from step 0" in warning
    assert ".kept; keep such state in numbers and tensors, or define state_dict()" in warning
    assert_undisturbed(run, parts)


@pytest.mark.slow
@pytest.mark.parametrize("name", OF_CALLBACKS)
def test_omitted_state_of_a_callback_leaves_a_warning_in_the_result(name, capsys):
    parts = OF_CALLBACKS[name]
    (advice,) = fail(parts, step=6)
    assert ".kept, so an interruption may change the result" in advice
    fail(parts)
    run, (warning, *_) = record_warnings(parts)
    assert "resuming from step 8" in capsys.readouterr().out
    assert ".kept; its result may differ" in warning
    assert_undisturbed(run, parts, stored=[warning])


@pytest.mark.slow
@pytest.mark.parametrize("name", SAVED)
def test_saved_state_and_logs_cost_no_checkpoint(name, capsys):
    assert fail(SAVED[name], step=9) == []
    run, messages = record_warnings(SAVED[name])
    assert "resuming from step 8" in capsys.readouterr().out
    assert messages == []
    assert_undisturbed(run, SAVED[name])


def test_resume_does_not_start_a_callback_again_without_need():
    class Lines:
        def on_start(self, run):
            Path("lines").write_text("")

        def on_step(self, run):
            self.kept = iter([run.step])
            with open("lines", "a") as file:
                print(run.step, file=file)

    fail({"callbacks": [Lines()]}, step=8, processes=1)
    train({"callbacks": [Lines()]}, processes=1)
    assert {*map(int, Path("lines").read_text().split())} == {*range(1, 13)}


def test_resumed_run_keeps_the_warning_about_outside_state():
    def make_parts():
        scale = 1.0

        def step(model, batch):
            nonlocal scale
            loss = model(batch[0]).square().mean()
            scale = 0.9 * scale + 0.1 * loss.item()
            return loss / scale

        return {"training_step": step}

    fail(make_parts())
    assert train(make_parts()).summary["warning_names"] == ["outside-state"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        ("number", 1, 2),
        ("entry of each node", 2, 1),
        ("record", 1, 2),
        ("path of a rank", 2, 1),
        ("rows", 2, 2),
        ("late rows", 1, 2),
        ("rows in a state_dict", 2, 1),
        ("list", 1, 2),
    ],
)
def test_only_bound_state_needs_the_same_processes(name, before, after, capsys):
    parts = (UNBOUND | BOUND)[name]
    assert fail(parts, processes=before) == []
    run, messages = record_warnings(parts, processes=after)
    if name in BOUND and before != after:
        (warning,) = messages
        assert f".kept can only be restored with processes={before}" in warning
    else:
        assert "resuming from step 8" in capsys.readouterr().out
        assert messages == []
    assert_undisturbed(run, parts)


@pytest.mark.slow
def test_number_that_differs_between_processes_is_bound():
    parts = {"strategy": Gossip(lambda _: 0, lambda kept, nodes: kept + nodes.ids[0])}
    fail(parts, processes=2)
    _, (warning,) = record_warnings(parts, processes=1)
    assert "Gossip.kept can only be restored with processes=2" in warning


@pytest.mark.slow
def test_callback_that_may_be_bound_continues_with_a_warning(capsys):
    parts = {"callbacks": [Distance()]}
    fail(parts, processes=1)
    run, messages = record_warnings(parts, processes=2)
    assert "resuming from step 8" in capsys.readouterr().out
    assert_undisturbed(run, parts, stored=messages)


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "name"), [("gloo", "growing"), ("shared", "rows")])
def test_torchrun_job_starts_a_run_again_by_itself(transport, name):
    program = f"train((OF_TRAINING | BOUND)[{name!r}])"
    Path("train.py").write_text(f"from tests.checkpoints.stateful import *\nprint({program}.summary)")
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "GOSSIPSIM_TRANSPORT": transport}
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 200}
    warm.run([sys.executable, "train.py"], env=environment | {"GOSSIPSIM_FAULTS": "raise:node=0,step=10"}, **options)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2"]
    job = warm.run([*torchrun, "train.py"], env=environment, **options)
    assert job.returncode == 0, job.stdout
    assert "starts again from step 0" in job.stdout
    expected = train((OF_TRAINING | BOUND)[name], name="undisturbed")
    assert job.stdout.count(expected.summary["params_sha256"]) == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["damping", "named tuples", "path", "log of a callback"])
def test_finished_run_is_extended_only_with_its_whole_state(name, capsys):
    parts = (OF_TRAINING | OF_CALLBACKS | SAVED)[name]
    train(parts, steps=8)
    capsys.readouterr()
    run = train(parts)
    assert ("resuming from step 7" in capsys.readouterr().out) == (name in SAVED)
    assert_undisturbed(run, parts)
