"""Gradients in closed form: PyTorch's but for rounding, with the same bits however nodes are hosted."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from scipy.sparse import csr_array
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import gossipsim
from gossipsim import testing
from gossipsim.data.problem import Problem
from gossipsim.data.sparse import SparseDataset, SparseRows
from gossipsim.engines.closed import LinearProblem
from gossipsim.engines.plans import Request, find_linear_problem
from gossipsim.experiments.builder.parts import Parts
from gossipsim.models import Vector
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from gossipsim.tasks import QuadraticTask
from gossipsim.tasks.closed_form import ClosedForm
from gossipsim.tasks.linear_problem import Name
from gossipsim.world import World
from tests.covering import cover_values

VECTOR = "gossipsim.models.Vector"
LINEAR = "gossipsim.models.LogisticRegression"
QUADRATIC = {"class": "gossipsim.tasks.QuadraticTask", "params": {"dim": 5}}
NOISY = {"class": "gossipsim.tasks.QuadraticTask", "params": {"dim": 5, "noise": 0.1}}
LOGISTIC = {"class": "gossipsim.tasks.LogisticTask", "params": {"samples": 190, "dim": 7}}
DIGITS = {"class": "gossipsim.tasks.DigitsSupervisedTask", "params": {"train_size": 200}}
SGD = {"class": "torch.optim.SGD", "params": {"lr": 0.05}}
MOMENTUM = {"class": "torch.optim.SGD", "params": {"lr": 0.05, "momentum": 0.9, "weight_decay": 0.01}}
PROJECTED = {
    "class": "gossipsim.optim.ProjectedSGD",
    "params": {"lr": 0.1, "constraint": {"class": "gossipsim.optim.constraints.L1", "params": {"radius": 1.0}}},
}
UNEVEN = {"class": "gossipsim.data.Dirichlet", "params": {"alpha": 0.3, "min_samples": 1}}


class Own(Vector):
    """Somebody's class, whose `forward` may do anything."""


def flat_linear(input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(torch.Size(input_shape).numel(), num_classes))


class Table:
    """Any of the losses, on random samples."""

    num_classes, input_shape, val, test = 1, (6,), None, None

    def __init__(self, loss: Name) -> None:
        self.loss = loss
        stream = torch.Generator().manual_seed(0)
        targets = torch.randint(0, 2, (90,), generator=stream).double()
        self.train = TensorDataset(torch.randn(90, 6, generator=stream, dtype=torch.float64), targets)

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        if self.loss == "softmax":
            return functional.cross_entropy(output, target)
        output = output.reshape(target.shape)
        if self.loss == "logistic":
            return functional.binary_cross_entropy_with_logits(output, target)
        if self.loss == "hinge":
            return (1 - (2 * target - 1) * output).clamp(min=0).mean()
        if self.loss == "huber":
            return functional.huber_loss(output, target, delta=0.3)
        return functional.mse_loss(output, target) / 2

    def closed_form(self, outputs: int) -> ClosedForm:
        return ClosedForm(self.loss, delta=0.3)

    def metrics_fn(self, output: Tensor, target: Tensor) -> dict[str, float]:
        return {}


class SparseTable(Table):
    """The same with a sparse table, or three classes."""

    loop_only = SparseRows.loop_only

    def __init__(self, loss: Name) -> None:
        super().__init__(loss)
        features, targets = self.train.tensors
        if loss == "softmax":
            self.num_classes, targets = 3, torch.arange(90) % 3
        self.train = SparseDataset(csr_array((features * (features > 0.5)).numpy()), targets)


class Otherwise(QuadraticTask):
    """Has a loss of its own."""

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        return super().loss_fn(output, target)


class Mistaken(Table):
    """Says something else than it does."""

    def closed_form(self, outputs: int) -> ClosedForm:
        return ClosedForm(self.loss, scale=1.01)


def _config(task: Any, model: Any = VECTOR, optimizer: Any = SGD, *, nodes: int = 5, **trainer: Any) -> dict[str, Any]:
    params = {"steps": 9, "batch_size": 8, "log_every": 2, "eval_every": 3, "dtype": "float64"} | trainer
    return {
        "name": "closed",
        "tasks": [{"task": task, "models": [model], "optimizers": [optimizer]}],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": params},
        "network": {"nodes": nodes, "topology": "networkx.cycle_graph"},
        "strategy": "gossipsim.strategies.GradientTracking",
    }


