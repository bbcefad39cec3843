"""Targets, early stopping and the best model refer to models that the server has, after the uploads that made them.

In the tests of epochs, the batch is the whole shard, so an epoch is one step.
"""

from functools import partial

import pytest
import torch
from rich.console import Console
from torch import nn
from torch.nn.utils import parameters_to_vector

import gossipsim as gs
from gossipsim.results.report.curves import build_curve
from tests.clock.methods import EndsWithGradient, MixesAfterGradient
from tests.experiments.execution.summary import print_summary

N, LOCAL_STEPS, LR = 3, 4, 0.05
INPUTS = torch.randn(N, 8, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
TARGETS = INPUTS.sum(2, keepdim=True) + torch.arange(N)[:, None, None]
ROW_BYTES = 4 * 8


def build_model():
    model = nn.Linear(3, 1, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    return model


def compute_loss(x, node):
    return (INPUTS[node] @ x[:3, None] + x[3] - TARGETS[node]).square().mean()


def run_plain_loop(method, rounds, outer_lr=0.7):
    """The server's model and its loss after each exchange."""
    x = torch.zeros(4, dtype=torch.float64)
    momentum = torch.zeros_like(x)
    controls = torch.zeros(N, 4, dtype=torch.float64)
    for _ in range(rounds):
        Y = x.repeat(N, 1)
        corrections = controls.mean(0) - controls
        for node in range(N):
            for _ in range(LOCAL_STEPS):
                Y[node] -= LR * (torch.func.grad(compute_loss)(Y[node], node) + corrections[node])
        if method == "SCAFFOLD":
            controls = (x - Y) / (LOCAL_STEPS * LR) - corrections
        if method == "DiLoCo":
            momentum = 0.5 * momentum + (x - Y.mean(0))
            x = x - outer_lr * (x - Y.mean(0) + 0.5 * momentum)
        else:
            x = Y.mean(0)
        yield x, float(sum(compute_loss(x, node) for node in range(N))) / N


METHODS = {
    "FedAvg": (gs.strategies.FedAvg(local_steps=LOCAL_STEPS), 2 * N),
    "SCAFFOLD": (gs.strategies.SCAFFOLD(local_steps=LOCAL_STEPS), 4 * N),
    "DiLoCo": (gs.strategies.DiLoCo(local_steps=LOCAL_STEPS, outer_lr=0.7, outer_momentum=0.5), 2 * N),
    "local SGD": (gs.strategies.LocalSGD(local_steps=LOCAL_STEPS), 2 * N),
}
"""With the rows that each sends per round."""


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def train(strategy, **settings):
        settings = {"steps": 24, "eval_every": 3, "optimizer": partial(torch.optim.SGD, lr=LR)} | settings
        shards = gs.per_node(list(zip(INPUTS, TARGETS, strict=True)))
        return gs.train(
            build_model, shards, loss=nn.MSELoss(), strategy=strategy, batch_size=None, engine="loop", **settings
        )

    return train


def list_marks(run):
    return [(record["step"], record.get("within_round", False)) for record in run.history]


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_cost_of_a_target_equals_a_plain_loop(method, train):
    strategy, rows_per_round = METHODS[method]
    losses = [loss for _, loss in run_plain_loop(method, 6)]
    target = losses[2] + 0.5 * (losses[1] - losses[2])  # the free average is below it before the third exchange
    (run,) = train(strategy, until={"train_loss": target}, eval_every=1).runs
    assert (run.last["step"], run.last["round"]) == (3 * LOCAL_STEPS, 3)
    assert run.last["bytes_sent"] == 3 * rows_per_round * ROW_BYTES
    assert run.last["train_loss"] == pytest.approx(losses[2], rel=1e-12)
    assert any(record["train_loss"] < target for record in run.history[:-1])


@pytest.mark.slow
def test_evaluations_within_rounds_are_marked_and_not_repeated_by_default(train):
    (run,) = train(METHODS["FedAvg"][0], steps=14).runs
    assert list_marks(run) == [(0, False), (3, True), (6, True), (9, True), (12, False), (14, False)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "option",
    [
        {"until": {"train_loss": 0.0}},
        {"patience": 9},
        {"keep_best": True},
        {"overrides": {"targets": {"train_loss": [0.0]}}},
    ],
    ids=str,
)
def test_options_repeat_an_evaluation_at_the_end_of_its_round(option, train):
    (run,) = train(METHODS["FedAvg"][0], steps=16, eval_every=7, **option).runs
    assert list_marks(run) == [(0, False), (7, True), (8, False), (14, True), (16, False)]


@pytest.mark.slow
def test_best_model_is_one_of_the_server(train):
    """With a small outer step, the average within a round is better than any model of the server."""
    strategy = gs.strategies.DiLoCo(local_steps=LOCAL_STEPS, outer_lr=0.3, outer_momentum=0.5)
    (run,) = train(strategy, steps=8, keep_best=True).runs
    x, loss = min(run_plain_loop("DiLoCo", 2, outer_lr=0.3), key=lambda pair: pair[1])
    torch.testing.assert_close(parameters_to_vector(run.model(best=True).parameters()), x)
    assert min(record["train_loss"] for record in run.history) < loss - 0.01


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"eval_every": 1}, {"eval_every": 3}, {"eval_every": 3, "keep_best": True}, {}])
def test_a_plateau_scheduler_steps_at_the_ends_of_rounds(options, train_epochs):
    scheduler = partial(torch.optim.lr_scheduler.ReduceLROnPlateau, patience=0, factor=0.5, threshold=0.9)
    options = {"schedule": scheduler, "steps": 12, "overrides": {"trainer.params.log": {"learning_rate": 1}}} | options
    (run,) = train_epochs(METHODS["FedAvg"][0], epochs=None, **options).runs
    # The first round sets the best loss, and the second one misses the threshold.
    assert [record["learning_rate"] for record in run.steps[1:]] == [LR] * 8 + [LR / 2] * 4
    if "eval_every" not in options:
        assert list_marks(run) == [(step, False) for step in (0, 4, 8, 12)]


