"""Augmentation of image batches (batch, channels, height, width), with a random generator per node."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from gossipsim.data.vision_transforms import adapt_transform, is_torchvision_transform
from gossipsim.spec.ranges import NonNegativeInt, Positive, PositiveInt, Probability
from gossipsim.spec.signature import checked
from gossipsim.utils.streams import SeedDraws

Generators = torch.Generator | list[torch.Generator] | SeedDraws
"""The generator of a batch, or one for each of its equal parts: the concatenated batches of several nodes."""


@checked
@dataclass(frozen=True)
class RandomShift:
    """Shifts each image by up to `pixels` in both directions, independently; the border is repeated.

    Args:
        pixels: Largest shift in each direction.
    """

    pixels: NonNegativeInt = 2

    def __call__(self, batch: Tensor, generator: Generators) -> Tensor:
        return _crop_randomly(functional.pad(batch, [self.pixels] * 4, mode="replicate"), batch.shape, generator)


@checked
@dataclass(frozen=True)
class RandomFlip:
    """Mirrors each image left to right, independently.

    Args:
        probability: Probability of a mirrored image.
    """

    probability: Probability = 0.5

    def __call__(self, batch: Tensor, generator: Generators) -> Tensor:
        draws = _draw_per_image(None, 1, batch, generator)
        return torch.where((draws < self.probability).view(-1, 1, 1, 1), batch.flip(-1), batch)


@checked
@dataclass(frozen=True)
class RandomCrop:
    """Pads each image with `padding` zeros on all sides and crops it to its size at a random place.

    The usual augmentation for CIFAR, together with `RandomFlip`.

    Args:
        padding: Width of the border, and largest shift in each direction.
    """

    padding: NonNegativeInt = 4

    def __call__(self, batch: Tensor, generator: Generators) -> Tensor:
        return _crop_randomly(functional.pad(batch, [self.padding] * 4), batch.shape, generator)


@checked
@dataclass(frozen=True)
class Cutout:
    """Sets a square of `size` x `size` pixels to zero, centered at a random pixel of each image.

    Source: DeVries and Taylor, Improved Regularization of Convolutional Neural Networks with Cutout, 2017.

    Args:
        size: Side of the square in pixels. It may extend beyond the image.
    """

    size: PositiveInt = 16

    def __call__(self, batch: Tensor, generator: Generators) -> Tensor:
        inside = []
        for length in batch.shape[-2:]:
            first = _draw_per_image(length, 1, batch, generator)[0] - self.size // 2
            pixels = torch.arange(length, device=batch.device)
            inside.append((first <= pixels) & (pixels < first + self.size))
        return batch.masked_fill(inside[0][:, None, :, None] & inside[1][:, None, None, :], 0)


@checked
@dataclass(frozen=True)
class Mixup:
    """Replaces each sample and its target by a weighted mean with another sample of the batch.

    The weight is drawn from Beta(alpha, alpha), once per batch. Classes become probabilities.

    Source: Zhang et al., mixup: Beyond Empirical Risk Minimization, ICLR 2018.

    Args:
        alpha: Parameter of the Beta distribution. Small values rarely mix much.
    """

    alpha: Positive = 0.2

    def with_targets(self, batch: Tensor, targets: Tensor, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        """The mixed inputs, and the mixed targets (one-hot for classes)."""
        seed = int(torch.randint(0, 2**62, (), generator=generator))
        weight = float(np.random.default_rng(seed).beta(self.alpha, self.alpha))
        others = torch.randperm(len(batch), generator=generator).to(batch.device, non_blocking=True)
        return torch.lerp(batch[others], batch, weight), torch.lerp(targets[others], targets, weight)


class Augmentation:
    """Applies several augmentations in order.

    Args:
        steps: Callables (inputs, generator) -> inputs, objects with a method `with_targets`, like :class:`Mixup`, or
            transforms of torchvision.

    Attributes:
        mixes_targets: Whether targets change, too.
        custom: Whether a step is the user's own, and so may draw from global generators.
        takes_many_nodes: Whether all steps accept a list of :data:`Generators`.

    Raises:
        ValueError: A step is neither.
    """

    def __init__(self, steps: Sequence[Any]) -> None:
        for step in steps:
            if not (callable(step) or hasattr(step, "with_targets")):
                example = '{"class": "gossipsim.data.RandomFlip"}'
                raise ValueError(f"augment must be callable, such as {example}, or a list of them; got {step}")
        self.steps = [step() if isinstance(step, type) else step for step in steps]
        self._calls = [adapt_transform(step) if is_torchvision_transform(step) else step for step in self.steps]
        self.mixes_targets = any(hasattr(step, "with_targets") for step in self._calls)
        self.custom = any(not type(step).__module__.startswith("gossipsim.data.") for step in self.steps)
        self.takes_many_nodes = not (self.custom or self.mixes_targets)

    @classmethod
    def of(cls, augment: Any) -> Augmentation:
        """The augmentation for a trainer's `augment`: None, one step or a list."""
        return cls(() if augment is None else augment if isinstance(augment, list | tuple) else [augment])

    def __call__(self, batch: Tensor, targets: Tensor, classes: int, generator: Generators) -> tuple[Tensor, Tensor]:
        """The new inputs and targets. Class indices that are mixed become probabilities (batch, classes)."""
        if self.steps and self.takes_many_nodes and batch.is_cuda and not isinstance(generator, SeedDraws):
            generator = SeedDraws(_list_generators(generator))  # the GPU would idle during a draw for each node
        for step in self._calls:
            if not hasattr(step, "with_targets"):
                batch = step(batch, generator)
                continue
            if not targets.is_floating_point():
                targets = functional.one_hot(targets, classes).to(batch.dtype)
            batch, targets = step.with_targets(batch, targets, generator)
        return batch, targets

    def transform_loaded(self, batch: Any, classes: int, generator: torch.Generator) -> Any:
        """A batch of a `training_step` or `collate` with new inputs: the batch itself, or its first entry.

        Raises:
            ValueError: The inputs are not a tensor, or there are no targets to mix.
            ConfigError: A step has not returned a tensor.
        """
        parts = list(batch) if isinstance(batch, tuple | list) else [batch]
        if not (parts and isinstance(parts[0], Tensor)):
            raise ValueError(
                "augment needs a batch that is a tensor, or whose first entry is one, but training_step, collate, "
                f"tokenizer or the model's own loss gets a {type(batch).__name__} without one; augment the samples in "
                "the data set or in training_step instead"
            )
        if not self.mixes_targets:
            parts[0], _ = self(parts[0], parts[0], classes, generator)
        elif len(parts) == 2 and isinstance(parts[1], Tensor):
            parts[:] = self(parts[0], parts[1], classes, generator)
        else:
            raise ValueError("augment mixes targets, so training_step must get a pair (inputs, targets) of tensors")
        inputs: object = next(iter(parts))
        if not isinstance(inputs, Tensor):  # no check before the run may call the user's function
            from gossipsim.spec.config import ConfigError

            problem = "it gets only the inputs, even with training_step, and must return them as one tensor"
            remedy = "change targets or make several views in training_step"
            raise ConfigError([f"augment: {problem}, but has returned a {type(inputs).__name__}; {remedy}"])
        if isinstance(batch, Tensor):
            return parts[0]
        return getattr(batch, "_make", type(batch))(parts)