def _nodes(config: dict[str, Any], **trainer: Any) -> Nodes:
    parts = Parts(plan(config, overrides={f"trainer.params.{name}": value for name, value in trainer.items()}).runs[0])
    train, _ = parts.tensors(torch.device("cpu"), parts.dtype)
    return Nodes(World(parts.count), parts.task, parts.recipe(), parts.shards, train)


def _table(loss: str, kind: str = "Table") -> dict[str, Any]:
    return {"class": f"{__name__}.{kind}", "params": {"loss": loss}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("problem", "batch_size", "dtype"),
    [
        ((QUADRATIC, VECTOR), 1, "float64"),
        ((QUADRATIC, VECTOR), 7, "float32"),
        ((QUADRATIC, {"class": "gossipsim.models.Matrix", "params": {"rows": 1, "columns": 5}}), 7, "float32"),
        ((LOGISTIC, VECTOR), None, "float64"),
        ((LOGISTIC, LINEAR), 1, "float64"),
        ((LOGISTIC, LINEAR), None, "float64"),
        ((DIGITS, LINEAR), 7, "float32"),
        ((DIGITS, LINEAR), None, "float64"),
        ((DIGITS, f"{__name__}.flat_linear"), None, "float64"),
        ((_table("least_squares"), LINEAR), 1, "float64"),
        ((_table("logistic"), LINEAR), 7, "float32"),
        ((_table("huber"), VECTOR), 7, "float32"),
        ((_table("huber"), VECTOR), None, "float64"),
        ((_table("hinge"), VECTOR), 1, "float64"),
        ((_table("least_squares", "SparseTable"), VECTOR), 7, "float32"),
        ((_table("least_squares", "SparseTable"), VECTOR), None, "float64"),
        ((_table("logistic", "SparseTable"), LINEAR), None, "float64"),
        ((_table("softmax", "SparseTable"), LINEAR), 1, "float64"),
        ((_table("softmax", "SparseTable"), LINEAR), 7, "float32"),
    ],
)
def test_closed_form_gradients_equal_autograd(problem: tuple[Any, Any], batch_size: int | None, dtype: str) -> None:
    config = _config(*problem, batch_size=batch_size, dtype=dtype)
    closed, loop = _nodes(config, engine="closed"), _nodes(config, engine="loop")
    at = torch.randn(closed.X.shape, generator=torch.Generator().manual_seed(0), dtype=closed.X.dtype) / 3
    found, expected = closed.grad(at), loop.grad(at)
    tolerance = {"float32": 1e-5, "float64": 1e-12}[dtype]
    assert bool(((found - expected).norm(dim=1) <= tolerance * expected.norm(dim=1)).all())
    torch.testing.assert_close(closed.losses(), loop.losses(), rtol=tolerance, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "optimizer"), cover_values([NOISY, LOGISTIC], [SGD, MOMENTUM, PROJECTED, "torch.optim.Adam"])
)
def test_closed_run_equals_the_loop(task: Any, optimizer: Any, tmp_path: Path) -> None:
    """Samples, their order, noise, regulariser, state of the optimizer and feasible sets are the same."""
    config, rows = _config(task, optimizer=optimizer), {}
    for engine in ("closed", "loop"):
        config["trainer"]["params"]["engine"] = engine
        (run,) = gossipsim.run(config, workflow=tmp_path / engine).runs
        assert run.timing[0]["engine"] == f"{engine}: requested"
        rows[engine] = torch.from_numpy(run.parameters()), run.history[-1]["train_loss"]
    torch.testing.assert_close(rows["closed"], rows["loop"], rtol=1e-9, atol=1e-11)


@pytest.mark.slow
@pytest.mark.parametrize("params", [{"weight_decay": 0.5}, {"maximize": True}, {"momentum": 0.9}, {}])
def test_closed_step_applies_every_sgd_option(params: dict[str, Any]) -> None:
    optimizer = {"class": "torch.optim.SGD", "params": {"lr": 0.1} | params}
    closed, loop = (_nodes(_config(LOGISTIC, optimizer=optimizer), engine=engine) for engine in ("closed", "loop"))
    for nodes in (closed, loop):
        nodes.X[:] = 1.0
        nodes.descend()
        nodes.apply(nodes.grad())
    torch.testing.assert_close(closed.X, loop.X, rtol=1e-12, atol=1e-14)


def _torch_fuses_multiply_add() -> bool:
    """(1 + 2^-12)^2 has the term 2^-24, which is lost in float32 if the product is rounded before the sum."""
    factor = 1 + 2**-12
    return bool(torch.full((64,), -1 - 2**-11).add_(torch.full((64,), factor), alpha=factor).all())


