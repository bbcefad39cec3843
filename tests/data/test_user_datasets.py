"""Data sets and targets as users have them: taken, or refused in a line that says what to do."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Dataset, IterableDataset, Subset, TensorDataset, random_split

import gossipsim
from gossipsim.data.in_memory import to_tensor_dataset
from gossipsim.data.partition import class_histogram
from gossipsim.experiments.builder.parts import Parts
from gossipsim.spec.config import plan
from gossipsim.tasks import DigitsSupervisedTask
from tests import helpers


class Squares(Dataset[tuple[torch.Tensor, int]]):
    """Samples one by one, with a random part in each."""

    def __len__(self) -> int:
        return 6

    def __getitem__(self, k: int) -> tuple[torch.Tensor, int]:
        return torch.rand(2) + k, k * k


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(3))


def test_subsets_take_their_part_of_the_tensors() -> None:
    x = torch.arange(10.0)
    whole = TensorDataset(x, -x)
    assert to_tensor_dataset(whole) is whole
    part, rest = random_split(whole, [7, 3], generator=torch.Generator().manual_seed(0))
    inner, _ = random_split(part, [4, 3], generator=torch.Generator().manual_seed(1))
    for subset in (part, rest, inner):
        inputs, targets = to_tensor_dataset(subset).tensors
        assert inputs.tolist() == [float(subset[k][0]) for k in range(len(subset))]
        assert torch.equal(targets, -inputs)


def test_other_sets_are_read_once() -> None:
    inputs, targets = to_tensor_dataset(Squares()).tensors
    assert targets.tolist() == [0, 1, 4, 9, 16, 25]
    assert torch.equal(inputs.floor(), torch.arange(6.0)[:, None].expand(6, 2))
    assert torch.equal(to_tensor_dataset(Squares()).tensors[0], inputs)  # what a transform draws is drawn alike
    assert to_tensor_dataset(Subset(Squares(), [5, 2])).tensors[1].tolist() == [25, 4]
    assert to_tensor_dataset(ConcatDataset([Squares(), Squares()])).tensors[1].tolist() == [0, 1, 4, 9, 16, 25] * 2
    assert to_tensor_dataset([(torch.zeros(3), 1.5), (torch.ones(3), 2.5)]).tensors[1].tolist() == [1.5, 2.5]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (TensorDataset(torch.zeros(2), torch.zeros(2), torch.zeros(2)), "has 3 tensors, expected two"),
        (TensorDataset(torch.zeros(2)), "has 1 tensors, .* if the inputs are also the targets, pass them twice"),
        (Stream(), "is a Stream, which supports neither len"),
        ([torch.zeros(2)], r"is a list whose samples are not \(input, target\)"),
        ((torch.zeros(5, 3), torch.zeros(5)), r"is a tuple whose samples are not \(input, target\)"),
        ([{"a": 1, "b": 2}], "is a list whose samples have a, b: say which is the input"),
        ([], "is a list and has no samples"),
    ],
)
def test_sets_without_inputs_and_targets_are_rejected(data: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        to_tensor_dataset(data)


def test_custom_task_with_string_targets_is_rejected(tmp_path: Path) -> None:
    task = DigitsSupervisedTask(train_size=8, val_size=0, test_size=1)
    task.test = [(torch.zeros(1, 8, 8), "two")]  # type: ignore[assignment]
    message = "test has texts as targets, such as 'two': number them, or use DatasetTask"
    with pytest.raises(gossipsim.ConfigError, match=message):
        gossipsim.run(helpers.config(task, "gossipsim.models.LogisticRegression"), workflow=tmp_path)


class Digits(DigitsSupervisedTask):
    """Digits with changes to sets and targets."""

    def __init__(self, kind: str) -> None:
        super().__init__(train_size=100, val_size=0, test_size=50)
        if kind == "split":
            self.train, self.val = random_split(self.train, [80, 20])
        for data in (self.train, self.test) if kind != "split" else ():
            x, y = data.tensors
            changed = {"from one": y + 1, "column": y[:, None], "one-hot": nn.functional.one_hot(y).float()}
            data.tensors = (x, changed.get(kind, y))

    def loss_fn(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        if target.dim() == 2:
            target = target[:, 0] if target.shape[1] == 1 else target
        return nn.functional.cross_entropy(output, target)

    def metrics_fn(self, output: torch.Tensor, target: torch.Tensor) -> dict[str, float]:
        return {}


class Fixed(Digits):
    """A split that nothing can replace."""

    @property
    def val(self) -> Any:
        return Subset(self.train, [0, 1])

    @val.setter
    def val(self, data: Any) -> None:
        if data is not None:
            raise AttributeError("val")


class Normed(nn.Sequential):
    def __init__(self, num_classes: int) -> None:
        super().__init__(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, num_classes))


class Wide(nn.Linear):
    """Has its number of outputs from elsewhere."""

    def __init__(self, outputs: int = 1000) -> None:
        super().__init__(64, outputs)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs.flatten(1))


def _config(kind: str = "", model: Any = "gossipsim.models.LogisticRegression", **more: Any) -> dict[str, Any]:
    task = helpers.spec(f"{__name__}.{'Fixed' if kind == 'fixed' else 'Digits'}", kind=kind)
    trainer = {"steps": 2, "batch_size": 8, "eval_every": 2}
    return helpers.config(task, model, "torch.optim.SGD", name="mine", trainer=trainer, **more)


DIRICHLET = {"class": "gossipsim.data.Dirichlet", "params": {"alpha": 0.5, "min_samples": 2}}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["", "split", "column", "one-hot"])
def test_runs_accept_every_encoding_of_classes(kind: str, tmp_path: Path) -> None:
    (run,) = gossipsim.run(_config(kind, partition=DIRICHLET), workflow=tmp_path).runs
    assert run.status == "complete", run.error
    labels = DigitsSupervisedTask(train_size=100, val_size=0, test_size=50).train.tensors[1]
    if kind != "split":
        shards = Parts(plan(_config(partition=DIRICHLET)).runs[0]).shards
        assert run.summary["class_histogram"] == class_histogram(labels, shards, 10).tolist()
    assert "val_loss" in run.history[-1] or kind != "split"


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (_config("from one"), r"Target 10 is out of bounds; the targets go from 1 to 10, and 10 .*: subtract 1$"),
        (_config("fixed"), r"Fixed.val is a Subset that nothing can replace by its tensors: make it a plain attribute"),
        (
            _config(
                model=f"{__name__}.Normed",
                partition=DIRICHLET | {"params": {"alpha": 0.05, "min_samples": 1}},
                nodes=20,
            ),
            r"partition: node \d trains on one sample at a time, .*min_samples.*batch_size.*GroupNorm",
        ),
    ],
)
def test_unusable_data_fails_before_the_run(config: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(gossipsim.ConfigError, match=message):
        gossipsim.run(config, workflow=tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_random_batch_of_one_fails_with_an_explanation(tmp_path: Path) -> None:
    """Where not every node takes a step, nobody knows before whether that one will."""
    config = _config(
        model=f"{__name__}.Normed",
        partition=DIRICHLET | {"params": {"alpha": 0.05, "min_samples": 1}},
        nodes=20,
        strategy="gossipsim.strategies.RandomParticipation",
    )
    (run,) = gossipsim.run(config, overrides={"trainer.params.steps": 30}, workflow=tmp_path).runs
    assert run.status == "failed"
    assert run.error is not None
    assert "more than 1 value per channel" in run.error["message"]
    assert "GroupNorm" in run.error["message"]


@pytest.mark.parametrize(("outputs", "warned"), [(1000, True), (10, False)])
def test_more_outputs_than_classes_warns(outputs: int, warned: bool) -> None:
    config = _config(model={"class": f"{__name__}.Wide", "params": {"outputs": outputs}})
    told = [text for text in Parts(plan(config).runs[0]).warnings() if "outputs for 10 classes" in text]
    assert len(told) == warned
    assert all('"params": {"num_classes": 10}' in text for text in told)
