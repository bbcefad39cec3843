"""What a node does on its own: batches, schedules, clipping, closures; and optimizers that cannot work."""

from __future__ import annotations

import gc
import weakref
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import gossipsim
from gossipsim import testing
from gossipsim.data.batches import Batches
from gossipsim.experiments.builder.parts import Parts
from gossipsim.models import Vector
from gossipsim.nodes import Nodes
from gossipsim.results import Run
from gossipsim.spec.config import plan
from gossipsim.tasks import LogisticTask, QuadraticTask
from gossipsim.utils.streams import generator, global_stream
from tests import helpers

NODES, DIM = 4, 3


class Rebinding(torch.optim.Optimizer):
    """SGD that replaces the data of its parameter."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {})

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        (p,) = self.param_groups[0]["params"]
        p.data = p.data - 0.1 * p.grad


class _Strategy:
    claims: ClassVar = {"sends": 1}

    def init(self, nodes: Any, mix: Any) -> None:
        pass


class Rebinds(_Strategy):
    def round(self, nodes: Any, mix: Any) -> None:
        nodes.apply(nodes.grad())
        nodes.X = mix(nodes.X)


class AppliesOneRow(_Strategy):
    def round(self, nodes: Any, mix: Any) -> None:
        nodes.apply(nodes.grad()[0])


class NeverSteps(_Strategy):
    def round(self, nodes: Any, mix: Any) -> None:
        nodes.X[:] = mix(nodes.X)


class InPlace(_Strategy):
    def round(self, nodes: Any, mix: Any) -> None:
        nodes.apply(nodes.grad())
        nodes.X += mix(nodes.X) - nodes.X


def _quadratic(optimizer: dict[str, Any], nodes: int = NODES, **trainer: Any) -> dict[str, Any]:
    task = helpers.spec("gossipsim.tasks.QuadraticTask", dim=DIM)
    params = {"batch_size": None, "dtype": "float64", "log_every": 1, "eval_every": None} | trainer
    return helpers.config(task, optimizer=optimizer, name="quadratic", nodes=nodes, trainer=params)


def _only(config: dict[str, Any], folder: Path, processes: int = 1) -> Run:
    (run,) = gossipsim.run(config, workflow=folder, processes=processes, new=True).runs
    return run


@pytest.mark.slow
@given(st.integers(1, 12), st.integers(1, 15), st.integers(1, 40))
def test_batches_are_full_and_cover_every_sample_equally(samples: int, batch_size: int, count: int) -> None:
    shard = torch.arange(100, 100 + samples)
    stream = Batches([shard], batch_size, seed=0, keys=[0])
    batches = [stream.next(0) for _ in range(count)]
    assert {len(batch) for batch in batches} == {min(batch_size, samples)}
    drawn = torch.bincount(torch.cat(batches) - 100, minlength=samples)
    assert int(drawn.max() - drawn.min()) <= 1
    assert len(drawn) == samples


def test_batches_are_reshuffled_in_every_pass() -> None:
    stream = Batches([torch.arange(50)], 50, seed=0, keys=[0])
    first, second = stream.next(0), stream.next(0)
    assert not torch.equal(first, second)
    assert torch.equal(first.sort().values, second.sort().values)


@pytest.mark.parametrize(
    ("every", "expected"),
    [("step", [0.1 * 0.5**k for k in range(8)]), ("epoch", [0.1 * 0.5 ** (k // 3) for k in range(8)])],
)
def test_a_schedule_advances_per_step_or_per_epoch(every: str, expected: list[float], tmp_path: Path) -> None:
    """Record k has the rate of the next step. An epoch of 4 x 3 rows in batches of one is 3 steps."""
    schedule = {
        "class": "torch.optim.lr_scheduler.StepLR",
        "params": {"step_size": 1, "gamma": 0.5},
        "every": every,
    }
    optimizer = {"class": "torch.optim.SGD", "params": {"lr": 0.1}, "schedule": schedule}
    run = _only(_quadratic(optimizer, steps=7, batch_size=1, log={"learning_rate": 1}), tmp_path)
    assert [record["learning_rate"] for record in run.steps] == pytest.approx(expected)


def _schedule(name: str, **params: Any) -> dict[str, Any]:
    return {"class": f"torch.optim.lr_scheduler.{name}", "params": params}


WARM_UP = _schedule("LinearLR", start_factor=0.25, total_iters=3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "expected"),
    [
        (
            _schedule("SequentialLR", schedulers=[WARM_UP, _schedule("ExponentialLR", gamma=0.5)], milestones=[3]),
            [0.25, 0.5, 0.75, 1, 0.5, 0.25, 0.125],
        ),
        (
            _schedule("ChainedScheduler", schedulers=[WARM_UP, _schedule("ExponentialLR", gamma=0.5)]),
            [0.25, 0.25, 0.1875, 0.125, 0.0625, 0.03125, 0.015625],
        ),
        (
            _schedule("LambdaLR", lr_lambda={"class": "gossipsim.optim.PowerDecay", "params": {"power": 0.5}}),
            [(k + 1) ** -0.5 for k in range(7)],
        ),
    ],
    ids=["in a row", "together", "by a rule"],
)
@pytest.mark.parametrize("engine", ["loop", "stacked"])
def test_schedules_can_be_composed(
    schedule: dict[str, Any], expected: list[float], engine: str, tmp_path: Path
) -> None:
    optimizer = {"class": "torch.optim.SGD", "params": {"lr": 1.0}, "schedule": schedule | {"every": "step"}}
    run = _only(_quadratic(optimizer, steps=6, engine=engine, log={"learning_rate": 1}), tmp_path)
    assert [record["learning_rate"] for record in run.steps] == pytest.approx(expected)


def test_finished_run_releases_its_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[weakref.ref[Nodes]] = []
    begin = Nodes.__init__

    def init(self: Nodes, *args: Any, **more: Any) -> None:
        begin(self, *args, **more)
        made.append(weakref.ref(self))

    monkeypatch.setattr(Nodes, "__init__", init)
    gc.disable()  # which would hide that rows and trainer keep each other
    try:
        _only(_quadratic({"class": "torch.optim.SGD", "params": {"lr": 0.1}}, steps=2), tmp_path)
        assert [nodes() for nodes in made] == [None]
    finally:
        gc.enable()


class _Waves(torch.nn.Linear):
    """No engine compiles it."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs).sin().cumsum(1)