@pytest.mark.slow
@pytest.mark.skipif(not _torch_fuses_multiply_add(), reason="on this processor, PyTorch rounds a step twice")
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(("task", "model"), [(LOGISTIC, VECTOR), (DIGITS, LINEAR)])
def test_fused_descend_equals_grad_and_apply_bitwise(task: Any, model: Any, dtype: str) -> None:
    one, two = (_nodes(_config(task, model, dtype=dtype), engine="closed") for _ in range(2))
    for _ in range(5):
        one.descend()
        two.apply(two.grad())
    assert torch.equal(one.X, two.X)


@pytest.mark.slow
def test_closed_run_is_bitwise_identical_on_any_number_of_processes() -> None:
    config = _config(DIGITS, LINEAR, dtype="float32", batch_size=20) | {"partition": UNEVEN}
    config["trainer"]["params"]["engine"] = "closed"
    testing.layout(config, processes=(1, 3))  # processes with two nodes, and with one


@pytest.mark.slow
def test_closed_run_resumes_bitwise() -> None:
    hosted = ((2, "closed"), (1, "closed"), (3, "closed"))
    assert testing.resume(_config(LOGISTIC, optimizer=MOMENTUM), hosted=hosted) > 0


def test_auto_selects_closed_except_for_a_single_node() -> None:
    assert _nodes(_config(LOGISTIC, nodes=2)).engine_choice == "closed: equal up to rounding"
    assert _nodes(_config(LOGISTIC, nodes=1)).engine.name == "loop", "one node has PyTorch's bits"


@pytest.mark.slow
def test_engine_is_selected_per_strategy() -> None:
    together, apart = _config(LOGISTIC), _config(LOGISTIC) | {"strategy": "gossipsim.strategies.RandomParticipation"}
    assert [_nodes(config).engine.name for config in (together, apart, together)] == ["closed", "loop", "closed"]


def test_closed_rejects_invalid_class_labels() -> None:
    parts = Parts(plan(_config(DIGITS, LINEAR)).runs[0])
    inputs, targets = parts.task.train.tensors
    inputs, targets = inputs.double(), targets.clone()
    recipe = replace(parts.recipe(), findings={})  # other runs must not inherit the finding on the changed labels
    train = Problem(parts.task).make_train_split((inputs, targets))
    assert isinstance(find_linear_problem(Request(recipe, parts.task, train)), LinearProblem)
    recipe.findings.clear()
    targets[150] = -100
    assert "no closed form" in find_linear_problem(Request(recipe, parts.task, train)).reason


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (_config(DIGITS, "gossipsim.models.MLP"), "MLP is not a linear model"),
        (_config(LOGISTIC, f"{__name__}.Own"), "Own is not a linear model"),
        (_config({"class": f"{__name__}.Otherwise"}), "Otherwise has no closed form"),
        (
            _config({"class": f"{__name__}.Mistaken", "params": {"loss": "huber"}}),
            "its gradients differ",
        ),
        (_config(LOGISTIC, optimizer=SGD | {"clip_grad_norm": 1.0}), "clip_grad_norm"),
        (_config(DIGITS, LINEAR, augment={"class": "gossipsim.data.RandomShift"}), "batches are augmented"),
        (_config(LOGISTIC) | {"strategy": "gossipsim.strategies.RandomParticipation"}, "nodes miss steps"),
    ],
)
def test_unsupported_run_falls_back_or_raises_if_closed_is_requested(
    config: dict[str, Any], reason: str, tmp_path: Path
) -> None:
    assert _nodes(config).engine.name in ("loop", "stacked", "fast")
    config["trainer"]["params"]["engine"] = "closed"
    with pytest.raises(gossipsim.ConfigError, match=rf"engine: \"closed\" does not support this run: .*{reason}"):
        gossipsim.run(config, workflow=tmp_path)


def test_run_that_began_with_autograd_resumes_with_autograd() -> None:
    """Its last digits are then those of a run that was never cut off."""
    config = _config(LOGISTIC)
    before, after = _nodes(config, engine="loop"), _nodes(config)
    before.descend()
    shared = {name: value for name, value in before.state_dict().items() if name != "closed"}
    after.load_state_dict(shared, before.node_states())
    assert after.engine.name != "closed"
    before.descend()
    after.descend()
    assert torch.equal(after.X, before.X)
