"""The bytes in which the payload of a compressor travels between machines."""

from __future__ import annotations

import torch
from torch import Tensor

from gossipsim.compression.compressor import Compressor, Shapes
from gossipsim.utils.attributes import get_attributes


def has_fixed_payload(compressor: Compressor) -> bool:
    """Whether a compressor declares `fixed_payload`. A subclass that replaces `encode` must declare it again."""
    for namespace in (get_attributes(compressor), *map(vars, type(compressor).__mro__)):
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

    def pack_rows(self, payload: tuple[Tensor, ...]) -> Tensor:
        """:meth:`pack` for the payload of several rows, whose tensors are (n, size): uint8 (n, nbytes)."""
        return torch.cat([part.new_empty(part.shape).copy_(part).view(torch.uint8) for part in payload], dim=1)

    def decode(self, data: Tensor) -> Tensor:
        """The row (d,) of a packed payload. Its tensors get the sender's strides, on which the bits of products
        depend."""
        pieces = torch.split(data, [part.nbytes for part in self._parts])
        payload = tuple(
            torch.empty_like(part).copy_(piece.clone().view(part.dtype).view(part.shape))
            for piece, part in zip(pieces, self._parts, strict=True)
        )
        return self._compressor.decode(payload, self._like, self._shapes).to(self._like)
