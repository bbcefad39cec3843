"""The last round of a stored run is repeated before it is reused."""

import os
import shutil
from contextlib import contextmanager
from functools import wraps
from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.config import plan
from gossipsim.execution import replay
from tests.helpers import FULL_BATCHES, config
from tests.stored.commands import bits, command
from tests.stored.records import edit_record
from tests.stored.studies import read_files

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(replay, "MAX_SECONDS", 60)  # the machine may be busy


class Damped:
    """No record sees its settings, and they first matter after the trial steps."""

    claims = {"sends": 1}  # noqa: RUF012

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        gamma = 1 - 0.5 * Path("much").exists() - 1e-5 * Path("little").exists() if mix.round >= 2 else 1
        nodes.X[:] += gamma * (mix(nodes.X) - nodes.X)


def train(**options):
    defaults = {"nodes": 2, "steps": 4, "batch_size": 4, "eval_every": 2, "engine": "loop", "strategy": Damped}
    return gs.train(gs.models.LogisticRegression, (X, (X[:, 0] > 0).long()), name="t", **defaults | options)


@pytest.mark.slow
def test_unseen_change_trains_all_seeds_again(capsys):
    before = train(seeds=[0, 1])
    Path("much").touch()
    after = train(seeds=[0, 1])
    assert "its last round now gives other parameters" in capsys.readouterr().out
    assert {*bits(after)}.isdisjoint(bits(before))
    Path("much").unlink()
    assert train(seeds=[0, 1]).directory == before.directory


def note_step(run):
    with open("calls", "a", opener=os.open) as calls:  # the opener gets past the seal of a trial
        print(run.step, file=calls)


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("forks", [True, False])
def test_replay_leaves_no_trace(forks, capsys, monkeypatch):
    monkeypatch.setattr("gossipsim.world.isolation.can_fork", lambda: forks)
    monkeypatch.setattr(replay, "can_fork", lambda: forks)
    first = train(callbacks=[note_step])
    files = read_files(first.directory), Path("calls").read_text()
    assert train(callbacks=[note_step]).directory == first.directory
    assert (read_files(first.directory), Path("calls").read_text()) == files
    assert "callbacks were not called" in capsys.readouterr().out


@pytest.mark.slow
def test_longer_run_does_not_continue_a_refuted_one():
    train()
    Path("much").touch()
    assert bits(train(steps=6)) == bits(train(steps=6, new=True))


@pytest.mark.slow
def test_command_sets_refuted_seeds_aside():
    strategy = f"{__name__}.Damped"
    command("--seeds", "0,1", strategy=strategy)
    Path("much").touch()
    results = command("--seeds", "1", strategy=strategy)
    assert [run.seed for run in results.runs if run.status == "complete"] == [1]
    assert len(list(results.directory.glob("set_aside/**/summary.json"))) == 2


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "platform", "is_reused"), [("little", "other", True), ("much", "other", False), ("little", None, False)]
)
def test_only_another_platform_has_a_tolerance(change, platform, is_reused):
    first = train()
    if platform:
        edit_record(first, platform=platform)
    Path(change).touch()
    assert (train().directory == first.directory) == is_reused


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["no state", "expensive"])
def test_other_checks_decide_without_a_replay(obstacle, monkeypatch):
    first = train()
    if obstacle == "no state":
        shutil.rmtree(first.directory / "last_states")
    else:
        monkeypatch.setattr(replay, "MAX_SECONDS", 0)
    Path("much").touch()
    assert train().directory == first.directory


class Shrinking:
    def on_step(self, run):
        run.nodes.X.mul_(0.9)


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize(("forks", "trainings"), [(True, 1), (False, 2)])
def test_state_that_cannot_be_replayed_is_not_kept(forks, trainings, monkeypatch, capsys):
    monkeypatch.setattr("gossipsim.world.isolation.can_fork", lambda: forks)
    monkeypatch.setattr(replay, "can_fork", lambda: forks)
    assert len({train(callbacks=[Shrinking]).directory for _ in range(trainings + 1)}) == trainings
    longer = train(callbacks=[Shrinking], steps=6)
    assert "from step 0 instead of continuing" in capsys.readouterr().out
    assert longer.runs[0].last["step"] == 6


@pytest.mark.slow
@pytest.mark.parametrize("edit", ["initial weights", "strategy"])
def test_start_of_a_built_in_run_is_repeated_after_an_edit(edit, monkeypatch, capsys):
    document = config(trainer=FULL_BATCHES | {"engine": "loop", "keep_nodes": False}, strategy="LocalThenGossip")
    first = gs.run(document)
    edit_record(first, source="before the edit")
    construct = gs.models.Vector.__init__

    @wraps(construct)
    def construct_elsewhere(self, *args, **kwargs):
        construct(self, *args, **kwargs)
        next(self.parameters()).data += 1

    if edit == "strategy":
        monkeypatch.setattr(gs.strategies.LocalThenGossip, "round", lambda self, nodes, mix: nodes.descend())
    else:
        monkeypatch.setattr(gs.models.Vector, "__init__", construct_elsewhere)
    assert bits(gs.run(document)) != bits(first)
    assert "first steps now give other records" in capsys.readouterr().out


