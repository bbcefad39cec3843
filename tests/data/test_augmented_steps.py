"""`augment` with a `training_step`, and with the transforms of torchvision."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import gossipsim as gs
from gossipsim.data.augment import Augmentation

pytestmark = pytest.mark.usefixtures("in_tmp_path")

IMAGES = torch.randn(24, 1, 4, 4, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(24) % 3
OPTIONS = {"nodes": 2, "steps": 3, "batch_size": 4, "eval_every": None, "on_error": "raise"}


def build_model():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 3))


def classify(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def shrink(model, images):
    return (model(images) - 1).square().mean()


def train(data, **options):
    return gs.train(build_model, data, **OPTIONS | options).runs[0].parameters()


@pytest.mark.parametrize("has_labels", [True, False])
def test_step_gets_augmented_inputs(has_labels):
    step = classify if has_labels else shrink
    plain, negated = ((images, LABELS) if has_labels else list(images) for images in (IMAGES, -IMAGES))
    augmented = train(plain, training_step=step, augment=lambda images, generator: -images)
    np.testing.assert_array_equal(augmented, train(negated, training_step=step))


@pytest.mark.slow
def test_random_augmentation_of_a_step_does_not_depend_on_processes():
    from torchvision.transforms import v2

    augment = [v2.RandomCrop(4, 1), gs.data.RandomFlip(), v2.CutMix(num_classes=3)]
    run = partial(train, (IMAGES, LABELS), training_step=classify)
    rows = run(augment=augment)
    np.testing.assert_array_equal(run(augment=augment, processes=2), rows)
    assert not np.allclose(run(), rows)


@pytest.mark.slow
def test_torchvision_draws_for_each_image_and_keeps_the_targets():
    from torchvision.transforms import v2

    images = IMAGES[:1].expand(24, -1, -1, -1)
    augment = Augmentation.of(v2.Compose([v2.ToImage(), v2.RandomHorizontalFlip()]))
    flipped, labels = augment(images, LABELS, 3, torch.Generator())
    is_flipped = [torch.equal(image, IMAGES[0].flip(-1)) for image in flipped]
    assert 4 < sum(is_flipped) < 20
    assert torch.equal(flipped[~torch.tensor(is_flipped)], images[sum(is_flipped) :])
    assert labels is LABELS

    always = train((IMAGES, LABELS), augment=v2.RandomHorizontalFlip(1.0), engine="loop")
    np.testing.assert_array_equal(always, train((IMAGES.flip(-1), LABELS), engine="loop"))


@pytest.mark.slow
def test_mixup_of_torchvision_mixes_images_and_classes_alike():
    from torchvision.transforms import v2

    images = functional.one_hot(LABELS).float().view(24, 3, 1, 1)
    mixed, targets = Augmentation.of(v2.RandomChoice([v2.MixUp()]))(images, LABELS, 3, torch.Generator())
    torch.testing.assert_close(mixed.flatten(1), targets)
    assert not torch.equal(mixed, images)
    with pytest.raises(ValueError, match="separate entries"):
        Augmentation.of(v2.Compose([v2.RandomCrop(4), v2.MixUp()]))


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        ([{"x": image} for image in IMAGES], {"augment": gs.data.RandomFlip()}, "augment needs.*training_step"),
        ((IMAGES, LABELS), {"augment": lambda x, generator: (x, x)}, "augment: .*only the inputs.*training_step"),
        ((IMAGES, LABELS), {"label_smoothing": 0.1}, "label_smoothing.*training_step.*cross_entropy"),
    ],
)
def test_refusal_names_both_settings(data, options, message):
    def step(model, batch):
        return shrink(model, batch["x"] if isinstance(batch, dict) else batch[0])

    with pytest.raises(gs.ConfigError, match=message):
        train(data, training_step=step, **options)
