"""The inputs or the targets of a data set, (samples, ...), if they are not one tensor.

    OnDemand   too large to hold: selecting samples reads them
    Entries    several tensors by name, such as tokens and their mask

Both tell their shape and type as a tensor does, and select samples. Nothing computes with them.
"""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn, cast

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence

Key = int | slice | Tensor | list[int]
"""Selects samples."""


class Column(ABC):
    """Samples of one shape and type.

    Attributes:
        refusal: Why an operation of tensors does not work.
    """

    refusal: ClassVar[str]

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> None:
        self.shape = torch.Size(shape)
        self.dtype = dtype
        self.device = device

    @abstractmethod
    def __getitem__(self, key: Key) -> Values:
        """Some samples."""

    @abstractmethod
    def to(self, *args: Any, **kwargs: Any) -> Column:
        """The samples on another device or in another type, with the arguments of `Tensor.to`."""

    @property
    @abstractmethod
    def nbytes(self) -> int:
        """The memory that it holds."""

    def __len__(self) -> int:
        return self.shape[0]

    def size(self, dim: int) -> int:
        return self.shape[dim]

    def dim(self) -> int:
        return len(self.shape)

    def numel(self) -> int:
        return self.shape.numel()

    def is_floating_point(self) -> bool:
        return self.dtype.is_floating_point

    def index_select(self, dim: int, index: Tensor) -> Values:
        if dim != 0:
            raise TypeError(f"samples are read whole: select along dimension 0, not {dim}")
        return self[index]

    @classmethod
    def __torch_function__(cls, function: Callable[..., Any], *_: object, **__: object) -> NoReturn:
        raise TypeError(f"{function.__name__} {cls.refusal}")

    if not TYPE_CHECKING:  # a type checker would accept any attribute

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(f"{name} {self.refusal}")


Values = Tensor | Column
"""The inputs or the targets of some samples."""

Pair = tuple[Values, Values]
"""The inputs and the targets of a set."""


class OnDemand(Column):
    """Samples that are read when they are selected.

    Args:
        read: Returns the samples at some indices.
    """

    refusal = "needs all samples at once, and they do not fit into memory: take batches"

    def __init__(
        self, read: Callable[[list[int]], Any], shape: Sequence[int], dtype: torch.dtype, device: torch.device
    ) -> None:
        super().__init__(shape, dtype, device)
        self.read = read

    def __getitem__(self, key: Key) -> Tensor:
        if isinstance(key, int) or getattr(key, "ndim", None) == 0:  # samplers also give scalars of numpy and torch
            return self[[int(cast(int, key))]][0]
        if isinstance(key, slice):
            indices = list(range(len(self))[key])
        else:
            index = torch.as_tensor(key)
            indices = (
                index.nonzero().flatten() if index.dtype == torch.bool else index + len(self) * (index < 0)
            ).tolist()
        if not indices:
            return torch.empty(0, *self.shape[1:], dtype=self.dtype, device=self.device)
        rows = self.read(indices)
        if not isinstance(rows, Tensor) or rows.shape[1:] != self.shape[1:]:
            shapes = tuple(self.shape[1:]), tuple(rows.shape[1:])
            raise ValueError(f"samples differ in shape, such as {shapes[0]} and {shapes[1]}: crop, resize or pad them")
        return copy_batch_to(rows, self.device, self.dtype)

    def to(self, *args: Any, **kwargs: Any) -> OnDemand:
        options = [*args, *kwargs.values()]
        dtype = next((value for value in options if isinstance(value, torch.dtype)), self.dtype)
        device = next((value for value in options if isinstance(value, str | torch.device)), self.device)
        return OnDemand(self.read, self.shape, dtype, torch.device(device))

    @property
    def nbytes(self) -> int:
        return 0

    def __repr__(self) -> str:
        return f"OnDemand(shape={tuple(self.shape)}, dtype={self.dtype})"