def test_replays_defer_the_import_of_the_compiler(monkeypatch):
    """Each fork would import it for its first optimizer, which takes longer than most replays."""
    edit_record(gs.run(config()), source="before the edit")
    events = []

    @contextmanager
    def defer_compiler():
        events.append("defer")
        yield
        events.append("restore")

    monkeypatch.setattr(replay, "defer_compiler", defer_compiler)
    monkeypatch.setattr("gossipsim.execution.reuse.call_in_one_fork", lambda function: function())
    monkeypatch.setattr(replay, "call_isolated", lambda *_, **__: events.append("replay") or [True])
    gs.run(config())
    assert events[:3] == ["defer", "replay", "restore"]


@pytest.mark.slow
def test_replays_after_an_edit_share_one_fork(monkeypatch):
    document = config(trainer={"steps": 2, "engine": "loop"}, grid={"optimizer.params.lr": [0.01, 0.02]})
    edit_record(gs.run(document), source="before the edit")
    build = replay._build_without_callbacks

    def log_and_build(*arguments):
        with open("pids", "a", opener=os.open) as file:  # the opener gets past the seal of a trial
            print(os.getpid(), file=file)
        return build(*arguments)

    monkeypatch.setattr(replay, "_build_without_callbacks", log_and_build)
    gs.run(document)
    pids = Path("pids").read_text().split()
    assert pids == [pids[0]] * 4


@pytest.mark.sampled(1, slow=2)
@pytest.mark.parametrize("change", [None, "digest_source", "digest_platform", "unwritable cache", "failure"])
def test_passed_replay_is_remembered_for_its_source_and_platform(change, monkeypatch):
    document = config(trainer={"steps": 2, "engine": "loop"})
    first = gs.run(document)
    edit_record(first, source="before the edit")
    files = read_files(first.directory)
    (run,) = plan(document).runs
    stored = replay.read_stored_run(first.runs[0].directory)
    calls = []
    monkeypatch.setattr(replay, "call_isolated", lambda *_, **__: calls.append(1) or [change != "failure"])
    if change == "unwritable cache":
        Path("cache").touch()
    verdict = replay.Replays().refute(run, stored)
    assert calls
    calls.clear()
    if change in ("digest_source", "digest_platform"):
        monkeypatch.setattr(replay, change, lambda: "other")
    assert replay.awaits_replay(run, stored.directory) == (change is not None)
    assert replay.Replays().refute(run, stored) == verdict
    assert bool(calls) == (change is not None)
    assert read_files(first.directory) == files


@pytest.mark.slow
def test_run_that_was_trained_again_after_an_edit_needs_no_replay(monkeypatch):
    document = config(trainer={"steps": 2, "engine": "loop"})
    edit_record(gs.run(document), source="before the edit")
    directory = gs.run(document, new=True).directory
    monkeypatch.setattr(replay, "_build_without_callbacks", lambda *_: Path("replayed").touch())
    assert gs.run(document).directory == directory
    assert not Path("replayed").exists()


def test_run_that_cannot_be_checked_after_an_edit_gets_a_warning(monkeypatch):
    edit_record(gs.run(config()), source="before the edit")
    monkeypatch.setattr(replay, "MAX_START_SECONDS", -1)
    with pytest.warns(gs.ExperimentWarning, match="another version of gossipsim"):
        gs.run(config())


@pytest.mark.slow
def test_checkpoints_of_another_configuration_are_named(capsys):
    trainer = FULL_BATCHES | {"checkpoint_every": 2}
    gs.run(config(trainer=trainer, faults=[{"fault": "raise", "node": 0, "step": 3}]))
    gs.run(config(trainer=trainer, seeds=[0, 1]))
    assert "instead of using wf/exp_0001: it resumes only if" in capsys.readouterr().out


@pytest.mark.slow
def test_built_in_run_is_replayed_after_an_edit_of_the_package(monkeypatch):
    document = config(trainer=FULL_BATCHES | {"engine": "loop", "steps": 4}, strategy="LocalThenGossip")
    first = gs.run(document)
    edit_record(first, source="before the edit")
    assert gs.run(document).directory == first.directory
    monkeypatch.setattr(gs.strategies.LocalThenGossip, "round", lambda self, nodes, mix: nodes.apply(nodes.grad()))
    assert bits(gs.run(document)) != bits(first)


class Harmonic(Damped):
    def init(self, nodes, mix):
        self.rates = (1 / k for k in range(1, 100))

    def round(self, nodes, mix):
        nodes.X[:] = mix(nodes.X - next(self.rates) * nodes.grad())


@pytest.mark.slow
def test_state_that_cannot_be_saved_is_named(capsys):
    train(strategy=Harmonic)
    longer = train(strategy=Harmonic, steps=6)
    assert "instead of continuing a shorter run: its checkpoint omits Harmonic.rates" in capsys.readouterr().out
    assert bits(longer) == bits(train(strategy=Harmonic, steps=6, new=True))
