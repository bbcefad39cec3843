"""The training loop: which steps get records, how runs end, and what they store."""

import hashlib

import numpy as np
import pytest

from gossipsim.strategies import Strategy
from gossipsim.trainers import polls
from tests.helpers import SGD, spec, with_params
from tests.trainers.runs import fit

LOCAL = spec("gossipsim.strategies.LocalThenGossip", local_steps=3)


class EndsWithGradient(Strategy):
    """Three steps, and an exchange before or after a further gradient."""

    def __init__(self, mixes_last: bool):
        self.mixes_last = mixes_last

    def round(self, nodes, mix):
        for _ in range(3):
            nodes.apply(nodes.grad())
        if self.mixes_last:
            nodes.grad()
        assert nodes.world.transport.meter.account == "algorithm"
        nodes.X[:] = mix(nodes.X)
        if not self.mixes_last:
            nodes.grad()


class CountsSteps:
    def __init__(self, stop=None):
        self.stop = stop
        self.count = 0

    def on_step(self, run):
        assert run.nodes.world.transport.meter.account == "monitoring"
        self.count += 1
        if run.step == self.stop:
            run.stop()

    def metrics(self, run):
        return {"count": self.count}


def list_steps(records):
    """The steps as text, with a star for those within a round."""
    return " ".join(str(record["step"]) + "*" * ("within_round" in record) for record in records)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "nodes", "expected"),
    [
        ({}, 4, "0 2* 4* 6 7"),
        ({}, 1, "0 2 4 6 7"),
        ({"merge": True}, 4, "0 2* 4* 6 7"),
        ({"keep_best": True}, 4, "0 2* 3 4* 6 7"),
        ({"patience": 9, "keep_best": False}, 4, "0 2* 3 4* 6 7"),
        ({"until": {"distance": 0.0}}, 4, "0 2* 3 4* 6 7"),
    ],
)
def test_evaluations_within_rounds_are_marked_and_repeated_if_they_decide(tmp_path, options, nodes, expected):
    options = options | {"steps": 7, "eval_every": 2, "log_every": 5, "callbacks": [spec(f"{__name__}.CountsSteps")]}
    run = fit(tmp_path, options, strategy=LOCAL, nodes=nodes)
    assert list_steps(run.history) == expected
    assert list_steps(run.steps) == "0 5 7"
    assert [record["count"] for record in run.history] == [record["step"] for record in run.timing]


@pytest.mark.parametrize(
    ("mixes_last", "keep_best", "expected"), [(False, False, "0 3 6"), (True, False, "0 3* 6"), (True, True, "0 3 6")]
)
def test_a_gradient_at_the_end_of_a_round_is_not_a_step(tmp_path, mixes_last, keep_best, expected):
    options = {"eval_every": 3, "keep_best": keep_best}
    run = fit(tmp_path, options, strategy=spec(f"{__name__}.EndsWithGradient", mixes_last=mixes_last))
    plain = fit(tmp_path / "plain", options, strategy=LOCAL)
    assert list_steps(run.history) == expected
    assert run.steps[-1] == plain.steps[-1]


def test_each_field_has_its_own_steps(tmp_path):
    run = fit(tmp_path, {"log_every": 5, "eval_every": None, "log": {"distance": 2, "learning_rate": 3, "nodes": 4}})
    assert [list(record)[1:] for record in run.steps[:-1]] == [
        ["consensus", "suboptimality", "distance", "learning_rate"],
        ["distance"],
        ["learning_rate"],
        ["distance"],
        ["batch_loss", "consensus"],
    ]
    assert list_steps(run.nodes) == "0 4 6"


@pytest.mark.parametrize(
    ("lr", "options", "last", "status"),
    [
        (0.05, {"until": {"relative_distance": 0.999}, "eval_every": 2}, 2, "complete"),
        (0.05, {"callbacks": [spec(f"{__name__}.CountsSteps", stop=2)]}, 2, "complete"),
        (0.05, {"callbacks": [spec(f"{__name__}.CountsSteps", stop=2)], "eval_samples": 4}, 3, "complete"),
        (1e4, {"eval_every": 2}, 2, "diverged"),
        (1e200, {"log_every": 3}, 3, "diverged"),
        (1e200, {"log_every": 3, "monitor": "light"}, 3, "diverged"),
        (1e200, {"on_divergence": "record"}, 6, "diverged"),
    ],
)
def test_the_last_step_has_all_records_however_the_run_ends(tmp_path, lr, options, last, status):
    run = fit(
        tmp_path,
        {"log_every": 50, "eval_every": None, "log": {"nodes": 50}} | options,
        optimizer=with_params(SGD, lr=lr),
    )
    assert run.status == status
    assert ("diverged" in run.summary) == (status == "diverged")
    assert {list_steps(records) for records in (run.history, run.steps, run.nodes)} == {f"0 {last}"}


def test_result_has_the_nodes_or_their_mean(tmp_path):
    whole = fit(tmp_path, {"keep_best": True, "tol": 1e-30})
    rows = whole.arrays["params"]
    assert list(whole.arrays) == ["params", "best.params"]
    assert whole.summary["params_sha256"] == hashlib.sha256(rows.tobytes()).hexdigest()
    assert whole.summary["watch"] == {"metric": "train_loss", "step": 6, "value": whole.history[-1]["train_loss"]}
    assert whole.summary["verdict"] != "converged"
    np.testing.assert_allclose(fit(tmp_path / "mean", {"keep_nodes": False}).arrays["params"], [rows.mean(0)])


@pytest.mark.slow
def test_an_interrupted_run_resumes_with_the_state_of_its_callbacks(tmp_path, monkeypatch):
    callbacks = [spec(f"{__name__}.CountsSteps", stop=3)]
    options = {"checkpoint_every": 50, "keep_best": True, "ema": 0.5, "eval_samples": 4, "callbacks": callbacks}
    whole = fit(tmp_path / "whole", options, strategy=LOCAL)
    with monkeypatch.context() as patch:
        patch.setattr(polls, "is_stop_requested", lambda: True)
        stopped = fit(tmp_path, options, strategy=LOCAL)
    assert stopped.status == "interrupted"
    assert {"stopping": True} in stopped.messages
    resumed = fit(tmp_path, options, strategy=LOCAL)
    assert resumed.messages[0] == {"note": "resuming from step 3", "resumed_at": 3}
    assert (resumed.history, resumed.nodes, resumed.summary) == (whole.history, whole.nodes, whole.summary)
