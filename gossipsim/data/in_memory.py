"""Converts any map-style data set to two tensors (inputs, targets), which are read on demand if they are too large.

The tensors are a shortcut for samples that are fixed. If reading a sample draws random numbers, or gives another value
the second time, the tensors are one draw, for evaluations and partitions. Training then reads every batch again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from gossipsim.data.columns import Entries, OnDemand, Pair, Values
from gossipsim.data.samples import (
    READ_BATCH_SIZE,
    SEVERAL_PARTS_REMEDY,
    UNSIGNED_DTYPES,
    Names,
    Part,
    Samples,
    iter_with_progress,
)
from gossipsim.data.sparse import build_dataset, join_rows
from gossipsim.utils.limits import get_machine_memory
from gossipsim.utils.streams import has_drawn, seeded
from gossipsim.world.memory_budget import measure_memory_budget
from gossipsim.world.rank_devices import measure_gpu_share

MAX_MEMORY_SHARE = 0.25
"""Fraction of the machine's memory that the inputs of a data set may take; larger ones are read on demand."""

MAX_BUDGET_SHARE = 0.5
"""The same for the memory budget of a process. It is generous, as compiled engines need samples in memory."""

SAFE_GPU_BYTES = 1 << 28
"""Size of samples, in bytes, that fits on any GPU."""


class Held(TensorDataset):
    """The tensors (inputs, targets) of another kind of data set.

    Args:
        samples: The samples that they were read from.
        classes: names of the classes, if the targets are strings.
        conversions: The functions that have been applied to the tensors since.

    Attributes:
        entries: names of all entries of a sample except the target, the input first, if samples are dicts.
    """

    def __init__(
        self,
        tensors: Pair,
        samples: Samples,
        classes: Sequence[str] = (),
        conversions: Sequence[Callable[[Any, Any], Pair]] = (),
    ) -> None:
        super().__init__(*cast(tuple[Tensor, Tensor], tensors))
        self.samples, self.classes, self.conversions = samples, tuple(classes), tuple(conversions)
        self.entries = samples.entries

    def draw(self, index: Tensor) -> Pair:
        """Reads samples from the data set again, with the global random generators."""
        return self.convert(self.samples.read(index.tolist()))

    def convert(self, columns: Sequence[Part]) -> Pair:
        """(inputs, targets) for a result of :meth:`Samples.read`."""
        tensors = self.samples.to_pair(columns, self.classes)
        for convert in self.conversions:
            tensors = convert(*tensors)
        return tensors


def convert_tensors(data: Any, convert: Callable[[Any, Any], Pair]) -> TensorDataset:
    """Applies a function of (inputs, targets) to a result of :func:`to_tensor_dataset`, and to its later draws."""
    if isinstance(data, Held):
        return Held(convert(*data.tensors), data.samples, data.classes, (*data.conversions, convert))
    return build_dataset(*convert(*data.tensors))


def scale_bytes(inputs: Values, targets: Values) -> Pair:
    """Inputs of the type uint8 as numbers from 0 to 1."""
    if inputs.dtype != torch.uint8:
        return inputs, targets
    if isinstance(inputs, Entries):
        name, values = next(iter(inputs.entries.items()))
        return Entries({**inputs.entries, name: scale_bytes(values, targets)[0]}), targets
    size = 4 * inputs.nbytes
    if not isinstance(inputs, Tensor) or (size > SAFE_GPU_BYTES and not fits_into_memory(size)):
        return OnDemand(partial(_read_scaled, inputs), inputs.shape, torch.float32, inputs.device), targets
    return inputs.float().div_(255), targets


def _read_scaled(inputs: Values, rows: list[int]) -> Tensor:
    return cast(Tensor, inputs[rows]).float() / 255


def to_tensor_dataset(data: Any, names: Names = (None, None), entries: Sequence[str] = ()) -> Any:
    """Returns a TensorDataset itself, and the samples of any other data set as a TensorDataset.

    Subsets and concatenations of TensorDatasets select rows of the tensors. Any other data set is read, with the same
    random numbers in every run. Inputs or targets that do not fit into the memory budget are read batch by
    batch. Strings as targets become class numbers, in alphabetical order.

    Args:
        names: names of the input and the target, if samples are dicts.
        entries: names of further entries of the samples; the inputs are then :class:`Entries`.

    Raises:
        ValueError: if the data set has no two tensors, or no length.

    >>> x = torch.arange(4.0)
    >>> to_tensor_dataset(Subset(Subset(TensorDataset(x, 2 * x), [3, 1, 0]), [0, 2])).tensors
    (tensor([3., 0.]), tensor([6., 0.]))
    """
    if (tensors := _extract_tensors(data)) is None:
        samples = Samples(data, names, entries)
        columns = _load_columns(samples)
        classes = np.unique(columns[1]).tolist() if isinstance(columns[1], np.ndarray) else ()
        return Held(samples.to_pair(columns, classes), samples, classes)
    if (count := len(tensors)) != 2:
        remedy = "if the inputs are also the targets, pass them twice, or use training_step"
        if count > 1:
            remedy = SEVERAL_PARTS_REMEDY
        raise ValueError(f"has {count} tensors, expected two, (inputs, targets): {remedy}")
    if hasattr(data, "tensors") and not any(tensor.dtype in UNSIGNED_DTYPES for tensor in tensors):
        return data
    return TensorDataset(*(tensor.long() if tensor.dtype in UNSIGNED_DTYPES else tensor for tensor in tensors))


