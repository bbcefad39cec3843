"""Callbacks record metrics and stop runs, with the same results for any layout and after a resume."""

import numpy as np
import pytest
import torch

import gossipsim as gs
from tests import helpers
from tests.api.small import X, Y, cross_entropy, train
from tests.trainers.runs import build_run


def spread(run):
    return {"spread": run.parameters().std(0).max()}


class PathLength:
    def on_start(self, run):
        self.last, self.length = run.parameters(), 0.0

    def on_step(self, run):
        self.length += float((run.parameters() - self.last).norm())
        self.last = run.parameters()
        if run.step == 11:
            run.stop()

    def metrics(self, run):
        return {"length": self.length, "noise": torch.rand(())}


class StopAtThree(gs.trainers.Callback):
    def on_evaluation(self, run, record):
        if record["step"] == 3:
            run.stop()


@pytest.mark.slow
def test_metrics_come_from_the_parameters_of_all_nodes():
    def loss(run):
        return {"own": cross_entropy(run.mean_model(), (X, Y))}

    run = train(nodes=4, processes=2, callbacks=[spread, loss])
    assert run.last["spread"] == pytest.approx(run.parameters().std(0, ddof=1).max(), rel=1e-5)
    assert run.last["own"] == pytest.approx(cross_entropy(run.model(), (X, Y)).item())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("callback", "merge", "steps"), [(PathLength(), False, 11), (StopAtThree, False, 3), (StopAtThree, True, 4)]
)
def test_stopped_run_equals_a_shorter_one(callback, merge, steps):
    settings = {"nodes": 4, "merge": merge, "eval_every": 3}
    stopped, short = train(steps=50, callbacks=[callback], **settings), train(steps=steps, **settings)
    assert np.array_equal(stopped.parameters(), short.parameters())
    assert stopped.steps == short.steps


@pytest.mark.slow
def test_layout_law_holds_with_stateful_callbacks():
    trainer = {"steps": 12, "eval_every": 4, "callbacks": [f"{__name__}.spread", f"{__name__}.PathLength"]}
    parts = "gossipsim.tasks.QuadraticTask", "gossipsim.models.Vector", helpers.spec("torch.optim.SGD", lr=0.05)
    gs.testing.layout(helpers.config(*parts, trainer=trainer))


class StopByNode:
    """In one hook, the processes of the first and of the last node each stop the run at a step."""

    def __init__(self, hook, first, last):
        self.hook = hook
        self.steps = [first, last]

    def _ask(self, hook, run):
        for node, step in zip((0, 3), self.steps, strict=True):
            if (hook, run.step) == (self.hook, step) and node in run.nodes.ids:
                run.stop()

    def on_start(self, run):
        self._ask("on_start", run)

    def on_step(self, run):
        self._ask("on_step", run)

    def metrics(self, run):
        self._ask("metrics", run)
        return spread(run)

    def on_evaluation(self, run, record):
        self._ask("on_evaluation", run)


@pytest.mark.slow
def test_last_process_stops_the_run_outside_of_on_step():
    settings = {"nodes": 4, "merge": True, "eval_every": 3}
    with pytest.warns(UserWarning, match="StopByNode ended the run at step 4, but the first process"):
        stopped = train(steps=9, processes=3, callbacks=[StopByNode("metrics", None, 3)], **settings)
    assert np.array_equal(stopped.parameters(), train(steps=4, **settings).parameters())


@pytest.mark.slow
def test_ignored_stop_warns_the_caller():
    with pytest.warns(UserWarning, match="StopByNode.on_step did not end the run at step 2"):
        run = train(steps=6, nodes=4, processes=2, callbacks=[StopByNode("on_step", None, 2)])
    assert run.last["step"] == 6


def build_callbacks(hook, step):
    callback = helpers.spec(f"{__name__}.StopByNode", hook=hook, first=None, last=step)
    run = build_run({"steps": 9, "callbacks": [callback]}, nodes=4)
    return run.callbacks, run.nodes


@pytest.mark.parametrize(("first_asks", "warnings"), [("never", 1), ("in the hook", 0), ("in a later callback", 0)])
def test_stop_of_other_ranks_warns_unless_rank_0_asks_too(monkeypatch, first_asks, warnings):
    step = 3 if first_asks == "in the hook" else None
    callbacks, nodes = build_callbacks("on_start", step)
    nodes.step_clock.step = 3
    monkeypatch.setattr("gossipsim.trainers.callbacks.all_gather_json", lambda _, own: [*own, [0, 0, 3]])
    callbacks.on_start()
    if first_asks == "in a later callback":
        callbacks._training.stop()
    assert nodes.step_clock.total == 3
    resumed, nodes = build_callbacks("on_start", step)
    resumed.load_state_dict(callbacks.state_dict())
    nodes.step_clock.step = 3
    assert len(callbacks.gather_warnings()) == len(resumed.gather_warnings()) == warnings


@pytest.mark.parametrize(("followed_at", "end", "warnings"), [(None, 9, 1), (5, 5, 0), (3, 3, 0), (None, 3, 0)])
def test_stop_that_rank_0_never_follows_warns_even_after_a_resume(monkeypatch, followed_at, end, warnings):
    callbacks, nodes = build_callbacks("on_step", 3)
    for step in range(1, end + 1):
        total = step if step == followed_at else 9
        monkeypatch.setattr(nodes.world, "agree", lambda *_, total=total: [0, 0, total])
        nodes.step_clock.step = step
        callbacks.on_step()
        assert nodes.step_clock.total == total
    resumed, nodes = build_callbacks("on_step", 3)
    resumed.load_state_dict(callbacks.state_dict())
    nodes.step_clock.step = end
    assert len(callbacks.gather_warnings()) == len(resumed.gather_warnings()) == warnings


def test_stop_of_another_rank_is_heard_at_the_start(monkeypatch):
    callbacks, nodes = build_callbacks("on_start", None)
    monkeypatch.setattr("gossipsim.trainers.callbacks.all_gather_json", lambda _, own: [*own, [0, 0, 1]])
    callbacks.on_start()
    assert nodes.step_clock.total == 1


def test_object_without_hooks_is_refused():
    with pytest.raises(gs.ConfigError, match=r"^callbacks: .*has none of the methods on_start"):
        train(callbacks=[gs.strategies.D2()])