@pytest.mark.usefixtures("in_tmp_path")
@pytest.mark.parametrize(
    "options",
    [{"engine": "loop"}, {}, pytest.param({"privacy": {"noise_multiplier": 1.0}}, marks=pytest.mark.slow)],
    ids=["loop", "traced", "private"],
)
def test_finished_run_releases_the_models_of_the_user(options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    models: list[weakref.ref[torch.nn.Module]] = []
    begin = Nodes.__init__

    def init(self: Nodes, *args: Any, **more: Any) -> None:
        begin(self, *args, **more)
        models.extend(weakref.ref(node.model) for node in self.engine)

    monkeypatch.setattr(Nodes, "__init__", init)
    data = torch.eye(8), torch.arange(8) % 2
    gc.disable()
    try:
        gossipsim.train(lambda: _Waves(8, 2), data, nodes=2, steps=2, batch_size=2, processes=1, **options)
        assert {model() for model in models} == {None}
    finally:
        gc.enable()


def test_updates_follow_the_scheduled_learning_rate(tmp_path: Path) -> None:
    """One node, eta_k = 0.1 / 2^k, against the recursion."""
    schedule = {"class": "torch.optim.lr_scheduler.StepLR", "params": {"step_size": 1, "gamma": 0.5}}
    optimizer = {"class": "torch.optim.SGD", "params": {"lr": 0.1}, "schedule": schedule}
    run = _only(_quadratic(optimizer, nodes=1, epochs=4), tmp_path)
    task = QuadraticTask(dim=DIM, nodes=1)
    A, b, x = task.A[0].numpy(), task.b[0].numpy(), np.zeros(DIM)
    for k in range(4):
        x = x - 0.1 * 0.5**k * A.T @ (A @ x - b)
    np.testing.assert_allclose(run.parameters()[0], x, rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["loop", "stacked"])
def test_weight_decay_can_be_limited_to_matrices(engine: str, tmp_path: Path) -> None:
    """Where gradients do next to nothing, matrices shrink by 1 - lr decay = 0.9 in each step, and the rest stays."""
    sgd = {"class": "torch.optim.SGD", "params": {"lr": 1e-12, "weight_decay": 1e11}, "decay_only": "matrices"}
    mlp = helpers.spec("gossipsim.models.MLP", hidden=[4])
    config = helpers.config(helpers.DIGITS, mlp, sgd, trainer={"steps": 2, "dtype": "float64", "engine": engine})
    parts = Parts(plan(config).runs[0])
    start = parts.recipe().initial_model(0)
    end = torch.from_numpy(_only(config, tmp_path).parameters()[0])
    for (name, p), after in zip(
        start.named_parameters(), torch.split(end, [p.numel() for p in start.parameters()]), strict=True
    ):
        share = 0.81 if name.endswith("weight") else 1.0
        torch.testing.assert_close(after, share * p.detach().flatten(), rtol=0, atol=1e-9, msg=name)


@pytest.mark.slow
def test_gradients_in_bf16(tmp_path: Path) -> None:
    """One node is a loop with torch.autocast; rows, and what is sent, stay as they are."""
    trainer = {"steps": 6, "batch_size": 8, "precision": "bf16"}
    config = helpers.config(helpers.DIGITS, "gossipsim.models.MLP", "torch.optim.AdamW", trainer=trainer)
    testing.degenerate(config)
    testing.layout(config, processes=(1, 2))
    run = _only(config, tmp_path / "half")
    assert run.timing[0]["engine"].startswith('loop: precision is "bf16"')
    config["trainer"]["params"]["precision"] = "full"
    full = _only(config, tmp_path / "full").parameters()
    assert run.parameters().dtype == full.dtype == np.float32
    assert 0 < np.abs(run.parameters() - full).max() < 0.02
    config["trainer"]["params"] |= {"dtype": "float64", "precision": "bf16"}
    with pytest.raises(gossipsim.ConfigError, match="precision must be"):
        gossipsim.run(config)


@pytest.mark.slow
def test_accumulated_gradient_equals_that_of_the_batch(tmp_path: Path) -> None:
    """One node is the loop that people write; more are the same as without, but for rounding."""
    trainer = {"steps": 6, "batch_size": 9, "accumulate": 4, "dtype": "float64"}  # parts of 3 samples
    config = helpers.config(helpers.DIGITS, "gossipsim.models.MLP", "torch.optim.AdamW", trainer=trainer)
    config["strategy"] = "gossipsim.strategies.LocalThenGossip"
    testing.degenerate(config)
    testing.layout(config, processes=(1, 2))
    run = _only(config, tmp_path / "parts")
    assert run.timing[0]["engine"].endswith("accumulate is above 1")
    del config["trainer"]["params"]["accumulate"]
    np.testing.assert_allclose(run.parameters(), _only(config, tmp_path / "whole").parameters(), rtol=0, atol=1e-9)


def test_decay_only_is_refused_for_optimizers_with_own_groups() -> None:
    muon = {"class": "gossipsim.optim.Muon", "decay_only": "matrices"}
    config = helpers.config(helpers.DIGITS, "gossipsim.models.MLP", muon)
    with pytest.raises(gossipsim.ConfigError, match=r"decay_only: gossipsim.optim.Muon groups the parameters itself"):
        gossipsim.run(config)


def test_clipping_holds_for_every_gradient_that_an_optimizer_evaluates(tmp_path: Path) -> None:
    """LBFGS against a loop in plain PyTorch, whose closure clips."""
    lbfgs = {"class": "torch.optim.LBFGS", "params": {"lr": 0.5, "max_iter": 3}, "clip_grad_norm": 0.35}
    task = helpers.spec("gossipsim.tasks.LogisticTask", samples=40, dim=4)
    trainer = {"steps": 3, "batch_size": None, "dtype": "float64"}
    run = _only(helpers.config(task, optimizer=lbfgs, nodes=1, trainer=trainer), tmp_path)
    problem = LogisticTask(samples=40, dim=4)
    inputs, targets = (values.double() for values in problem.train.tensors)
    model = Vector(input_shape=problem.input_shape).double()
    optimizer = torch.optim.LBFGS(model.parameters(), lr=0.5, max_iter=3)

    def closure() -> float:
        optimizer.zero_grad()
        loss = problem.loss_fn(model(inputs), targets) + problem.regularizer(model)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.35)
        return loss.item()

    for _ in range(3):
        optimizer.step(closure)
    expected = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    np.testing.assert_allclose(run.parameters()[0], expected, rtol=1e-12)


