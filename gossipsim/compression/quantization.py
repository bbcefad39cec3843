"""Quantization to few bits per entry: the sign, or one of a few levels, rounded at random.

    Sign    (||x||_1/d) sign(x)             delta = ||x||_1^2/(d ||x||_2^2) >= 1/d, 2/pi for Gaussian rows
    QSGD    ||x||_2 sign(x) xi(|x|)/s       xi_i is one of the two integers around y_i = s |x_i|/||x||_2, with mean y_i
                                            unbiased, omega = min(d/s^2, sqrt(d)/s)

Sources: sign: Karimireddy, Rebjock, Stich and Jaggi, "Error Feedback Fixes SignSGD and other Gradient Compression
Schemes", ICML 2019, lemma 8. QSGD: Alistarh, Grubic, Li, Tomioka and Vojnovic, NeurIPS 2017, section 3.1; divided by
1 + omega as a contraction: Koloskova, Stich and Jaggi, ICML 2019, section 3.5.
"""

from __future__ import annotations

import math
from typing import Annotated

import torch
from annotated_types import Interval
from torch import Tensor
from torch.nn import functional

from gossipsim.compression.bit_packing import count_packed_bytes, pack_bits, unpack_bits
from gossipsim.compression.compressor import Compressor, Shapes
from gossipsim.spec.ranges import PositiveInt
from gossipsim.spec.signature import checked

Levels = Annotated[int, Interval(ge=1, le=2**15 - 1)]
"""At most two bytes per entry."""


class Sign(Compressor):
    """The mean magnitude with the sign of each entry; the sign of 0 is +.

    The payload has one scale and d bits. A row with a NaN or an infinity is decoded without finite entries.
    """

    unbiased = False
    fixed_payload = True

    def encode(self, row: Tensor, shapes: Shapes, stream: torch.Generator) -> tuple[Tensor, ...]:
        # On a GPU, both methods get several rows (n, d) at once.
        scale = row.abs().sum(-1, keepdim=True, dtype=torch.float64) / row.shape[-1]
        return scale.to(row.dtype), pack_bits(row < 0, 1)

    def decode(self, payload: tuple[Tensor, ...], like: Tensor, shapes: Shapes) -> Tensor:
        scale, signs = payload
        scale = scale.to(like)
        return torch.where(unpack_bits(signs, like.shape[-1], 1).to(like.device, torch.bool), -scale, scale)

    def nbytes(self, d: int, itemsize: int, shapes: Shapes) -> int:
        return itemsize + count_packed_bytes(d, 1)

    def contraction(self, d: int, shapes: Shapes) -> float:
        """1/d, attained by rows with a single nonzero entry. Rows of equal magnitudes are sent exactly."""
        return 1 / d


@checked
class QSGD(Compressor):
    """Unbiased stochastic quantization to `levels` magnitudes above 0.

    The payload has one norm per block, and one of the 2 levels + 1 signed levels per entry, in as few bits as possible.
    A block with a NaN or an infinity is decoded to NaN.

    Args:
        levels: Number of levels s. 7 levels take 4 bits per entry, 127 take a byte.
        block: Number of entries that share a norm. Small blocks have a small omega. Default: the whole row.
        unbiased: If false, the result is divided by 1 + omega, which always makes it a contraction.
    """

    fixed_payload = True

    def __init__(self, levels: Levels, block: PositiveInt | None = None, *, unbiased: bool = True) -> None:
        self.levels, self.block, self.unbiased = levels, block, unbiased
        self._width = (2 * levels).bit_length()

    def encode(self, row: Tensor, shapes: Shapes, stream: torch.Generator) -> tuple[Tensor, ...]:
        blocks = self._split_into_blocks(row)
        norms = (blocks.double() * blocks.double()).sum(1, keepdim=True).sqrt().to(row.dtype)
        scaled = (blocks.abs() / norms * self.levels).nan_to_num(0).clamp(max=self.levels)  # 0/0 is 0
        lower = scaled.floor()
        uniform = torch.rand(len(row), generator=stream, dtype=row.dtype, device=stream.device)
        level = lower + (self._split_into_blocks(uniform.to(row.device)) < scaled - lower)
        codes = torch.copysign(level, blocks) + self.levels
        return norms.flatten(), pack_bits(codes.flatten()[: len(row)], self._width)

    def decode(self, payload: tuple[Tensor, ...], like: Tensor, shapes: Shapes) -> Tensor:
        norms, packed = payload
        codes = unpack_bits(packed, len(like), self._width).to(like) - self.levels
        shrink = 1.0 if self.unbiased else 1 + self.omega(len(like))
        row = self._split_into_blocks(codes / self.levels / shrink) * norms.to(like).unsqueeze(1)
        return row.flatten()[: len(like)]

    def nbytes(self, d: int, itemsize: int, shapes: Shapes) -> int:
        return math.ceil(d / self._get_block_size(d)) * itemsize + count_packed_bytes(d, self._width)

    def contraction(self, d: int, shapes: Shapes) -> float:
        omega = self.omega(d)
        return max(0.0, 1 - omega) if self.unbiased else 1 / (1 + omega)

    def omega(self, d: int) -> float:
        """The variance of the unbiased form, E||Q(x) - x||^2 <= omega ||x||^2."""
        entries = self._get_block_size(d)
        return min(entries / self.levels**2, math.sqrt(entries) / self.levels)

    def _get_block_size(self, d: int) -> int:
        return d if self.block is None else min(self.block, d)

    def _split_into_blocks(self, row: Tensor) -> Tensor:
        """Reshapes (d,) to (blocks, entries per block), padded with zeros."""
        entries = self._get_block_size(len(row))
        return functional.pad(row, (0, -len(row) % entries)).view(-1, entries)
