"""Sparsification: sends only a few entries of a row, the largest or random ones.

    TopK     the k entries of largest magnitude                           delta = k/d
    RandK    k random entries                                             delta = k/d
             unbiased: d/k times these                                    omega = d/k - 1
             common: the same entries at all nodes

Both bounds are equalities for RandK; for TopK they are attained by rows of equal magnitudes.

X + (W - I) Q(X) with common entries is W X for those, and X for all others: sparse parameter averaging (SPARTA).

Source: Stich, Cordonnier and Jaggi, "Sparsified SGD with Memory", NeurIPS 2018, lemma A.1. SPARTA: Beton et al.,
"Improving the Efficiency of Distributed Training using Sparse Parameter Averaging", 2025, which averages 0.05 to 0.5 %
of the parameters over all nodes after every step.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from gossipsim.compression.compressor import Compressor, Shapes
from gossipsim.spec.ranges import Fraction, PositiveInt
from gossipsim.spec.signature import checked, keeps_arguments

_INTEGER_TYPES = {2: torch.int16, 4: torch.int32, 8: torch.int64}
_SEED_BYTES = 8


@dataclass(frozen=True)
class _Share:
    """The number of entries to send: a fraction of d, or a fixed number."""

    fraction: float | None
    k: int | None

    def __post_init__(self) -> None:
        if (self.fraction is None) == (self.k is None):
            raise ValueError(f"give either fraction or k, got fraction={self.fraction}, k={self.k}")

    def count_entries(self, d: int) -> int:
        if self.k is None:
            assert self.fraction is not None
            return max(1, round(self.fraction * d))
        if self.k > d:
            raise ValueError(f"k must be at most the number of parameters: got k={self.k} for d={d}")
        return self.k


@keeps_arguments
@checked
class TopK(Compressor):
    """The k entries of largest magnitude. Ties go to the first entries.

    The payload has k values and k ascending indices, int32 (int64 if d >= 2^31). NaN counts as the largest value.

    Args:
        fraction: Fraction of the d entries to send, at least one entry.
        k: Number of entries to send, instead of `fraction`.

    >>> TopK(k=2).encode(torch.tensor([1.0, -3.0, 2.0, -2.0]), [], torch.Generator())
    (tensor([-3.,  2.]), tensor([1, 2], dtype=torch.int32))
    """

    unbiased = False
    fixed_payload = True

    def __init__(self, fraction: Fraction | None = None, k: PositiveInt | None = None) -> None:
        self._share = _Share(fraction, k)

    def encode(self, row: Tensor, shapes: Shapes, stream: torch.Generator) -> tuple[Tensor, ...]:
        d = row.shape[-1]  # on a GPU, both methods get several rows (n, d) at once
        indices = _largest(row, self._share.count_entries(d))
        return row.gather(-1, indices), indices.to(_choose_index_type(d))

    def decode(self, payload: tuple[Tensor, ...], like: Tensor, shapes: Shapes) -> Tensor:
        values, indices = payload
        return _scatter_into_row(values, indices.long(), like)

    def nbytes(self, d: int, itemsize: int, shapes: Shapes) -> int:
        return self._share.count_entries(d) * (itemsize + _choose_index_type(d).itemsize)

    def contraction(self, d: int, shapes: Shapes) -> float:
        return self._share.count_entries(d) / d


@keeps_arguments
@checked
class RandK(Compressor):
    """k entries drawn without replacement, each set with the same probability.

    The payload has k values, and the 8-byte seed from which the receiver computes the indices. If any entry of the row
    is NaN or infinite, the values are NaN.

    Args:
        fraction: Fraction of the d entries to send, at least one entry.
        k: Number of entries to send, instead of `fraction`.
        unbiased: Scale the values by d/k. Then E Q(x) = x with omega = d/k - 1, and delta = 2 - d/k is
            above 0 only for k > d/2. Otherwise delta = k/d.
        common: Send the same entries from all nodes, which are then averaged as without compression.
    """

    fixed_payload = True

    def __init__(
        self,
        fraction: Fraction | None = None,
        k: PositiveInt | None = None,
        *,
        unbiased: bool = False,
        common: bool = False,
    ) -> None:
        self._share = _Share(fraction, k)
        self.unbiased, self.common = unbiased, common

    def encode(self, row: Tensor, shapes: Shapes, stream: torch.Generator) -> tuple[Tensor, ...]:
        d, k = len(row), self._share.count_entries(len(row))
        seed = torch.randint(2**63 - 1, (1,), generator=stream, device=stream.device)
        values = row[_draw_indices(seed, d, k).to(row.device)]
        if self.unbiased:
            values *= d / k
        if not row.isfinite().all():
            values.fill_(torch.nan)
        return values, seed

    def decode(self, payload: tuple[Tensor, ...], like: Tensor, shapes: Shapes) -> Tensor:
        values, seed = payload
        return _scatter_into_row(values, _draw_indices(seed, len(like), len(values)).to(like.device), like)

    def nbytes(self, d: int, itemsize: int, shapes: Shapes) -> int:
        return self._share.count_entries(d) * itemsize + _SEED_BYTES

    def contraction(self, d: int, shapes: Shapes) -> float:
        k = self._share.count_entries(d)
        return max(0.0, 2 - d / k) if self.unbiased else k / d

    def omega(self, d: int) -> float:
        """The variance of the unbiased form, E||Q(x) - x||^2 = omega ||x||^2."""
        return d / self._share.count_entries(d) - 1


def _largest(row: Tensor, k: int) -> Tensor:
    """Ascending indices of the k largest magnitudes.

    Without their sign bit, floating-point numbers are in the order of the integers with the same bits, NaN on top;
    comparing those finds a NaN too, and ties are exact.
    """
    integers = _INTEGER_TYPES[row.element_size()]
    magnitudes = row.view(integers) & torch.iinfo(integers).max
    if row.is_cuda:
        return magnitudes.sort(descending=True, stable=True).indices[..., :k].sort().values
    values = magnitudes.numpy()  # numpy selects with vector instructions
    threshold = np.partition(values, -k)[-k]
    indices = np.flatnonzero(values >= threshold)
    if surplus := len(indices) - k:
        indices = np.delete(indices, np.flatnonzero(values[indices] == threshold)[-surplus:])
    return torch.from_numpy(indices)


def _draw_indices(seed: Tensor, d: int, k: int) -> Tensor:
    """k of d indices (int64), which sender and receiver draw from the same seed. For small k, takes O(k)."""
    return torch.from_numpy(np.random.default_rng(int(seed)).choice(d, k, replace=False, shuffle=False))


def _scatter_into_row(values: Tensor, indices: Tensor, like: Tensor) -> Tensor:
    return torch.zeros_like(like).scatter_(-1, indices.to(like.device), values.to(like))


def _choose_index_type(d: int) -> torch.dtype:
    return torch.int32 if d < 2**31 else torch.int64
