"""torchvision's transforms as steps of an augmentation. They draw from the global generator, which the node provides.

A transform gives all images of a batch the same draws, so it is called for each image, as in a data set.
`MixUp` and `CutMix` need the whole batch.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.spec.given import is_instance


class PerImage:
    """Applies a transform to each image of a batch, without its target."""

    def __init__(self, transform: Any) -> None:
        self._transform = transform

    def __call__(self, batch: Tensor, generator: object) -> Tensor:
        # The batch may be a view of the training set, and some transforms work in place.
        return torch.stack([self._transform(image).as_subclass(Tensor) for image in batch.clone()])


class PerBatch:
    """Applies a transform that mixes the images of a batch and their targets."""

    def __init__(self, transform: Any) -> None:
        self._transform = transform

    def with_targets(self, batch: Tensor, targets: Tensor, generator: object) -> tuple[Tensor, Tensor]:
        """The mixed images, and the mixed probabilities of the classes."""
        batch, targets = self._transform(batch, targets)
        return batch, targets


def is_torchvision_transform(step: object) -> bool:
    """Whether it is one of torchvision's transforms, a subclass, or a `Sequential` that has one."""
    if isinstance(step, nn.Sequential):
        return any(map(is_torchvision_transform, step))
    return any(cls.__module__.startswith("torchvision.transforms.") for cls in type(step).__mro__)


def adapt_transform(transform: Any) -> PerImage | PerBatch:
    """The step of an augmentation for a transform.

    Raises:
        ValueError: It combines transforms of single images with transforms of batches.
    """
    kinds = set(map(_mixes_batch, _list_members(transform)))
    if len(kinds) > 1:
        raise ValueError(
            "augment: MixUp and CutMix need the whole batch, but the other transforms need single images; pass them as "
            "separate entries of a list, as in augment=[v2.RandomCrop(32, 4), v2.MixUp(num_classes=10)], or use "
            "gossipsim.data.Mixup"
        )
    return PerBatch(transform) if True in kinds else PerImage(transform)


def _list_members(transform: Any) -> list[Any]:
    """The transforms within containers such as `Compose` and `RandomChoice`."""
    members = transform if isinstance(transform, nn.Sequential) else getattr(transform, "transforms", None)
    if members is None:
        return [transform]
    return [leaf for member in members for leaf in _list_members(member)]


def _mixes_batch(transform: object) -> bool:
    return any(is_instance(transform, "torchvision.transforms.v2", name) for name in ("MixUp", "CutMix"))
