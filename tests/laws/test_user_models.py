"""Models and targets as users bring them, crossed with the laws: layout, one node as a plain loop, resume."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from gossipsim import testing
from tests import helpers
from tests.subjects import CLOSURES, STRATEGIES

# torch's Adagrad builds sparse tensors without choosing whether to check them.
pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")

OPTIMIZERS: dict[str, Any] = {
    "momentum": {"class": "torch.optim.SGD", "params": {"lr": 0.05, "momentum": 0.9, "weight_decay": 0.01}},
    "Adam": {"class": "torch.optim.Adam", "params": {"lr": 0.01, "weight_decay": 0.01}},
    "AdamW": {"class": "torch.optim.AdamW", "params": {"lr": 0.01}},
}


SPARSE = {"class": "torch.optim.Adagrad", "params": {"lr": 0.05}}
"""Takes sparse gradients."""


class Frozen(nn.Sequential):
    """A body that is not trained."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(12, 12).requires_grad_(False), nn.Tanh(), nn.Linear(12, 3))


class Tied(nn.Module):
    """Weights that are used twice, the second time transposed."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.head = nn.Linear(12, 12), nn.Linear(12, 12), nn.Linear(12, 3)
        self.second.weight = self.first.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.head(functional.linear(self.second(self.first(x).tanh()), self.first.weight.t()))


class Buffers(nn.Module):
    """Running averages, a counter, a mask, complex numbers, and features that torch does not store."""

    def __init__(self) -> None:
        super().__init__()
        self.norm, self.head = nn.BatchNorm1d(12), nn.Linear(12, 3)
        self.register_buffer("mask", torch.rand(12) < 0.8)
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))
        self.register_buffer("features", torch.randn(12, 12), persistent=False)
        self.register_buffer("turns", torch.polar(torch.ones(6), torch.arange(6.0)))

    def forward(self, x: Tensor) -> Tensor:
        self.steps += self.training
        x = torch.view_as_real(torch.view_as_complex(x.view(-1, 6, 2)) * self.turns).flatten(1)
        return self.head(self.norm(x @ self.features) * self.mask) / (1 + self.steps)


class Branches(nn.Module):
    """Every step trains one of two layers; a third is for later."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(12, 3) for _ in range(3))

    def forward(self, x: Tensor) -> Tensor:
        return self.layers[int(torch.randint(2, ())) if self.training else 0](x)


class Several(nn.Module):
    """Its output is a tuple, of which the loss takes the first."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.head = nn.Linear(12, 12), nn.Linear(12, 3)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        hidden = self.body(x).relu()
        return self.head(hidden), hidden


class AlwaysDrops(Several):
    """Dropout that goes on in evaluations."""

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        hidden = functional.dropout(self.body(x), 0.5, training=True)
        return self.head(hidden), hidden


class Lazy(nn.Sequential):
    """Layers that take their shape from the first batch."""

    def __init__(self) -> None:
        super().__init__(nn.LazyLinear(12), nn.LazyBatchNorm1d(), nn.ReLU(), nn.LazyLinear(3))


class Sparse(nn.Module):
    """An embedding with gradients for the rows that a batch has used."""

    def __init__(self) -> None:
        super().__init__()
        self.rows, self.head = nn.Embedding(9, 4, sparse=True), nn.Linear(4, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.rows(x.mul(2).clamp(-4, 4).long() + 4).mean(1))


class _Samples:
    """60 samples of 12 numbers, 20 of them for tests."""

    input_shape, num_classes = (12,), 3

    def __init__(self) -> None:
        x = torch.randn(60, 12, generator=torch.Generator().manual_seed(0))
        y = self.targets(x)
        self.train, self.val, self.test = TensorDataset(x[:40], y[:40]), None, TensorDataset(x[40:], y[40:])

    def targets(self, x: Tensor) -> Tensor:
        return x[:, :3].argmax(1)

    def loss_fn(self, output: Any, target: Tensor) -> Tensor:
        return functional.cross_entropy(output[0] if isinstance(output, tuple) else output, target)

    def metrics_fn(self, output: Any, target: Tensor) -> dict[str, float]:
        return {}


class Years(_Samples):
    """Whole numbers, for regression."""

    num_classes = 1

    def targets(self, x: Tensor) -> Tensor:
        return (40 + 10 * x[:, 0]).long()

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        return (output[:, 0] - target / 40).abs().mean()


SUBJECTS: dict[str, tuple[str, str]] = {
    "frozen parts": ("_Samples", "Frozen"),
    "buffers": ("_Samples", "Buffers"),
    "unused branches": ("_Samples", "Branches"),
    "several outputs": ("_Samples", "Several"),
    "dropout in evaluations": ("_Samples", "AlwaysDrops"),
    "lazy layers": ("_Samples", "Lazy"),
    "sparse gradients": ("_Samples", "Sparse"),
    "whole numbers": ("Years", "Tied"),
}
"""Task and model of each."""


def _config(subject: str, optimizer: str = "momentum", **trainer: Any) -> dict[str, Any]:
    task, model = (f"{__name__}.{name}" for name in SUBJECTS[subject])
    chosen = SPARSE if "sparse" in subject else OPTIMIZERS[optimizer]
    params = {"steps": 6, "batch_size": 4, "eval_every": 3, "log_every": 2} | trainer
    return helpers.config(task, model, chosen, name="brought", trainer=params)


@pytest.mark.slow
@pytest.mark.parametrize(
    "subject",
    ["lazy layers", "sparse gradients"],
)
def test_user_models_obey_the_layout_law(subject: str) -> None:
    """The same bytes on 1 and 2 processes, also where every node starts from its own draw."""
    testing.layout(_config(subject, init="independent"), processes=(1, 2))


@pytest.mark.slow
@pytest.mark.parametrize("subject", ["unused branches", "several outputs", "whole numbers"])
def test_one_node_is_a_plain_loop(subject: str) -> None:
    for optimizer in OPTIMIZERS if subject == "unused branches" else ("momentum",):
        testing.degenerate(_config(subject, optimizer))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["GT-momentum", "SCAFFOLD", "PowerSGD"])
def test_branches_with_strategies_that_change_the_gradient(strategy: str) -> None:
    testing.degenerate(_config("unused branches") | {"strategy": STRATEGIES[strategy]})


@pytest.mark.slow
def test_branches_with_optimizers_that_evaluate_again() -> None:
    for learner in ("STORM", "line search"):
        config = _config("unused branches")
        config["tasks"][0]["optimizers"] = CLOSURES[learner][0]["optimizers"]
        testing.degenerate(config)


@pytest.mark.slow
@pytest.mark.parametrize("subject", ["buffers", "dropout in evaluations", "frozen parts"])
def test_user_models_resume(subject: str) -> None:
    assert testing.resume(_config(subject, init="independent"), hosted=((1, "auto"), (1, "loop"), (1, "auto"))) == 3