@pytest.mark.slow
def test_a_merged_model_is_not_marked(train):
    (run,) = train(METHODS["FedAvg"][0], steps=6, overrides={"trainer.params.merge": True}).runs
    assert list_marks(run) == [(0, False), (3, True), (6, False)]


@pytest.mark.slow
def test_a_round_that_ends_with_a_gradient_has_no_marks_unless_its_rows_change(train):
    (run,) = train(EndsWithGradient(), steps=6, eval_every=2).runs
    assert list_marks(run) == [(0, False), (2, False), (4, False), (6, False)]
    (run,) = train(MixesAfterGradient(), steps=6, eval_every=2).runs
    assert list_marks(run) == [(0, False), (2, True), (4, True), (6, False)]


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "steps_per_round"), [(EndsWithGradient(), 1), (MixesAfterGradient(), 2)])
def test_repetition_at_the_same_step_replaces_the_record(strategy, steps_per_round, train):
    (run,) = train(strategy, steps=6, eval_every=2, keep_best=True).runs
    assert list_marks(run) == [(0, False), (2, False), (4, False), (6, False)]
    assert [record["round"] * steps_per_round for record in run.history] == [0, 2, 4, 6]
    assert [record["step"] for record in run.timing] == [0, 2, 4, 6]


def mix_after(counts):
    """Local SGD in plain PyTorch, with these steps in its rounds."""
    x = torch.zeros(4, dtype=torch.float64)
    for count in counts:
        Y = x.repeat(N, 1)
        for node in range(N):
            for _ in range(count):
                Y[node] -= LR * torch.func.grad(compute_loss)(Y[node], node)
        x = Y.mean(0)
    return x


@pytest.fixture
def train_epochs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def train(strategy, epochs=10, batch_size=None, **settings):
        shards = gs.per_node(list(zip(INPUTS, TARGETS, strict=True)))
        settings = {
            "optimizer": partial(torch.optim.SGD, lr=LR),
            "topology": "complete",
            "engine": "loop",
            "batch_size": batch_size,
        } | settings
        return gs.train(build_model, shards, loss=nn.MSELoss(), strategy=strategy, epochs=epochs, **settings)

    return train


class OwnLocalSteps:
    def init(self, nodes, mix):
        pass

    def count_steps(self, nodes):
        return nodes.limit_steps(LOCAL_STEPS)

    def round(self, nodes, mix):
        for _ in range(self.count_steps(nodes)):
            nodes.descend()
        nodes.X[:] = mix(nodes.X)


class NeverShortens(OwnLocalSteps):
    def count_steps(self, nodes):
        return LOCAL_STEPS


class MixesAfterLastGradient(OwnLocalSteps):
    def round(self, nodes, mix):
        nodes.repeat(nodes.descend, LOCAL_STEPS)
        nodes.grad()
        nodes.X[:] = mix(nodes.X)


