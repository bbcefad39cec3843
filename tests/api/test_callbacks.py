"""Callbacks record metrics and stop runs, with the same results for any layout and after a resume."""

import numpy as np
import pytest
import torch

import gossipsim as gs
from tests import helpers
from tests.api.small import X, Y, cross_entropy, train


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


@pytest.mark.sampled(0, slow=1)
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
@pytest.mark.parametrize("law", ["layout", "resume"])
def test_laws_hold_with_stateful_callbacks(law):
    trainer = {"steps": 12, "eval_every": 4, "callbacks": [f"{__name__}.spread", f"{__name__}.PathLength"]}
    parts = "gossipsim.tasks.QuadraticTask", "gossipsim.models.Vector", helpers.spec("torch.optim.SGD", lr=0.05)
    getattr(gs.testing, law)(helpers.config(*parts, trainer=trainer))


def test_object_without_hooks_is_refused():
    with pytest.raises(gs.ConfigError, match=r"^callbacks: .*has none of the methods on_start"):
        train(callbacks=[gs.strategies.D2()])
