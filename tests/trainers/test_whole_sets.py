"""Metrics and losses are those of whole sets: for any size, by name, the same bits for every number of processes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import gossipsim
from gossipsim import testing
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from gossipsim.trainers import metrics
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.evaluation_plan import EvaluationPlan
from gossipsim.trainers.outputs import join_outputs
from gossipsim.world import World
from tests import helpers

CLASSES = 3
WEIGHTS = torch.tensor([1.0, 5.0, 25.0])


def figures(output: torch.Tensor, target: torch.Tensor) -> dict[str, Any]:
    """What a user would write for the set as a whole."""
    guess = output.argmax(1)
    hits = torch.stack([((guess == c) & (target == c)).sum() for c in range(CLASSES)])
    present = target.unique().tolist()
    return {
        "f1": 2 * hits[2] / ((guess == 2).sum() + (target == 2).sum()).clamp(min=1),
        "median_margin": output.max(1).values.median(),
        "recall": {str(c): float(hits[c] / (target == c).sum()) for c in present},  # only of classes that are there
    }


class Rare:
    """Classes of very different size, sorted, so that no part of a set is like the whole."""

    input_shape, num_classes = (4,), CLASSES
    metric_modes = {"median_margin": "max"}  # noqa: RUF012

    def __init__(self, train: int = 2600, test: int = 2300) -> None:
        stream = torch.Generator().manual_seed(0)
        sets = []
        for size in (train, test):
            y = torch.multinomial(torch.tensor([0.9, 0.08, 0.02]), size, True, generator=stream).sort().values
            sets.append(TensorDataset(torch.randn(size, 4, generator=stream) + y[:, None], y))
        (self.train, self.test), self.val = sets, None

    def loss_fn(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(output, target, weight=WEIGHTS.to(output))

    def metrics_fn(self, output: torch.Tensor, target: torch.Tensor) -> dict[str, Any]:
        return figures(output, target)


class Own(Rare):
    """With metrics of torchmetrics: an object, and a class path."""

    metrics = {"macro_f1": "torchmetrics.classification.MulticlassF1Score"}  # noqa: RUF012


def config(task: str = "Rare", **more: Any) -> dict[str, Any]:
    ball = helpers.spec("gossipsim.optim.constraints.L2", radius=40.0)
    optimizer = helpers.spec("gossipsim.optim.StochasticFrankWolfe", constraint=ball, lr=0.1)
    trainer = {"steps": 2, "batch_size": 16}
    task = f"{__name__}.{task}"
    return helpers.config(task, "gossipsim.models.MLP", optimizer, name="rare", nodes=2, trainer=trainer, **more)


def evaluator(config: dict[str, Any]) -> tuple[Parts, Evaluator, nn.Module, torch.Tensor]:
    """Of the start, with a model and its row."""
    parts = Parts(plan(config).runs[0])
    train, held_out = parts.tensors(torch.device("cpu"), parts.dtype)
    nodes = Nodes(World(2), parts.task, parts.recipe(), parts.shards, train)
    model = parts.recipe().initial_model(0).eval()
    row = nn.utils.parameters_to_vector(model.parameters()).detach()
    return parts, Evaluator(nodes, EvaluationPlan(parts.shards, train, held_out, metrics=parts.run.metrics)), model, row


@pytest.mark.slow
@torch.no_grad()
def test_metrics_are_those_of_the_whole_set(monkeypatch: pytest.MonkeyPatch) -> None:
    from torchmetrics.classification import MulticlassAUROC, MulticlassF1Score

    parts, found, model, row = evaluator(
        config("Own", metrics={"auroc": "torchmetrics.classification.MulticlassAUROC"})
    )
    inputs, target = parts.task.test.tensors  # type: ignore[union-attr]
    output = model(inputs)
    wanted = figures(output, target)
    exact = {
        "test_macro_f1": float(MulticlassF1Score(CLASSES)(output, target)),
        "test_auroc": float(MulticlassAUROC(CLASSES)(output, target)),
    }
    expected = {
        "test_loss": float(parts.task.loss_fn(output, target)),
        "test_f1": float(wanted["f1"]),
        "test_median_margin": float(wanted["median_margin"]),
        **{f"test_recall_{c}": value for c, value in wanted["recall"].items()},
        **exact,
    }
    assert found.held_out.measure(row) == pytest.approx(expected, rel=1e-6)
    assert found.warnings == []
    own = found.held_out.local_metrics()
    assert own["local_test_f1"] == pytest.approx([expected["test_f1"]] * 2, rel=1e-6)
    assert found.summarize_local_metrics(own)["local_test_median_margin_worst"] == pytest.approx(
        expected["test_median_margin"]
    )

    monkeypatch.setattr(metrics, "MAX_OUTPUT_BYTES", 12_000)  # 1000 samples: the outputs do not fit any more
    _, found, _, _ = evaluator(config("Own", metrics={"auroc": "torchmetrics.classification.MulticlassAUROC"}))
    in_parts = found.held_out.measure(row)
    assert {name: in_parts[name] for name in exact} == pytest.approx(exact, rel=1e-6)
    assert in_parts.keys() == expected.keys()  # the first part has samples of one class only
    assert in_parts["test_recall_0"] == pytest.approx(expected["test_recall_0"], rel=0.2)
    assert "parts" in found.warnings[0]


def test_the_training_loss_is_that_of_whole_shards_and_so_is_its_gradient() -> None:
    parts, found, model, row = evaluator(config())
    inputs, targets = parts.task.train.tensors
    assert min(map(len, parts.shards)) > metrics.EVAL_BATCH_SIZE
    losses = [parts.task.loss_fn(model(inputs[shard]), targets[shard]) for shard in parts.shards]
    gradient = torch.autograd.grad(torch.stack(losses).mean(), list(model.parameters()))
    loss, G = found.objective.train_loss(row, gradient=True)
    assert loss == pytest.approx(float(sum(losses).detach()) / 2, rel=1e-6)
    assert G is not None
    torch.testing.assert_close(G, nn.utils.parameters_to_vector(gradient))
    assert found.objective.train_loss(row)[0] == pytest.approx(loss, rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("kept", [None, 12_000])
def test_whole_set_metrics_obey_the_layout_law(kept: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    if kept is not None:
        monkeypatch.setattr(metrics, "MAX_OUTPUT_BYTES", kept)
    testing.layout(config("Own" if kept is None else "Rare"), processes=(1, 2))


@pytest.mark.slow
def test_metric_modes_are_stored_with_the_results(tmp_path: Path) -> None:
    (run,) = gossipsim.run(config("Own"), workflow=tmp_path).runs
    assert run.summary["metric_modes"] == {"median_margin": "max", "macro_f1": "max"}
    assert run.mode("test_median_margin") == "max"
    assert run.best["test_median_margin"] == max(record["test_median_margin"] for record in run.history)


def test_outputs_of_any_structure_are_joined() -> None:
    x, y = torch.arange(12.0).view(4, 3), torch.arange(6.0).view(2, 3)
    first = {"logits": x, "state": (x.T, torch.tensor(1.0)), "note": None}
    second = {"logits": y, "state": (y.T, torch.tensor(4.0)), "note": None}
    whole = join_outputs([first, second], [4, 2])
    assert torch.equal(whole["logits"], torch.cat([x, y]))
    assert torch.equal(whole["state"][0], torch.cat([x, y]).T)
    assert float(whole["state"][1]) == 2.0  # the mean over the samples
    assert whole["note"] is None
