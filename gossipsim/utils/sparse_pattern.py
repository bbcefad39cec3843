"""The positions of the stored entries of a matrix, which a model and its feasible set share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

import scipy.sparse
import torch
from torch import Tensor

_HASH_FACTOR = 0x9E3779B97F4A7C15 - 2**64
"""2^64 over the golden ratio, as in Fibonacci hashing. Its multiples lie far apart, so pairs do not collide."""


class Pattern:
    """The distinct positions of some entries, in row-major order. Rows and columns without an entry are left out.

    Args:
        positions: Pairs of row and column, (entries, 2) each.

    Attributes:
        rows: The row of each entry, counting only those with entries.
        columns: Its column.

    Raises:
        ValueError: A position is not a pair of whole numbers.
    """

    def __init__(self, positions: Sequence[Tensor]) -> None:
        pairs = torch.cat([to_positions(part) for part in positions])
        row_ids, rows = torch.unique(pairs[:, 0], return_inverse=True)
        column_ids, columns = torch.unique(pairs[:, 1], return_inverse=True)
        self.shape = len(row_ids), len(column_ids)
        flat = torch.unique(rows * len(column_ids) + columns)
        self.rows = flat // len(column_ids)
        self.columns = flat % len(column_ids)
        self._pairs = torch.stack([row_ids[self.rows], column_ids[self.columns]], dim=1)
        self._keys, self._order = _hash_pairs(self._pairs).sort()
        self._csr_index = self.columns.int(), torch.searchsorted(self.rows, torch.arange(self.shape[0] + 1)).int()

    def __len__(self) -> int:
        return len(self._keys)

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def locate(self, pairs: Tensor) -> Tensor:
        """The indices (batch,) of the entries at the positions (batch, 2).

        Raises:
            ValueError: An entry is not stored.
        """
        pairs = to_positions(pairs).cpu()
        found = torch.searchsorted(self._keys, _hash_pairs(pairs)).clamp_(max=len(self) - 1)
        index = self._order.index_select(0, found)
        if not torch.equal(self._pairs.index_select(0, index), pairs):
            raise ValueError("ObservedEntries has only the entries of its task's sets; add others to the test set")
        return index

    def to_sparse(self, values: Tensor) -> scipy.sparse.csr_array:
        """A new matrix with these values (entries,), without stored zeros."""
        matrix = scipy.sparse.csr_array(tuple(map(Tensor.numpy, (values, *self._csr_index))), self.shape, copy=True)
        matrix.eliminate_zeros()
        return matrix


def _hash_pairs(pairs: Tensor) -> Tensor:
    """One int64 per pair. The position in the whole matrix would overflow for long IDs."""
    rows, columns = pairs.unbind(1)
    return rows * _HASH_FACTOR + columns


def to_positions(inputs: Tensor) -> Tensor:
    """Pairs (entries, 2) of row and column as int64.

    Raises:
        ValueError: They are not whole numbers, or too large to be exact in their floating-point type.
    """
    if inputs.shape[1:] != (2,) or (inputs.is_floating_point() and inputs.frac().any()):
        raise ValueError(
            "ObservedEntries needs inputs (entries, 2) of whole numbers: the row and the column, and no other feature"
        )
    if inputs.is_floating_point():
        limit = int(2 / torch.finfo(inputs.dtype).eps)
        if (inputs.abs() >= limit).any():
            raise ValueError(
                f"ObservedEntries gets its positions as {inputs.dtype}, which rounds IDs from {limit:,}; pass them "
                "as an array of integers"
            )
    return inputs.long()
