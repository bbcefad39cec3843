"""Data sets of others and of one's own, by class path; in memory, and too large for it."""

from __future__ import annotations

import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import gossipsim
from gossipsim import testing
from gossipsim.data import in_memory
from gossipsim.experiments.builder.parts import Parts
from gossipsim.spec.config import ConfigError, plan
from gossipsim.tasks import DatasetTask
from gossipsim.tasks.outputs import move_classes_last
from tests import helpers

WEIGHTS = torch.randn(6, 3, generator=torch.Generator().manual_seed(0))


class Own:
    """Samples one by one."""

    def __init__(self, samples: int = 200, seed: int = 0) -> None:
        self.x = torch.randn(samples, 6, generator=torch.Generator().manual_seed(seed))

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, k: int) -> tuple[torch.Tensor, int]:
        return self.x[k], int((self.x[k] @ WEIGHTS).argmax())


class Signed(Own):
    """Samples that are dicts and say who they are from; asked for in batches."""

    asked: list[int] = []  # noqa: RUF012

    def __getitem__(self, k: int) -> Any:
        inputs, target = super().__getitem__(k)
        return {"features": inputs, "label": target, "writer": k % 4}

    def __getitems__(self, places: list[int]) -> list[Any]:
        self.asked.append(len(places))
        return [self[k] for k in places]


class Padded(Own):
    """Token i % 3 for class i % 3, between others that a mask leaves out."""

    def __getitem__(self, k: int) -> Any:
        mask = torch.arange(4) == k % 4
        return {"input_ids": torch.where(mask, k % 3, (k + 1) % 3), "mask": mask.long(), "note": "a", "label": k % 3}


class Alone(Own):
    """The same without the others."""

    def __getitem__(self, k: int) -> Any:
        return torch.tensor([k % 3]), k % 3


class Masked(nn.Module):
    """Scores for the token that is not masked, in an object as those of transformers; `mask` can be left out."""

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        self.embed = nn.Embedding(3, num_classes)

    def forward(self, tokens: torch.Tensor, mask: torch.Tensor | None = None) -> Any:
        mask = torch.ones_like(tokens) if mask is None else mask
        return SimpleNamespace(logits=(self.embed(tokens) * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))


class Pictures(Own):
    """As PIL opens them."""

    def __getitem__(self, k: int) -> Any:
        return Image.fromarray(np.full((4, 5, 3), k, dtype=np.uint8)), k % 2


def _config(train: Any, model: Any = "gossipsim.models.LogisticRegression", **more: Any) -> dict[str, Any]:
    return helpers.config(
        helpers.spec("gossipsim.tasks.DatasetTask", train=train, **more),
        model,
        helpers.spec("torch.optim.SGD", lr=0.1),
        name="sets",
        trainer={"epochs": 2, "batch_size": 16},
    )


def _on_disk(folder: Path) -> dict[str, Any]:
    """A data set of Hugging Face."""
    import datasets

    own = Own()
    columns = {"input_ids": own.x.tolist(), "label": [own[k][1] for k in range(len(own))]}
    datasets.Dataset.from_dict(columns).save_to_disk(str(folder))
    return {"class": "datasets.load_from_disk", "params": {"dataset_path": str(folder)}}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Hugging Face", "masked"])