NO_AUGMENTATION = Augmentation(())


def _list_generators(generator: torch.Generator | list[torch.Generator]) -> list[torch.Generator]:
    return generator if isinstance(generator, list) else [generator]


def _draw_per_image(limit: int | None, count: int, batch: Tensor, generator: Generators) -> Tensor:
    """Random numbers (count, images, 1) on the device of a batch. They are drawn on the CPU, and copied at once.

    Args:
        limit: They are integers below it. None: they are in [0, 1).
    """
    if isinstance(generator, SeedDraws):
        images = len(batch) // len(generator)
        by_node = generator.draw(count * images).reshape(len(generator), count, images)
        values = by_node.swapaxes(0, 1).reshape(count, len(batch), 1)
        numbers = torch.from_numpy(values if limit is None else (limit * values).astype(np.int64))
    else:
        generators = _list_generators(generator)
        shape = count, len(batch) // len(generators), 1
        if limit is None:
            numbers = torch.cat([torch.rand(shape, generator=own) for own in generators], 1)
        else:
            numbers = torch.cat([torch.randint(limit, shape, generator=own) for own in generators], 1)
    return numbers.to(batch.device, non_blocking=True)


def _crop_randomly(padded: Tensor, shape: torch.Size, generator: Generators) -> Tensor:
    """Crops each image to `shape` (batch, channels, height, width), at a random place of its own."""
    count, channels, height, width = shape
    max_offset = padded.shape[-1] - width
    offsets = _draw_per_image(max_offset + 1, 2, padded, generator)
    rows = offsets[0] + torch.arange(height, device=padded.device)
    columns = offsets[1] + torch.arange(width, device=padded.device)
    image = torch.arange(count, device=padded.device).view(-1, 1, 1, 1)
    channel = torch.arange(channels, device=padded.device).view(1, -1, 1, 1)
    return padded[image, channel, rows.view(count, 1, -1, 1), columns.view(count, 1, 1, -1)]
