"""Holds the fixed samples of a data set as they are, for batches that the user's code takes apart."""

from __future__ import annotations

from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import Subset, TensorDataset

from gossipsim.data.in_memory import fits_into_memory
from gossipsim.data.samples import READ_BATCH_SIZE, fetch_samples, iter_with_progress
from gossipsim.utils.streams import has_drawn, seeded
from gossipsim.utils.torch_private import pytree

OBJECT_BYTES = 400
"""Approximate memory of a tensor object without its numbers."""

_COPIED_TYPES = (Tensor, np.ndarray, np.generic, int, float, str, bytes)
"""The parts of samples that the default collation copies, so that no batch can change them."""


def read_fixed_samples(data: Any) -> list[Any] | None:
    """All samples of a data set. None if they draw random numbers, do not fit into memory, or are there already."""
    if is_in_memory(data):
        return None
    held: list[Any] = []
    with seeded(0, None, "data set"):
        for indices in iter_with_progress(len(data), READ_BATCH_SIZE, f"samples of {type(data).__name__}"):
            samples = fetch_samples(data, indices)
            if not isinstance(samples, list) or has_drawn(0, None, "data set"):
                return None
            if not held and not _can_hold(samples, len(data)):
                return None
            held += map(_detach_from_storage, samples)
    return held


def is_in_memory(data: Any) -> bool:
    """Whether reading a sample only looks it up."""
    return is_in_memory(data.dataset) if type(data) is Subset else type(data) in (list, tuple, TensorDataset)


def _can_hold(samples: list[Any], count: int) -> bool:
    """Whether `count` samples like these can be held."""
    parts = pytree.tree_leaves(samples)
    if not all(isinstance(part, _COPIED_TYPES) for part in parts):
        return False
    size = sum(OBJECT_BYTES + getattr(part, "nbytes", 0) for part in parts)
    return fits_into_memory(size * count // len(samples))


def _detach_from_storage(sample: Any) -> Any:
    """The sample with copies of its views: a small crop would keep a whole picture alive."""
    parts, structure = pytree.tree_flatten(sample)
    if not any(map(_is_view, parts)):
        return sample
    return pytree.tree_unflatten([_copy_part(part) if _is_view(part) else part for part in parts], structure)


def _is_view(part: object) -> bool:
    if isinstance(part, np.ndarray):
        return part.base is not None
    return type(part) is Tensor and not part.is_sparse and part.untyped_storage().nbytes() > part.nbytes


def _copy_part(part: Any) -> Any:
    return part.clone() if isinstance(part, Tensor) else np.array(part, order="K")