def test_results_do_not_depend_on_processes_or_lazy_loading(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sets = {
        "Hugging Face": lambda: _on_disk(tmp_path / "set"),
        "masked": lambda: {"class": f"{__name__}.Padded"},
    }
    models = {"masked": f"{__name__}.Masked"}
    config, found = _config(sets[kind](), models.get(kind, "gossipsim.models.LogisticRegression")), []
    for share, processes in ((1, 1), (0, 1), (0, 4 if kind == "own" else 2)):
        monkeypatch.setattr(in_memory, "MAX_MEMORY_SHARE", share)
        (run,) = gossipsim.run(config, processes=processes, workflow=tmp_path / f"{share} {processes}").runs
        assert run.status == "complete", run.error
        found.append((run.directory / "history.jsonl").read_bytes())
    assert len(set(found)) == 1
    assert run.history[0]["train_loss"] > run.last["train_loss"]


def test_dataset_task_reads_dict_samples() -> None:
    Signed.asked.clear()
    task = DatasetTask(Signed(), test=Signed(50, seed=1), groups="writer")
    assert (task.num_classes, task.input_shape) == (3, (6,))
    assert Signed.asked == [1, 200, 1, 50]
    assert task.groups[:5] == [0, 1, 2, 3, 0]
    assert len(task.test_groups) == 50
    with pytest.raises(ValueError, match="train is a Signed whose samples have features, label, writer: say which"):
        DatasetTask(Signed(), target="who")


@pytest.mark.slow
def test_extra_entries_are_passed_to_the_model_by_name(tmp_path: Path) -> None:
    """A token among masked ones is as good as the token alone."""
    found = []
    for kind in ("Padded", "Alone"):
        config = _config({"class": f"{__name__}.{kind}"}, f"{__name__}.Masked", test={"class": f"{__name__}.{kind}"})
        (run,) = gossipsim.run(config, workflow=tmp_path / kind).runs
        found.append([record[name] for record in run.history for name in ("train_loss", "test_accuracy")])
        warned = "the samples also have note, which tests.tasks" in " ".join(run.summary["warnings"])
        assert warned == (kind == "Padded")
    assert found[0] == pytest.approx(found[1])


@pytest.mark.slow
def test_extra_entries_obey_the_laws() -> None:
    config = _config({"class": f"{__name__}.Padded", "params": {"samples": 40}}, f"{__name__}.Masked")
    testing.degenerate(config, steps=3)
    config |= {"network": {"nodes": 3}, "strategy": "gossipsim.strategies.GradientTracking"}
    assert testing.resume(config) > 0


MODES = {
    "1": [1],
    "L": [128 / 255],
    "LA": [128 / 255, 64 / 255],
    "P": [1, 128 / 255, 0],
    "PA": [1, 128 / 255, 0, 1],
    "RGB": [1, 128 / 255, 0],
    "RGBA": [1, 128 / 255, 0, 64 / 255],
    "CMYK": [0, 127 / 255, 1, 0],
    "I;16": [1000 / 65535],
    "F": [0.25],
}


def _picture(mode: str) -> Image.Image:
    """Of one color, in 5 x 4 pixels."""
    numbers = {"I;16": np.uint16(1000), "F": np.float32(0.25), "I": np.int32(70000), "far": np.float32(2)}
    if mode in numbers:
        return Image.fromarray(np.full((4, 5), numbers[mode]))
    colors = {"1": 1, "L": 128, "LA": (128, 64), "RGBA": (255, 128, 0, 64), "CMYK": (0, 127, 255, 0)}
    if mode in ("P", "PA"):
        return Image.new("RGB", (5, 4), (255, 128, 0)).quantize(2).convert(mode)
    return Image.new(mode, (5, 4), colors.get(mode, (255, 128, 0)))


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_pictures_become_numbers_from_0_to_1(mode: str) -> None:
    inputs, _ = DatasetTask([(_picture(mode), 0), (_picture(mode), 1)]).train.tensors
    expected = torch.tensor(MODES[mode], dtype=torch.float32)[:, None, None].expand(-1, 4, 5)
    torch.testing.assert_close(inputs, torch.stack([expected] * 2))


@pytest.mark.parametrize(
    ("modes", "message"),
    [
        (["I", "I"], "train has pictures of the mode I, here from 70000 to 70000, whose range is not known"),
        (["far"], "train has pictures of the mode F, here from 2 to 2"),
        (["RGBA", "CMYK"], r'are RGBA and others CMYK: convert all .* picture.convert\("RGB"\)'),
        (["RGB"] * 300 + ["L"], "are RGB and others L"),
    ],
)
def test_pictures_with_ambiguous_pixel_values_are_rejected(modes: list[str], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        DatasetTask([(_picture(mode), 0) for mode in modes])


def test_a_picture_of_one_channel_as_target_is_a_mask() -> None:
    mask = Image.fromarray(np.array([[0, 2], [1, 0]], dtype=np.uint8))
    mask.putpalette([9, 9, 9, 200, 0, 0, 0, 200, 0])
    task = DatasetTask([(_picture("RGB"), mask)])
    assert (task.num_classes, task.train.tensors[1].tolist()) == (3, [[[0, 2], [1, 0]]])


def test_string_labels_are_sorted_into_classes_over_all_sets() -> None:
    """Also those that only the test set has."""
    sets = {"train": ["dog", "cat", "dog"], "test": ["eel", "cat"], "val": ["ant"]}
    held = {role: [(torch.zeros(1), label) for label in labels] for role, labels in sets.items()}
    task = DatasetTask(**held)
    assert (task.classes, task.num_classes) == (("ant", "cat", "dog", "eel"), 4)
    assert [data.tensors[1].tolist() for data in (task.train, task.test, task.val)] == [[2, 1, 2], [3, 1], [0]]
    tags = DatasetTask([{"x": [4, 5], "y": ["B", "O"]}, {"x": [5, 4], "y": ["O", "A"]}])
    assert tags.train.tensors[1].tolist() == [[1, 2], [2, 0]]


@pytest.mark.parametrize("kind", [bool, np.uint16, np.int32, torch.tensor])
def test_boolean_and_integer_targets_are_classes(kind: Any) -> None:
    task = DatasetTask([(torch.zeros(1), kind(k % 2)) for k in range(4)])
    targets = task.train.tensors[1]
    assert (task.num_classes, targets.dtype, targets.tolist()) == (2, torch.int64, [0, 1, 0, 1])
    assert float(task.loss_fn(torch.zeros(4, 2), targets)) == pytest.approx(np.log(2))


@pytest.mark.parametrize("kind", [np.uint16, np.uint32])
def test_unsigned_tokens_are_read_as_integers(kind: Any) -> None:
    tokens = np.array([[1, 50256], [3, 4]], dtype=kind)
    for data in (list(zip(tokens, [0, 1], strict=True)), TensorDataset(torch.from_numpy(tokens), torch.arange(2))):
        inputs, _ = DatasetTask(data).train.tensors
        assert (inputs.dtype, inputs.tolist()) == (torch.int64, [[1, 50256], [3, 4]])


@pytest.mark.parametrize(
    ("samples", "message"),
    [
        ([(torch.zeros(1), 1, 0.5)], r"train is a list whose samples have 3 parts instead of two, \(input, target\)"),
        ([("a film", 1)], "train is a list whose inputs are texts, such as 'a film': turn them into numbers"),
        ([(torch.zeros(1), "a"), (torch.zeros(1), 2)], "train is a list whose targets are texts, such as 'a'"),
        ([(torch.zeros(1), str(k)) for k in range(50)], "its targets are 50 distinct strings, .* too many for classes"),
        ([([1, 2], 0), ([1], 0)], "whose inputs do not make a tensor: .*bring them to one shape"),
        ([([1, 2], 0)] * 256 + [([1], 0)], r"train has samples of different shapes, \(2,\) and \(1,\)"),
        ([(torch.zeros(1), -100)], "all targets are negative"),
    ],
)
def test_samples_that_cannot_be_used_are_refused(samples: list[Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        DatasetTask(samples)


@pytest.mark.slow
def test_formats_of_hugging_face_are_kept() -> None:
    """The transform and the columns that are set; images are opened as pictures."""
    import datasets

    rows = {"x": [[1.0, 2.0], [3.0, 4.0]], "data": [[9.0], [9.0]], "who": ["a", "b"], "label": [0, 1]}
    data = datasets.Dataset.from_dict(rows)
    doubled = data.with_transform(lambda batch: {"x": 2 * torch.tensor(batch["x"]), "label": batch["label"]})
    assert DatasetTask(doubled).train.tensors[0].tolist() == [[2, 4], [6, 8]]
    chosen = DatasetTask(data.with_format("numpy", columns=["data", "label"]), groups="who")
    assert (chosen.train.tensors[0].tolist(), chosen.groups, chosen.entries) == ([[9], [9]], ["a", "b"], ())
    pictures = datasets.Dataset.from_dict({"image": [_picture("P")] * 2, "label": ["red", "blue"]})
    task = DatasetTask(pictures.cast_column("image", datasets.Image()))
    assert (task.train.tensors[0][0, :, 0, 0] * 255).round().tolist() == [255, 128, 0]
    assert task.classes == ("blue", "red")
    with pytest.raises(ValueError, match='is a DatasetDict with the splits train, test: choose one, with "split"'):
        DatasetTask(datasets.DatasetDict(train=data, test=data))


class Positions(nn.Module):
    """A class for each of 3 numbers, with the classes last or second; `fixed`: for this length alone."""

    def __init__(self, num_classes: int, second: bool = False, fixed: bool = False) -> None:
        super().__init__()
        self.scores, self.second, self.fixed = nn.Linear(1, num_classes), second, fixed

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.fixed and x.shape[1] != 3:
            raise ValueError("another length")
        logits = self.scores(x[..., None])
        return logits.transpose(1, 2) if self.second else logits


@pytest.mark.parametrize(
    ("params", "class_dim", "message"),
    [
        ({}, None, None),
        ({"second": True}, None, 'have their classes in dimension 1: add "class_dim": 1 to the params of the task'),
        ({"second": True}, 1, None),
        ({"fixed": True}, None, 'dimension -1 is taken for the classes: if that is right, add "class_dim": -1'),
        ({"fixed": True}, -1, None),
    ],
)
def test_class_dim_with_as_many_positions_as_classes(
    params: dict[str, bool], class_dim: int | None, message: str | None
) -> None:
    """Where the classes are is tried out with other lengths, or told by a parameter."""
    train, model = {"class": f"{__name__}.triples"}, helpers.spec(f"{__name__}.Positions", **params)
    parts = Parts(plan(_config(train, model, **({} if class_dim is None else {"class_dim": class_dim}))).runs[0])
    try:
        said = " ".join(parts.warnings())
    except ConfigError as error:
        said = str(error)
    assert message in said if message else said == ""


def triples() -> TensorDataset:
    """Each number is its class."""
    classes = torch.randint(3, (40, 3), generator=torch.Generator().manual_seed(0))
    return TensorDataset(classes.float(), classes)


def test_a_batch_without_labels_has_no_gradient() -> None:
    task = DatasetTask([(torch.zeros(1), 1), (torch.zeros(1), -100)])
    logits = torch.zeros(2, 2, requires_grad=True)
    task.loss_fn(logits, torch.tensor([-100, -100])).backward()
    assert logits.grad is not None
    assert not logits.grad.any()


def test_real_targets_are_a_regression() -> None:
    task = DatasetTask([(torch.ones(2), 1.5), (torch.zeros(2), 2.5)])
    assert task.num_classes == 1
    assert task.metrics_fn(torch.tensor([[1.5], [0.5]]), torch.tensor([1.5, 2.5])) == {"rmse": pytest.approx(2**0.5)}


def test_multidimensional_targets_keep_their_order() -> None:
    target = torch.rand(5, 2, 3)
    task = DatasetTask(TensorDataset(torch.zeros(5, 1), target))
    assert task.num_classes == 6
    assert task.metrics_fn(target.flatten(1), target) == {"rmse": 0}
    with pytest.raises(ValueError, match="needs one number for each number of the target"):
        task.loss_fn(target.transpose(1, 2), target)


def test_targets_can_have_a_class_per_position() -> None:
    logits, target = torch.zeros(2, 3, 5), torch.tensor([[0, 0, 1], [0, 2, 0]])
    task = DatasetTask([(torch.zeros(3), torch.tensor([0, 4, 1]))])
    assert float(task.loss_fn(logits, target)) == pytest.approx(np.log(5))
    assert task.metrics_fn(logits, target) == {"accuracy": pytest.approx(4 / 6)}


@pytest.mark.slow
@pytest.mark.parametrize("positions", [(), (1,), (3,), (3, 6), (1, 6)])
@pytest.mark.parametrize("dim", [1, -1])
def test_classes_in_the_last_or_the_second_dimension(positions: tuple[int, ...], dim: int) -> None:
    """Logits that are right everywhere but at one label; every position labeled -100 does not count."""
    labels = torch.arange(8 * math.prod(positions)).reshape(8, *positions) % 2
    logits = 20 * functional.one_hot(labels, 2).double()
    labels.view(-1)[0], labels.view(-1)[2:5] = 1, -100
    task = DatasetTask([(torch.zeros(1), labels[-1])])
    given, count = logits.movedim(-1, dim), labels.numel() - 3
    assert task.metrics_fn(given, labels) == {"accuracy": pytest.approx(1 - 1 / count)}
    assert float(task.loss_fn(given, labels)) == pytest.approx(20 / count, rel=1e-6)


def test_ambiguous_class_dim_is_last_for_sequences_and_second_for_images() -> None:
    words, pixels = torch.rand(8, 4, 4), torch.rand(8, 2, 2, 2)
    assert torch.equal(move_classes_last(words, torch.zeros(8, 4)), words)
    assert torch.equal(move_classes_last(pixels, torch.zeros(8, 2, 2)), pixels.movedim(1, -1))
    assert torch.equal(move_classes_last(words, torch.zeros(8, 4), class_dim=1), words.movedim(1, -1))
    assert torch.equal(move_classes_last(pixels, torch.zeros(8, 2, 2), class_dim=-1), pixels)


def test_a_set_without_labels_has_no_accuracy() -> None:
    assert DatasetTask([(torch.zeros(1), 1)]).metrics_fn(torch.zeros(2, 2), torch.tensor([-100, -100])) == {}


@pytest.mark.parametrize("shape", [(3, 2, 5), (2, 4, 5), (2,), (4, 4)])
def test_outputs_that_do_not_fit_the_targets_are_refused(shape: tuple[int, ...]) -> None:
    """Such as those of a recurrent network with the positions first."""
    with pytest.raises(
        ValueError, match=r"the model returns .* for targets \(2, 3\), but each target needs one score per class"
    ):
        move_classes_last(torch.zeros(shape), torch.zeros(2, 3, dtype=torch.int64))
