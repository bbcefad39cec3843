"""The compressors once more, in numpy and written differently; random ones take the same draws from the stream.

Each is (row (d,), shapes, stream) -> decoded row (d,).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

Array = np.ndarray[Any, Any]
Reference = Callable[[Array, Sequence[Any], torch.Generator], Array]


def identity(x: Array, shapes: Sequence[Any], stream: torch.Generator) -> Array:
    return x


def top_k(k: int) -> Reference:
    def compress(x: Array, shapes: Sequence[Any], stream: torch.Generator) -> Array:
        order = sorted(range(len(x)), key=lambda i: (-abs(x[i]), i))
        return np.array([x[i] if i in order[:k] else 0.0 for i in range(len(x))])

    return compress


def rand_k(k: int, *, unbiased: bool = False) -> Reference:
    def compress(x: Array, shapes: Sequence[Any], stream: torch.Generator) -> Array:
        seed = int(torch.randint(2**63 - 1, (1,), generator=stream))
        kept = np.zeros(len(x))
        kept[np.random.default_rng(seed).choice(len(x), k, replace=False, shuffle=False)] = 1
        return x * kept * (len(x) / k if unbiased else 1)

    return compress


def sign(x: Array, shapes: Sequence[Any], stream: torch.Generator) -> Array:
    return np.abs(x).mean() * np.where(x < 0, -1.0, 1.0)


def qsgd(levels: int, block: int | None = None, *, unbiased: bool = True) -> Reference:
    def compress(x: Array, shapes: Sequence[Any], stream: torch.Generator) -> Array:
        uniform = torch.rand(len(x), generator=stream, dtype=torch.float64).numpy()
        size = len(x) if block is None else min(block, len(x))
        omega = min(size / levels**2, size**0.5 / levels)
        out = np.zeros(len(x))
        for i in range(len(x)):
            start = i // size * size
            norm = np.linalg.norm(x[start : start + size])
            place = 0.0 if norm == 0 else abs(x[i]) / norm * levels
            up = uniform[i] < place - int(place)
            out[i] = np.sign(x[i]) * norm * (int(place) + up) / levels
        return out if unbiased else out / (1 + omega)

    return compress


def low_rank(rank: int, iterations: int = 1) -> Reference:
    """The projection onto the range of (M M^T)^(iterations - 1) M Q, by a pseudo-inverse."""

    def compress(x: Array, shapes: Sequence[Any], stream: torch.Generator) -> Array:
        pieces, start = [], 0
        for shape in shapes:
            size = int(np.prod(shape))
            piece = x[start : start + size]
            start += size
            if len(shape) >= 2:
                M = piece.reshape(shape[0], -1)
                if rank * sum(M.shape) < M.size:
                    Q = torch.randn(M.shape[1], rank, generator=stream, dtype=torch.float64).numpy()
                    P = np.linalg.matrix_power(M @ M.T, iterations - 1) @ M @ Q
                    piece = (P @ np.linalg.pinv(P) @ M).reshape(-1)
            pieces.append(piece)
        return np.concatenate(pieces)

    return compress


def per_layer(reference: Reference, min_size: int = 1) -> Reference:
    """Tensors with fewer than `min_size` entries stay as they are."""

    def compress(x: Array, shapes: Sequence[Any], stream: torch.Generator) -> Array:
        out, start = x.copy(), 0
        for shape in shapes:
            size = int(np.prod(shape))
            if size >= min_size:
                out[start : start + size] = reference(x[start : start + size], [shape], stream)
            start += size
        return out

    return compress
