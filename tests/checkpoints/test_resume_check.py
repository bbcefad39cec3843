"""Interrupted programs with unusual attributes end with the numbers of an undisturbed run, or say why not."""

import os
import subprocess
import sys
import warnings
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossipsim.results import read_json, write_json
from gossipsim.trainers import polls
from gossipsim.trainers.part_states import Doubts
from gossipsim.trainers.resume_check import ResumeCheck
from gossipsim.world import World
from gossipsim.world.failure import ResumeRefuted
from tests import warm
from tests.checkpoints.stateful import HARMLESS, NEEDED, ROWS, SAVED, SECONDS, Distance, Timer, train


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fail(parts, step=10, **options):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GOSSIPSIM_FAULTS", f"raise:node=0,step={step}")
        run = train(parts, **options)
    assert "injected fault" in run.error["message"]
    return run


def stop(parts, step, **options):
    def ask(self, round_, is_due):
        return polls.Answer(stops=round_ == step)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(polls.Polls, "ask", ask)
        train(parts, **options)


def resume(parts, **options):
    """The run, and the warnings about its resume."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        run = train(parts, **options)
    texts = [str(warning.message) for warning in caught]
    return run, [text for text in texts if "resumed" in text or "starts again" in text]


def assert_undisturbed(run, parts):
    expected = train(parts, name="undisturbed")
    assert (run.summary, run.history, run.steps) == (expected.summary, expected.history, expected.steps)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", HARMLESS)
def test_harmless_attribute_is_named_and_the_run_continues(name, capsys):
    fail(HARMLESS[name])
    run, (warning,) = resume(HARMLESS[name])
    assert "resuming from step 8" in capsys.readouterr().out
    assert "steps agree" in warning
    assert warning.endswith(".kept")
    assert_undisturbed(run, HARMLESS[name])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.parametrize("name", NEEDED)
def test_run_that_needs_an_omitted_attribute_starts_again(name, processes):
    fail(NEEDED[name])
    run, (warning,) = resume(NEEDED[name], processes=processes, on_error="raise")
    assert "starts again from step 0" in warning
    assert ".kept" in warning
    assert_undisturbed(run, NEEDED[name])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", SAVED)
def test_state_in_and_around_built_in_parts_is_saved(name, capsys):
    fail(SAVED[name], step=9)
    run, messages = resume(SAVED[name])
    assert "resuming from step 8" in capsys.readouterr().out
    assert messages == []
    assert_undisturbed(run, SAVED[name])


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("parts", [{"callbacks": [Distance()]}, SECONDS, ROWS])
def test_only_rows_of_hosted_nodes_need_the_same_processes(parts, before, after, capsys):
    fail(parts, step=11, processes=before)
    run, messages = resume(parts, processes=after)
    assert ("resuming from step 8" in capsys.readouterr().out) == (parts is not ROWS)
    assert any("starts again" in text for text in messages) == (parts is ROWS)
    assert_undisturbed(run, parts)


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "program"), [("gloo", "NEEDED['growing ball']"), ("shared", "ROWS")])
def test_torchrun_job_starts_a_run_again_by_itself(transport, program):
    Path("train.py").write_text(f"from tests.checkpoints.stateful import *\nprint(train({program}).summary)")
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "GOSSIPSIM_TRANSPORT": transport}
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 200}
    warm.run([sys.executable, "train.py"], env=environment | {"GOSSIPSIM_FAULTS": "raise:node=0,step=10"}, **options)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2"]
    job = warm.run([*torchrun, "train.py"], env=environment, **options)
    assert job.returncode == 0, job.stdout
    assert "starts again from step 0" in job.stdout
    expected = train(ROWS if program == "ROWS" else NEEDED["growing ball"], name="undisturbed")
    assert job.stdout.count(expected.summary["params_sha256"]) == 2


@pytest.mark.slow
def test_stopped_run_goes_back_one_checkpoint_only_once(capsys):
    stop(HARMLESS["path"], 6)
    stop(HARMLESS["path"], 10)
    assert "resuming from step 4" in capsys.readouterr().out
    run, _ = resume(HARMLESS["path"])
    assert "resuming from step 10" in capsys.readouterr().out
    assert_undisturbed(run, HARMLESS["path"])


@pytest.mark.slow
@pytest.mark.parametrize("finding", ["no record could show", "cannot be compared", "agree except in now"])
def test_undecided_check_leaves_a_warning_in_the_result(finding):
    parts = {"callbacks": [Timer()]} if "now" in finding else NEEDED["growing ball"]
    if "no record" in finding:
        stop(parts, 3)
    else:
        record = fail(parts).directory / "run.json"
    if "compared" in finding:
        write_json(record, read_json(record) | {"platform": "other"})
    run, (warning,) = resume(parts)
    assert finding in warning
    assert warning in run.summary["warnings"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "steps", "extends"), [("path", 6, True), ("path", 7, False), ("growing ball", 6, False)]
)
def test_finished_run_is_extended_only_if_its_records_agree(name, steps, extends):
    parts = (HARMLESS | NEEDED)[name]
    shorter = train(parts, steps=steps)
    run, _ = resume(parts)
    assert (run.timing[0] == shorter.timing[0]) == extends
    assert_undisturbed(run, parts)


@pytest.mark.parametrize(
    ("code", "step", "is_earlier", "refutes"),
    [
        (lambda own: {}[0], 9, False, True),
        (lambda own: {}[0], 10, False, False),
        (lambda own: Path("missing").read_text(), 9, False, False),
        (lambda own: 1 - own.kept, 50, False, True),
        (lambda own: 1 - own.kept, 50, True, True),
        (lambda own: own.other, 50, True, False),
    ],
)
def test_only_an_error_that_the_checkpoint_explains_discards_it(code, step, is_earlier, refutes):
    check = ResumeCheck(lambda message: None)
    check.begin(World(1), {"nodes": {"step": 8}}, Doubts(["Own.kept"]), {("steps", 10): {}}, is_exact=True)
    if is_earlier:
        shared = {"resume_check": check.state_dict()}
        check = ResumeCheck(lambda message: None)
        check.begin(World(1), shared, Doubts(), {}, is_exact=True)
    with pytest.raises((KeyError, OSError, TypeError, AttributeError)) as caught:
        code(SimpleNamespace(kept=None))
    with pytest.raises(ResumeRefuted) if refutes else nullcontext():
        check.judge_error(caught.value, step)
