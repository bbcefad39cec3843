"""Augmentation: seeded, per image, value-preserving."""

import pytest
import torch

from gossipsim.data import Cutout, Mixup, RandomCrop, RandomFlip, RandomShift, digits


def images(count: int = 64) -> torch.Tensor:
    return torch.arange(count * 2 * 5 * 6, dtype=torch.float64).view(count, 2, 5, 6)


@pytest.mark.parametrize("augment", [RandomShift(2), RandomCrop(2), RandomFlip(), Cutout(3)])
def test_augmentation_depends_only_on_the_generator(augment):
    first, again, other = (augment(images(), torch.Generator().manual_seed(s)) for s in (0, 0, 1))
    assert first.equal(again)
    assert not first.equal(other)
    assert first.shape == images().shape
    assert first.dtype == torch.float64


def test_a_shift_moves_each_image_as_a_whole_and_repeats_the_border():
    batch = images()
    shifted = RandomShift(1)(batch, torch.Generator().manual_seed(0))
    seen = set()
    for before, after in zip(batch, shifted, strict=True):
        moves = [
            (dy, dx)
            for dy in (-1, 0, 1)
            for dx in (-1, 0, 1)
            if after.equal(before[:, (torch.arange(5) + dy).clamp(0, 4)][:, :, (torch.arange(6) + dx).clamp(0, 5)])
        ]
        assert len(moves) == 1
        seen.add(moves[0])
    assert len(seen) == 9


def test_a_flip_mirrors_about_half_of_the_images():
    batch = images(400)
    flipped = RandomFlip()(batch, torch.Generator().manual_seed(0))
    mirrored = sum(after.equal(before.flip(-1)) for before, after in zip(batch, flipped, strict=True))
    kept = sum(after.equal(before) for before, after in zip(batch, flipped, strict=True))
    assert mirrored + kept == 400
    assert 150 < mirrored < 250
    assert RandomShift(0)(batch, torch.Generator()).equal(batch)
    assert RandomFlip(0.0)(batch, torch.Generator()).equal(batch)


def test_a_crop_moves_each_image_and_fills_up_with_zeros():
    batch = images() + 1
    cropped = RandomCrop(1)(batch, torch.Generator().manual_seed(0))
    padded = torch.nn.functional.pad(batch, [1, 1, 1, 1])
    seen = set()
    for before, after in zip(padded, cropped, strict=True):
        places = [(y, x) for y in range(3) for x in range(3) if after.equal(before[:, y : y + 5, x : x + 6])]
        assert len(places) == 1
        seen.add(places[0])
    assert len(seen) == 9


def test_cutout_removes_a_square_that_may_reach_beyond_the_image():
    batch = torch.ones(500, 2, 7, 7)
    removed = (Cutout(3)(batch, torch.Generator().manual_seed(0)) == 0).all(dim=1)
    rows, columns = removed.any(dim=2).sum(dim=1), removed.any(dim=1).sum(dim=1)
    assert removed.sum(dim=(1, 2)).equal(rows * columns)  # a rectangle
    assert {(int(r), int(c)) for r, c in zip(rows, columns, strict=True)} == {(2, 2), (2, 3), (3, 2), (3, 3)}


def test_mixup_takes_the_same_weights_for_inputs_and_targets():
    batch = torch.eye(8, dtype=torch.float64)
    inputs, targets = Mixup(1.0).with_targets(batch, 2 * batch, torch.Generator().manual_seed(0))
    assert targets.equal(2 * inputs)
    torch.testing.assert_close(inputs.sum(dim=1), torch.ones(8, dtype=torch.float64))
    (weight,) = inputs.diagonal()[inputs.diagonal() < 1].unique()
    assert 0 < weight < 1


def test_augmentations_reject_parameters_out_of_range():
    with pytest.raises(ValueError, match="padding"):
        RandomCrop(-1)
    with pytest.raises(ValueError, match="size"):
        Cutout(0)
    with pytest.raises(ValueError, match="alpha"):
        Mixup(0.0)
    with pytest.raises(ValueError, match="pixels"):
        RandomShift(-1)
    with pytest.raises(ValueError, match="probability"):
        RandomFlip(1.5)


def test_embedded_digits_load():
    pictures, labels = digits()
    assert pictures.shape == (1797, 8, 8)
    assert (int(pictures.min()), int(pictures.max())) == (0, 16)
    assert torch.bincount(labels).tolist() == [178, 182, 177, 183, 181, 182, 181, 179, 174, 180]
