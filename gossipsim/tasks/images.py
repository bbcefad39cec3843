"""Image classification from a training file and a held-out file, which are downloaded if they are missing.

The training set consists of the first `train_size` images of the training file. By default, the test set is the whole
held-out file, and there is no validation set. `val_size` takes a fixed random subset of the training file for it, and
the training set shrinks: MNIST with `val_size=5000` has 55,000/5,000/10,000 images.

With `test_size`, the test set consists of that many images, evenly spaced over the held-out file. (The first images of
a file need not be representative: a CNN classifies 98.2 % of MNIST's first 5,000 test images correctly, but 99.5 % of
the others.) Unless `val_from` is "train", the validation set then consists of `val_size` images, evenly spaced over the
rest. It shrinks if the file is too small for both: 60,000/10,000/1,000 gives 60,000/9,000/1,000.

`split` contains the actual sizes, and `requested_split` the requested ones. Images are float32, normalized with the
mean and standard deviation of the training file's pixels.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from gossipsim.spec.signature import keeps_arguments
from gossipsim.tasks.classification import Classification
from gossipsim.utils.named_warnings import explain_no_effect

Arrays = tuple[Tensor, Tensor]
ValidationSource = Literal["test", "train"]

MIN_CLASSES = 10
"""Minimum number of classes, even if custom files have fewer."""

VAL_SIZE_BESIDE_TEST_SIZE = 10_000
"""The default of `val_size` if `test_size` is set."""

NORMALIZED_IMAGES = 128
"""Images that are normalized at a time, while they are in the cache."""


@keeps_arguments
class ImageTask(Classification):
    """Splits and normalizes images with integer pixels from 0 to 255, (count, channels, height, width).

    Args:
        name: Name of the data set, for error messages.
        training: (images, labels) of the training file.
        held_out: (images, labels) of the held-out file.
        sizes: "train_size", "val_size" and "test_size". The last two may be None.
        mean: Mean of each channel, for pixels from 0 to 1. Default: that of the training images.
        std: Standard deviation of each channel, for pixels from 0 to 1. Default: that of the training images.
        groups: Groups of the images in both files, if known.
        val_from: The file that gives the validation images.

    Attributes:
        tests_on_whole_set: Whether `test_size` was left to its default.
        needs_val_size: Whether there is no validation set, although the user has not ruled it out.
    """

    tests_on_whole_set = False
    needs_val_size = False

    def __init__(
        self,
        name: str,
        training: Arrays,
        held_out: Arrays,
        sizes: Mapping[str, int | None],
        mean: tuple[float, ...] | None = None,
        std: tuple[float, ...] | None = None,
        groups: tuple[Sequence[str], Sequence[str]] | None = None,
        val_from: ValidationSource | None = None,
    ) -> None:
        train_size, val_size, test_size = sizes["train_size"], sizes["val_size"], sizes["test_size"]
        assert train_size is not None
        if test_size is None:
            self._leave_test_set_whole(val_size, val_from)
            test_size = len(held_out[1])
            val_size = val_size or 0
            val_from = "train"
        elif val_size is None:
            val_size = VAL_SIZE_BESIDE_TEST_SIZE
        for key, size, available in (
            ("train_size", train_size, len(training[1])),
            ("val_size", val_size, len(training[1]) - 1 if val_from == "train" else len(held_out[1])),
            ("test_size", test_size, len(held_out[1])),
        ):
            if size > available:
                raise ValueError(f"{key} is {size} but {name} has only {available} images for it")
        self.requested_split = {"train": train_size, "val": val_size, "test": test_size}
        test = _space_evenly(len(held_out[1]), test_size)
        train: slice | Tensor
        if val_from == "train" and val_size:
            # Even spacing would pick one group of writers, since they alternate in MNIST's training file.
            # RandomState gives the same numbers in every version of numpy.
            order = torch.from_numpy(np.random.RandomState(0).permutation(len(training[1])))
            val_file, val = training, order[:val_size].sort().values
            train = order[val_size:].sort().values[:train_size]
        else:
            rest = torch.from_numpy(np.setdiff1d(np.arange(len(held_out[1])), test.numpy()))
            val_file, val = held_out, rest[_space_evenly(len(rest), min(val_size, len(rest)))]
            train = slice(train_size)
        if groups is not None:
            self.groups, self.test_groups = groups[0][:train_size], [groups[1][index] for index in test.tolist()]
        if mean is None or std is None:
            mean, std = _compute_channel_stats(training[0])
        super().__init__(
            (_normalize_images(training[0][train], mean, std), training[1][train].long()),
            (_normalize_images(val_file[0][val], mean, std), val_file[1][val].long()),
            (_normalize_images(held_out[0][test], mean, std), held_out[1][test].long()),
            num_classes=max(
                MIN_CLASSES, 1 + max(int(labels.max()) for _, labels in (training, held_out) if len(labels))
            ),
        )

    def _leave_test_set_whole(self, val_size: int | None, val_from: ValidationSource | None) -> None:
        """Notes that `test_size` is not set. Raises ValueError if validation needs some of the test images."""
        if val_from == "test" and val_size != 0:
            raise ValueError(
                'val_from is "test", but without test_size, all test images are used for testing; set test_size, or '
                "remove val_from to validate on training images"
            )
        self.tests_on_whole_set = True
        self.needs_val_size = val_size is None
        if val_size is None and val_from is not None:
            self.assumptions = (explain_no_effect("task", "there is no validation set without val_size", "val_from"),)


def _space_evenly(total: int, count: int) -> Tensor:
    """`count` ascending indices below `total`: the middle of each of `count` equal parts."""
    return (2 * torch.arange(count) + 1) * total // max(2 * count, 1)


def _normalize_images(images: Tensor, mean: tuple[float, ...], std: tuple[float, ...]) -> Tensor:
    """(images / 255 - mean) / std in float32, with numpy: on busy cores, the threads of torch wait for each other."""
    center, scale = (np.array(values, np.float32).reshape(-1, 1, 1) for values in (mean, std))
    normalized = torch.empty_like(images, dtype=torch.float32)
    pixels, numbers = images.numpy(), normalized.numpy()
    for start in range(0, len(images), NORMALIZED_IMAGES):
        part = numbers[start : start + NORMALIZED_IMAGES]
        part[...] = pixels[start : start + NORMALIZED_IMAGES]
        part /= 255
        part -= center
        part /= scale
    return normalized


def _compute_channel_stats(images: Tensor) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Exact mean and standard deviation of each channel, from the counts of its 256 pixel values."""
    levels = torch.arange(256, dtype=torch.float64) / 255
    means, deviations = [], []
    for channel in range(images.shape[1]):
        shares = torch.bincount(images[:, channel].reshape(-1), minlength=256).double()
        shares /= shares.sum()
        means.append(float(shares @ levels))
        deviations.append(max(float(shares @ (levels - means[-1]).square()) ** 0.5, 1 / 255))
    return tuple(means), tuple(deviations)
