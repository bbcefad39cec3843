"""Packed integers come back, in as few bytes as they need, at the places that the definition gives them."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from gossipsim.compression.bit_packing import count_packed_bytes, pack_bits, unpack_bits


@pytest.mark.parametrize("width", range(1, 17))
@pytest.mark.parametrize("count", [1, 7, 8, 9, 64, 1001])
def test_pack_and_unpack_round_trip(width: int, count: int) -> None:
    codes = torch.randint(2**width, (count,), generator=torch.Generator().manual_seed(count))
    codes[0], codes[-1] = 2**width - 1, 2**width - 1
    packed = pack_bits(codes, width)
    assert packed.dtype == torch.uint8
    assert packed.nbytes == count_packed_bytes(count, width) == int(np.ceil(count * width / 8))
    assert torch.equal(unpack_bits(packed, count, width), codes)


@pytest.mark.parametrize("width", range(1, 9))
def test_packed_bits_are_little_endian_without_gaps(width: int) -> None:
    """Bit b of number i is bit i * width + b of the stream of bytes."""
    codes = np.random.default_rng(width).integers(0, 2**width, 37)
    bits = (codes[:, None] >> np.arange(width)) & 1
    expected = np.packbits(bits.reshape(-1).astype(np.uint8), bitorder="little")
    assert np.array_equal(pack_bits(torch.from_numpy(codes), width).numpy(), expected)


def test_wider_numbers_send_their_lowest_bytes_first() -> None:
    assert pack_bits(torch.tensor([0x123, 0x2FF]), 10).tolist() == [0x23, 0xFF, 0b1001]
