"""Interrupted programs with unusual attributes end with the numbers of an undisturbed run, or say why not."""

import os
import subprocess
import sys
import warnings
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

import gossipsim as gs
from gossipsim.results import read_json, run_to_experiment, write_json
from gossipsim.trainers import polls
from gossipsim.trainers.part_states import Doubts
from gossipsim.trainers.resume_check import ResumeCheck
from gossipsim.world import World
from gossipsim.world.failure import ResumeRefuted
from tests import warm
from tests.checkpoints.stateful import HARMLESS, NEEDED, OCCASIONAL, ROWS, SAVED, SECONDS, Distance, Timer, train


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


def assert_undisturbed(run, parts, stored=()):
    expected = train(parts, name="undisturbed")
    summary = expected.summary | {"warnings": [*expected.summary["warnings"], *stored]}
    summary["warning_names"] = expected.summary["warning_names"] + ["incomplete-checkpoint"] * len(stored)
    assert (run.summary, run.history, run.steps) == (summary, expected.history, expected.steps)


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("name", HARMLESS)
def test_harmless_attribute_is_named_and_the_run_continues(name, capsys):
    fail(HARMLESS[name])
    run, (warning,) = resume(HARMLESS[name])
    assert "resuming from step 8" in capsys.readouterr().out
    assert ".kept; its result may differ" in warning
    assert_undisturbed(run, HARMLESS[name], stored=[warning])


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.parametrize("name", NEEDED)
def test_run_that_needs_an_omitted_attribute_starts_again(name, processes):
    fail(NEEDED[name])
    run, (warning,) = resume(NEEDED[name], processes=processes, on_error="raise")
    assert "starts again from step 0" in warning
    assert ".kept" in warning
    assert_undisturbed(run, NEEDED[name])


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("name", SAVED)
def test_state_in_and_around_built_in_parts_is_saved(name, capsys):
    fail(SAVED[name], step=9)
    run, messages = resume(SAVED[name])
    assert "resuming from step 8" in capsys.readouterr().out
    assert messages == []
    assert_undisturbed(run, SAVED[name])


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("parts", [{"callbacks": [Distance()]}, SECONDS, ROWS])
def test_only_rows_of_hosted_nodes_need_the_same_processes(parts, before, after, capsys):
    fail(parts, step=11, processes=before)
    run, messages = resume(parts, processes=after)
    assert ("resuming from step 8" in capsys.readouterr().out) == (parts is not ROWS)
    assert any("starts again" in text for text in messages) == (parts is ROWS)
    assert_undisturbed(run, parts, stored=[] if parts is ROWS else messages)


@pytest.mark.sampled(0, slow=1)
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
    run, (warning,) = resume(HARMLESS["path"])
    assert "resuming from step 10" in capsys.readouterr().out
    assert_undisturbed(run, HARMLESS["path"], stored=[warning])


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["no record", "other platform", "own metric"])
def test_undecided_check_leaves_a_warning_in_the_result(obstacle):
    parts = {"callbacks": [Timer()]} if obstacle == "own metric" else NEEDED["growing ball"]
    if obstacle == "no record":
        stop(parts, 3)
    else:
        record = fail(parts).directory / "run.json"
    if obstacle == "other platform":
        write_json(record, read_json(record) | {"platform": "other"})
    run, (warning,) = resume(parts)
    assert ("steps differ in now" in warning) == (obstacle == "own metric")
    assert warning in run.summary["warnings"]


@pytest.mark.sampled(0, slow=1)
@pytest.mark.parametrize("name", [*OCCASIONAL, "path", "growing ball"])
def test_finished_run_with_omitted_state_is_not_extended(name, capsys):
    parts = (HARMLESS | NEEDED | OCCASIONAL)[name]
    train(parts, steps=8)
    capsys.readouterr()
    run, messages = resume(parts)
    output = " ".join(capsys.readouterr().out.split())
    assert "from step 0" in output
    assert "resuming" not in output
    assert messages == []
    assert_undisturbed(run, parts)


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("step", [10, 5, 7])
@pytest.mark.parametrize("name", OCCASIONAL)
def test_state_that_acts_now_and_then_gives_equal_numbers_or_a_stored_warning(name, step):
    fail(OCCASIONAL[name], step)
    run, (warning,) = resume(OCCASIONAL[name])
    assert ".kept" in warning
    if "starts again" in warning:
        assert_undisturbed(run, OCCASIONAL[name])
    else:
        assert warning in gs.load(run_to_experiment(run.directory)).runs[0].summary["warnings"]


@pytest.mark.slow
def test_first_checkpoint_names_the_attribute_once_and_stores_nothing():
    with warnings.catch_warnings(record=True, action="always") as caught:
        run = train(HARMLESS["path"])
    (advice,) = (str(warning.message) for warning in caught if "Keeper.kept" in str(warning.message))
    assert "define state_dict()" in advice
    assert "kept" not in str(run.summary["warnings"])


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
