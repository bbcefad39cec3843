"""A longer call resumes from any experiment of its name. The seconds of early records show where they came from."""

import shutil
from functools import partial

import pytest
import torch

import gossipsim as gs
from gossipsim.experiments.execution import executor
from gossipsim.experiments.execution.continuation import continue_from
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.launch import launch
from tests.helpers import FULL_BATCHES, config
from tests.stored.commands import bits
from tests.trainers.late_draws import DATA, PARTS, SGD, Plain


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def study(steps, **trainer):
    return config(trainer=FULL_BATCHES | {"engine": "loop", "steps": steps, "eval_every": 2} | trainer)


def train(steps, **options):
    return gs.run(study(steps), resume=not options.get("new"), **options).runs[0]


def continues(longer, shorter):
    return longer.timing[1] == shorter.timing[1]


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_longer_call_continues_and_equals_a_new_run(processes):
    shorter = train(4)
    longer = train(6, processes=processes)
    new = train(6, new=True)
    assert continues(longer, shorter)
    assert not continues(new, shorter)
    assert (longer.history, longer.summary["params_sha256"]) == (new.history, new.summary["params_sha256"])


@pytest.mark.slow
def test_longest_run_counts_until_a_new_one_replaces_it():
    longest = train(8)
    train(4)
    assert continues(train(10), longest)
    new = train(4, new=True)
    assert continues(train(12), new)


@pytest.mark.slow
def test_command_starts_from_step_0_and_its_run_is_the_newest():
    first = train(6)
    shorter = train(4)
    (newest,) = launch(Options(study(6), 1, report=False)).runs
    assert not continues(newest, shorter)
    assert not continues(newest, first)
    assert continues(train(8), newest)


@pytest.mark.slow
def test_shorter_run_may_be_deleted_after_it_was_chosen(monkeypatch):
    def delete_first(*arguments):
        shutil.rmtree("wf/exp_0001")
        continue_from(*arguments)

    train(4)
    monkeypatch.setattr(executor, "continue_from", delete_first)
    assert train(6).summary["params_sha256"] == train(6, new=True).summary["params_sha256"]


def report_step(run):
    return {"progress": run.step}


def report_share(run):
    return {"progress": run.step / run.total}


@pytest.mark.slow
@pytest.mark.parametrize(("callback", "expected"), [(report_step, [0, 2, 4, 6]), (report_share, [0, 1 / 3, 2 / 3, 1])])
def test_callback_that_reads_the_length_starts_from_step_0(callback, expected):
    model = torch.nn.Linear(2, 1)
    data = torch.randn(8, 2), torch.randn(8, 1)
    settings = {"nodes": 2, "eval_every": 2, "engine": "loop", "callbacks": [callback]}
    (shorter,) = gs.train(model, data, steps=4, **settings).runs
    (longer,) = gs.train(model, data, steps=6, resume=True, **settings).runs
    assert [record["progress"] for record in longer.history] == expected
    assert continues(longer, shorter) == (callback is report_step)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["compiled loss", "strategy"])
def test_late_draws_continue(part):
    settings = {"model": Plain, "optimizer": SGD, "nodes": 2, "eval_every": 2} | PARTS[part]
    model = settings.pop("model")
    (shorter,) = gs.train(model, DATA, steps=10, **settings).runs
    (longer,) = gs.train(model, DATA, steps=14, resume=True, **settings).runs
    (new,) = gs.train(model, DATA, steps=14, new=True, **settings).runs
    assert continues(longer, shorter)
    assert (longer.history, longer.summary["params_sha256"]) == (new.history, new.summary["params_sha256"])


class Harmonic:
    claims = {"sends": 1}  # noqa: RUF012

    def init(self, nodes, mix):
        self.rates = (1 / k for k in range(1, 100))

    def round(self, nodes, mix):
        nodes.X[:] = mix(nodes.X - next(self.rates) * nodes.grad())


@pytest.mark.slow
def test_state_that_cannot_be_saved_is_named(capsys):
    call = partial(gs.train, Plain, DATA, strategy=Harmonic, nodes=2, eval_every=2, engine="loop")
    call(steps=4)
    longer = call(steps=6, resume=True)
    assert "instead of continuing a shorter run: its checkpoint omits Harmonic.rates" in capsys.readouterr().out
    assert bits(longer) == bits(call(steps=6))
