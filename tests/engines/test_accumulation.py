"""The gradient of a batch in parts is that of the batch, whatever its loss is."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from gossipsim import testing
from gossipsim.engines.accumulation import join_outputs
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from gossipsim.tasks.classification import Classification
from gossipsim.world import World
from tests.covering import cover_values
from tests.helpers import SGD, config, spec

WEIGHTS = torch.tensor([0.1, 1.0, 5.0], dtype=torch.float64)


def contrastive(output: Tensor, target: Tensor) -> Tensor:
    """Compares every sample with all others of the batch."""
    similar = output @ output.T
    return functional.cross_entropy(similar, torch.arange(len(output)))


LOSSES = {
    "weights": lambda output, target: functional.cross_entropy(output, target, weight=WEIGHTS),
    "sum": lambda output, target: functional.cross_entropy(output, target, reduction="sum"),
    "contrastive": contrastive,
}


LBFGS = spec("torch.optim.LBFGS", lr=0.1, max_iter=2) | {"clip_grad_norm": 1.0}


class Labelled:
    """Nine samples of three classes in order; of the first three and another one, the labels are ignored."""

    input_shape, num_classes, val, test = (4,), 3, None, None

    def __init__(self, loss: str = "own", ignored: bool = True) -> None:
        inputs = torch.randn(9, 4, generator=torch.Generator().manual_seed(0))
        targets = torch.arange(9) // 3
        if ignored:
            targets[[0, 1, 2, 7]] = -100
        self.loss, self.train = loss, TensorDataset(inputs, targets)

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        output = output["logits"] if isinstance(output, dict) else output
        return LOSSES.get(self.loss, functional.cross_entropy)(output, target)

    def regularizer(self, model: nn.Module) -> Tensor:
        return 0.1 * torch.stack([p.square().sum() for p in model.parameters()]).sum()

    def metrics_fn(self, output: Tensor, target: Tensor) -> dict[str, float]:
        return {}


class Ours(Labelled):
    """With a loss of the package."""

    loss_fn = Classification.loss_fn


class Named(nn.Module):
    """Has its outputs by name, as models of transformers."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 3)

    def forward(self, x: Tensor) -> dict[str, Any]:
        return {"hidden": x, "logits": self.linear(x), "cache": None}


def noisy() -> nn.Module:
    """Draws random numbers, and has buffers that follow the data."""
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.ReLU(), nn.Linear(8, 3), nn.BatchNorm1d(3))


def _config(task: Any, model: Any = "gossipsim.models.LogisticRegression", **changes: Any) -> dict[str, Any]:
    trainer = {"steps": 4, "batch_size": None, "dtype": "float64", "accumulate": 3}
    return config(task, model, changes.pop("optimizer", SGD), trainer=trainer, nodes=1, **changes)


def _after(experiment: dict[str, Any], accumulate: int) -> tuple[Tensor, Tensor]:
    """Gradients and losses after some steps."""
    parts = Parts(plan(experiment, overrides={"trainer.params.accumulate": accumulate}).runs[0])
    train, _ = parts.tensors(torch.device("cpu"), parts.dtype)
    nodes = Nodes(World(parts.count), parts.task, parts.recipe(), parts.shards, train)
    nodes.descend()
    nodes.apply(nodes.grad())
    return nodes.grad(), nodes.losses()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("experiment", "accumulate"),
    cover_values(
        [
            _config(spec(f"{__name__}.Labelled")),
            _config(spec(f"{__name__}.Ours")),
            _config(spec(f"{__name__}.Ours", ignored=False)),
            *(_config(spec(f"{__name__}.Labelled", loss=loss, ignored=False)) for loss in LOSSES),
            _config(spec(f"{__name__}.Labelled", loss="weights"), f"{__name__}.Named"),
            _config(spec(f"{__name__}.Labelled"), optimizer=LBFGS),
        ],
        [9, 2, 3],
    ),
    ids=["ignored", "ignored, ours", "ours", *LOSSES, "outputs by name", "closure"],
)
def test_micro_batches_give_the_gradient_of_the_batch(experiment: dict[str, Any], accumulate: int) -> None:
    for found, expected in zip(_after(experiment, accumulate), _after(experiment, 1), strict=True):
        assert found.isfinite().all()
        torch.testing.assert_close(found, expected, rtol=1e-12, atol=1e-14)


@pytest.mark.slow
def test_accumulation_repeats_random_draws_and_updates_buffers_once() -> None:
    """As in a loop that evaluates the outputs with a copy of the model."""
    testing.degenerate(_config(spec(f"{__name__}.Labelled"), f"{__name__}.noisy"), steps=4)
    parts = Parts(plan(_config(spec(f"{__name__}.Labelled"), f"{__name__}.noisy")).runs[0])
    train, _ = parts.tensors(torch.device("cpu"), parts.dtype)
    nodes = Nodes(World(1), parts.task, parts.recipe(), parts.shards, train)
    nodes.descend()
    assert nodes.engine.buffers()[0]["4.num_batches_tracked"] == 3


def test_an_output_without_an_entry_for_each_sample_is_refused() -> None:
    class Scalar(nn.Linear):
        def forward(self, x: Tensor) -> Any:
            return super().forward(x).sum()

    with pytest.raises(ValueError, match=r"output has a tensor of shape \(\) for 3 samples.*set accumulate to 1"):
        join_outputs([Scalar(4, 3)(torch.zeros(3, 4))], [3])