class Entries(Column):
    """Inputs with several entries, which the model gets by name. Shape and dtype are those of the first.

    Attributes:
        loop_only: Why nodes are not stacked.

    >>> inputs = Entries({"input_ids": torch.tensor([[5, 6], [7, 0]]), "mask": torch.tensor([[1, 1], [1, 0]])})
    >>> inputs.shape, inputs[1:].entries["mask"]
    (torch.Size([2, 2]), tensor([[1, 0]]))
    """

    refusal = "does not work on inputs with several entries, which only the model can take apart"
    loop_only = "the inputs have several entries"

    def __init__(self, entries: Mapping[str, Any]) -> None:
        first = next(iter(entries.values()))
        super().__init__(first.shape, first.dtype, first.device)
        self.entries = entries

    def map_entries(self, function: Callable[[Any], Values]) -> Entries:
        """Applies `function` to every entry."""
        return Entries({name: function(values) for name, values in self.entries.items()})

    def __getitem__(self, key: Key) -> Entries:
        return self.map_entries(lambda values: values[key])

    def index_select(self, dim: int, index: Tensor) -> Entries:
        return self.map_entries(lambda values: values.index_select(dim, index))

    def to(self, *args: Any, **kwargs: Any) -> Entries:
        return self.map_entries(lambda values: values.to(*args, **kwargs))

    def clone(self) -> Entries:
        return self.map_entries(torch.clone)

    def chunk(self, count: int) -> list[Entries]:
        """The samples in up to `count` parts."""
        parts = zip(*(values.chunk(count) for values in self.entries.values()), strict=True)
        return [Entries(dict(zip(self.entries, part, strict=True))) for part in parts]

    @property
    def nbytes(self) -> int:
        return sum(values.nbytes for values in self.entries.values())

    def __repr__(self) -> str:
        return f"Entries({', '.join(f'{name}={tuple(values.shape)}' for name, values in self.entries.items())})"


def list_parts(values: Values) -> list[Values]:
    """The entries of some inputs, or the inputs themselves."""
    return list(values.entries.values()) if isinstance(values, Entries) else [values]


def is_read_on_demand(values: Values) -> bool:
    """Whether selecting samples reads them from their data set."""
    return any(isinstance(part, OnDemand) for part in list_parts(values))


def join_on_demand(parts: Sequence[Tensor | OnDemand]) -> OnDemand:
    """Concatenates samples without reading them.

    >>> unread = OnDemand(lambda indices: 10 + torch.tensor(indices), (3,), torch.int64, torch.device("cpu"))
    >>> join_on_demand([torch.tensor([5, 6]), unread])[[4, 0, 2]]
    tensor([12,  5, 10])
    """
    shape = (sum(map(len, parts)), *parts[0].shape[1:])
    dtype = reduce(torch.promote_types, [part.dtype for part in parts])
    return OnDemand(partial(_read_joined, tuple(parts), dtype), shape, dtype, parts[0].device)


def _read_joined(parts: Sequence[Tensor | OnDemand], dtype: torch.dtype, indices: list[int]) -> Tensor:
    firsts = np.cumsum([0, *map(len, parts)])
    owners = np.searchsorted(firsts, indices, side="right") - 1
    own_indices = np.array(indices) - firsts[owners]
    samples = torch.empty(len(indices), *parts[0].shape[1:], dtype=dtype, device=parts[0].device)
    for owner in np.unique(owners):
        rows = np.flatnonzero(owners == owner)
        samples[rows] = parts[owner][own_indices[rows].tolist()].to(dtype)
    return samples


def copy_batch_to(values: Tensor, device: torch.device, dtype: torch.dtype | None) -> Tensor:
    """A batch on a device. It reaches a GPU through pinned memory, so the copy does not wait for earlier steps."""
    if device.type != "cuda" or values.device.type != "cpu":
        return values.to(device=device, dtype=dtype)
    with suppress(RuntimeError):  # the system limits pinned memory
        values = values.pin_memory()
    return values.to(device=device, dtype=dtype, non_blocking=True)


def convert_batch(batch: Any, device: torch.device, dtype: torch.dtype | None) -> Any:
    """A batch on a device. Floating-point tensors get `dtype`, unless that is None."""
    if isinstance(batch, Tensor):
        return copy_batch_to(batch, device, dtype if batch.is_floating_point() else None)
    if isinstance(batch, PackedSequence):
        values: Any = batch
        return values.to(device=device, dtype=dtype if batch.data.is_floating_point() else None)
    if isinstance(batch, Mapping):
        converted: Any = copy.copy(batch)
        converted.update({name: convert_batch(value, device, dtype) for name, value in batch.items()})
        return converted
    if isinstance(batch, tuple | list):
        parts = [convert_batch(part, device, dtype) for part in batch]
        return getattr(batch, "_make", type(batch))(parts)
    return batch.to(device) if hasattr(batch, "to") else batch
