"""Ordinary programs whose loss, step or objective has state, guards, or other processes."""

from __future__ import annotations

import functools
import subprocess
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, default_collate

import gossipsim as gs

X = torch.randn(16, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def make_model():
    torch.manual_seed(0)
    return nn.Linear(3, 2)


def train(model=None, data=(X, Y), **options):
    options = {"nodes": 1, "steps": 4, "batch_size": 16, "optimizer": torch.optim.SGD, "lr": 0.1} | options
    return gs.train(model or make_model(), data, on_error="raise", **options)


def test_loss_that_counts_its_calls_has_the_result_of_a_plain_loop():
    class WarmUp:
        steps = 0

        def __call__(self, output, target):
            self.steps += output.requires_grad
            return self.steps * functional.cross_entropy(output, target)

    plain, loss = make_model(), WarmUp()
    for _ in range(4):
        plain.zero_grad()
        loss(plain(X), Y).backward()
        torch.optim.SGD(plain.parameters(), lr=0.1).step()
    torch.testing.assert_close(train(loss=WarmUp()).model().weight, plain.weight)


@pytest.mark.slow
@pytest.mark.parametrize("has_forks", [True, False])
def test_exit_on_made_up_values_ends_nothing(has_forks, monkeypatch):
    from torchmetrics.classification import BinaryAccuracy

    def loss(p, target):
        if not ((p > 0) & (p < 1)).all():
            sys.exit("not a probability")
        return functional.binary_cross_entropy(p, target)

    def barrier(x):
        if (x <= 0).any():
            sys.exit("outside of the domain")
        return (x - x.log()).sum()

    if not has_forks:
        monkeypatch.setattr("sys.platform", "darwin")
    model, data = nn.Sequential(nn.Linear(3, 1), nn.Sigmoid(), nn.Flatten(0)), (X, Y.float())
    assert train(model, data, test=data, loss=loss, metrics={"hits": BinaryAccuracy()}).runs[0].last["test_hits"] >= 0
    minimum = gs.minimize(barrier, torch.full((3,), 0.2), grad=lambda x: 1 - 1 / x, steps=600).best().parameters()
    np.testing.assert_allclose(minimum, np.ones((1, 3)), atol=1e-2)


def test_error_of_a_check_has_the_users_exception():
    def loss(output, target):
        raise KeyError("my mistake")

    with pytest.raises(KeyError, match="my mistake"):
        train(loss=loss)


@pytest.mark.slow
def test_misspelled_setting_does_not_repeat_the_checks():
    def loss(output, target):
        Path("best.pt").touch()
        return functional.cross_entropy(output, target)

    with pytest.raises(gs.ConfigError, match="local_steps"):
        train(loss=loss, nodes=2, strategy={"class": "LocalThenGossip", "params": {"local_steps": -1}})
    assert not Path("best.pt").exists()


def with_log(function, calls=None):
    """The function with an effect, so that no check may call it."""
    calls = [] if calls is None else calls

    @functools.wraps(function)
    def logged(*arguments):
        calls.append(gs.is_trial())
        return function(*arguments)

    return logged


def assert_equal_runs(first, second):
    torch.testing.assert_close(first.runs[0].parameters(), second.runs[0].parameters(), rtol=0, atol=0)
    assert first.runs[0].last == second.runs[0].last


class WithFeatures(nn.Linear):
    def forward(self, inputs):
        return {"logits": super().forward(inputs), "features": inputs}


def change_target(output, target):
    return functional.cross_entropy(output, target.neg_().add_(1))


def logistic(output, target):
    return functional.binary_cross_entropy_with_logits(output.squeeze(1), target.float())


LOSSES = {
    "logits": (WithFeatures, 2, Y, functional.cross_entropy, {}),
    "sign": (nn.Linear, 1, Y, logistic, {}),
    "smoothing": (nn.Linear, 2, Y, functional.cross_entropy, {"overrides": {"trainer.params.label_smoothing": 0.1}}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
def test_log_in_a_loss_changes_no_record(name):
    cls, outputs, targets, loss, options = LOSSES[name]
    model, data, calls = cls(3, outputs), (X, targets), []
    pure, logged = (train(model, data, test=data, loss=each, **options) for each in (loss, with_log(loss, calls)))
    assert_equal_runs(logged, pure)
    assert not any(calls)


@pytest.mark.slow
def test_loss_with_effects_may_change_its_target():
    assert_equal_runs(train(loss=with_log(change_target)), train(loss=change_target))


@pytest.mark.slow
@pytest.mark.parametrize("takes_logits", [True, False])
def test_log_in_a_metric_of_loaded_batches_changes_no_record(takes_logits):
    def spread(output, target):
        return (output if takes_logits else output["logits"]).std()

    model, calls = WithFeatures(3, 2), []
    options = {"test": (X, Y), "collate": default_collate, "batch_size": 4, "eval_every": None}
    pure, logged = (train(model, metrics={"spread": each}, **options) for each in (spread, with_log(spread, calls)))
    assert_equal_runs(logged, pure)
    assert not any(calls)


def regress(**options):
    torch.manual_seed(0)
    return train(nn.Linear(3, 1), (X, X[:, 0]), test=(X, X[:, 0]), **options)


@pytest.mark.parametrize(
    "loss",
    [
        lambda output, target: (output - target).square().flatten().mean(),
        lambda output, target: (output.tanh() - target.type_as(output)).abs().mean(),
        functional.mse_loss,
    ],
)
@pytest.mark.filterwarnings("ignore:Using a target size")
def test_loss_with_effects_that_broadcasts_fails(loss):
    with pytest.raises(ValueError, match=r"\(16, 1\) for targets \(16,\), and the loss broadcasts"):
        regress(loss=with_log(loss))


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss",
    [
        lambda output, target: (output[:, 0] - target).square().mean(),
        lambda output, target: functional.mse_loss(output, target[:, None]),
    ],
)
def test_loss_with_effects_that_matches_its_shapes_trains_without_a_warning(loss):
    with warnings.catch_warnings(action="error", category=gs.ExperimentWarning):
        logged = regress(loss=with_log(loss))
    torch.testing.assert_close(logged.model().weight, regress(loss=loss).model().weight)


def test_loss_with_effects_may_compare_all_pairs():
    loss = with_log(lambda output, target: (-(output - output.T) * (target[:, None] - target).sign()).exp().mean())
    with warnings.catch_warnings(action="error", category=gs.ExperimentWarning):
        (run,) = regress(loss=loss).runs
    assert run.last["train_loss"] < run.history[0]["train_loss"]


def test_metric_with_effects_gets_matching_shapes():
    results = regress(metrics={"mae": with_log(lambda output, target: (output - target).abs().flatten().mean())})
    expected = (results.model()(X)[:, 0] - X[:, 0]).abs().mean().item()
    assert results.runs[0].last["test_mae"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
def test_metric_with_effects_that_may_broadcast_in_numpy_gets_a_warning():
    with pytest.warns(gs.ExperimentWarning, match=r"\(\d+, 1\) for targets \(\d+,\), which mae may broadcast"):
        regress(metrics={"mae": with_log(lambda output, target: abs(output.numpy() - target.numpy()).mean())})


def test_adversarial_step_with_effects_trains_like_a_pure_one():
    def step(model, batch):
        inputs = batch[0].clone().requires_grad_()
        functional.cross_entropy(model(inputs), batch[1]).backward()
        model.zero_grad()
        return functional.cross_entropy(model((inputs + 0.1 * inputs.grad.sign()).detach()), batch[1])

    def logged_step(model, batch):
        print("a step")
        return step(model, batch)

    assert_equal_runs(train(training_step=logged_step), train(training_step=step))


@pytest.mark.slow
@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_longer_run_does_not_continue_a_loss_with_its_own_generator(library):
    class Noisy:
        def __init__(self):
            self.generator = np.random.default_rng(0) if library == "numpy" else torch.Generator().manual_seed(0)

        def __call__(self, output, target):
            scale = self.generator.uniform() if library == "numpy" else torch.rand((), generator=self.generator)
            return functional.cross_entropy(scale * output, target)

    with pytest.warns(gs.ExperimentWarning, match="training changes generator"):
        train(loss=Noisy(), steps=4, name="growing")
    longer = train(loss=Noisy(), steps=8, name="growing", resume=True)
    assert_equal_runs(longer, train(loss=Noisy(), steps=8, name="undisturbed"))


@pytest.mark.slow
def test_tensors_of_code_with_effects_follow_it_to_the_gpu(gpu):
    weights = torch.tensor([1.0, 3.0])

    def loss(output, target):
        return functional.cross_entropy(output * weights, target)

    calls = []
    on_gpu = train(device="cuda", loss=with_log(loss, calls))
    torch.testing.assert_close(on_gpu.runs[0].parameters(), train(loss=loss).runs[0].parameters())
    assert not any(calls)


@pytest.mark.slow
@pytest.mark.parametrize("is_read", [True, False])
def test_privacy_refuses_the_state_of_a_loss_unless_it_is_a_log(is_read):
    pytest.importorskip("opacus")
    seen = [0.0]

    def log(output, target):
        seen.append(output.sum().item())
        return functional.cross_entropy(output, target)

    def remember(output, target):
        return log(output + seen[-1], target)

    privacy = {"trainer.params.privacy": {"noise_multiplier": 1.0, "max_grad_norm": 1.0, "delta": 1e-3}}
    with pytest.raises(gs.ConfigError, match="reads and changes seen") if is_read else nullcontext():
        assert train(loss=remember if is_read else log, overrides=privacy, batch_size=4).runs[0].status == "complete"


@pytest.mark.slow
def test_smoothing_refuses_another_loss_with_effects():
    loss = with_log(lambda output, target: 2 * functional.cross_entropy(output, target))
    with pytest.raises(ValueError, match="need plain cross-entropy"):
        train(loss=loss, overrides={"trainer.params.label_smoothing": 0.1})


@pytest.mark.slow
def test_step_with_effects_initializes_lazy_layers_and_converts_numpy_data():
    def step(model, batch):
        return functional.cross_entropy(model(batch[0]), batch[1])

    def build():
        return nn.Sequential(nn.LazyLinear(4), nn.BatchNorm1d(4), nn.Linear(4, 2))

    calls = []
    options = {"data": (X.double(), Y), "nodes": 2, "batch_size": 8}
    logged = train(build, training_step=with_log(step, calls), **options)
    assert_equal_runs(logged, train(build, training_step=step, **options))
    assert not any(calls)


@pytest.mark.slow
def test_step_with_effects_may_differentiate_in_evaluations():
    def step(model, batch):
        inputs = batch[0].clone().requires_grad_()
        return torch.autograd.grad(model(inputs).sum(), inputs, create_graph=True)[0].square().mean()

    assert_equal_runs(train(training_step=with_log(step)), train(training_step=step))


@pytest.mark.slow
@pytest.mark.parametrize("x0", [np.zeros(2), torch.zeros(2, dtype=torch.float64)], ids=["array", "tensor"])
def test_first_call_shows_that_functions_take_numpy(x0):
    def value(x):
        return float(np.square(x.copy() - 1).sum())

    def grad(x):
        return 2 * (x.copy() - 1)

    calls = []
    options = {"nodes": 2, "lr": 0.1, "steps": 5}
    logged = gs.minimize(with_log(value, calls), x0, grad=with_log(grad, calls), **options)
    assert_equal_runs(logged, gs.minimize(value, x0, grad=grad, **options))
    assert not any(calls)


@pytest.mark.slow
@pytest.mark.parametrize("is_black_box", [True, False])
def test_first_call_shows_whether_an_objective_has_a_gradient(is_black_box):
    class Shrink:
        def init(self, nodes, mix):
            pass

        def round(self, nodes, mix):
            nodes.apply(nodes.loss(nodes.X).unsqueeze(1).expand_as(nodes.X) if is_black_box else nodes.grad(nodes.X))

    def objective(x):
        return float(np.square(np.asarray(x) + 1).sum()) if is_black_box else (x + 1).square().sum()

    calls = []
    options = {"nodes": 2, "lr": 0.1, "steps": 3, "strategy": Shrink, "on_error": "raise"}
    logged = gs.minimize(with_log(objective, calls), np.zeros(2), **options)
    assert_equal_runs(logged, gs.minimize(objective, np.zeros(2), **options))
    assert ("grad_norm" in logged.runs[0].last) != is_black_box
    assert not any(calls)


@pytest.mark.slow
def test_search_for_a_rate_prints_its_calls(capsys):
    calls = []
    gs.minimize(with_log(lambda x: (x - 1).square().sum(), calls), torch.zeros(2), nodes=2, steps=3)
    assert f"the search made {sum(calls)} calls" in " ".join(capsys.readouterr().err.split())


@pytest.mark.slow
def test_step_gets_all_batches_of_a_second_loader():
    batches = iter(DataLoader(range(100), num_workers=1, timeout=30, multiprocessing_context="fork"))
    drawn = []

    def step(model, batch):
        drawn.append(int(next(batches)))
        return functional.cross_entropy(model(batch[0]), batch[1])

    with pytest.warns(UserWarning, match="cannot be identified"):
        train(training_step=step)
    assert drawn + [int(batch) for batch in batches] == list(range(100))  # the worker ends with the last batch


@pytest.mark.slow
def test_step_with_a_thread_pool_trains():
    with ThreadPoolExecutor(1) as pool:
        sys.pool_of_test = pool
        pool.submit(int).result()

        def step(model, batch):
            return sys.pool_of_test.submit(abs, -1).result() * functional.cross_entropy(model(batch[0]), batch[1])

        results = train(training_step=step, seeds=range(3))
        del sys.pool_of_test
    torch.testing.assert_close(results.runs[0].parameters(), train(name="plain").runs[0].parameters())


@pytest.mark.slow
def test_objective_with_another_program_keeps_its_result_and_rate():
    def in_memory(x):
        return np.clip(x - 30, -1, 1) + 0.002 * x

    def by_pipe(x):
        print(*in_memory(x).tolist(), file=sys.echo_of_test.stdin, flush=True)
        return np.array(sys.echo_of_test.stdout.readline().split(), float)

    def value(x):
        distance = np.abs(x - 30)
        return float(np.where(distance < 1, distance**2 / 2, distance - 0.5).sum() + 0.001 * x @ x)

    expected = gs.minimize(value, np.zeros(2), grad=in_memory, steps=5, name="memory").runs[0]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as sys.echo_of_test:
        first = gs.minimize(value, np.zeros(2), grad=by_pipe, steps=5)
    del sys.echo_of_test
    assert first.runs[0].spec["optimizer"]["params"] == expected.spec["optimizer"]["params"]
    np.testing.assert_array_equal(first.runs[0].parameters(), expected.parameters())
