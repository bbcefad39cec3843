"""A compressor encodes a row of d numbers as a smaller payload, which the receiver decodes.

    Q(x) = decode(encode(x))

Methods rely on two properties, for all x and in expectation over the random numbers of the compressor:

    contraction    E||Q(x) - x||^2 <= (1 - delta) ||x||^2, delta in (0, 1]
    unbiased       E Q(x) = x,  E||Q(x) - x||^2 <= omega ||x||^2

Source: Stich, Cordonnier and Jaggi, "Sparsified SGD with Memory", NeurIPS 2018, definition 2.1; Koloskova, Stich and
Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication", ICML 2019.

Notes:
    An unbiased compressor with omega < 1 is a contraction with delta = 1 - omega. Divided by 1 + omega, any unbiased
    one is a contraction with delta = 1/(1 + omega), and no longer unbiased.

    All random numbers come from the stream passed to `encode`, equally many for every row. A row with a NaN is decoded
    to a row with a NaN, so divergence stays visible.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

Shapes = Sequence[torch.Size]
"""Shapes of the parameters in a row, in order, with d entries in total."""


@runtime_checkable
class Compressor(Protocol):
    """Compresses one row. Compressors have no state, and need no base class.

    Attributes:
        unbiased: Whether E Q(x) = x.
        common: Optional. Whether `encode` gets a stream with the same random numbers on all nodes.
        fixed_payload: Optional. Whether the tensors of the payload have the same shapes and types for every row, and
            `decode` needs nothing else of it. Only then does the payload travel between machines, not the decoded row.
    """

    unbiased: bool

    @abstractmethod
    def encode(self, row: Tensor, shapes: Shapes, stream: torch.Generator) -> tuple[Tensor, ...]:
        """Encodes a row (d,) as new tensors. Random numbers come from `stream` only."""

    @abstractmethod
    def decode(self, payload: tuple[Tensor, ...], like: Tensor, shapes: Shapes) -> Tensor:
        """Decodes a payload to a row (d,) with the dtype and device of `like`."""

    @abstractmethod
    def nbytes(self, d: int, itemsize: int, shapes: Shapes) -> int:
        """Size of the payload for any row of d numbers of `itemsize` bytes."""

    @abstractmethod
    def contraction(self, d: int, shapes: Shapes) -> float:
        """The contraction factor delta in (0, 1] for rows of d numbers; 0 if the compressor is not a contraction."""


def compress(row: Tensor, compressor: Compressor, shapes: Shapes, stream: torch.Generator) -> Tensor:
    """Q(row): decode(encode(row)), a new row (d,)."""
    return compressor.decode(compressor.encode(row, shapes, stream), row, shapes)


class Identity(Compressor):
    """The row itself: delta = 1, omega = 0."""

    unbiased = True
    fixed_payload = True

    def encode(self, row: Tensor, shapes: Shapes, stream: torch.Generator) -> tuple[Tensor, ...]:
        return (row.clone(),)

    def decode(self, payload: tuple[Tensor, ...], like: Tensor, shapes: Shapes) -> Tensor:
        return payload[0].to(like)

    def nbytes(self, d: int, itemsize: int, shapes: Shapes) -> int:
        return d * itemsize

    def contraction(self, d: int, shapes: Shapes) -> float:
        return 1.0