def _extract_tensors(data: Any) -> Sequence[Tensor] | None:
    """The tensors whose rows are the samples, if only torch's own `__getitem__` is involved; else None."""
    getitem = getattr(type(data), "__getitem__", None)
    if getitem in (TensorDataset.__getitem__, None) and not hasattr(data, "__getitems__"):
        return getattr(data, "tensors", None)
    if type(data) is Subset and (parent_tensors := _extract_tensors(data.dataset)) is not None:
        rows = torch.as_tensor(data.indices, dtype=torch.int64)
        return [(tensor.long() if tensor.dtype in UNSIGNED_DTYPES else tensor)[rows] for tensor in parent_tensors]
    if type(data) is ConcatDataset:
        parts = [_extract_tensors(part) or () for part in data.datasets]
        if all(parts) and len({tuple(tensor.shape[1:] for tensor in part) for part in parts}) == 1:
            return [join_rows(column) for column in zip(*parts, strict=True)]
    return None


def _load_columns(samples: Samples) -> Sequence[Any]:
    """(inputs, targets, further entries ...) of all samples, in memory or read on demand."""
    with seeded(0, None, "data set"):
        first = samples.read([0])
    sizes = [column.nbytes * len(samples) for column in first]
    large = [not fits_into_memory(size) for size in sizes]
    if not any(large):
        try:
            return _read_all_samples(samples)
        except _AllocationFailed:
            large = [True] * len(sizes)
    samples.exceeds_budget = max(sizes) <= MAX_MEMORY_SHARE * get_machine_memory()
    has_vector_targets = isinstance(first[1], Tensor) and first[1].numel() > 1
    targets = _make_lazy_column(samples, first, 1) if large[1] and has_vector_targets else samples.targets()
    if targets is None:  # one per sample is always held: partitions look at them
        (targets,) = _read_all_samples(samples, slice(1, 2))
    further_entries = [_make_lazy_column(samples, first, k) for k in range(2, len(first))]
    return [_make_lazy_column(samples, first, 0), targets, *further_entries]


def _make_lazy_column(samples: Samples, first: Sequence[Any], part: int) -> OnDemand:
    example = first[part]
    shape = (len(samples), *example.shape[1:])
    return OnDemand(partial(_read_part, samples, part), shape, example.dtype, example.device)


def _read_part(samples: Samples, part: int, indices: list[int]) -> Part:
    return samples.drawn(indices)[part]


def fits_into_memory(size: int) -> bool:
    """Whether this process may hold a tensor of `size` bytes."""
    return size <= min(MAX_MEMORY_SHARE * get_machine_memory(), MAX_BUDGET_SHARE * measure_memory_budget())


class _AllocationFailed(MemoryError):
    """There is no memory for a column of all samples."""


def _read_all_samples(samples: Samples, parts: slice = slice(None)) -> list[Part]:
    """(inputs, targets, further entries ...) of all samples, or a slice of these parts."""
    columns: list[Any] = []
    with seeded(0, None, "data set"):
        for indices in iter_with_progress(len(samples), READ_BATCH_SIZE, f"samples of {samples.kind}"):
            batches = samples.read(indices)[parts]
            columns = columns or [_allocate_column(batch, len(samples)) for batch in batches]
            columns = [_store_batch(column, batch, indices) for column, batch in zip(columns, batches, strict=True)]
        samples.has_drawn = has_drawn(0, None, "data set")
    return columns


def _allocate_column(batch: Part, length: int) -> Part:
    """An empty column for `length` samples, with the type and the memory format of a batch."""
    shape = (length, *batch.shape[1:])
    if not isinstance(batch, Tensor):
        return np.zeros(shape, batch.dtype)
    strides = torch.cat([batch[:2].detach()] * 2).stride()  # channels stay last, which decides the bits of convolutions
    try:
        return torch.empty_strided(shape, strides, dtype=batch.dtype, device=batch.device)
    except RuntimeError as error:
        raise _AllocationFailed(str(error)) from error


def _store_batch(column: Any, batch: Any, indices: range) -> Part:
    """Writes a batch into a column. Returns the column, or a copy if the batch needs a wider type."""
    if type(batch) is not type(column):
        raise ValueError("has both strings and numbers as targets: use one kind for all samples")
    if batch.shape[1:] != column.shape[1:]:
        raise ValueError(
            f"has samples of different shapes, {tuple(column.shape[1:])} and {tuple(batch.shape[1:])}: "
            "crop, resize or pad them, or pass collate"
        )
    widened: Part
    if isinstance(column, Tensor):
        widened = column.to(torch.promote_types(column.dtype, batch.dtype))
    else:
        widened = column.astype(np.promote_types(column.dtype, batch.dtype), copy=False)
    widened[indices.start : indices.stop] = batch
    return widened


def move_to_device(values: Values, device: torch.device, dtype: torch.dtype) -> Values:
    """Samples on a device. If they would take too much of a GPU's memory, only batches are copied there."""
    size = values.numel() * dtype.itemsize
    large = device.type == "cuda" and type(values) is Tensor and values.dim() > 1 and size > SAFE_GPU_BYTES
    if large and size > MAX_MEMORY_SHARE * measure_gpu_share(device):
        return OnDemand(lambda places: values[places], values.shape, dtype, device)
    return values.to(device, dtype)
