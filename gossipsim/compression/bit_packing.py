"""Packs small non-negative integers at a fixed number of bits each, without gaps.

Eight numbers of `width` bits fill `width` bytes: they are combined in one 64-bit word, whose lower bytes are kept.
Wider numbers send their lowest byte first. Bytes are little-endian, as on every processor that torch runs on.
"""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor
from torch.nn import functional

_BYTE_BITS = 8


def count_packed_bytes(count: int, width: int) -> int:
    """The size of `count` numbers of `width` bits each."""
    return -(-count * width // _BYTE_BITS)


def pack_bits(codes: Tensor, width: int) -> Tensor:
    """Integers in [0, 2^width) (..., n) as bytes: uint8 (..., ceil(n width / 8)).

    >>> pack_bits(torch.tensor([1, 0, 3, 2]), 2)
    tensor([177], dtype=torch.uint8)
    """
    codes = codes.long()
    if width > _BYTE_BITS:
        lower, upper = pack_bits(codes & 0xFF, _BYTE_BITS), pack_bits(codes >> _BYTE_BITS, width - _BYTE_BITS)
        return torch.cat([lower, upper], dim=-1)
    *rows, count = codes.shape
    groups = functional.pad(codes, (0, -count % _BYTE_BITS)).reshape(*rows, -1, _BYTE_BITS)
    words = (groups << _make_bit_offsets(width, codes.device)).sum(-1, keepdim=True)  # no bit is in two of them
    packed = words.view(torch.uint8)[..., :width].flatten(-2)
    return packed[..., : count_packed_bytes(count, width)].clone()


def unpack_bits(packed: Tensor, count: int, width: int) -> Tensor:
    """The `count` integers that were packed: int64 (..., count).

    >>> unpack_bits(torch.tensor([177], dtype=torch.uint8), 4, 2)
    tensor([1, 0, 3, 2])
    """
    if width > _BYTE_BITS:
        lower = count_packed_bytes(count, _BYTE_BITS)
        return unpack_bits(packed[..., :lower], count, _BYTE_BITS) + (
            unpack_bits(packed[..., lower:], count, width - _BYTE_BITS) << _BYTE_BITS
        )
    padded = functional.pad(packed, (0, -packed.shape[-1] % width)).reshape(*packed.shape[:-1], -1, width)
    words = functional.pad(padded, (0, _BYTE_BITS - width)).view(torch.int64)
    groups: Tensor = (words >> _make_bit_offsets(width, words.device)) & (2**width - 1)
    return groups.flatten(-2)[..., :count]


@cache
def _make_bit_offsets(width: int, device: torch.device) -> Tensor:
    return width * torch.arange(_BYTE_BITS, device=device)