def test_clipping_bounds_each_nodes_direction(tmp_path: Path) -> None:
    optimizer = {"class": "torch.optim.SGD", "params": {"lr": 1.0}, "clip_grad_norm": 0.01}
    config = _quadratic(optimizer, steps=1) | {"strategy": "gossipsim.strategies.LocalOnly"}
    rows = _only(config, tmp_path).parameters()
    np.testing.assert_allclose(np.linalg.norm(rows, axis=1), 0.01, rtol=1e-3)


LBFGS = {"class": "torch.optim.LBFGS", "params": {"lr": 0.5, "max_iter": 3, "history_size": 4}}


def _plain_lbfgs(config: dict[str, Any], steps: int, clip: float | None) -> np.ndarray[Any, Any]:
    parts = Parts(plan(config).runs[0])
    (inputs, targets), _ = parts.tensors(torch.device("cpu"), parts.trainer.dtype)
    with global_stream(generator(0, 0, "init")):
        model = parts.model()
    optimizer = torch.optim.LBFGS(model.parameters(), **config["tasks"][0]["optimizers"][0]["params"])
    batches = Batches(parts.shards[:1], parts.trainer.batch_size, seed=0, keys=[0])
    for _ in range(steps):
        batch = batches.next(0)

        def closure(batch: torch.Tensor = batch) -> float:
            optimizer.zero_grad()
            loss = parts.task.loss_fn(model(inputs[batch]), targets[batch])
            loss.backward()
            if clip is not None:
                torch.nn.utils.clip_grad_norm_(model.parameters(), clip)
            return loss.item()

        optimizer.step(closure)
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


