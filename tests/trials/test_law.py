"""The law of trials: the outside effects of the user's code are those of training and of recorded evaluations."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import gossipsim as gs
from tests.trials.effects import STEPS, Outside, make_data, run, run_plain_loop, write

KINDS = ["loss", "step", "metric", "objective"]


def assert_effects(outside, expected, *, ranks=1):
    for way, numbers in outside.read().items():
        assert numbers == pytest.approx([] if way == "gzip" and ranks > 1 else expected, rel=1e-4, abs=1e-6), way


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_first_call_has_the_effects_of_a_plain_loop(kind):
    with Outside() as outside:
        run(kind, 1)
    assert_effects(outside, run_plain_loop(kind, 1))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["step", "objective"])
def test_call_that_resumes_a_finished_run_has_no_effects(kind):
    with Outside():
        first = run(kind, 2)
    with Outside() as outside:
        second = run(kind, 2, resume=True)
        second.runs[0].model(node=0)
    assert second.directory == first.directory
    assert_effects(outside, [])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["step", "metric"])
def test_resumed_call_has_the_effects_of_the_remaining_steps(kind, monkeypatch):
    saves = {"overrides": {"trainer.params.checkpoint_every": 3}}
    monkeypatch.setenv("GOSSIPSIM_FAULTS", "raise:node=0,step=4")
    with Outside(), pytest.raises(Exception, match="injected"):
        run(kind, 2, **saves)
    monkeypatch.delenv("GOSSIPSIM_FAULTS")
    with Outside() as outside:
        run(kind, 2, resume=True, **saves)
    assert_effects(outside, run_plain_loop(kind, 2, first_step=3))


@pytest.mark.slow
def test_two_ranks_have_the_effects_of_a_plain_loop():
    with Outside() as outside:
        run("loss", 2, processes=2)
    assert_effects(outside, run_plain_loop("loss", 2), ranks=2)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", "loop", "fast"])
def test_loss_has_no_further_effects_on_any_engine(engine):
    with Outside() as outside:
        run("loss", 4, engine=engine)
    assert_effects(outside, run_plain_loop("loss", 4))


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", "loop"])
def test_guarded_forward_has_the_effects_of_a_plain_loop(engine):
    with Outside(is_guarded=True) as outside:
        run("forward", 4, engine=engine)
    assert_effects(outside, run_plain_loop("forward", 4))


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["stacked", "fast"])
def test_requested_engine_calls_forward_only_for_steps_and_evaluations(engine):
    modes = []

    class Images(nn.Sequential):
        def forward(self, inputs):
            if not gs.is_trial():
                modes.append(self.training)
            return super().forward(inputs.view(-1, 1, 2, 2))

    shards, _ = make_data(4)
    model = Images(nn.Conv2d(1, 2, 2), nn.Flatten())
    gs.train(model, gs.per_node(shards), steps=STEPS, batch_size=8, engine=engine, eval_every=None, on_error="raise")
    calls = 1 if engine == "stacked" else 4  # for one step, or for the shards of one evaluation
    assert modes.count(True) == calls * STEPS
    assert modes.count(False) in (2 * calls, 2 * 4)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["loss", "objective", "forward"])
def test_code_has_the_effects_of_a_plain_loop_on_a_gpu(kind, gpu):
    torch.zeros(1, device="cuda")  # nothing can be forked after that
    with Outside(is_guarded=kind == "forward") as outside:
        run(kind, 4, device="cuda")
    assert_effects(outside, run_plain_loop(kind, 4))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*KINDS, "forward"])
def test_code_has_the_effects_of_a_plain_loop_without_forks(kind, monkeypatch):
    monkeypatch.setattr("sys.platform", "darwin")
    monkeypatch.delattr("os.fork")
    with Outside(is_guarded=kind == "forward") as outside:
        run(kind, 4)
    assert_effects(outside, run_plain_loop(kind, 4))


@pytest.mark.slow
def test_oracle_is_called_only_by_steps_and_evaluations():
    def oracle(g):
        return -write(g.sum()).sign() * torch.ones_like(g)

    with Outside() as outside:
        results = gs.minimize(lambda x: (x - 2).square().sum(), torch.zeros(3), constraint=oracle, steps=STEPS)
    evaluations = sum("fw_gap" in record for record in results.runs[0].history)
    assert len(outside.read()["sqlite"]) == STEPS + evaluations


@pytest.mark.slow
def test_optimizer_takes_only_the_steps_of_the_run():
    class Logging(torch.optim.SGD):
        def step(self, closure=None):
            write(self.param_groups[0]["params"][0].sum())
            return super().step(closure)

    shards, _ = make_data(2)
    with Outside() as outside:
        gs.train(nn.Linear(4, 2), gs.per_node(shards), optimizer=Logging, lr=0.1, steps=STEPS, batch_size=8)
    assert len(outside.read()["sqlite"]) == 2 * STEPS


@pytest.mark.slow
def test_law_fails_if_code_is_taken_for_pure(monkeypatch):
    monkeypatch.setattr("gossipsim.tasks.conventions.may_call", lambda *_, **__: True)
    with Outside() as outside:
        run("metric", 1)
    assert len(outside.read()["sqlite"]) > len(run_plain_loop("metric", 1))


@pytest.mark.slow
def test_law_fails_if_a_trial_bypasses_the_gate(monkeypatch):
    monkeypatch.setattr("gossipsim.trainers.metrics.trial_mode", torch.no_grad)
    with Outside(is_guarded=True) as outside:
        run("forward", 1)
    with pytest.raises(AssertionError):
        assert_effects(outside, run_plain_loop("forward", 1))
