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


# The bytes in which a payload travels between machines.


def has_fixed_payload(compressor: Compressor) -> bool:
    """Whether a compressor declares `fixed_payload`. A subclass that replaces `encode` must declare it again."""
    for namespace in (getattr(compressor, "__dict__", {}), *map(vars, type(compressor).__mro__)):
        if "fixed_payload" in namespace or "encode" in namespace:
            return bool(namespace.get("fixed_payload", False))
    return False


class WireFormat:
    """The tensors of a payload, one after the other without gaps. Receivers know their shapes from a trial.

    Args:
        like: A row (d,) with the dtype and the device of those to be sent.

    Attributes:
        nbytes: The size of a packed payload.

    >>> from gossipsim.compression import TopK
    >>> row, shapes = torch.tensor([1.0, -3.0, 2.0]), [torch.Size([3])]
    >>> wire = WireFormat(TopK(k=1), row, shapes)
    >>> wire.nbytes, wire.decode(wire.pack(TopK(k=1).encode(row, shapes, torch.Generator())))
    (8, tensor([ 0., -3.,  0.]))
    """

    def __init__(self, compressor: Compressor, like: Tensor, shapes: Shapes) -> None:
        self._compressor, self._like, self._shapes = compressor, torch.ones_like(like), shapes
        self._parts = compressor.encode(self._like.clone(), shapes, torch.Generator().manual_seed(0))
        self.nbytes = sum(part.nbytes for part in self._parts)

    def pack(self, payload: tuple[Tensor, ...]) -> Tensor:
        """A payload as uint8 (nbytes,).

        Raises:
            ValueError: Its tensors have other shapes or types than those of the trial.
        """
        if [(part.shape, part.dtype) for part in payload] != [(part.shape, part.dtype) for part in self._parts]:
            raise ValueError(
                f"{type(self._compressor).__name__} declares fixed_payload, but the shapes or types of its payload "
                "depend on the row; pad them, or remove the declaration"
            )
        flat = (part.new_empty(part.numel()).copy_(part.reshape(-1)).view(torch.uint8) for part in payload)
        return torch.cat([values.to(self._like.device) for values in flat])

    def decode(self, data: Tensor) -> Tensor:
        """The row (d,) of a packed payload. Its tensors get the sender's strides, on which the bits of products
        depend."""
        pieces = torch.split(data, [part.nbytes for part in self._parts])
        payload = tuple(
            torch.empty_like(part).copy_(piece.clone().view(part.dtype).view(part.shape))
            for piece, part in zip(pieces, self._parts, strict=True)
        )
        return self._compressor.decode(payload, self._like, self._shapes).to(self._like)
