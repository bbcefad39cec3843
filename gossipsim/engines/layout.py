"""The layout of a model's parameters in a row, and the alignment of rows.

Strategies and mixing see a node as a row of d numbers, while its model and its optimizer see parameters. Both are the
same memory: each parameter is a view into the row, so neither a step nor an exchange converts anything.

A matrix product reads memory in vectors, and its last bits depend on where these begin. Every row, batch and hidden
layer of a node therefore begins at a multiple of 64 bytes, whichever nodes share its process.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import nn

from gossipsim.engines.model_state import read_state

ALIGNMENT = 64
"""Alignment in bytes, matching torch's allocator."""


class RowLayout:
    """The position of each trainable parameter of a model in a row of d numbers, in `parameters()` order.

    Attributes:
        d: Length of a row.
        names: Names of the parameters.
        shapes: Shapes of the parameters.
        slices: Columns of the parameters.
        frozen: Names of the parameters that are not part of a row.
    """

    def __init__(self, model: nn.Module) -> None:
        parameters = dict(model.named_parameters())  # lists a tied parameter only once
        self.names = [name for name, p in parameters.items() if p.requires_grad]
        self.shapes = [p.shape for p in list_trainable_parameters(model)]
        self.slices: list[slice] = []
        self.d = 0
        for shape in self.shapes:
            self.slices.append(slice(self.d, self.d + shape.numel()))
            self.d += shape.numel()
        dense = {name: p for name, p in parameters.items() if p.layout == torch.strided}  # sparse ones are constants
        self.frozen = frozenset(name for name, p in dense.items() if not p.requires_grad)
        self._initial_buffers = frozenset(name for name, _ in model.named_buffers())

    def views(self, row: torch.Tensor) -> list[torch.Tensor]:
        """The parameters as views into `row` (d,)."""
        return [row[columns].view(shape) for columns, shape in zip(self.slices, self.shapes, strict=True)]

    def stacked_views(self, rows: torch.Tensor) -> list[torch.Tensor]:
        """The parameters as views into `rows` (n, d), each (n, *shape)."""
        n = len(rows)
        return [rows[:, columns].view(n, *shape) for columns, shape in zip(self.slices, self.shapes, strict=True)]

    def flatten(self, tensors: list[torch.Tensor], out: torch.Tensor) -> None:
        """Copies tensors with the parameters' shapes into the row `out` (d,)."""
        torch.cat([tensor.reshape(-1) for tensor in tensors], out=out)

    def buffers_of(self, model: nn.Module) -> dict[str, torch.Tensor]:
        """All buffers, frozen parameters and carried attributes by name: the state that is not part of a row.

        Sparse buffers, such as an adjacency matrix, are constants of the model.
        """
        parameters = model.named_parameters() if self.frozen else ()  # the walk takes as long as the rest
        frozen = {name: p.detach() for name, p in parameters if name in self.frozen}
        buffers = dict(model.named_buffers())
        if not self._initial_buffers <= buffers.keys():  # after `self.a = self.b`, torch lists the tensor only once
            with_aliases = model.named_buffers(remove_duplicate=False)
            buffers = {name: b for name, b in with_aliases if name in buffers or name in self._initial_buffers}
        state = buffers | frozen | read_state(model)
        return {name: value for name, value in state.items() if value.layout == torch.strided}


def list_trainable_parameters(model: nn.Module) -> list[nn.Parameter]:
    """The parameters that are part of a row."""
    return [p for p in model.parameters() if p.requires_grad]


def list_rows(G: torch.Tensor, rows: Sequence[int]) -> Sequence[torch.Tensor]:
    """The rows of some hosted nodes, from a matrix that has a row for each of them or for each hosted node."""
    return G.unbind() if len(G) == len(rows) else [G[k] for k in rows]


def allocate_zero_rows(n: int, d: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Zeros (n, d) with contiguous, aligned rows."""
    like = torch.empty(0, dtype=dtype, device=device)
    return allocate_padded((n, d), like).zero_()


def allocate_padded(shape: Sequence[int], like: torch.Tensor) -> torch.Tensor:
    """An uninitialized tensor of `shape` (n, ...), with the dtype and device of `like` and n aligned parts."""
    n = shape[0]
    size = math.prod(shape[1:])
    # The allocator aligns the first part. The others are aligned if the stride is a multiple of the unit.
    unit = max(1, ALIGNMENT // like.element_size())
    stride = (size + unit - 1) // unit * unit
    return like.new_empty(n, stride)[:, :size].view(shape)


def split_columns(X: torch.Tensor, parts: Sequence[torch.Tensor]) -> None:
    """Copies rows (n, d) into contiguous parts (n, ...). CUDA has a single kernel for that if X is contiguous."""
    columns = [part if part.dim() == 2 else part.view(len(X), -1) for part in parts]
    torch.split_with_sizes_copy(X.contiguous(), [part.shape[1] for part in columns], 1, out=columns)


def join_columns(parts: Sequence[torch.Tensor], X: torch.Tensor) -> None:
    """Copies parts (n, ...) into rows (n, d)."""
    X.copy_(torch.cat([part if part.dim() == 2 else part.reshape(len(X), -1) for part in parts], 1))


def aligned(X: torch.Tensor) -> torch.Tensor:
    """X (n, ...) if each of its n parts is contiguous and aligned, otherwise a copy with such parts."""
    if is_aligned(X):
        return X
    out = allocate_padded(X.shape, X)
    out.copy_(X)
    return out


def is_aligned(X: torch.Tensor) -> bool:
    """Whether each of the n parts of X (n, ...) is contiguous and aligned."""
    if X.data_ptr() % ALIGNMENT:
        return False
    if X.shape[0] > 1 and X.stride(0) * X.element_size() % ALIGNMENT:
        return False
    if X.is_contiguous() and X.numel():
        return True

    # With padding between the parts, X as a whole is not contiguous. Check the strides within a part.
    expected_stride = 1
    for size, stride in zip(reversed(X.shape[1:]), reversed(X.stride()[1:]), strict=True):
        if size != 1 and stride != expected_stride:  # the stride of a single entry is never used
            return False
        expected_stride *= size
    return True
