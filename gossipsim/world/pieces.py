"""Bytes of all ranks on their way to or from rank 0, a piece at a time.

Only rank 0 has the files of a run. It writes each piece before it takes the next one, so its memory does not grow with
the number of nodes elsewhere. Pieces travel on the CPU.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.world.transport import Transport

Bytes = NDArray[np.uint8]

PIECE_BYTES = 1 << 19
"""Size of a message. It is small because rank 0 keeps the shared memory of every sender mapped."""


def collect_bytes(transport: Transport, parts: Iterable[Bytes], sizes: Sequence[int]) -> Iterator[Bytes]:
    """Yields the bytes of all ranks on rank 0, in rank order, and nothing on other ranks. Collective.

    Nothing is sent until the iterator is used, and every rank must exhaust it; see :func:`exhausting`.

    Args:
        parts: This rank's bytes, in parts of any length.
        sizes: The number of bytes of each rank.
    """
    pieces = regroup_bytes(parts, PIECE_BYTES)
    if transport.rank != 0:
        for piece in pieces:
            transport.begin([(0, torch.from_numpy(piece))], []).wait()
        return

    yield from pieces
    for rank in range(1, transport.size):
        for start in range(0, sizes[rank], PIECE_BYTES):
            received = torch.empty(min(PIECE_BYTES, sizes[rank] - start), dtype=torch.uint8)
            transport.begin([], [(rank, received)]).wait()
            yield received.numpy()


def distribute_bytes(transport: Transport, parts: Iterable[Bytes], sizes: Sequence[int]) -> torch.Tensor:
    """Divides rank 0's bytes among the ranks, in rank order. Returns this rank's share. Collective.

    Args:
        parts: The bytes of all ranks, in parts of any length. Only rank 0 reads them.
        sizes: The number of bytes of each rank.
    """
    share = torch.empty(sizes[transport.rank], dtype=torch.uint8)
    if transport.rank != 0:
        for start in range(0, len(share), PIECE_BYTES):
            transport.begin([], [(0, share[start : start + PIECE_BYTES])]).wait()
        return share

    reader = _Reader(parts)
    for rank, size in enumerate(sizes):
        for start in range(0, size, PIECE_BYTES):
            piece = torch.from_numpy(reader.read(min(PIECE_BYTES, size - start)))
            if rank == 0:
                share[start : start + PIECE_BYTES] = piece
            else:
                transport.begin([(rank, piece)], []).wait()
    return share


@contextmanager
def exhausting(pieces: Iterator[Bytes]) -> Iterator[None]:
    """Takes the remaining pieces after the block, even if a file could not be written: their senders are waiting."""
    try:
        yield
    except OSError:
        deque(pieces, maxlen=0)
        raise
    deque(pieces, maxlen=0)


def regroup_bytes(parts: Iterable[Bytes], size: int) -> Iterator[Bytes]:
    """The same bytes in pieces of `size`. The last piece can be shorter.

    >>> [piece.tolist() for piece in regroup_bytes(np.split(np.arange(7, dtype=np.uint8), [1, 1, 6]), 3)]
    [[0, 1, 2], [3, 4, 5], [6]]
    """
    reader = _Reader(parts)
    while len(piece := reader.read(size)):
        yield piece


class _Reader:
    """Reads consecutive parts like one file."""

    def __init__(self, parts: Iterable[Bytes]) -> None:
        self._parts = iter(parts)
        self._unread: Bytes = np.empty(0, np.uint8)

    def read(self, size: int) -> Bytes:
        """A copy of the next `size` bytes; fewer at the end."""
        taken = []
        part = self._unread
        while len(part) < size and (following := next(self._parts, None)) is not None:
            taken.append(part)
            size -= len(part)
            part = following
        self._unread = part[size:]
        return np.concatenate([*taken, part[:size]])
