"""For any batches and parts, the loss and the default metric equal one call of PyTorch on the whole set."""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset, default_collate

import gossipsim as gs
from gossipsim.tasks.reductions import Reduction, WatchedReductions, evaluate_loss
from gossipsim.trainers import metrics

SAMPLES, CLASSES, RADIUS = 24, 4, 50.0
WEIGHTS = torch.tensor([0.01, 0.05, 0.2, 0.1])

# name -> (loss, the label that it ignores; None for numbers as targets)
LOSSES: dict[str, tuple[Any, int | None]] = {
    "default": (None, -100),
    "module": (nn.CrossEntropyLoss(WEIGHTS, ignore_index=0, label_smoothing=0.4), 0),
    "squares": (None, None),
}


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gossipsim.results.report.build", lambda results, **_: results.directory)


def draw_problem(seed: int, ignored: int | None) -> tuple[nn.Module, Tensor, Tensor]:
    """A model and samples with one or three targets. Later samples have more labels, or larger numbers."""
    torch.manual_seed(seed)
    positions = random.Random(seed).choice([(), (3,)])
    model = nn.Conv1d(2, CLASSES, 1) if positions else nn.Linear(2, CLASSES)
    inputs = torch.randn(SAMPLES, 2, *positions)
    ramp = torch.linspace(-0.3, 1.5, SAMPLES).view(-1, *[1] * len(positions))
    if ignored is None:
        return model, inputs, torch.randn(SAMPLES, CLASSES, *positions) * ramp[:, None]
    labels = torch.randint(CLASSES, (SAMPLES, *positions))
    return model, inputs, labels.where(torch.rand(labels.shape) < ramp, ignored)


def measure_whole_set(model: nn.Module, inputs: Tensor, targets: Tensor, name: str) -> dict[str, float]:
    loss_fn, ignored = LOSSES[name]
    output = model(inputs)
    loss = (loss_fn or (functional.mse_loss if ignored is None else functional.cross_entropy))(output, targets)
    pairs = zip(model.parameters(), torch.autograd.grad(loss, list(model.parameters())), strict=True)
    gap = sum((gradient * p).sum() + RADIUS * gradient.norm() for p, gradient in pairs)
    values = {"train_loss": loss, "test_loss": loss, "fw_gap": gap}
    if ignored is None:
        values["test_rmse"] = loss.sqrt()
    else:
        values["test_accuracy"] = values["test_hits"] = (output.argmax(1) == targets)[targets != ignored].float().mean()
    return {key: value.item() for key, value in values.items()}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "name", "is_loaded"),
    [(1, "default", True), (2, "module", False), (9, "squares", True)],
)
def test_records_equal_one_call_on_the_whole_set(
    seed: int, name: str, is_loaded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    from torchmetrics.classification import MulticlassAccuracy

    loss, ignored = LOSSES[name]
    model, inputs, targets = draw_problem(seed, ignored)
    sizes = random.Random(-seed)
    part_bytes = sizes.randint(1, 9) * model(inputs[:1]).nbytes
    monkeypatch.setattr(metrics, "MAX_OUTPUT_BYTES", part_bytes)
    monkeypatch.setattr("gossipsim.trainers.batch_metrics.MAX_OUTPUT_BYTES", part_bytes)
    expected = measure_whole_set(model, inputs, targets, name)
    data = TensorDataset(inputs, targets)
    (run,) = gs.train(
        model,
        data,
        test=data,
        loss=loss,
        metrics=None if ignored is None else {"hits": MulticlassAccuracy(CLASSES, average="micro")},
        collate=(lambda samples: default_collate(samples)) if is_loaded else None,  # noqa: PLW0108
        optimizer=partial(gs.optim.StochasticFrankWolfe, constraint=gs.optim.constraints.L2(RADIUS)),
        eval_batch_size=sizes.randint(1, 9),
        nodes=1,
        steps=1,
        batch_size=SAMPLES,
    ).runs
    assert {key: run.history[0][key] for key in expected} == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    "loss",
    [
        lambda output, target: functional.cross_entropy(output, target, reduction="sum") / len(target),
        lambda output, target: functional.cross_entropy(output, target, reduction="none").mean(),
        lambda output, target: functional.cross_entropy(output, target - 1, ignore_index=0),
        lambda output, target: output.square().mean(),
    ],
)
def test_other_losses_are_means_over_the_samples(loss: Any) -> None:
    task = SimpleNamespace(loss_fn=loss, reductions=WatchedReductions(lambda found: {"loss": found}))
    evaluate_loss(task, torch.zeros(2, 3), torch.tensor([1, 2]))
    assert task.reductions.is_known
    assert task.reductions["loss"] == Reduction()