@pytest.mark.slow
def test_epochs_are_evaluated_at_the_ends_of_rounds_and_end_with_an_exchange(train_epochs):
    (run,) = train_epochs(gs.strategies.LocalThenGossip(LOCAL_STEPS)).runs
    assert list_marks(run) == [(0, False), (4, False), (8, False), (10, False)]
    assert [record["bytes_sent"] for record in run.history] == [k * N * (N - 1) * ROW_BYTES for k in range(4)]
    torch.testing.assert_close(torch.from_numpy(run.parameters()), mix_after([4, 4, 2]).expand(N, 4))
    assert not run.summary.get("warnings")


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [OwnLocalSteps(), MixesAfterLastGradient()], ids=["loop", "closing gradient"])
def test_own_strategies_shorten_their_last_round(strategy, train_epochs):
    (run,) = train_epochs(strategy).runs
    assert list_marks(run)[-3:] == [(4, False), (8, False), (10, False)]
    torch.testing.assert_close(torch.from_numpy(run.parameters()), mix_after([4, 4, 2]).expand(N, 4))


@pytest.mark.slow
def test_own_strategy_that_cuts_the_last_epoch_gets_the_remedy(train_epochs):
    with pytest.warns(gs.ExperimentWarning, match="nodes.limit_steps"):
        (run,) = train_epochs(NeverShortens()).runs
    assert run.ends_within_round


@pytest.mark.slow
@pytest.mark.parametrize("name", ["KGT", "StreamingDiLoCo"])
def test_short_last_round_equals_a_round_with_that_many_steps(name, train_epochs):
    method = getattr(gs.strategies, name)
    (shortened,) = train_epochs(method(local_steps=LOCAL_STEPS)).runs
    (planned,) = train_epochs(method(local_steps="=4-2*(round//2)"), epochs=None, steps=10).runs
    assert shortened.summary["params_sha256"] == planned.summary["params_sha256"]
    assert shortened.last["round"] == 3


@pytest.mark.slow
def test_scaffnew_exchanges_after_the_last_epoch_and_its_seeds_share_a_curve(train_epochs):
    results = train_epochs(gs.strategies.Scaffnew(0.3, over="server"), epochs=20, seeds=[1, 2])
    for run in results.runs:
        assert [record["round"] for record in run.history] == list(range(len(run.history)))
        assert (run.parameters() == run.parameters()[0]).all()
    steps = {record["step"] for run in results.runs for record in run.history}
    assert list(build_curve(results.cells[0], "step", "train_loss").x) == sorted(steps)


@pytest.mark.slow
def test_postponed_evaluations_have_their_snapshots_also_in_a_continued_run(train_epochs):
    train = partial(train_epochs, gs.strategies.LocalThenGossip(3), batch_size=2, val=(INPUTS[0], TARGETS[0]))
    train(epochs=20)
    continued, whole = (train(epochs=101, resume=resume).runs[0] for resume in (True, False))
    assert continued.timing[1] != whole.timing[1]
    assert continued.history == whole.history
    assert continued.frames() == whole.frames()
    evaluated = [frame["step"] for frame in whole.frames() if "local_val_loss" in frame]
    assert evaluated[:4] == [0, 9, 18, 24]  # every second epoch of four steps


@pytest.mark.slow
def test_eval_every_places_evaluations_exactly(train_epochs):
    strategy = gs.strategies.LocalThenGossip(LOCAL_STEPS)
    (run,) = train_epochs(strategy, epochs=5, eval_every=1).runs
    assert list_marks(run) == [(0, False), (1, True), (2, True), (3, True), (4, False), (5, False)]


@pytest.mark.slow
def test_one_step_per_round_keeps_its_records(train_epochs):
    default, placed = (
        train_epochs(EndsWithGradient(), epochs=3, **option).runs[0] for option in ({}, {"eval_every": 1})
    )
    assert default.history == placed.history


@pytest.mark.slow
def test_every_table_marks_a_cell_that_ends_within_a_round(train, capsys):
    results = train(gs.sweep(whole=gs.strategies.FedAvg(2), cut=NeverShortens()), steps=6, seeds=[0, 1])
    print_summary(Console(width=100), results)
    difference = results.to_markdown("train_loss", baseline={"strategy": "whole"})
    tables = {"†": [repr(results), results.to_markdown("train_loss"), capsys.readouterr().out, difference]}
    tables["dagger"] = [results.to_latex("train_loss")]
    tables["true"] = [(results.directory / name).read_text() for name in ("results.csv", "results_mean.csv")]
    for mark, texts in tables.items():
        for text in texts:
            rows = [line for line in text.splitlines() if "complete " not in line or "," in line]
            assert any(mark in row for row in rows if "cut" in row), text
            assert not any(mark in row for row in rows if "whole" in row and "Mean" not in row), text