@pytest.mark.slow
@pytest.mark.parametrize("clip", [None, 1.0])
@pytest.mark.parametrize("strategy", ["LocalThenGossip", "GossipThenLocal"])
def test_lbfgs_on_one_node_is_plain_lbfgs(strategy: str, clip: float | None, tmp_path: Path) -> None:
    """The closure evaluates the node's same batch again, clipped like the first gradient."""
    optimizer = LBFGS if clip is None else {**LBFGS, "clip_grad_norm": clip}
    config = _quadratic(optimizer, nodes=1, steps=6, batch_size=2)
    config["strategy"] = f"gossipsim.strategies.{strategy}"
    run = _only(config, tmp_path)
    assert run.status == "complete", run.error
    assert np.array_equal(run.parameters()[0], _plain_lbfgs(config, 6, clip))
    assert run.history[-1]["gradient_evals"] > 6


@pytest.mark.slow
def test_lbfgs_on_a_ring_has_the_same_bytes_on_two_processes(tmp_path: Path) -> None:
    runs = [_only(_quadratic(LBFGS, steps=4), tmp_path / str(p), p) for p in (1, 2)]
    assert runs[0].status == "complete", runs[0].error
    assert runs[0].summary["params_sha256"] == runs[1].summary["params_sha256"]
    assert runs[0].history == runs[1].history


def test_corrected_direction_excludes_a_closure() -> None:
    config = _quadratic(LBFGS) | {"strategy": "gossipsim.strategies.GradientTracking"}
    with pytest.raises(gossipsim.ConfigError, match=r"torch\.optim\.LBFGS re-evaluates the gradient.*GradientTracking"):
        gossipsim.run(config)


@pytest.mark.slow
def test_an_optimizer_that_rebinds_its_parameters_equals_sgd(tmp_path: Path) -> None:
    run = _only(_quadratic({"class": f"{__name__}.Rebinding"}), tmp_path, 1)
    plain = _only(_quadratic({"class": "torch.optim.SGD", "params": {"lr": 0.1}}), tmp_path, 1)
    torch.testing.assert_close(run.parameters(), plain.parameters())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "message"),
    [
        ("Rebinds", "nodes.X[:] = ..."),
        ("AppliesOneRow", "apply: G must be (4, 3), a row per hosted node, not (3,)"),
        ("NeverSteps", "NeverSteps took no step in 1000 rounds"),
    ],
)
def test_mistakes_in_a_strategy_fail_loudly(strategy: str, message: str, tmp_path: Path) -> None:
    """Each of them would otherwise train on, or not end, without a word."""
    config = _quadratic({"class": "torch.optim.SGD", "params": {"lr": 0.1}}, steps=3)
    run = _only(config | {"strategy": f"{__name__}.{strategy}"}, tmp_path)
    assert run.status == "failed"
    assert run.error is not None
    assert message in run.error["message"]


@pytest.mark.slow
def test_rows_may_be_changed_by_an_operator_in_place(tmp_path: Path) -> None:
    config = _quadratic({"class": "torch.optim.SGD", "params": {"lr": 0.1}}, steps=3)
    run = _only(config | {"strategy": f"{__name__}.InPlace"}, tmp_path / "in place")
    reference = _only(config, tmp_path / "reference")
    np.testing.assert_allclose(run.parameters(), reference.parameters(), rtol=1e-12)
